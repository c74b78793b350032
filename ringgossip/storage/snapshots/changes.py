"""Store only what changed since the previous snapshot."""

import os
import sqlite3
import struct
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from ringgossip.content.chunks import HASH_BYTES, chunk_count, chunk_length, hash_bytes
from ringgossip.content.manifest import changed_chunks
from ringgossip.errors import StoreError
from ringgossip.storage.disk import copy_range, prefetch, read_at, write_at, write_changed
from ringgossip.storage.snapshots.reader import reading

# --- which pages changed ----------------------------------------------------------------------
#
# Read from the WAL alone which pages of a live database changed since its last snapshot.
#
# Each commit appends the pages that it changed to the WAL as frames, so what is new are the frames behind
# those that were seen last. When all of them are in the database file, the next writer begins the WAL anew
# and writes over them from the start. The first salt of its header counts these resets, and each frame has
# the salts of its time, so what is left of the time before can still be read. That this was all of it tells
# SQLite's counter of transactions: there must be as many commits.
#
# A busy writer resets its WAL every few seconds, so that of a large database is polled between snapshots.
#
# Whenever something may have been missed (two resets, frames written over, a WAL that was cut or made anew)
# every page counts as changed. No lock is taken, so no writer is held up.
#
# Source: SQLite, "WAL-mode File Format", sections 2.1, 2.2 and 4.

HEADER_BYTES: Final = 48  # of the WAL's index, twice at the beginning of the `-shm`
_HEADER: Final = struct.Struct("=IIIBBHII8s8s8s")
_WAL_HEADER_BYTES: Final = 32
_SALTED_FRAME: Final = struct.Struct(">II8s")  # its page, the size after a commit, the salts of its time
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
    header = os.pread(wal, _SALTED_FRAME.size, at)  # A writer may cut the file at any moment.
    if len(header) < _SALTED_FRAME.size or os.fstat(wal).st_size < at + _FRAME_HEADER_BYTES + page_size:
        return None
    page, size, salts = _SALTED_FRAME.unpack(header)
    return page, size, salts


def length_in_use(wal: int) -> int:
    """Return how much of a WAL was written since it began anew; what follows is older."""
    header = os.pread(wal, _WAL_HEADER_BYTES, 0)
    page_size = int.from_bytes(header[8:12], "big")
    number = 0
    while page_size and (frame := _read_frame(wal, number, page_size)) and frame[2] == header[16:24]:
        number += 1
    return _WAL_HEADER_BYTES + number * (_FRAME_HEADER_BYTES + page_size)


# --- keeping changes --------------------------------------------------------------------------
#
# The new snapshot is a sparse file that has the changed chunks at their places. The others are read from a
# whole snapshot before it, the base, which stays for as long as it is needed (`storage/holdings.py`). A base
# is never written again, so nothing that was published can be torn by what comes after it.
#
# The file of an older snapshot that nobody needs is brought up to date in the same way, be it sparse or
# whole: what is known to lie there is neither read nor written.
#
# A database in WAL mode is never copied whole for that. Where its WAL tells which pages changed since the
# last snapshot (see above), only these are read, and what differs from the base. Else each chunk of
# its file is read and hashed, and written only if it differs, or if a page in it is in the WAL too. SQLite
# then brings our copy of the WAL into our sparse file, and those chunks are hashed again. Games are counted
# meanwhile, in the same state (`reader.py`). 1 GiB copied to be looked at cost 2.2 CPU seconds, and 1.5 so
# (measured).
#
# Source: SQLite, "WAL-mode File Format", sections 2.1 and 4.

# Above this share of changed chunks a whole snapshot is kept: it is the base of those that follow.
LARGEST_SHARE: Final = 0.5
# With so many in one version it would be kept whole after a few anyway, and whole files are renewed cheaply.
_MUCH_AT_ONCE: Final = 0.1
READERS: Final = 2
_FRAME: Final = struct.Struct(">II")  # its page, and if it commits, how many pages there are then
_STEP_BYTES: Final = 1 << 20
_CHECK_STEPS: Final = 8
_UNKNOWN: Final = bytes(HASH_BYTES)  # until `settle` hashes the chunk


def copy_changed(whole: Path, sparse: Path, size: int, chunk_size: int, changed: list[int]) -> None:
    """Fill the new file `sparse` with these chunks of `whole`, at the same places; raises `OSError`."""
    with whole.open("rb", buffering=0) as source, sparse.open("r+b", buffering=0) as target:
        os.ftruncate(target.fileno(), size)
        for index in changed:
            at = index * chunk_size
            copy_range(source.fileno(), at, min(chunk_size, size - at), target.fileno(), at)


@dataclass(slots=True)
class Gathering:
    """Brings what changed since `base`, the hashes of a whole snapshot's chunks, into a sparse file.

    Without a base the file becomes whole.
    """

    base: bytes
    chunk_size: int
    look: Callable[[sqlite3.Connection], None]  # at the state that is copied
    before: bytes = b""  # The hashes of the last snapshot's chunks, if what changed since is known.
    there: bytes = b""  # The hashes of the chunks that the file has, or of the base where it has none.
    often: bool = False  # More snapshots will follow soon, and be written over the ones before.
    hashes: bytearray = field(default_factory=bytearray)
    whole: bool = False  # so much had changed that everything was copied
    read_all: bool = True  # and not only what changed
    _again: set[int] = field(default_factory=set)
    _there: bytes = b""

    def gather(
        self,
        source: Path,
        file: int,
        wal: Path,
        target: Path,
        pages: set[int] | None,
        check: Callable[[int, int], None],
    ) -> None:
        """Fill `target`, a new file or an older one, from `source`, open as `file`, with our copy of its WAL.

        `pages`: all that may differ from the state `before`, if that can be told.

        Nobody may write `source` meanwhile: `check(done, total)` raises if somebody did.
        """
        size = os.fstat(file).st_size
        total = chunk_count(size, self.chunk_size)
        self._there, self.there = self.there, b""  # Another try finds the file half written.
        if self.base and 512 * target.stat().st_blocks > LARGEST_SHARE * size:
            os.truncate(target, 0)  # Little of it is needed.
            self._there = b""
        # The first page is changed later; where the file ends, or will end, a chunk is cut or filled up.
        header = os.pread(file, 32, 0)
        stated = int.from_bytes(header[16:18], "big")
        page_size = 65536 if stated == 1 else stated
        ends = (size, int.from_bytes(header[28:32], "big") * page_size)
        self._again = {0, *(max(0, end - 1) // self.chunk_size for end in ends)}
        self._again |= _chunks_in_wal(wal, self.chunk_size)
        wanted = self._wanted(pages, page_size, total)
        self.read_all = wanted is None
        if wanted is None:
            self.hashes = bytearray(total * HASH_BYTES)
            step = max(1, -(-total // READERS))
            parts = [[range(at, min(total, at + step))] for at in range(0, total, step)]
        else:
            self.hashes = bytearray(self.before[: total * HASH_BYTES].ljust(total * HASH_BYTES, b"\0"))
            prefetch(file, sorted(wanted), self.chunk_size)
            runs = list(_runs(sorted(wanted)))
            parts = [runs[first::READERS] for first in range(READERS)]
        with target.open("r+b", buffering=0) as new, ThreadPoolExecutor(READERS) as readers:
            os.ftruncate(new.fileno(), size)
            if wanted is not None and self._there and not self.base:  # else they are mostly holes
                prefetch(new.fileno(), sorted(wanted), self.chunk_size)
            results = [readers.submit(self._gather, file, new.fileno(), size, part, check) for part in parts]
            with reading(source, wal) as reader:
                self.look(reader)
            for result in results:
                result.result()
            self.whole = not self.base or self._make_whole(file, new.fileno(), size)

    def _make_whole(self, source: int, target: int, size: int) -> bool:
        """Copy what the base has too, if that is too little to lean on; return whether it is."""
        hashes, total = bytes(self.hashes), chunk_count(size, self.chunk_size)
        own = {index for index in self._again if index < total}.union(changed_chunks(hashes, self.base))
        if len(own) <= LARGEST_SHARE * total:
            fresh = changed_chunks(hashes, self.before) if self.often and self.before else ()
            if len(fresh) <= _MUCH_AT_ONCE * total:
                return False
        for run in _runs([index for index in range(total) if index not in own]):
            at = run.start * self.chunk_size
            copy_range(source, at, min(size, run.stop * self.chunk_size) - at, target, at)
        return True

    def _wanted(self, pages: set[int] | None, page_size: int, total: int) -> set[int] | None:
        """Return the chunks to read: those that changed, and those that the file lacks; None: all."""
        if pages is None or not self.before:
            return None
        wanted = set(self._again)
        for page in pages:
            start = (page - 1) * page_size
            wanted.update(range(start // self.chunk_size, (start + page_size - 1) // self.chunk_size + 1))
        wanted.update(changed_chunks(self.before, self._there or self.base))
        wanted.update(range(len(self.before) // HASH_BYTES - 1, total))
        wanted = {index for index in wanted if index < total}
        return wanted if len(wanted) <= LARGEST_SHARE * total else None

    def _gather(
        self, source: int, target: int, size: int, parts: list[range], check: Callable[[int, int], None]
    ) -> None:
        """Hash these chunks, and write those that the file lacks or that the WAL will change."""
        chunk_size = self.chunk_size
        per_step = max(1, _STEP_BYTES // chunk_size)
        buffer = memoryview(bytearray(per_step * chunk_size))
        steps = [
            range(first, min(first + per_step, part.stop))
            for part in parts
            for first in range(part.start, part.stop, per_step)
        ]
        for done, step in enumerate(steps, 1):
            start = step.start * chunk_size
            view = buffer[: min(step.stop * chunk_size, size) - start]
            if read_at(source, view, start) < len(view):
                raise StoreError("the database was cut while it was read")
            for index in step:
                chunk = view[index * chunk_size - start :][:chunk_size]
                place = slice(index * HASH_BYTES, (index + 1) * HASH_BYTES)
                hash_ = _UNKNOWN if index in self._again else hash_bytes(chunk)
                self.hashes[place] = hash_
                if hash_ not in (self.base[place], self._there[place]):
                    is_hole = self._there[place] in (b"", self.base[place])
                    (write_at if is_hole else write_changed)(target, chunk, index * chunk_size)
            if done % _CHECK_STEPS == 0 or done == len(steps):
                check(done, len(steps))

    def settle(self, target: Path, size: int) -> None:
        """Hash what the WAL changed; `target` has `size` bytes now, and is not changed any more."""
        total = chunk_count(size, self.chunk_size)
        before = len(self.hashes) // HASH_BYTES
        del self.hashes[total * HASH_BYTES :]
        self.hashes += bytes(max(0, total - before) * HASH_BYTES)
        changed = sorted(index for index in self._again | set(range(before, total)) if index < total)

        def hash_share(first: int) -> None:
            buffer = memoryview(bytearray(self.chunk_size))
            for index in changed[first::READERS]:
                chunk = buffer[: chunk_length(index, size, self.chunk_size)]
                read_at(file.fileno(), chunk, index * self.chunk_size)
                self.hashes[index * HASH_BYTES : (index + 1) * HASH_BYTES] = hash_bytes(chunk)

        with target.open("rb", buffering=0) as file, ThreadPoolExecutor(READERS) as readers:
            list(readers.map(hash_share, range(READERS)))


def _runs(indices: list[int]) -> Iterator[range]:
    """Yield adjacent ones together."""
    first = 0
    for place, index in enumerate(indices, 1):
        if place == len(indices) or indices[place] != index + 1:
            yield range(indices[first], index + 1)
            first = place


def _chunks_in_wal(wal: Path, chunk_size: int) -> set[int]:
    """Return the chunks of which a WAL has a page, or part of one, and in which it lets the database end."""
    chunks: set[int] = set()
    for start, length, end in wal_pages(wal):
        chunks.update(range(start // chunk_size, (start + length - 1) // chunk_size + 1))
        if end:
            chunks.add((end - 1) // chunk_size)
    return chunks


def wal_pages(wal: Path) -> Iterator[tuple[int, int, int]]:
    """Yield of each page in a WAL its place in the database, its size, and where the database ends then.

    The end is 0 except at a commit. Also yields what was written and never committed.
    """
    with wal.open("rb", buffering=0) as file:
        page_size = int.from_bytes(file.read(_WAL_HEADER_BYTES)[8:12], "big")
        if not page_size:
            return
        frame_bytes = _FRAME_HEADER_BYTES + page_size
        end = os.fstat(file.fileno()).st_size - frame_bytes + 1
        for at in range(_WAL_HEADER_BYTES, end, frame_bytes):
            page, pages_after_commit = _FRAME.unpack(os.pread(file.fileno(), _FRAME.size, at))
            yield max(0, page - 1) * page_size, page_size, pages_after_commit * page_size
