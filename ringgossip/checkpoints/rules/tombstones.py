"""Decide whether, and how, a file that a program has deleted goes from the other nodes too.

A trainer saves `step-200.pt` and deletes `step-100.pt` in a mirror. The cluster lists `step-100.pt` until
this node signs a tombstone for it. These rules apply whether a scan or a `commit` showed the deletion.
"""

from collections.abc import Sequence
from enum import Enum, auto
from posixpath import dirname, join

from ringgossip.content.order import mirror_series
from ringgossip.content.record import Record, VersionAttributes, series_id
from ringgossip.content.saves import SavedFile, pack_successors
from ringgossip.protocol.peer.queries import Queries
from ringgossip.protocol.replicas.holdings.required_copies import Purpose


class Replaced(Enum):
    """What has taken the place of a deleted file. It decides for how long other nodes keep their copies."""

    BY_PATTERN = auto()  # a name that differs only in numbers or ids, as `step-6.pt` does from `step-5.pt`
    BY_OTHER_NAMES = auto()  # new files with unrelated names
    BY_NOTHING = auto()  # The deletion may be a mistake, so the copies must outlast later deletions.


def tombstone_attrs(record: Record, how: Replaced, successors: Sequence[Record]) -> VersionAttributes:
    """Return the attributes of the tombstone for a deleted file's name.

    `record` is the file's last version. `successors` replace it; `BY_OTHER_NAMES` needs at least one.

    `how` chooses the file's series. To allow an undo, nodes keep the last deleted checkpoint of each series
    (`copies/undo_copies.py`), so deleting `step-200.pt` releases their copies of `step-100.pt`. A
    file that nothing replaces is alone in its series, so that no later deletion releases it.
    """
    match how:
        case Replaced.BY_NOTHING:
            # The NULs keep this apart from the series of any real path.
            series = series_id(record.kind, f"\0\0{record.name}")
        case Replaced.BY_PATTERN:
            # All names that differ only in numbers or ids have the same `mirror_series`.
            series = record.series or mirror_series(record.kind, record.name)
        case Replaced.BY_OTHER_NAMES:
            # `heron.pt` replaces `otter.pt`. With a series for each name, nodes would keep every such file.
            # So they share the series of a placeholder name: in their folder if the successor is there too,
            # and else at the top of the mirror.
            old, new = (dirname(file.name.removesuffix("/")) for file in (record, successors[0]))
            folder = old if old == new else ""
            series = mirror_series(record.kind, join(folder, "\0"))
    partners = pack_successors(record.name, map(SavedFile.of, successors))
    return VersionAttributes(expired=True, series=series, parts=record.attrs.parts, partners=partners)


def is_protected(query: Queries, record: Record) -> bool:
    """Return whether a name stays listed when its file is deleted.

    It stays if its author or this node has pinned it. It also stays if this version, or an earlier one
    (`is_exempt`), was offloaded.
    """
    attrs = record.attrs
    return attrs.pinned or attrs.offloaded or attrs.is_exempt or query.is_pinned(record.key)


def is_abandoned(query: Queries, record: Record, now: float) -> bool:
    """Return whether all authors that list this name are gone, and we have the right to publish it.

    For example, the trainer that saved `step-100.pt` has died, and so cannot end that name itself.
    """
    authors = (other.origin for other in query.named(record.kind, record.name) if not query.unlisted(other))
    is_in_use = any(query.is_living(author, now) for author in authors)
    return not is_in_use and query.may_publish(record.kind, record.name)


def is_owed_to_an_inbox(query: Queries, record: Record) -> bool:
    """Return whether a deleted file stays listed, because an inbox can get it only from our copy."""
    is_only_here = (
        query.is_ours(record) and query.holds(record) and not query.is_safe(record, Purpose.ROTATION)
    )
    return is_only_here and query.has_inbox_for(record.kind, record.name)
