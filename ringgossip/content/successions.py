"""Signed decisions about the games of lost or rotated files, and the folders that follow from them.

A *file* of games is the series of versions that one data folder publishes under one name, until it rotates
that name. When a later file, its *heir*, may have some of its games, one holder compares the two and signs a
`Decision`. That is a record of the holder's own. Its content, the *remainder*, has the games that the heir
lacks; with none, it is a tombstone. See `docs/internals/replaced-machines.md`.

All that is derived here depends only on the set of decisions, so every reader comes to the same result.
"""

from collections.abc import Callable, Iterable, Mapping
from enum import StrEnum
from functools import lru_cache
from typing import Final, NamedTuple

from ringgossip._base.remainder_names import DIGITS, source_name
from ringgossip.content.chunks import hash_bytes
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.errors import UsageError

DECISION: Final = "succession"  # the metadata key
_APART: Final = "+"  # No node's name has it.
_MAX_CACHED: Final = 50_000  # Forty players that rotate daily leave 15,000 decisions a year.


class Relation(StrEnum):
    """What an heir has of the earlier file."""

    UNRELATED = "unrelated"  # It has only its name, and no game of it.
    CONTINUES = "continues"  # It has its name, and some or all of its games.
    RENAMED = "renamed"  # It has some or all of its games under another name.


class Decision(NamedTuple):
    """What a record states about an earlier file. The order of the fields is their encoding."""

    relation: Relation
    origin: str  # the author of the games
    file: str  # see `file_id`
    began_at: int  # orders the files of a name
    sequence: int  # of the version that was compared
    heir: str  # likewise a `file_id`
    heir_began_at: int
    heir_key: str  # the hash of its artifact's key, in hex
    attempt: int  # how often the file was decided before

    @property
    def text(self) -> str:
        """The value of the metadata key."""
        return " ".join(map(str, self))

    @property
    def remainder(self) -> str:
        """The `file_id` of the remainder, whichever holder has made it."""
        return digest(f"remainder of {self.file}")


@lru_cache(maxsize=_MAX_CACHED)
def digest(text: str) -> str:
    """Return a short hash in hex."""
    return hash_bytes(text.encode()).hex()[:DIGITS]


def decision_in(record: Record) -> Decision | None:
    """Return the decision that a record carries, if it has a valid one."""
    if record.kind != "games" or source_name(record.name) == record.name:
        return None
    return _parsed(str(record.metadata.get(DECISION)))


@lru_cache(maxsize=_MAX_CACHED)
def _parsed(text: str) -> Decision | None:
    try:
        relation, origin, file, began_at, sequence, heir, heir_began_at, heir_key, attempt = text.split(" ")
        ArtifactKey.parse(f"games/{origin}/name")  # It becomes the name of a folder.
        bytes.fromhex(file + heir)
        return Decision(
            Relation(relation), origin, file, int(began_at), int(sequence), heir, int(heir_began_at),
            bytes.fromhex(heir_key).hex(), int(attempt),
        )  # fmt: skip
    except ValueError, UsageError:
        return None


def file_id(record: Record) -> str:
    """Return what the versions of one file have in common."""
    decision = decision_in(record)
    return decision.remainder if decision else numbered_file(record.key, record.attrs.began_at)


def numbered_file(key: ArtifactKey, began_at: int) -> str:
    """Like `file_id`, for a file that is no remainder."""
    return digest(f"{key.text} {began_at}")


def author_of(record: Record) -> str:
    """Return the node that has played a version's games, also for a remainder."""
    decision = decision_in(record)
    return decision.origin if decision else record.origin


def sequence_of(record: Record) -> int:
    """Return the sequence under which `author_of` has published them."""
    decision = decision_in(record)
    return decision.sequence if decision else record.sequence


def is_heir_of_remainder(remainder: Record, heir: Record) -> bool:
    """Return whether a remainder has the games that this very file lacked when the two were compared."""
    decision = decision_in(remainder)
    return decision is not None and decision.heir == file_id(heir)


def corrects(remainder: Record, heir: Record) -> bool:
    """Return whether a file with games of a remainder shows that it was made too early.

    A program deletes a merged database, and fills it with the same games again. Or it copies `selfplay.db`
    to `monday.db` before it begins the next. A decision about the remainder would leave that on each disk,
    every day. So the decision that has made it is replaced.
    """
    decision = decision_in(remainder)
    if decision is None:
        return False
    is_by_its_author = decision.relation is Relation.UNRELATED and decision.origin == heir.origin
    return is_by_its_author or is_heir_of_remainder(remainder, heir)


def decide(earlier: Record, heir: Record, *, heir_since: int, shares_games: bool, attempt: int) -> Decision:
    """Return the decision about two files that were compared. See `Successions.heir_since`."""
    relation = Relation.UNRELATED
    if shares_games:
        relation = Relation.CONTINUES if heir.name == source_name(earlier.name) else Relation.RENAMED
    before = decision_in(earlier)
    if before is not None and corrects(earlier, heir):
        return before._replace(
            relation=relation,
            heir=file_id(heir),
            heir_began_at=max(heir_since, before.heir_began_at),
            heir_key=heir.key.hash.hex(),
            attempt=before.attempt + 1,
        )
    return Decision(
        relation,
        author_of(earlier),
        file_id(earlier),
        before.began_at + 1 if before else earlier.attrs.began_at,
        sequence_of(earlier),
        file_id(heir),
        heir_since,
        heir.key.hash.hex(),
        attempt,
    )


def folder_apart(origin: str, file: str) -> str:
    """Return the folder for a file whose author's folder has another one of its name."""
    return f"{origin}{_APART}{file[:8]}"


def is_apart(path: str) -> bool:
    """Return whether a path is, or is below, a `folder_apart`."""
    return _APART in path.partition("/")[0]


class _Layout(NamedTuple):
    """What follows from the decisions about the files of one name."""

    winners: dict[str, tuple[Record, Decision]]  # by `Decision.file`
    folders: dict[str, str]  # by `file_id`
    taken: set[str]  # A path keeps its games, so no other file gets one of these folders.
    remainders: dict[str, list[Record]]  # those that count, by `Decision.origin`, the latest last


class Successions:
    """The catalog's index of decisions. Also those that have ended keep the folders as they are."""

    def __init__(
        self, is_retired: Callable[[Record], bool], with_key_hash: Callable[[bytes], Record | None]
    ) -> None:
        self._is_retired = is_retired
        self._with_key_hash = with_key_hash
        self.by_name: dict[str, dict[ArtifactKey, Record]] = {}  # by the source's name; do not change it
        self.changes = 0  # rises whenever an answer may have changed
        self.count = 0  # rises with each record of a decision
        self._layouts: dict[str, _Layout] = {}

    def replace(self, old: Record | None, new: Record | None) -> None:
        """Follow a change of an artifact's newest record."""
        for record in (old, new):
            if record is None or decision_in(record) is None:
                continue
            name = source_name(record.name)
            records = self.by_name.setdefault(name, {})
            if record is new:
                records[record.key] = record
            else:
                del records[record.key]
            self._layouts.pop(name, None)
            self.changes += 1
            self.count += 1

    def forget(self) -> None:
        """Note that a signer may have been retired."""
        self._layouts.clear()
        self.changes += bool(self.by_name)

    def _layout(self, name: str) -> _Layout | None:
        name = source_name(name)
        if name in self.by_name and name not in self._layouts:
            self._layouts[name] = _lay_out(sorted(self.by_name[name].values(), key=self._rank))
        return self._layouts.get(name)

    def _rank(self, record: Record) -> tuple[bool, int, int, ArtifactKey]:
        """Two holders may decide at once, or one may have a later version. The highest rank counts."""
        decision = decision_in(record)
        assert decision is not None
        return not self._is_void(record), decision.sequence, decision.attempt, record.key

    def _is_void(self, record: Record) -> bool:
        """A signer lets its decision expire if that is outranked, or if the earlier file has expired."""
        return self._is_retired(record) or (record.withdrawn and record.attrs.expired)

    def folder_of(self, record: Record) -> str:
        """Return the folder of a version's file; empty if no decision affects it."""
        if (layout := self._layout(record.name)) is None:
            return ""
        file = file_id(record)
        if file in layout.folders:
            return layout.folders[file]
        return folder_apart(record.origin, file) if record.origin in layout.taken else ""

    def remainders(self, name: str) -> Mapping[str, list[Record]]:
        """Return the remainders of a name by the node that has played them, the latest last."""
        layout = self._layout(name)
        return {} if layout is None else layout.remainders

    def outcomes(self, name: str) -> dict[Record, tuple[bool, str, Record | None]]:
        """Return for each decision that counts: whether it is void, and its remainder's folder and fate."""
        if (layout := self._layout(name)) is None:
            return {}
        outcomes = {}
        for record, decision in layout.winners.values():
            remainder = decision.remainder
            next_record, _ = layout.winners.get(remainder, (None, None))
            outcomes[record] = self._is_void(record), layout.folders.get(remainder, ""), next_record
        return outcomes

    def about(self, name: str, file: str) -> tuple[Record, Decision] | None:
        """Return the decision about a file, with its record. None counts if the heir is retired."""
        layout = self._layout(name)
        if layout is None or file not in layout.winners:
            return None
        record, decision = layout.winners[file]
        heir = self.heir_of(decision)
        is_void = self._is_void(record) or (heir is not None and self._is_retired(heir))
        return None if is_void else (record, decision)

    def heir_of(self, decision: Decision) -> Record | None:
        """Return the newest record under the heir's name."""
        return self._with_key_hash(bytes.fromhex(decision.heir_key))

    def is_outranked(self, record: Record) -> bool:
        """Return whether a record is a decision, and another about the same file counts instead."""
        decision = decision_in(record)
        layout = self._layout(record.name)
        if decision is None or layout is None or decision.file not in layout.winners:
            return False
        return layout.winners[decision.file][0].key != record.key

    def is_replaced(self, record: Record) -> bool:
        """Return whether readers get a version's games from other files."""
        if source_name(record.name) not in self.by_name:
            return False
        if self.is_outranked(record) or self._has_source_returned(record):
            return True
        found = self.about(record.name, file_id(record))
        return found is not None and not _has_played_on(record, found[1])

    def is_continued(self, record: Record) -> bool:
        """Return whether a holder has found all games of a version in its heir."""
        found = self.about(record.name, file_id(record)) if self.by_name else None
        return found is not None and found[0].withdrawn and sequence_of(record) <= found[1].sequence

    def has_returned(self, record: Record) -> bool:
        """Return whether a version's author has played on after another file had taken its place."""
        found = self.about(record.name, file_id(record)) if self.by_name else None
        return found is not None and _has_played_on(record, found[1])

    def heir_since(self, record: Record) -> int:
        """Return the time before which the files must have ended that a version may continue.

        Node A loses its data folder, goes on as B, and is restored to a snapshot of A. Its file is older than
        that of B, but follows it from the restart on.
        """
        attrs = record.attrs
        return max(attrs.began_at, attrs.resumed_at) if self.has_returned(record) else attrs.began_at

    def rotated_by(self, record: Record) -> str:
        """Return the node that has played a remainder's games, if it rotates that name; else nothing."""
        decision = decision_in(record)
        source = None if decision is None else self._source_of(record, decision)
        return source.origin if source is not None and source.attrs.is_rotated else ""

    def _source_of(self, remainder: Record, decision: Decision) -> Record | None:
        """Return the newest record under the name that a remainder's games had."""
        return self._with_key_hash(ArtifactKey("games", decision.origin, source_name(remainder.name)).hash)

    def _has_source_returned(self, remainder: Record) -> bool:
        if (decision := decision_in(remainder)) is None:
            return False
        source = self._source_of(remainder, decision)
        return source is not None and file_id(source) == decision.file and _has_played_on(source, decision)


def _has_played_on(earlier: Record, decision: Decision) -> bool:
    """Its machine was only cloned, or switched off."""
    return sequence_of(earlier) > decision.sequence and is_written_after(earlier, decision.heir_began_at)


def is_written_after(record: Record, time: int) -> bool:
    """Return whether a version has games from after a time in Unix milliseconds. A remainder has not."""
    return record.attrs.published_at > time and decision_in(record) is None


def _lay_out(ranked: Iterable[Record]) -> _Layout:
    """Hand the folders down from each file to the next. Of two decisions about a file, the later counts."""
    layout = _Layout({}, {}, set(), {})
    for record in ranked:
        if decision := decision_in(record):
            layout.winners[decision.file] = record, decision
    folders = layout.folders
    on_return = {}  # for the files that have handed their folders down, unless one is handed back
    for record, decision in sorted(layout.winners.values(), key=lambda won: (won[1].began_at, won[1].file)):
        origin = decision.origin
        if not record.withdrawn:
            layout.remainders.setdefault(origin, []).append(record)
        first_free = folder_apart(origin, decision.file) if origin in layout.taken else origin
        folder = folders.setdefault(decision.file, first_free)
        layout.taken.add(folder)
        if decision.relation is Relation.UNRELATED:
            folders[decision.remainder] = folder
        else:
            folders[decision.remainder] = folder_apart(origin, decision.remainder)
        if decision.relation is Relation.CONTINUES and decision.heir not in folders:
            folders[decision.heir] = folders.pop(decision.file)
            on_return[decision.file] = folder_apart(origin, digest(decision.file))
    return layout._replace(folders=on_return | folders)
