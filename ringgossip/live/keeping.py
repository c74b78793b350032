"""Store a new snapshot until its record is signed, unless a file with its content is here already."""

from pathlib import Path

from ringgossip.live.snapshots.snapshot_store import LiveDatabases, Snapshot
from ringgossip.storage.files.stored_files import StoredFile
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.published.prepared import ProgressCallback
from ringgossip.storage.published.unsigned import Unsigned, clear


def keep_snapshot(
    holdings: Holdings,
    live: LiveDatabases,
    unsigned: Unsigned,
    snapshot: Snapshot,
    path: Path,
    before: bytes | None,
    progress: ProgressCallback | None,
) -> StoredFile:
    """Store a new snapshot of `path`, whose previous one has the root `before`; return its file."""
    manifest = snapshot.manifest
    if progress is not None:
        progress("snapshot", manifest.size, manifest.size)
    stored = unsigned.find_and_reserve(manifest.root, path, None)
    if stored is not None:
        # The source was written to, but its content is identical. Delete or recycle the new snapshot.
        live.forget(snapshot)
        # If the existing file reads some of its chunks from the user's file, open that file again.
        live.open_source(stored)
        return stored
    stored = live.keep(snapshot)
    try:
        holdings.manifests.store(manifest, before or b"")
    except BaseException:
        # The snapshot may be what filled the disk. Close it, release its delta base, and delete it.
        holdings.files.forget(stored)
        live.settled(stored)
        clear(stored.path)
        raise
    return stored
