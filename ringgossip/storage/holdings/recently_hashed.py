"""Send a user's file that was hashed a moment ago without hashing it again for each receiver.

A file is *fresh* for a minute after its publication, if every write must show in its times: no process had it
open for writing, and its ctime was settled. After each read, its whole signature must be unchanged.

Its delta base is not hashed either, if that was once fresh and shows no write since.

Only peers get these bytes, because they verify every chunk. If the file is damaged without a trace in its
times, they reject the chunk and request it again; after that minute, `Reader` hashes it and reports the loss.
"""

import contextlib
import math
import os
from typing import Final

from ringgossip._base.clock import monotonic
from ringgossip.errors import StoreError
from ringgossip.storage.files.disk import Signature, read_at, read_bytes
from ringgossip.storage.files.stored_files import StoredFile, StoredFileKind
from ringgossip.storage.holdings import Holdings

FRESH_SECONDS: Final = 60.0  # An estimate. A transfer that takes longer is rarely limited by hashing.


def mark_fresh(stored: StoredFile) -> None:
    """Note that a file was hashed just now, and that any write since then changes its signature."""
    if stored.kind is StoredFileKind.USER:
        stored.fresh_until = monotonic() + FRESH_SECONDS


def is_fresh(holdings: Holdings, root: bytes) -> bool:
    """Return whether a fresh file has this content, as far as the last read has shown. Never blocks."""
    return any(monotonic() < stored.fresh_until for stored in holdings.table.stored_files(root))


def read_fresh(holdings: Holdings, root: bytes, first: int, view: memoryview) -> bool:
    """Fill `view` from chunk `first` on, without hashing; return False if no fresh file has the content."""
    for stored in holdings.table.stored_files(root):
        if monotonic() >= stored.fresh_until:
            continue
        # The verified read that follows a failure reports the error.
        with contextlib.suppress(OSError, StoreError), holdings.files.get(stored) as fd:
            assert isinstance(fd, int)
            count = read_at(fd, view, first * stored.chunk_size)
            if count == len(view) and Signature.of(os.fstat(fd)) == stored.signature:
                return True
        stored.fresh_until = monotonic()
    return False


def read_base(holdings: Holdings, root: bytes, index: int, hash_: bytes) -> memoryview | None:
    """Return the chunk with this hash from another version of a fresh content; None if it needs hashing."""
    others = holdings.table.other_versions(root)
    bases = (other for other in others if holdings.manifests.has_chunk(other, index, hash_))
    for stored in (stored for base in bases for stored in holdings.table.stored_files(base)):
        if stored.fresh_until == -math.inf or stored.unsure:
            continue
        with contextlib.suppress(OSError, StoreError), holdings.files.get(stored) as fd:
            assert isinstance(fd, int)
            chunk, state = read_bytes(fd, stored.chunk_size, index * stored.chunk_size), os.fstat(fd)
            found = Signature.of(state)
            # Renaming the next save over a file unlinks it, which changes its ctime.
            if found == stored.signature or (not state.st_nlink and found.same_file(stored.signature)):
                stored.used_as_base = monotonic()
                return memoryview(chunk)
    return None
