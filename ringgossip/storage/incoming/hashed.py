"""Carry the verified chunks of large replicas and spares over a restart, so that none is hashed again.

They are recorded with each file's whole signature. The next process trusts them only if size, mtime, ctime
and inode are all unchanged. A file is recorded only if its ctime is that of our own last change,
and is older than one tick of the file system's clock: a write within that tick could leave it as it is.

This happens when the store closes, and a moment after a version has arrived, so it also covers a crash.
"""

import contextlib
import time
from functools import partial
from pathlib import Path

from ringgossip._base.bit_set import BitSet, full_set
from ringgossip._base.disks import threshold
from ringgossip._base.signature import FINE_TICK
from ringgossip.content.chunks import chunk_count
from ringgossip.errors import StoreError
from ringgossip.storage.files.disk import Signature
from ringgossip.storage.files.stored_files import StoredFile
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.incoming.spares import SPARE_FROM, Spares
from ringgossip.storage.index import tables


def save_hashed(holdings: Holdings, spares: Spares) -> None:
    """Record the verified chunks. On an error, they are hashed again."""
    files = [
        (stored.root, stored.path, stored.signature._replace(ctime=stored.own_ctime), stored.hashed)
        for stored in _large_replicas(holdings)
    ]
    files += [
        (idle.row.record.root, holdings.layout.part(idle.row.record.root), idle.signature, idle.hashed)
        for idle in spares.idle()
        if idle.signature is not None and idle.hashed and idle.row.record.size >= threshold(SPARE_FROM)
    ]
    if not files:
        return
    time.sleep(FINE_TICK / 1e9)  # A download may have been written to a moment ago.
    hashed = {
        (root, signature): _shortest(chunks)
        for root, path, signature, chunks in files
        if _settled_signature(path) == signature
    }
    with contextlib.suppress(StoreError):
        holdings.index.ask(partial(tables.put_hashed, hashed=hashed))


def restore_hashed(holdings: Holdings, spares: Spares) -> None:
    """Mark the recorded chunks of unchanged files as verified; call this after `recovery.restore`."""
    rows = holdings.index.ask(tables.hashed)
    hashed = {file: full_set(-chunks) if chunks < 0 else chunks for file, chunks in rows.items()}
    for stored in _large_replicas(holdings):
        stored.own_ctime = stored.signature.ctime
        if chunks := hashed.get((stored.root, stored.signature)):
            stored.verified = BitSet.of(chunk_count(stored.size, stored.chunk_size), chunks)
    for idle in spares.idle():
        if idle.signature is not None and (chunks := hashed.get((idle.row.record.root, idle.signature))):
            spares.put(idle.row, chunks & int.from_bytes(idle.row.have, "little"), idle.signature)


def _shortest(chunks: int) -> int:
    """Return -N for the set of the first N chunks, which nearly every file has; any other set as it is."""
    return chunks if chunks & (chunks + 1) else -chunks.bit_length()


def _large_replicas(holdings: Holdings) -> list[StoredFile]:
    received = (stored for stored in holdings.table.large_files() if stored.kind.is_received)
    large = (stored for stored in received if stored.size >= threshold(SPARE_FROM))
    return [stored for stored in large if stored.listing is None and not stored.unsure]


def _settled_signature(path: Path) -> Signature | None:
    """Return a file's signature if every later write must change it."""
    now = time.time_ns()
    try:
        found = Signature.of(path.lstat())
    except OSError:
        return None
    return found if found.is_settled(now) else None
