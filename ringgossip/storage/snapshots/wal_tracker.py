"""Read from the WAL alone which pages of a live database changed since its last snapshot.

Each commit appends the pages that it changed to the WAL as frames, so what is new are the frames behind
those that were seen last. When all of them are in the database file, the next writer begins the WAL anew
and writes over them from the start. The first salt of its header counts these resets, and each frame has
the salts of its time, so what is left of the time before can still be read. That this was all of it tells
SQLite's counter of transactions: there must be as many commits.

A busy writer resets its WAL every few seconds, so that of a large database is polled between snapshots.

Whenever something may have been missed (two resets, frames written over, a WAL that was cut or made
anew) every page counts as changed. No lock is taken, so no writer is held up.

Source: SQLite, "WAL-mode File Format", sections 2.1, 2.2 and 4.
"""

import os
import struct
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

HEADER_BYTES: Final = 48  # of the WAL's index, twice at the beginning of the `-shm`
_HEADER: Final = struct.Struct("=IIIBBHII8s8s8s")
_WAL_HEADER_BYTES: Final = 32
_FRAME: Final = struct.Struct(">II8s")  # its page, the size after a commit, the salts of its time
_FRAME_HEADER_BYTES: Final = 24
_ATTEMPTS: Final = 10  # The two copies are written one after the other.
_MOST_FRAMES: Final = 1 << 18  # With more it is as quick to read the database.


@dataclass(frozen=True, slots=True)
class Position:
    """So many frames were committed since the WAL began anew with these salts."""

    transactions: int  # since somebody was the first to open the database
    salts: bytes
    frames: int
    page_size: int

    @property
    def resets(self) -> int:
        return int.from_bytes(self.salts[:4], "big")


def read_position(index: int) -> Position | None:
    """Return where the WAL ends, from the open `-shm`; None while that is written or makes no sense."""
    for _attempt in range(_ATTEMPTS):
        found = os.pread(index, 2 * HEADER_BYTES, 0)
        first = found[:HEADER_BYTES]
        if len(found) == 2 * HEADER_BYTES and first == found[HEADER_BYTES:]:
            break
    else:
        return None
    _, _, transactions, is_made, _, page_size, frames, _, _, salts, checksum = _HEADER.unpack(first)
    if not is_made or _checksum(first[:-8]) != checksum:
        return None
    return Position(transactions, salts, frames, 65536 if page_size == 1 else page_size)


def _checksum(data: bytes) -> bytes:
    one = two = 0
    for first, second in struct.iter_unpack("=II", data):
        one = (one + first + two) & 0xFFFFFFFF
        two = (two + second + one) & 0xFFFFFFFF
    return struct.pack("=II", one, two)


@dataclass(slots=True)
class Changes:
    """The numbers of pages that changed, from 1 on; `missed`: any other may have changed too."""

    pages: set[int] = field(default_factory=set)
    missed: bool = False

    def add(self, other: "Changes") -> None:
        self.pages |= other.pages
        self.missed = self.missed or other.missed


class WalTracker:
    """Follows the WAL of one database. `index` is its `-shm`, if there is one: closing it drops locks."""

    __slots__ = ("_at", "_file", "_fresh", "_in_vain", "_since", "_wal")

    def __init__(self, wal: Path) -> None:
        self._wal = wal
        self._at: Position | None = None
        self._file = (0, 0)  # which file the WAL was
        self._since = Changes(missed=True)  # the last snapshot, until the one under way began
        self._fresh = Changes()  # since then
        self._in_vain = 0  # polls in a row

    def begin(self, index: int | None) -> None:
        """A snapshot, or another try at it, begins: what is committed from now on may not be in it."""
        self.look(index)
        self._since.add(self._fresh)
        self._fresh = Changes()

    def changed(self, index: int | None) -> set[int] | None:
        """Return all pages that may differ from the last snapshot in a WAL copied since `begin`."""
        self.look(index)
        if self._since.missed or self._fresh.missed:
            return None
        return self._since.pages | self._fresh.pages

    def finish(self) -> None:
        """The snapshot was made: the next one is compared with it."""
        self._since, self._fresh = self._fresh, Changes()

    def look(self, index: int | None) -> None:
        """Note what was committed since the last look; if that cannot be told, anything may have been."""
        now, file = self._where(index)
        if not self._advance(now, file):
            self._fresh.missed, self._at, self._file = True, now, file

    def poll(self, index: int) -> bool:
        """Look between two snapshots, before frames are written over; return whether anything happened.

        A writer may be half through a reset just now: nothing counts as missed at the first tries.
        """
        if read_position(index) == self._at:
            return False
        self._in_vain = 0 if self._advance(*self._where(index)) else self._in_vain + 1
        if self._in_vain >= _ATTEMPTS:
            self._in_vain = 0
            self.look(index)
        return True

    @property
    def missed(self) -> bool:
        """Whether the next snapshot has to read everything, so that it is no use to look until then."""
        return self._fresh.missed

    def _where(self, index: int | None) -> tuple[Position | None, tuple[int, int]]:
        """Return where the WAL ends, and which file it is."""
        try:
            found = self._wal.stat()
            return None if index is None else read_position(index), (found.st_dev, found.st_ino)
        except OSError:
            return None, (0, 0)

    def _advance(self, now: Position | None, file: tuple[int, int]) -> bool:
        try:
            if self._at is None or now is None or file != self._file or not self._follow(self._at, now):
                return False
        except OSError:
            return False
        self._at = now
        return True

    def _follow(self, before: Position, now: Position) -> bool:
        """Note the pages of all frames between two positions; False if some cannot be known any more."""
        with self._wal.open("rb", buffering=0) as file:
            wal = file.fileno()
            # A program that has the database for itself writes its WAL, and not the `-shm`.
            if os.pread(wal, _WAL_HEADER_BYTES, 0)[16:24] != now.salts:
                return False
            if now.salts == before.salts:
                return self._note(wal, before.frames, now.frames, now) is not None
            if now.resets != (before.resets + 1) % 2**32 or now.page_size != before.page_size:
                return False
            rest = self._note(wal, before.frames, before.frames, before)
            commits = self._note(wal, 0, now.frames, now)
            if rest is None or commits is None or not before.transactions:
                return False
            return rest + commits == (now.transactions - before.transactions) % 2**32

    def _note(self, wal: int, first: int, least: int, time: Position) -> int | None:
        """Note the frames of one time from `first` on; return how many of them commit, before `least` or all.

        None: there are fewer than `least`, since the WAL began anew while we read.
        """
        commits = 0
        for number in range(first, least + _MOST_FRAMES):
            frame = _read_frame(wal, number, time.page_size)
            if frame is None or frame[2] != time.salts:
                return commits if number >= least else None
            self._fresh.pages.add(frame[0])
            if frame[1] and (number < least or first == least):
                commits += 1
        return None


def _read_frame(wal: int, number: int, page_size: int) -> tuple[int, int, bytes] | None:
    """Return page, size after a commit, and salts of a whole frame; None behind the last one."""
    at = _WAL_HEADER_BYTES + number * (_FRAME_HEADER_BYTES + page_size)
    header = os.pread(wal, _FRAME.size, at)  # A writer may cut the file at any moment.
    if len(header) < _FRAME.size or os.fstat(wal).st_size < at + _FRAME_HEADER_BYTES + page_size:
        return None
    page, size, salts = _FRAME.unpack(header)
    return page, size, salts


def length_in_use(wal: int) -> int:
    """Return how much of a WAL was written since it began anew; what follows is older."""
    header = os.pread(wal, _WAL_HEADER_BYTES, 0)
    page_size = int.from_bytes(header[8:12], "big")
    number = 0
    while page_size and (frame := _read_frame(wal, number, page_size)) and frame[2] == header[16:24]:
        number += 1
    return _WAL_HEADER_BYTES + number * (_FRAME_HEADER_BYTES + page_size)
