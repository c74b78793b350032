"""Whether an expired checkpoint is the last that this node has of its series.

An author ends a checkpoint once a later one has a copy on some node. A slow node may still lack that later
one, and would be left without any. So it keeps the expired one (`Claim.LAST_OF_SERIES`) until then.
"""

from ringgossip.content.checkpoints import kin_series
from ringgossip.content.order import is_mirrored, position
from ringgossip.content.parts import is_thinner
from ringgossip.content.record import Record
from ringgossip.content.sidecars import is_bundle
from ringgossip.protocol.context import Context
from ringgossip.protocol.replicas.pieces import has_kin_folder, has_later_folder


class LastCheckpoints:
    """Read-only queries about the checkpoints of a series that are held here."""

    def __init__(self, context: Context) -> None:
        self._catalog = context.catalog
        self._inventory = context.inventory
        self._versions = context.versions

    def is_last_of_series(self, record: Record) -> bool:
        """Return whether a checkpoint that expired by count is the newest that we have of its series."""
        newest = self._catalog.get(record.key)
        if not record.series or newest is None or not self._catalog.is_counted_out(newest):
            return False
        if 0 < newest.expires_at <= self._catalog.expired_until or newest.life.renamed:
            return False  # It has expired by age as well, or has another name now.
        if is_bundle(record) or self._versions.is_ours(record):
            return False
        if newest.series == kin_series(record):
            return not self._has_kin_instead(record, newest)
        later = (other for other in self._inventory.of_series(record.series) if self._succeeds(other, record))
        if folder := record.name[: newest.life.folder_length]:
            return not has_later_folder(self._inventory, folder, list(later))
        return not any(later)

    def _has_kin_instead(self, record: Record, end: Record) -> bool:
        """Return whether we hold what replaces a model that `sharing/rotations.py` has ended."""
        kin = self._inventory.of_series(kin_series(record))
        later = [other for other in kin if self._succeeds(other, record)]
        folder = record.name[: end.life.folder_length]
        if not folder:
            return bool(later)
        ends = filter(None, (self._catalog.get(file.key) for file in self._inventory.in_folder(folder)))
        files = [file for file in ends if file.life.folder_length or not file.withdrawn]
        return has_kin_folder(self._inventory, files, later)

    def has_thinner_successor(self, record: Record) -> bool:
        """Return whether we hold a later checkpoint of the series that lacks some files of this one."""
        series = self._inventory.of_series(record.series) if is_mirrored(record) else ()
        return any(is_thinner(other, record) and position(other) > position(record) for other in series)

    def _succeeds(self, other: Record, record: Record) -> bool:
        """Return whether `other` comes after `record` in their series."""
        if other.key == record.key:
            return other.sequence > record.sequence
        if is_bundle(other):
            return False
        if is_mirrored(record) and is_thinner(other, record):
            return False
        # What its author has published since, and still lists, replaces it whatever the files' times.
        is_since = other.origin == record.origin and other.life.published_at > record.life.published_at
        if is_since and not other.life.pinned and not self._catalog.is_unlisted(other.key):
            return True
        return position(other) > position(record)
