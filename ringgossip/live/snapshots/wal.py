"""Read SQLite's write-ahead log (`-wal`) and its index (`-shm`). No other module knows their formats.

A WAL is a header followed by frames, each with one page. The frames that repeat the header's salts form the
current *generation*; any others are left over from before the last reset. A writer may append to, overwrite
or truncate these files at any time.

Source: SQLite, "Database File Format", section 4, and "WAL-mode File Format", section 2.1.
"""

import os
import struct
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from time import monotonic, sleep, time
from typing import Final, NamedTuple

from ringgossip._base.descriptors import open_fd
from ringgossip.storage.files.disk import bypass_cache, read_bytes
from ringgossip.storage.files.openers import is_fuse

HEADER_BYTES: Final = 32
_INDEX_BLOCK_BYTES: Final = 32768  # The `-shm` consists of whole blocks, except while SQLite adds one.
_GROWTH_SECONDS: Final = 1.0
_GROWTH_POLL: Final = 0.002
_STALE_SECONDS: Final = 60.0  # An older `-shm` of another size is left from a crash.
INDEX_HEADER_BYTES: Final = 48  # stored twice at the start of the `-shm`

_FRAME_HEADER: Final = struct.Struct(">II8s8s")  # page number, database size after a commit, salts, checksum
_INDEX_HEADER: Final = struct.Struct("=8xIBxHI12x8s2I")
_PROGRESS: Final = struct.Struct("=16xI12x8s56xI4x4I")
_SUMS: Final = struct.Struct(">II")
_BYTE_ORDERS: Final = {b"\x37\x7f\x06\x82": "<", b"\x37\x7f\x06\x83": ">"}  # of checksums, by magic number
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
        bypass_cache(fd)
        self.header = read_bytes(fd, HEADER_BYTES, 0)
        self.page_size = int.from_bytes(self.header[8:12], "big")
        self.salts = self.header[16:24]  # empty for an empty file

    def is_current(self) -> bool:
        """Return whether the WAL was not reset since: that rewrites the header or truncates the file."""
        return read_bytes(self._fd, HEADER_BYTES, 0) == self.header

    def frames(self, first: int = 0) -> Iterator[Frame]:
        """Yield the complete frames from `first` on, committed or not."""
        number = first
        while self.page_size and self._reaches(self._offset(number + 1)):
            header = read_bytes(self._fd, _FRAME_HEADER.size, self._offset(number))
            if len(header) < _FRAME_HEADER.size:
                return
            frame = Frame(*_FRAME_HEADER.unpack(header))
            if frame.salts != self.salts:
                return
            yield frame
            number += 1

    def read_page(self, number: int) -> bytes:
        """Return the page in a frame; it is short if the WAL was truncated."""
        return read_bytes(self._fd, self.page_size, self._offset(number) + _FRAME_HEADER.size)

    def has_valid_header(self) -> bool:
        order = _BYTE_ORDERS.get(self.header[:4])
        if order is None or len(self.header) < HEADER_BYTES:
            return False
        return _SUMS.pack(*checksum(self.header[:-8], order)) == self.header[-8:]

    def is_valid(self, number: int, frame: Frame, previous: Frame | None) -> bool:
        """Return whether a frame's checksum continues that of the `previous` one, or of the header."""
        page = self.read_page(number)
        if not frame.page or len(page) < self.page_size:
            return False
        start = _SUMS.unpack(self.header[-8:] if previous is None else previous.checksum)
        summed = _FRAME_HEADER.pack(*frame)[:8] + page
        return _SUMS.pack(*checksum(summed, _BYTE_ORDERS[self.header[:4]], start)) == frame.checksum

    def length_in_use(self) -> int:
        """Return the length in bytes up to the last commit."""
        return self._offset(_count_committed(self.frames()))

    def _reaches(self, length: int) -> bool:
        """Return whether the WAL has this many bytes. A volume may report an earlier size for a moment."""
        return os.fstat(self._fd).st_size >= length or bool(read_bytes(self._fd, 1, length - 1))

    def _offset(self, number: int) -> int:
        return HEADER_BYTES + number * (_FRAME_HEADER.size + self.page_size)


# --- the index ------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Position:
    """The end of the WAL: `frames` frames are committed in the generation identified by `salts`."""

    transactions: int  # counted since the first connection opened the database
    salts: bytes
    frames: int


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


# --- the committed pages --------------------------------------------------------------------------
# A frame is *confirmed* once the index of a live connection counts it; it then stays until the next reset.
# Later commits count if their checksums are valid, as in SQLite's recovery. Their writer may be about to
# confirm them, or use no `-shm`, or have died. In the last case another writer may overwrite them.


@dataclass(frozen=True, slots=True, kw_only=True)
class Commits:
    """The first `frames` frames of a generation, which end with a commit."""

    generation: Generation
    frames: int
    database_pages: int
    latest: dict[int, int]  # page -> the last frame that has it
    unconfirmed: list[Frame]  # the last of the frames

    def read_page(self, page: int) -> bytes | None:
        """Return a page; None if the WAL never had it, or was reset since."""
        if page not in self.latest:
            return None
        data = self.generation.read_page(self.latest[page])
        return data if len(data) == self.generation.page_size and self.generation.is_current() else None

    def doubtful_pages(self) -> set[int]:
        """Return the pages for which `read_page` may have been wrong, because their frames are gone."""
        count = len(self.unconfirmed)
        found = list(islice(self.generation.frames(self.frames - count), count))
        if found == self.unconfirmed and self.generation.is_current():
            return set()
        return {frame.page for frame in self.unconfirmed}


class CommitReader:
    """Finds the commits in one database's WAL, at the cost of the frames added since the last call."""

    def __init__(self) -> None:
        self._start(b"")

    def _start(self, header: bytes) -> None:
        self._header = header
        self._confirmed = 0  # frames
        self._last_confirmed: Frame | None = None
        self._latest: dict[int, int] = {}  # as in `Commits`, of the confirmed frames
        self._verified: dict[int, Frame] = {}  # the later frames, by number

    def read(self, generation: Generation, end: Position | None) -> Commits | None:
        """Return the commits, or None if there are none. `end` is from the index, if that is live.

        The result is valid only if `generation` is still current afterwards.
        """
        if not self._continues(generation):
            self._start(generation.header)
        if not generation.has_valid_header():
            return None
        if end is not None and end.salts == generation.salts:
            for frame in islice(generation.frames(self._confirmed), max(0, end.frames - self._confirmed)):
                self._latest[frame.page] = self._confirmed
                self._last_confirmed = frame
                self._confirmed += 1
        if self._last_confirmed is not None and not self._last_confirmed.is_commit:
            self._start(generation.header)  # The WAL is shorter than its index says.
        unconfirmed = self._verify_rest(generation)
        last = unconfirmed[-1] if unconfirmed else self._last_confirmed
        if last is None:
            return None
        return Commits(
            generation=generation,
            frames=self._confirmed + len(unconfirmed),
            database_pages=last.database_pages,
            latest=self._latest | {frame.page: number for number, frame in self._verified.items()},
            unconfirmed=unconfirmed,
        )

    def _continues(self, generation: Generation) -> bool:
        """Return whether the confirmed frames are still there. An older copy of a WAL has the same header."""
        if generation.header != self._header:
            return False
        return (
            not self._confirmed or next(generation.frames(self._confirmed - 1), None) == self._last_confirmed
        )

    def _verify_rest(self, generation: Generation) -> list[Frame]:
        """Return the valid transactions after the confirmed frames."""
        valid: list[Frame] = []
        is_known = True
        for number, frame in enumerate(
            _up_to_last_commit(list(generation.frames(self._confirmed))), self._confirmed
        ):
            is_known = is_known and self._verified.get(number) == frame
            previous = valid[-1] if valid else self._last_confirmed
            if not is_known and not generation.is_valid(number, frame, previous):
                break
            valid.append(frame)
        committed = _up_to_last_commit(valid)
        self._verified = dict(enumerate(committed, self._confirmed))
        return committed


def _up_to_last_commit(frames: list[Frame]) -> list[Frame]:
    return frames[: _count_committed(frames)]


def _count_committed(frames: Iterable[Frame]) -> int:
    return max((count for count, frame in enumerate(frames, 1) if frame.is_commit), default=0)


def open_index(database: Path) -> int:
    """Open a database's `-shm` for reading, and return the descriptor. Raises `OSError`.

    On FUSE, this first waits while SQLite is extending that file, as each first connection does. On MooseFS,
    an `open` by any other process at that moment can kill the writer with SIGBUS. A `stat` does not.
    """
    path = Path(f"{database}-shm")
    flags = os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC
    if not hasattr(os, "O_PATH"):
        return os.open(path, flags)
    # This only pins the inode. By name, we might check one connection's file, and open that of the next.
    with open_fd(path, os.O_PATH | os.O_CLOEXEC) as pinned:
        if not is_fuse(pinned) or not Path("/proc/self/fd").is_dir():
            return os.open(path, flags)
        deadline = monotonic() + _GROWTH_SECONDS
        while _is_growing(os.fstat(pinned)) and monotonic() < deadline:
            sleep(_GROWTH_POLL)
        return os.open(f"/proc/self/fd/{pinned}", flags)


def _is_growing(index: os.stat_result) -> bool:
    has_whole_blocks = index.st_size > 0 and index.st_size % _INDEX_BLOCK_BYTES == 0
    return not has_whole_blocks and index.st_nlink > 0 and index.st_ctime > time() - _STALE_SECONDS
