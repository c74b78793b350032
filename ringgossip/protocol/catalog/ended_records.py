"""Move ended records from memory to the archive (`content/archive.py`), once the driver has stored them."""

from collections.abc import Callable, Iterable
from itertools import islice
from typing import Final

from ringgossip.content.catalog import Catalog
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.protocol.core import NEVER, ArchiveRecords, Out

_DELAY: Final = 10.0  # seconds in which the work that follows an unlisting finds the record in memory
_RETRY: Final = 60.0  # seconds after a failed write
_BATCH: Final = 1000  # records per transaction; a full batch does not wait


class Archiving:
    """The state machine that chooses the records to archive. One batch is written at a time."""

    def __init__(
        self, catalog: Catalog, *, is_needed: Callable[[Record], bool], is_busy: Callable[[ArtifactKey], bool]
    ) -> None:
        """A record stays while it `is_needed`; call `schedule_check` when that ends.

        A busy one is tried again.
        """
        self._catalog = catalog
        self._is_needed = is_needed
        self._is_busy = is_busy
        self._waiting: dict[bytes, None] = {}  # key hashes, the oldest first
        self._writing: list[bytes] = []
        self._due = NEVER
        self._not_before = -NEVER

    def schedule_check(self, record: Record, now: float) -> None:
        """Check an artifact soon, because it has ended or no longer needs its record."""
        newest = self._catalog.in_memory(record.key.hash)
        if newest is not None and self._catalog.unlisted(newest):
            self._waiting[record.key.hash] = None
            self._schedule(now)

    def _schedule(self, now: float) -> None:
        if self._waiting:
            due = now if len(self._waiting) >= _BATCH else now + _DELAY
            self._due = min(self._due, max(due, self._not_before))

    def _may_move(self, record: Record) -> bool:
        if self._is_busy(record.key):
            self._waiting[record.key.hash] = None
            return False
        return not self._is_needed(record)

    def wake(self, now: float) -> Out:
        """Have the next batch stored."""
        if now < self.next_wakeup():
            return []
        self._due = NEVER
        batch = list(islice(self._waiting, _BATCH))
        for key_hash in batch:
            del self._waiting[key_hash]
        if len(self._waiting) >= _BATCH:
            self._due = now
        records = filter(self._may_move, filter(None, map(self._catalog.in_memory, batch)))
        entries = tuple(
            (record, entry) for record in records if (entry := self._catalog.archive_entry(record))
        )
        self._writing = [entry.key_hash for _, entry in entries]
        if self._waiting:
            self._due = min(self._due, now + _DELAY)
        return [ArchiveRecords(entries)] if entries else []

    def on_records_stored(self, records: Iterable[Record] | None, now: float) -> None:
        """Drop the records that the driver has stored from memory; None: the write failed."""
        written, self._writing = self._writing, []
        if records is None:
            self._waiting |= dict.fromkeys(written)
            self._due = NEVER
            self._not_before = now + _RETRY
        for record in filter(self._may_move, records or ()):
            self._catalog.move_to_archive(record)
        self._schedule(now)

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return NEVER if self._writing else self._due
