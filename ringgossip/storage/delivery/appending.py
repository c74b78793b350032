"""Extend a delivered file in place, so that `tail -f` and TensorBoard follow it. Everything here blocks."""

import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from ringgossip.content.chunks import HASH_BYTES, hash_bytes
from ringgossip.content.manifest import Manifest
from ringgossip.errors import StoreError
from ringgossip.protocol.catalog.delivered import Content


@dataclass(frozen=True, slots=True)
class Chunks:
    """A version, chunk by chunk. Methods raise `StoreError` if our copy of it is gone or damaged."""

    manifest: Manifest
    read: Callable[[int], memoryview]

    def _verified(self, index: int) -> memoryview:
        chunk = self.read(index)
        if hash_bytes(chunk) != self.manifest.chunk_hash(index):
            raise StoreError("its replica is not what was published")
        return chunk

    def begin_with(self, old: Content) -> bool:
        """Return whether the version is longer than `old`, and has all of its bytes. Reads one chunk."""
        step = self.manifest.chunk_size
        if old.target or old.chunk_size != step or old.size >= self.manifest.size:
            return False
        whole, rest = divmod(old.size, step)
        last = hash_bytes(self._verified(whole)[:rest]) if rest else b""
        hashes = self.manifest.hashes[: whole * HASH_BYTES] + last
        return Manifest(old.size, step, hashes).root.hex() == old.root

    def begin_with_file(self, fd: int, size: int) -> bool:
        """Return whether the version begins with the first `size` bytes of a file. Reads them all."""
        step = self.manifest.chunk_size
        whole, rest = divmod(size, step)
        return (
            size <= self.manifest.size
            # The end comes first, because a file that has diverged from a copy differs there.
            and (not rest or os.pread(fd, rest, whole * step) == self._verified(whole)[:rest])
            and all(
                hash_bytes(os.pread(fd, step, at * step)) == self.manifest.chunk_hash(at)
                for at in range(whole)
            )
        )

    def after(self, size: int) -> Iterator[memoryview]:
        """Yield the verified bytes that follow the first `size`."""
        step = self.manifest.chunk_size
        for index in range(size // step, self.manifest.chunk_count):
            yield self._verified(index)[max(0, size - index * step) :]


def append(fd: int, chunks: Chunks, size: int) -> None:
    """Write what follows the first `size` bytes. `fd` has O_APPEND, so no other writer's bytes are lost."""
    for chunk in chunks.after(size):
        while chunk:
            chunk = chunk[os.write(fd, chunk) :]
