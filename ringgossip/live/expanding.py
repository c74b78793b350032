"""Replace the delta file of one of our own versions by a full file, which programs can open."""

import contextlib
from collections.abc import Callable
from threading import Lock

from ringgossip.content.record import Record
from ringgossip.live.snapshots.snapshot_store import LiveDatabases
from ringgossip.storage.files.disk import ChunkChanged
from ringgossip.storage.files.stored_files import StoredFile, StoredFileKind
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.published.unsigned import Unsigned, clear


class Expander:
    """Rewrites snapshots while their versions stay available. Thread-safe."""

    def __init__(self, *, holdings: Holdings, live: LiveDatabases, unsigned: Unsigned) -> None:
        self._holdings = holdings
        self._live = live
        self._unsigned = unsigned
        self._expanding = Lock()

    def make_predecessors_whole(self, wanted: Callable[[], bool]) -> None:
        """Expand the kept predecessors that are deltas, so that they can be opened and compared."""
        if not self._expanding.acquire(blocking=False):
            return
        try:
            for record in self._holdings.table.predecessor_deltas():
                # On a tight disk the delta stays: it can still be served, and the next call retries.
                if self._live.space.stays_plenty(record.size):
                    with contextlib.suppress(ChunkChanged):  # The loss is reported already.
                        self.expand_delta(record, wanted)
        finally:
            self._expanding.release()

    def expand_delta(self, record: Record, wanted: Callable[[], bool]) -> None:
        """Replace a version's delta file by a full file; give up once `wanted()` returns False."""
        changes = self._holdings.table.version(record)
        if changes is None or changes.kind is not StoredFileKind.CHANGES:
            return
        whole = self._live.copy(changes, lambda: wanted() and self._holdings.table.version(record) is changes)
        self.swap(changes, whole)

    def swap(self, old: StoredFile, new: StoredFile | None) -> None:
        """Replace a snapshot by the result of `LiveDatabases.copy`."""
        if new is None:
            return
        # Keep the old files until the index points to the new one, so a crash leaves a valid copy.
        self._live.keep_base(old)
        # Leave the old file open, because a publication in progress may still read it.
        if not self._holdings.copies.replace(old, new, close=False):
            self._live.settled(old)
            clear(new.path)
            return
        self._holdings.copies.recognise(new)
        self._unsigned.release(old)
