"""Rebuild chunks that a growing file has overwritten, so that a backup that skips versions gets deltas.

The store keeps only the previous version as a delta base, but a backup copy is a minute old. Without its
base, a chunk in which one row has changed costs 16 KB instead of 300 bytes. So whenever the author encodes a
chunk against its predecessor, it also keeps the predecessor, encoded against that chunk, as RCS does. A chain
of these leads back from the present. If a link of it is missing, the chunk is sent whole.
"""

from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from threading import Lock
from typing import Final, NamedTuple

from ringgossip._base.bounded import put_newest
from ringgossip.content.chunks import compress, decompress, hash_bytes

_MAX_BYTES: Final = 4 * 2**20  # several minutes at one game a second
_ENTRY_BYTES: Final = 300  # the memory of an entry besides its frame
_MAX_PAGES: Final = 4096
_MAX_CHAIN: Final = 200  # It also ends the cycle of a chunk that returned to an earlier content.


class _Step(NamedTuple):
    successor: bytes  # the hash of the chunk that replaced this one
    frame: bytes
    length: int


class ReverseDeltas:
    """The latest overwritten chunks, by hash. Thread-safe."""

    def __init__(self) -> None:
        self._steps: OrderedDict[bytes, _Step] = OrderedDict()
        self._bytes = 0
        self._lock = Lock()

    def keep(self, old_hash: bytes, old: memoryview, new: memoryview) -> None:
        """Remember a chunk that `new` has replaced."""
        frame = compress(old, new)
        if frame is None:
            return
        step = _Step(hash_bytes(new), frame, len(old))
        with self._lock:
            self._forget(old_hash)
            self._steps[old_hash] = step
            self._bytes += len(frame) + _ENTRY_BYTES
            while self._bytes > _MAX_BYTES:
                self._forget(next(iter(self._steps)))

    def _forget(self, hash_: bytes) -> None:
        if hash_ in self._steps:
            self._bytes -= len(self._steps.pop(hash_).frame) + _ENTRY_BYTES

    def rebuild(
        self, hash_: bytes, current: memoryview, find: Callable[[bytes], memoryview | None]
    ) -> memoryview | None:
        """Return the chunk with this hash, if a chain leads to `current` or to one that `find` returns."""
        if hash_ not in self._steps:
            return None
        current_hash = hash_bytes(current)
        chain: list[_Step] = []
        with self._lock:
            while hash_ != current_hash and hash_ in self._steps and len(chain) < _MAX_CHAIN:
                chain.append(self._steps[hash_])
                hash_ = chain[-1].successor
        chunk = current if hash_ == current_hash else find(hash_)
        if chunk is None:
            return None
        for step in reversed(chain):
            chunk = memoryview(decompress(memoryview(step.frame), step.length, chunk))
        return chunk


class OverwrittenPages:
    """The same for the pages of manifests, which take 0.5 MB for each GB of a database. Thread-safe."""

    def __init__(self) -> None:
        self._deltas = ReverseDeltas()
        self._hashes: dict[bytes, bytes] = {}  # a page's identity in its manifest -> the hash of its bytes
        self._lock = Lock()

    def bases(
        self, identities: Sequence[bytes], pages: Sequence[bytes], stored: Mapping[bytes, bytes]
    ) -> dict[bytes, bytes]:
        """Return the requester's older `pages` by identity: those `stored`, and those that we can rebuild."""
        found = dict(stored)
        for identity, data in zip(identities, pages, strict=False):
            page = memoryview(data)
            if identity in stored:
                self._keep(identity, memoryview(stored[identity]), page)
            elif rebuilt := self._deltas.rebuild(self._hashes.get(identity, b""), page, lambda _: None):
                found[identity] = bytes(rebuilt)
        return found

    def _keep(self, identity: bytes, old: memoryview, new: memoryview) -> None:
        old_hash = hash_bytes(old)
        self._deltas.keep(old_hash, old, new)
        with self._lock:
            put_newest(self._hashes, identity, old_hash, _MAX_PAGES)
