"""Store a new snapshot until its record is signed, unless a file with its content is here already."""

from pathlib import Path

from ringgossip.live.snapshots.snapshot_store import LiveDatabases, Snapshot
from ringgossip.storage.files.stored_files import StoredFile
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.published.prepared import ProgressCallback
from ringgossip.storage.published.source_rows import SourceRows
from ringgossip.storage.published.unsigned import Unsigned, clear


class SnapshotReader:
    """What the readers of databases and of growing files have in common. Thread-safe."""

    def __init__(
        self, *, holdings: Holdings, live: LiveDatabases, rows: SourceRows, unsigned: Unsigned
    ) -> None:
        self._holdings = holdings
        self._live = live
        self._rows = rows
        self._unsigned = unsigned

    def _keep(
        self, snapshot: Snapshot, path: Path, before: bytes | None, progress: ProgressCallback | None
    ) -> StoredFile:
        """Store a new snapshot of `path`, whose previous one has the root `before`; return its file."""
        manifest = snapshot.manifest
        if progress is not None:
            progress("snapshot", manifest.size, manifest.size)
        stored = self._unsigned.find_and_reserve(manifest.root, path, None)
        if stored is not None:
            # The source was written to, but its content is identical. Delete or recycle the new snapshot.
            self._live.forget(snapshot)
            # If the existing file reads some of its chunks from the user's file, open that file again.
            self._live.open_source(stored)
            return stored
        stored = self._live.keep(snapshot)
        try:
            self._holdings.manifests.store(manifest, before or b"")
        except BaseException:
            # The snapshot may be what filled the disk. Close it, release its delta base, and delete it.
            self._holdings.files.forget(stored)
            self._live.settled(stored)
            clear(stored.path)
            raise
        return stored
