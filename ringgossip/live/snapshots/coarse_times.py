"""File times in whole seconds, as on MooseFS, hide a write in the same second as the one before.

Such times show all later writes once they are old. The file server's clock may differ from ours, so we count
from when we first saw them, and trust the clocks only to within a minute.
"""

import os
import time
from typing import Final

from blake3 import blake3

from ringgossip._base.bounded import put_newest
from ringgossip._base.signature import Signature

MAX_COMPARED_BYTES: Final = 256 << 20  # Two more passes over a larger file take longer than a second.
_MAX_SKEW: Final = 60.0
_MAX_STATES: Final = 4096
_first_seen: dict[Signature, float] = {}


def seconds_in_doubt(signature: Signature) -> float:
    """Return for how much longer a write may leave a coarse signature unchanged. FAT has even seconds."""
    if signature.mtime % 10**9 or signature.ctime % 10**9:
        return 0.0
    if time.time() - max(signature.mtime, signature.ctime) / 1e9 > _MAX_SKEW:
        return 0.0
    now = time.monotonic()
    put_newest(_first_seen, signature, since := _first_seen.get(signature, now), _MAX_STATES)
    return max(0.0, since + (1.0 if signature.mtime // 10**9 % 2 else 2.0) - now)


def content_hash(fd: int) -> bytes:
    """Return what shows a write when times cannot."""
    digest, offset = blake3(), 0
    while piece := os.pread(fd, 1 << 20, offset):
        digest.update(piece)
        offset += len(piece)
    return digest.digest()
