"""Find the files of games that a replaced machine has left, and name their second paths.

Every host writes `selfplay.db`, and a lost host is replaced under its name. The new machine's file then takes
the delivered path, although no user has ended the old games. So a reader keeps the old file under a *second
path*, such as `selfplay.earlier-3fa9c2d4.db`. The digits identify the data folder that published it.

Nothing is published for a second path: it shows a version that this node holds anyway, and ends with it.
`node/delivery/second_paths.py` says which versions get one.
"""

import re
from collections.abc import Iterable
from itertools import pairwise
from typing import Final, NamedTuple

from ringgossip.content.catalog import Unlisted
from ringgossip.content.descent import Descent, descent
from ringgossip.content.extracts import is_extract
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.protocol.catalog.delivered import DeliveredPath
from ringgossip.protocol.peer.queries import Queries

_MARK: Final = ".earlier-"
_DIGITS: Final = 8
_SECOND_NAME: Final = re.compile(rf"(.[^.]*){re.escape(_MARK)}[0-9a-f]{{{_DIGITS}}}(\..*)?", re.DOTALL)


def second_path(path: str, record: Record) -> str:
    """Return the second path of a version. It keeps all suffixes of `path`, by which programs find files."""
    folder, slash, name = path.rpartition("/")
    stem, dot, suffixes = name[1:].partition(".")
    return f"{folder}{slash}{name[0]}{stem}{_MARK}{record.store.hex()[:_DIGITS]}{dot}{suffixes}"


def first_path(path: str) -> str | None:
    """Return the path of which `path` would be a second one; None if it does not have that form."""
    folder, slash, name = path.rpartition("/")
    parts = _SECOND_NAME.fullmatch(name) if _MARK in name else None
    return None if parts is None else f"{folder}{slash}{parts[1]}{parts[2] or ''}"


def _has_games_to_deliver(record: Record) -> bool:
    """Return whether a version is a file with games that its author has neither renamed nor emptied."""
    if is_extract(record.key) or record.attrs.renamed:
        return False
    return record.size > 0 and record.metadata.get("games_total") != 0


def left_by_replaced(query: Queries, key: ArtifactKey, elsewhere: Iterable[Record] = ()) -> list[Record]:
    """Return the held versions of a name after which another data folder began it again, the latest first.

    A file that its user recreates on the same data folder is not among them, nor one that has ended.
    The versions `elsewhere` are treated as held.
    """
    newest = query.record(key)
    held = [*query.claimed_versions(key), *elsewhere]
    if newest is None or all(record.store == newest.store for record in held):
        return []
    older = sorted((record for record in held if record != newest), key=lambda record: record.sequence)
    left = [
        record
        for record, successor in pairwise([*older, newest])
        if record.store != successor.store and descent(record, successor).is_separate
        if record.sequence > newest.attrs.since and _has_games_to_deliver(record)
    ]
    return left[::-1]


class Fork(NamedTuple):
    """A held version and the next one, which the same data folder published as a new file after a start."""

    left: Record
    successor: Record

    @property
    def is_known_restore(self) -> bool:
        """Whether the records show a restore. They do not if the author had heard of `left` first."""
        return descent(self.left, self.successor) in (Descent.FORKED, Descent.RESTORED)


def forks(query: Queries, key: ArtifactKey) -> list[Fork]:
    """Return the held versions of a name that its author may have lost by going back to a snapshot.

    They get no second path, because the author's file would still have the games from before the snapshot.
    """
    newest = query.record(key)
    if newest is None:
        return []
    held = sorted(query.claimed_versions(key), key=lambda record: record.sequence)
    return [
        Fork(record, successor)
        for record, successor in pairwise(held)
        if record.store == successor.store and record.attrs.resumed_at != successor.attrs.resumed_at
        if descent(record, successor).is_separate and not record.attrs.has_offloaded_games
        if record.sequence > newest.attrs.since and _has_games_to_deliver(record)
    ]


def own_earlier(query: Queries, key: ArtifactKey) -> list[Record]:
    """Return the held versions of a name of ours that earlier data folders have left, the latest first.

    What was offloaded is left out, because the user wanted it off this machine.
    """
    newest = query.record(key)
    if newest is None or query.unlisted(newest):
        return []
    records = left_by_replaced(query, key)
    # The old machine may have died between announcing its newest version and sending it.
    last = query.visible(key)
    if last is not None and last not in records and _is_left_to_us(query, last, newest):
        records.insert(0, last)
    return [record for record in records if not record.attrs.has_offloaded_games]


def _is_left_to_us(query: Queries, held: Record, newest: Record) -> bool:
    """Return whether `held` is what remains of a file that this data folder has not published again."""
    if held != newest and (held.sequence <= newest.attrs.since or newest.attrs.has_offloaded_games):
        return False
    return all(
        query.is_from_earlier_data_folder(record) and _has_games_to_deliver(record)
        for record in (held, newest)
    )


def outlives_replica(query: Queries, entry: DeliveredPath, wall: float) -> bool:
    """Return whether a second path stays without its version, as a copy does after an eviction by `keep:`."""
    newest = query.record(entry.key)
    if newest is None:
        return True  # The data folder was lost, and the record has yet to come back.
    if entry.is_link or not entry.contents or 0 < entry.sequence <= newest.attrs.since:
        return False
    if query.unlisted(newest) is Unlisted.EXPIRED:
        return False
    ends_at = newest.attrs._replace(published_at=entry.saved_ns // 10**6).expires_at
    return not 0 < ends_at <= wall


def is_last_copy(query: Queries, entry: DeliveredPath, wall: float) -> bool:
    """Return whether a second path is a copy of listed games that no node is known to hold."""
    if entry.is_link or not entry.contents or not outlives_replica(query, entry, wall):
        return False
    return not query.is_content_held(entry.key, bytes.fromhex(entry.root))


def was_delivered(record: Record, entry: DeliveredPath | None) -> bool:
    """Return whether a path has this version, or had yet to be updated to it."""
    if entry is None or entry.key != record.key or not entry.contents:
        return False
    return entry.holds(record) or 0 < entry.sequence <= record.sequence
