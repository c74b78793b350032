"""Compress chunks for sending, and cache the results in memory. Deltas of weights are kept by the store.

Several peers often want the same delta against the same old version. A peer that received a chunk
compressed can pass it on unchanged, even if it no longer has the old version.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from threading import Condition, Lock
from typing import Protocol

from ringgossip._base.bounded import put_newest
from ringgossip.net.reverse_deltas import ReverseDeltas
from ringgossip.protocol.core import SendChunk
from ringgossip.weights import encodings, floats
from ringgossip.weights.encodings import Effort
from ringgossip.weights.floats import ShiftSearch

_MAX_BYTES = 16 * 2**20
_ENTRY_BYTES = 400  # the memory of an entry besides its chunk. The delta of one new line has only about 70.
_MAX_SEARCHES = 256

_MAX_DOWNLOADS = 4096  # for which the requested deltas are remembered

_Key = tuple[
    bytes, int, bytes, bool
]  # root, index, hash of the delta base, whether `floats.py` had its chance


class OlderChunks(Protocol):
    """The part of the store that delta coding needs; its calls block."""

    def find_chunk(
        self, hash_: bytes, root: bytes = b"", index: int = 0, related_only: bool = False
    ) -> memoryview | None:
        """Return the chunk with this hash, or None if it is not stored.

        `root` and `index` are a hint: it is probably at that position in another version of `root`. With
        `related_only`, it is sought nowhere else.
        """

    def find_neighbour(self, hash_: bytes, root: bytes, index: int, distance: int) -> memoryview | None:
        """Return the chunk at this distance from the one that `find_chunk` finds with `related_only`."""

    def keep_delta(self, root: bytes, index: int, base: bytes, frame: bytes, is_verified: bool) -> bool:
        """Keep an encoded chunk if it is a delta of weights, and there is room; return whether it did."""


class CompressedChunks:
    """An LRU cache of 16 MiB of compressed chunks. Thread-safe."""

    def __init__(self) -> None:
        self._known: OrderedDict[_Key, bytes] = OrderedDict()
        self._unverified: set[_Key] = set()  # those made from bytes that were not hashed
        self._overwritten = ReverseDeltas()
        self._searches: dict[bytes, ShiftSearch] = {}  # by root
        self._requested: dict[tuple[bytes, bytes], int] = {}  # bit sets of the deltas, by peer and root
        self._bytes = 0
        self._used = False
        self._lock = Lock()
        self._in_work: set[tuple[bytes, int, bytes]] = set()
        self._work_ended = Condition()

    @contextmanager
    def turn(self, chunk: SendChunk) -> Iterator[None]:
        """Wait while another thread encodes this chunk. Workers request a new save at the same moment."""
        key = chunk.root, chunk.index, chunk.base
        with self._work_ended:
            self._work_ended.wait_for(lambda: key not in self._in_work)
            self._in_work.add(key)
        try:
            yield
        finally:
            with self._work_ended:
                self._in_work.remove(key)
                self._work_ended.notify_all()

    def is_first_request(self, chunk: SendChunk) -> bool:
        """Note that a peer requests a delta. If it has done so before, forget what it may have rejected."""
        with self._lock:
            requested = self._requested.get((chunk.peer, chunk.root), 0)
            bit = 1 << chunk.index
            put_newest(self._requested, (chunk.peer, chunk.root), requested | bit, _MAX_DOWNLOADS)
            if not requested & bit:
                return True
            if (key := (chunk.root, chunk.index, chunk.base, chunk.tries_floats)) in self._unverified:
                self._forget(key)
            return False

    def get(self, chunk: SendChunk) -> bytes | None:
        """Return the cached compressed form of a chunk, unless the requester may get a smaller one."""
        found = self._find(chunk, as_floats=True)
        if found is not None or chunk.tries_floats:
            return found
        return self._find(chunk, as_floats=False)

    def _find(self, chunk: SendChunk, as_floats: bool) -> bytes | None:
        key = (chunk.root, chunk.index, chunk.base, as_floats)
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
        made = self._encode(chunk, content, base, None if unrelated else older)
        received = self._find(chunk, as_floats=False)  # A relay may lack the base of this one.
        made = min(filter(None, (made, received)), key=len, default=None)
        if made is not None and not unrelated:  # The next requester may have no right to an unrelated base.
            self._remember(chunk, made, older, is_verified=True)
        return made

    def make_unverified(
        self, chunk: SendChunk, content: memoryview, base: memoryview, older: OlderChunks
    ) -> bytes | None:
        """Like `make`, from bytes that were not hashed."""
        made = self._encode(chunk, content, base, older)
        if made is not None:
            self._remember(chunk, made, older, is_verified=False)
        return made

    def _remember(self, chunk: SendChunk, made: bytes, older: OlderChunks, *, is_verified: bool) -> None:
        if not older.keep_delta(chunk.root, chunk.index, chunk.base, made, is_verified):
            self._put((chunk.root, chunk.index, chunk.base, chunk.tries_floats), made, is_verified)

    def _encode(
        self, chunk: SendChunk, content: memoryview, base: memoryview | None, older: OlderChunks | None
    ) -> bytes | None:
        effort = Effort(chunk.least_gain, chunk.tries_floats, chunk.small_above)
        if base is None:
            return encodings.encode(content, None, effort)
        with self._lock:
            search = self._searches.pop(chunk.root, None) or ShiftSearch()
            put_newest(self._searches, chunk.root, search, _MAX_SEARCHES)
        return encodings.encode(content, _around(chunk, base, older), effort, search)

    def keep(self, root: bytes, index: int, base: bytes, received: bytes) -> None:
        """Cache a compressed chunk that has arrived, for requesters with the same delta `base`."""
        self._put((root, index, base, floats.is_frame(received)), received, is_verified=True)

    def _put(self, key: _Key, compressed: bytes, is_verified: bool) -> None:
        with self._lock:
            self._forget(key)
            if not is_verified:
                self._unverified.add(key)
            self._known[key] = compressed
            self._bytes += len(compressed) + _ENTRY_BYTES
            self._used = True
            while self._bytes > _MAX_BYTES:
                self._forget(next(iter(self._known)))

    def _forget(self, key: _Key) -> None:
        self._unverified.discard(key)
        if key in self._known:
            self._bytes -= len(self._known.pop(key)) + _ENTRY_BYTES

    def rest(self) -> bool:
        """Clear the cache if it was unused since the last call; return whether it is empty."""
        with self._lock:
            if not self._used:
                self._known.clear()
                self._unverified.clear()
                self._bytes = 0
            self._used = False
            return not self._known


def _around(chunk: SendChunk, base: memoryview, older: OlderChunks | None) -> Callable[[int], memoryview]:
    """Return the `floats.Older` of a base. Without `older`, it has no neighbours."""

    @cache
    def read(distance: int) -> memoryview:
        if distance == 0:
            return base
        found = None if older is None else older.find_neighbour(chunk.base, chunk.root, chunk.index, distance)
        return found or memoryview(b"")

    return read
