"""Extend a delivered file in place, so that `tail -f` and TensorBoard follow it. Everything here blocks."""

import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial

from ringgossip.content.chunks import HASH_BYTES, hash_bytes
from ringgossip.content.manifest import Manifest
from ringgossip.content.record import Record
from ringgossip.errors import ArtifactRefused, StoreError
from ringgossip.protocol.catalog.delivered import Content
from ringgossip.storage.files.disk import AnyFile, read_at
from ringgossip.storage.files.hashing import hash_file


@dataclass(frozen=True, slots=True)
class Chunks:
    """A version, chunk by chunk. Methods raise `StoreError` if our copy of it is gone or damaged."""

    manifest: Manifest
    read: Callable[[int], memoryview]

    @classmethod
    def of_file(cls, fd: AnyFile, record: Record) -> Chunks | None:
        """Hash an open copy of a version; return None if it has other bytes."""
        step = record.chunk_size
        try:
            manifest = Manifest(record.size, step, hash_file(partial(read_at, fd), record.size, step))
        except ArtifactRefused:  # It is shorter.
            return None
        if manifest.root != record.root:
            return None

        def read(index: int) -> memoryview:
            view = memoryview(bytearray(step))
            return view[: read_at(fd, view, index * step)]

        return cls(manifest, read)

    def verified(self, index: int) -> memoryview:
        """Return a chunk that has the hash in the manifest."""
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
        last = hash_bytes(self.verified(whole)[:rest]) if rest else b""
        hashes = self.manifest.hashes[: whole * HASH_BYTES] + last
        return Manifest(old.size, step, hashes).root.hex() == old.root

    def begin_with_file(self, fd: int, size: int) -> bool:
        """Return whether the version begins with the first `size` bytes of a file. Reads them all."""
        step = self.manifest.chunk_size
        whole, rest = divmod(size, step)
        return (
            size <= self.manifest.size
            # The end comes first, because a file that has diverged from a copy differs there.
            and (not rest or os.pread(fd, rest, whole * step) == self.verified(whole)[:rest])
            and all(
                hash_bytes(os.pread(fd, step, at * step)) == self.manifest.chunk_hash(at)
                for at in range(whole)
            )
        )

    def after(self, size: int) -> Iterator[memoryview]:
        """Yield the verified bytes that follow the first `size`."""
        step = self.manifest.chunk_size
        for index in range(size // step, self.manifest.chunk_count):
            yield self.verified(index)[max(0, size - index * step) :]

    def lines_after(self, size: int) -> Iterator[memoryview]:
        """Like `after`, but end each piece with a line, so that no other writer's line lands inside one."""
        rest = b""
        for chunk in self.after(size):
            data = rest + chunk
            end = data.rfind(b"\n") + 1
            yield memoryview(data)[:end]
            rest = data[end:]
        yield memoryview(rest)


def append(fd: int, chunks: Chunks, size: int, *, is_lines: bool = False) -> None:
    """Write what follows the first `size` bytes. `fd` has O_APPEND, so no other writer's bytes are lost."""
    for piece in chunks.lines_after(size) if is_lines else chunks.after(size):
        while piece:
            piece = piece[os.write(fd, piece) :]
