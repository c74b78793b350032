"""Encode a new save while it is hashed, so that the author reads it only once.

Each chunk is compared with the one at its position in the save before. Only a chunk in which few numbers have
changed gets its frame here. A larger frame would delay the save's announcement while the link is idle, and
its best form depends on that link, so it is made when a worker requests it.
"""

import os
from collections.abc import Callable
from typing import Final

from ringgossip._base.backoff import Backoff
from ringgossip.content.manifest import Manifest
from ringgossip.weights import floats
from ringgossip.weights.frame_files import FrameFiles

_MAX_REST: Final = 64  # chunks that are skipped after several in a row had changed too much


class SaveEncoder:
    """Makes the frames of one file or folder. Threads may share it; a race only changes what is skipped."""

    def __init__(
        self, base: Manifest, read_base: Callable[[int], memoryview | None], frames: FrameFiles
    ) -> None:
        """`read_base` returns a chunk of `base`, or None if that cannot be read without hashing it."""
        self._base = base
        self._read_base = read_base
        self._frames = frames
        self._working_name = os.urandom(16)  # The root is not known yet. Abandoned frames expire.
        self._cooldown = Backoff(1, _MAX_REST)
        self._resting = 0

    def add(self, index: int, chunk: memoryview, hash_: bytes) -> None:
        """Encode a chunk that has just been hashed, if that is worth it."""
        if index >= self._base.chunk_count or hash_ == self._base.chunk_hash(index):
            return
        if self._resting > 0:
            self._resting -= 1
            return
        base = self._read_base(index)
        frame = None if base is None else floats.encode_if_sparse(chunk, base)
        if frame is None:
            self._resting = int(self._cooldown.failed()) - 1
            return
        self._cooldown.reset()
        self._frames.put(self._working_name, index, self._base.chunk_hash(index), frame, is_verified=False)

    def finish(self, root: bytes) -> None:
        """Offer the frames as those of the content that was hashed."""
        self._frames.rename(self._working_name, root)
