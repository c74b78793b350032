"""Overlays: versions of a live file that take almost no space, for disks that are tight.

An overlay is a delta whose base is the user's own file. That file may change at any time, so each chunk from
it is hashed when it is read, and an overlay is never pledged. An open descriptor keeps it readable after a
rename or a deletion. Closing that drops no POSIX lock of the user's: an embedded peer has its own process.

A chunk that the writer has overwritten is refused, while the others are still served. The next version stores
every chunk that differs from a version that is still being downloaded. A receiver therefore gets each chunk
either from the user's file or from a later overlay, and finishes while the writer goes on.

A new version is an overlay if nothing else fits (`snapshot_store.py`). This module drops snapshots that fit.
"""

import contextlib
from collections.abc import Callable
from pathlib import Path
from typing import Final

from ringgossip._base.bounded import put_newest
from ringgossip._base.clock import monotonic, wall_time
from ringgossip._base.disks import threshold
from ringgossip.content.chunks import hash_bytes
from ringgossip.content.manifest import changed_chunks
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.errors import StoreError
from ringgossip.live.expanding import Expander
from ringgossip.live.snapshots.delta_writer import MAX_SHARE
from ringgossip.live.snapshots.snapshot_store import LiveDatabases
from ringgossip.storage.files.disk import free_bytes, read_at
from ringgossip.storage.files.stored_files import StoredFile, StoredFileKind, live_source
from ringgossip.storage.holdings import Holdings

SHED_FROM: Final = 32 * 2**20  # A smaller snapshot is worth more as a file that programs can open.
IDLE_SECONDS: Final = 20.0  # A younger snapshot is likely to be superseded, or about to be opened.
_RETRY_SECONDS: Final = 3600.0  # Each attempt reads the whole file.
# A source that got a snapshot again after an overlay would do so at its next change too. It keeps the
# snapshot until it seems finished, or the disk is about to fill.
_FINISHED_SECONDS: Final = 3600.0
_MAX_REMEMBERED: Final = 4096


class Overlays:
    """Replaces snapshots by overlays. For one caller at a time."""

    def __init__(self, *, holdings: Holdings, live: LiveDatabases, expander: Expander) -> None:
        self.holdings = holdings
        self._live = live
        self._expander = expander
        self.shedding: Record | None = None  # The caller sets it before `shed`, so that it is not pledged.
        self._tried: dict[Path, float] = {}
        self._had_overlay: dict[Path, None] = {}

    def survey(self) -> dict[Record, StoredFile]:
        """Return the versions that are overlays, or large enough to become one."""
        found = {
            record: stored
            for stored in self.holdings.table.large_files()
            if stored.kind in (StoredFileKind.SNAPSHOT, StoredFileKind.CHANGES)
            if stored.source is not None or (stored.is_database and stored.size >= threshold(SHED_FROM))
            for record in list(stored.records)
        }
        for stored in found.values():
            if stored.source is not None:
                put_newest(self._had_overlay, stored.source.path, None, _MAX_REMEMBERED)
        return found

    def allow(self, key: ArtifactKey) -> None:
        """See `LiveDatabases.allow_overlays`. Never blocks."""
        self._live.allow_overlays(key)

    def shed(self, record: Record, source: Path, wanted: Callable[[], bool]) -> None:
        """If the disk is tight, keep only those chunks of an idle snapshot that differ from `source`."""
        holdings = self.holdings
        live = self._live
        now = monotonic()
        old = holdings.table.version(record)
        self._tried = {path: at for path, at in self._tried.items() if now < at + _RETRY_SECONDS}
        if old is None or old.records != [record]:
            return  # It is gone, or another name uses the same file.
        if live.changes_from is None:
            return  # Programs open the snapshots of this store.
        if source in self._tried:
            return
        would_alternate = source in self._had_overlay and live.space.is_plenty()
        min_age = _FINISHED_SECONDS if would_alternate else IDLE_SECONDS
        if abs(wall_time() - old.signature.mtime / 1e9) < min_age or not live.space.is_tight():
            return
        self._tried[source] = now
        holdings.copies.forget_previous(record.key)

        def is_current() -> bool:
            return wanted() and holdings.table.versions(record.key)[:1] == [old] and not old.predecessors

        # The snapshot stays if the user's file is gone or unreadable, or the disk fails.
        with contextlib.suppress(OSError, StoreError):
            differing = self._differing(old, source, is_current)
            if len(differing) * old.chunk_size <= min(MAX_SHARE * old.size, free_bytes(old.path) / 2):
                self._expander.swap(old, live.copy(old, is_current, source, differing))

    def expand(self, record: Record) -> None:
        """Give a small overlay a full file again, for a program that waits for it. Thread-safe."""
        live = self._live
        if record.size < (live.changes_from or 0):
            with contextlib.suppress(StoreError):  # The version then has no path, like any delta.
                self._expander.expand_delta(record, lambda: True)

    def _differing(self, stored: StoredFile, source: Path, wanted: Callable[[], bool]) -> list[int]:
        if (manifest := self.holdings.manifests.get(stored.root)) is None:
            raise StoreError(f"the manifest of {stored.path} is gone")
        buffer = memoryview(bytearray(stored.chunk_size))
        hashes = bytearray()
        with contextlib.closing(live_source(source).open()) as handle, handle as fd:
            for offset in range(0, stored.size, stored.chunk_size):
                if wanted():
                    hashes += hash_bytes(buffer[: read_at(fd, buffer[: stored.size - offset], offset)])
        return changed_chunks(manifest.hashes, bytes(hashes))
