"""Compress chunks for sending, and cache the results.

Several peers often want the same delta against the same old version. A peer that received a chunk
compressed can pass it on unchanged, even if it no longer has the old version.
"""

from collections import OrderedDict
from threading import Lock
from typing import Protocol

from ringgossip.content import planes
from ringgossip.content.chunks import MIN_GAIN, compress
from ringgossip.net.reverse_deltas import ReverseDeltas
from ringgossip.protocol.core import SendChunk

_MAX_BYTES = 16 * 2**20
_ENTRY_BYTES = 400  # the memory of an entry besides its chunk. The delta of one new line has only about 70.

# root, index, hash of the delta base, whether it is byte planes, whether it was made from verified bytes
_Key = tuple[bytes, int, bytes, bool, bool]


class OlderChunks(Protocol):
    """The part of the store that delta coding needs; its calls block."""

    def find_chunk(
        self, hash_: bytes, root: bytes = b"", index: int = 0, related_only: bool = False
    ) -> memoryview | None:
        """Return the chunk with this hash, or None if it is not stored.

        `root` and `index` are a hint: it is probably at that position in another version of `root`. With
        `related_only`, it is sought nowhere else.
        """


def _encode(
    chunk: SendChunk, content: memoryview, base: memoryview | None, frame: bytes | None
) -> bytes | None:
    """Return the smallest encoding that saves enough; `frame` is the cached zstd frame, if any."""
    if not chunk.try_planes:
        return frame or compress(content, base, chunk.least_gain)
    limit = len(content) * (1 - max(chunk.least_gain, MIN_GAIN))
    if frame is None and base is not None and planes.is_dense(content, base):
        return planes.encode(content, base, limit) or compress(content, base, chunk.least_gain)
    # A zstd frame finds sparse changes and moved data.
    frame = frame or compress(content, base, chunk.least_gain)
    return planes.encode(content, base, limit if frame is None else len(frame)) or frame


class CompressedChunks:
    """An LRU cache of 16 MiB of compressed chunks. Thread-safe."""

    def __init__(self) -> None:
        self._known: OrderedDict[_Key, bytes] = OrderedDict()
        self._overwritten = ReverseDeltas()
        self._bytes = 0
        self._used = False
        self._lock = Lock()

    def get(self, chunk: SendChunk, *, is_verified: bool = True) -> bytes | None:
        """Return the cached compressed form of a chunk, unless the requester may get a smaller one."""
        found = self._find(chunk, as_planes=True, is_verified=is_verified)
        if found is not None or chunk.try_planes:
            return found
        return self._find(chunk, as_planes=False, is_verified=is_verified)

    def _find(self, chunk: SendChunk, as_planes: bool, is_verified: bool = True) -> bytes | None:
        key = (chunk.root, chunk.index, chunk.base, as_planes, is_verified)
        with self._lock:
            found = self._known.get(key)
            if found is not None:
                self._known.move_to_end(key)
                self._used = True
        # A received span is cached too if it only looks encoded, like the start of a .zst file.
        return found if found is not None and len(found) <= chunk.length else None

    def make(self, chunk: SendChunk, content: memoryview, older: OlderChunks) -> bytes | None:
        """Compress a chunk, as a delta if we have its base; return None if that saves too little."""
        base = older.find_chunk(chunk.base, chunk.root, chunk.index, True) if chunk.base else None
        if base is not None and chunk.keep_base:
            self._overwritten.keep(chunk.base, base, content)
        unrelated = False
        if base is None and chunk.base and not chunk.related_only:

            def find(hash_: bytes) -> memoryview | None:
                return older.find_chunk(hash_, chunk.root, chunk.index)

            base = self._overwritten.rebuild(chunk.base, content, find) or find(chunk.base)
            unrelated = base is not None
        made = _encode(chunk, content, base, self._find(chunk, as_planes=False))
        if made is not None and not unrelated:  # The next requester may have no right to an unrelated base.
            self.keep(chunk.root, chunk.index, chunk.base, made)
        return made

    def make_unverified(self, chunk: SendChunk, content: memoryview, base: memoryview) -> bytes | None:
        """Like `make`, from bytes that were not hashed. `get` returns the result only on request."""
        made = _encode(chunk, content, base, self._find(chunk, as_planes=False, is_verified=False))
        if made is not None:
            self.keep(chunk.root, chunk.index, chunk.base, made, is_verified=False)
        return made

    def keep(
        self, root: bytes, index: int, base: bytes, compressed: bytes, *, is_verified: bool = True
    ) -> None:
        """Cache a compressed chunk for other requesters with the same delta `base`."""
        key = (root, index, base, planes.is_planes(compressed), is_verified)
        with self._lock:
            self._forget(key)
            self._known[key] = compressed
            self._bytes += len(compressed) + _ENTRY_BYTES
            self._used = True
            while self._bytes > _MAX_BYTES:
                self._forget(next(iter(self._known)))

    def _forget(self, key: _Key) -> None:
        if key in self._known:
            self._bytes -= len(self._known.pop(key)) + _ENTRY_BYTES

    def rest(self) -> bool:
        """Clear the cache if it was unused since the last call; return whether it is empty."""
        with self._lock:
            if not self._used:
                self._known.clear()
                self._bytes = 0
            self._used = False
            return not self._known
