"""The file format of the history: an *entry* stores one content as a delta of a later one, its base.

    header | for each chunk, the offset at which its frame ends | the frames

A frame is empty if the base has the same chunk, the chunk itself if it has that length, and otherwise one of
`weights/encodings.py`. An entry without a base needs no other file. Nothing here is verified: the reader
compares what it has decoded with the content's manifest.
"""

import os
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from struct import Struct
from typing import Final

from ringgossip._base.descriptors import open_fd
from ringgossip.content.chunks import HASH_BYTES, chunk_count, chunk_length, chunk_size_problem
from ringgossip.errors import PeerMisbehaved, StoreError
from ringgossip.storage.files.disk import read_bytes, write_at
from ringgossip.weights import encodings
from ringgossip.weights.floats import Older

_MAGIC: Final = b"RGHIST\x00\x01"
_HEADER: Final = Struct("<8s32s32sQI?")  # magic, root, base, size, chunk size, whether a frame is shifted
_END: Final = Struct("<Q")
_NO_BASE: Final = bytes(HASH_BYTES)
READ_FLAGS: Final = os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK


class EntryDamaged(StoreError):
    """An entry does not give the content that it should."""

    chunk = 0  # the one that was read


@dataclass(slots=True, eq=False)
class Entry:
    """One file of the history."""

    path: Path
    root: bytes
    base: bytes  # the root of the base; empty if there is none
    size: int  # of the content
    chunk_size: int
    is_shifted: bool  # A chunk may need two of the base's.
    length: int  # of the file

    def frames(self, indices: Iterable[int]) -> dict[int, bytes]:
        """Read the frames of those of these chunks that exist. Raises `OSError` and `EntryDamaged`."""
        count = chunk_count(self.size, self.chunk_size)
        with open_fd(self.path, READ_FLAGS) as fd:
            return {index: self._frame(fd, index, count) for index in indices if 0 <= index < count}

    def _frame(self, fd: int, index: int, count: int) -> bytes:
        start = self._end(fd, index - 1) if index else _table_end(count)
        end = self._end(fd, index)
        if not start <= end <= min(self.length, start + self.chunk_size):
            raise EntryDamaged(f"{self.path} is damaged at chunk {index}")
        return read_bytes(fd, end - start, start)

    def _end(self, fd: int, index: int) -> int:
        return int.from_bytes(read_bytes(fd, _END.size, _table_end(index)), "little")

    def needs(self, index: int, frame: bytes) -> list[int]:
        """Return the chunks of the base that a frame needs."""
        if not self.base:
            return []
        distances = _distances(frame, chunk_length(index, self.size, self.chunk_size))
        return [index + distance for distance in distances]

    def decode(self, index: int, frame: bytes, base: Older) -> bytes | memoryview:
        """Return the chunk of a frame. Raises `EntryDamaged`."""
        length = chunk_length(index, self.size, self.chunk_size)
        if len(frame) == length:
            return frame
        if not frame:
            return base(0)
        try:
            return encodings.decode(memoryview(frame), length, base if self.base else None)
        except PeerMisbehaved:
            raise EntryDamaged(f"{self.path} is damaged at chunk {index}") from None


def read_entry(path: Path) -> Entry | None:
    """Read the header of an entry; return None if the file is none. Raises `OSError`."""
    with open_fd(path, READ_FLAGS) as fd:
        header = read_bytes(fd, _HEADER.size, 0)
        length = os.fstat(fd).st_size
    if len(header) < _HEADER.size:
        return None
    magic, root, base, size, chunk_size, is_shifted = _HEADER.unpack(header)
    if magic != _MAGIC or chunk_size_problem(chunk_size):
        return None
    return Entry(path, root, b"" if base == _NO_BASE else base, size, chunk_size, is_shifted, length)


def write_entry(fd: int, entry: Entry, frames: Iterable[bytes | memoryview]) -> None:
    """Write the frames to an empty file, and correct `entry` by what they are. Raises `OSError`."""
    end = _table_end(chunk_count(entry.size, entry.chunk_size))
    table = bytearray()
    used: set[int] = set()
    for index, frame in enumerate(frames):
        write_at(fd, memoryview(frame), end)
        end += len(frame)
        table += _END.pack(end)
        used.update(_distances(frame, chunk_length(index, entry.size, entry.chunk_size)))
    entry.length = end
    entry.is_shifted = len(used) > 1
    if not used:
        entry.base = b""
    fields = entry.root, entry.base or _NO_BASE, entry.size, entry.chunk_size, entry.is_shifted
    write_at(fd, memoryview(_HEADER.pack(_MAGIC, *fields) + table), 0)


def _distances(frame: bytes | memoryview, length: int) -> tuple[int, ...]:
    return () if len(frame) == length else encodings.distances(frame)


def _table_end(count: int) -> int:
    return _HEADER.size + count * _END.size
