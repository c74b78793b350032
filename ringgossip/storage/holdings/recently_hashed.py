"""Send a user's file that was hashed a moment ago without hashing it again for each receiver.

A file is *fresh* for a minute after its publication, if every write must show in its times: no process had it
open for writing, and its ctime was settled. After each read, its whole signature must be unchanged.

Deltas are made without hashing from any file that was once fresh, and shows no write (`weight_deltas.py`).

Only peers get these bytes, because they verify every chunk. If the file is damaged without a trace in its
times, they reject the chunk and request it again; after that minute, `Reader` hashes it and reports the loss.
"""

import contextlib
import math
import os
from typing import Final

from ringgossip._base.clock import monotonic
from ringgossip.errors import StoreError
from ringgossip.storage.files.disk import Signature, read_at
from ringgossip.storage.files.stored_files import StoredFile, StoredFileKind
from ringgossip.storage.holdings import Holdings

FRESH_SECONDS: Final = 60.0  # An estimate. A transfer that takes longer is rarely limited by hashing.


def mark_fresh(stored: StoredFile) -> None:
    """Note that a file was hashed just now, and that any write since then changes its signature."""
    if stored.kind is StoredFileKind.USER:
        stored.fresh_until = monotonic() + FRESH_SECONDS


def shows_writes(stored: StoredFile) -> bool:
    """Return whether a user's file was fresh at its publication, so that its times show any write since."""
    return stored.fresh_until > -math.inf


def read_fresh(holdings: Holdings, root: bytes, first: int, view: memoryview) -> bool:
    """Fill `view` from chunk `first` on, without hashing; return False if no fresh file has the content."""
    for stored in holdings.table.stored_files(root):
        if monotonic() >= stored.fresh_until or stored.listing is not None:
            continue
        # The verified read that follows a failure reports the error.
        with contextlib.suppress(OSError, StoreError), holdings.files.get(stored) as fd:
            assert isinstance(fd, int)
            count = read_at(fd, view, first * stored.chunk_size)
            if count == len(view) and Signature.of(os.fstat(fd)) == stored.signature:
                return True
        stored.fresh_until = monotonic()
    return False
