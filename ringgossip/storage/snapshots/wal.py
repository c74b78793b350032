"""Read SQLite's write-ahead log (`-wal`) and its index (`-shm`). No other module knows their formats.

A WAL is a header followed by frames, each with one page. The frames that repeat the header's salts form the
current *generation*; any others are left over from before the last reset. A writer may append to, overwrite
or truncate these files at any time.

Source: SQLite, "Database File Format", section 4, and "WAL-mode File Format", section 2.1.
"""

import os
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple

HEADER_BYTES: Final = 32
INDEX_HEADER_BYTES: Final = 48  # stored twice at the start of the `-shm`

_FRAME_HEADER: Final = struct.Struct(">II8s8s")  # page number, database size after a commit, salts, checksum
_INDEX_HEADER: Final = struct.Struct("=8xIBxHI12x8s2I")
_PROGRESS: Final = struct.Struct("=16xI12x8s56xI4x4I")
_ATTEMPTS: Final = 10  # of a read that a concurrent write has spoiled


def checksum(data: bytes | bytearray, byte_order: str, start: tuple[int, int] = (0, 0)) -> tuple[int, int]:
    """Return SQLite's running checksum of `data`. `byte_order` is a prefix of `struct`."""
    low, high = start
    for first, second in struct.iter_unpack(f"{byte_order}II", data):
        low = (low + first + high) & 0xFFFFFFFF
        high = (high + second + low) & 0xFFFFFFFF
    return low, high


# --- the WAL --------------------------------------------------------------------------------------


class Frame(NamedTuple):
    """The header of a frame."""

    page: int  # counts from 1
    database_pages: int  # the size after this commit; 0 in the other frames of a transaction
    salts: bytes
    checksum: bytes

    @property
    def is_commit(self) -> bool:
        return self.database_pages > 0


class Generation:
    """The frames that belong to the header which the open WAL `fd` has now. Frames count from 0."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self.header = os.pread(fd, HEADER_BYTES, 0)
        self.page_size = int.from_bytes(self.header[8:12])
        self.salts = self.header[16:24]  # empty for an empty file

    def is_current(self) -> bool:
        """Return whether the WAL was not reset since: that rewrites the header or truncates the file."""
        return os.pread(self._fd, HEADER_BYTES, 0) == self.header

    def frames(self, first: int = 0, *, salts: bytes | None = None) -> Iterator[Frame]:
        """Yield the complete frames from `first` on, committed or not. `salts` selects older leftovers."""
        number = first
        while self.page_size and os.fstat(self._fd).st_size >= self._offset(number + 1):
            header = os.pread(self._fd, _FRAME_HEADER.size, self._offset(number))
            if len(header) < _FRAME_HEADER.size:
                return
            frame = Frame(*_FRAME_HEADER.unpack(header))
            if frame.salts != (salts or self.salts):
                return
            yield frame
            number += 1

    def read_page(self, number: int) -> bytes:
        """Return the page in a frame; it is short if the WAL was truncated."""
        return os.pread(self._fd, self.page_size, self._offset(number) + _FRAME_HEADER.size)

    def length_in_use(self) -> int:
        """Return the length in bytes up to the last commit."""
        commits = (count for count, frame in enumerate(self.frames(), 1) if frame.is_commit)
        return self._offset(max(commits, default=0))

    def _offset(self, number: int) -> int:
        return HEADER_BYTES + number * (_FRAME_HEADER.size + self.page_size)


# --- the index ------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Position:
    """The end of the WAL: `frames` frames are committed in the generation identified by `salts`."""

    transactions: int  # counted since the first connection opened the database
    salts: bytes
    frames: int

    @property
    def resets(self) -> int:
        return int.from_bytes(self.salts[:4])


def read_position(index: int) -> Position | None:
    """Read the end of the WAL from the open `-shm`; None if its header is being written or invalid."""
    for _attempt in range(_ATTEMPTS):
        both = os.pread(index, 2 * INDEX_HEADER_BYTES, 0)
        header = both[:INDEX_HEADER_BYTES]
        if len(header) == INDEX_HEADER_BYTES and both == header + header:
            break
    else:
        return None
    transactions, is_initialised, _page_size, frames, salts, *stated = _INDEX_HEADER.unpack(header)
    if not is_initialised or checksum(header[:-8], "=") != tuple(stated):
        return None
    return Position(transactions, salts, frames)


class CheckpointProgress(NamedTuple):
    """How far the WAL is checkpointed. Only a hint: no checksum covers it."""

    frames: int
    salts: bytes
    checkpointed: int
    read_marks: list[int]  # of the read locks 1 to 4; 2**32 - 1 if unused


def read_progress(index: int) -> CheckpointProgress | None:
    """Read the progress from the open `-shm`; None while that is empty."""
    data = os.pread(index, _PROGRESS.size, 0)
    if len(data) < _PROGRESS.size:
        return None
    frames, salts, checkpointed, *read_marks = _PROGRESS.unpack(data)
    return CheckpointProgress(frames, salts, checkpointed, read_marks)
