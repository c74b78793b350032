"""Incremental snapshots: read and store only what changed since the previous snapshot."""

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
# Determine from the WAL alone which pages of a live database changed since its last snapshot.
#
# Each commit appends its changed pages to the WAL as frames, so the new changes are the frames after the last
# one seen. Once all frames are checkpointed, the next writer resets the WAL and overwrites it from the start.
# The first salt in the header counts these resets, and each frame carries the salts of its generation, so the
# surviving frames of the previous generation can still be read. SQLite's transaction counter shows whether
# any were missed: it must match the number of commit frames found.
#
# A busy writer resets its WAL every few seconds, so a large database's WAL is polled between snapshots.
#
# Whenever something may have been missed (two resets, overwritten frames, a truncated or recreated WAL),
# every page counts as changed. No lock is taken, so writers are never blocked.
#
# Source: SQLite, "WAL-mode File Format", sections 2.1, 2.2 and 4.

HEADER_BYTES: Final = 48  # the WAL-index header, stored twice at the start of the `-shm`
_HEADER: Final = struct.Struct("=IIIBBHII8s8s8s")
_WAL_HEADER_BYTES: Final = 32
_SALTED_FRAME: Final = struct.Struct(">II8s")  # page number, database size after a commit, salts
_FRAME_HEADER_BYTES: Final = 24
_ATTEMPTS: Final = 10  # retries, because the two header copies are not written atomically
_MAX_FRAMES: Final = 1 << 18  # With more frames, reading the whole database is as fast.


@dataclass(frozen=True, slots=True)
class Position:
    """The end of the WAL: `frames` frames are committed in the generation identified by `salts`."""

    transactions: int  # counted since the first connection opened the database
    salts: bytes
    frames: int
    page_size: int

    @property
    def resets(self) -> int:
        return int.from_bytes(self.salts[:4], "big")


def read_position(index: int) -> Position | None:
    """Read the end of the WAL from the open `-shm`; None if its header is being written or invalid."""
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
    """The changed page numbers (1-based). If `missed` is set, any other page may have changed too."""

    pages: set[int] = field(default_factory=set)
    missed: bool = False

    def add(self, other: "Changes") -> None:
        self.pages |= other.pages
        self.missed = self.missed or other.missed


class WalTracker:
    """Tracks the changed pages in one database's WAL.

    `index` arguments are a descriptor of the `-shm`, or None. The caller owns that descriptor, because
    closing any descriptor of the file drops this process's locks on it.
    """

    __slots__ = ("_at", "_failed_polls", "_file", "_fresh", "_since", "_wal")

    def __init__(self, wal: Path) -> None:
        self._wal = wal
        self._at: Position | None = None
        self._file = (0, 0)  # the WAL's (device, inode)
        # Pages changed between the last snapshot and the start of the current one.
        self._since = Changes(missed=True)
        self._fresh = Changes()  # Pages changed since the current snapshot started.
        self._failed_polls = 0  # consecutive failed polls

    def begin(self, index: int | None) -> None:
        """Mark the start of a snapshot attempt; later commits may be missing from that snapshot."""
        self.catch_up(index)
        self._since.add(self._fresh)
        self._fresh = Changes()

    def changed(self, index: int | None) -> set[int] | None:
        """Return all pages that may differ from the last snapshot in a WAL copied since `begin`."""
        self.catch_up(index)
        if self._since.missed or self._fresh.missed:
            return None
        return self._since.pages | self._fresh.pages

    def finish(self) -> None:
        """Mark the snapshot as complete, making it the reference for the next one."""
        self._since, self._fresh = self._fresh, Changes()

    def catch_up(self, index: int | None) -> None:
        """Record the pages committed since the last call; set `missed` if they cannot be determined."""
        now, file = self._where(index)
        if not self._advance(now, file):
            self._fresh.missed, self._at, self._file = True, now, file

    def poll(self, index: int) -> bool:
        """Read new frames between snapshots, before they are overwritten; return whether the WAL moved.

        A writer may be in the middle of a reset, so the first few failures do not set `missed`.
        """
        if read_position(index) == self._at:
            return False
        self._failed_polls = 0 if self._advance(*self._where(index)) else self._failed_polls + 1
        if self._failed_polls >= _ATTEMPTS:
            self._failed_polls = 0
            self.catch_up(index)
        return True

    @property
    def missed(self) -> bool:
        """Whether the next snapshot must read everything, which makes polling pointless until then."""
        return self._fresh.missed

    def _where(self, index: int | None) -> tuple[Position | None, tuple[int, int]]:
        """Return the end of the WAL, and its (device, inode)."""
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
        """Record the pages of all frames between two positions; return False if some are lost."""
        with self._wal.open("rb", buffering=0) as file:
            wal = file.fileno()
            # A program in exclusive locking mode writes the WAL without updating the `-shm`.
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
        """Record the frames of the generation `time`, starting at `first`; return the number of commits.

        Only commits before frame `least` are counted, or all if `first == least`. Returns None if there are
        too many frames, or fewer than `least` because the WAL was reset during the read.
        """
        commits = 0
        for number in range(first, least + _MAX_FRAMES):
            frame = _read_frame(wal, number, time.page_size)
            if frame is None or frame[2] != time.salts:
                return commits if number >= least else None
            self._fresh.pages.add(frame[0])
            if frame[1] and (number < least or first == least):
                commits += 1
        return None


def _read_frame(wal: int, number: int, page_size: int) -> tuple[int, int, bytes] | None:
    """Return a frame's page number, size after commit and salts; None past the last complete frame."""
    at = _WAL_HEADER_BYTES + number * (_FRAME_HEADER_BYTES + page_size)
    header = os.pread(wal, _SALTED_FRAME.size, at)  # A writer may truncate the file at any time.
    if len(header) < _SALTED_FRAME.size or os.fstat(wal).st_size < at + _FRAME_HEADER_BYTES + page_size:
        return None
    page, size, salts = _SALTED_FRAME.unpack(header)
    return page, size, salts


def length_in_use(wal: int) -> int:
    """Return the length in bytes of the WAL's current generation; later frames are stale."""
    header = os.pread(wal, _WAL_HEADER_BYTES, 0)
    page_size = int.from_bytes(header[8:12], "big")
    number = 0
    while page_size and (frame := _read_frame(wal, number, page_size)) and frame[2] == header[16:24]:
        number += 1
    return _WAL_HEADER_BYTES + number * (_FRAME_HEADER_BYTES + page_size)


# --- storing deltas -------------------------------------------------------------------------------
# The new snapshot is a sparse file with the changed chunks at their original offsets. The other chunks are
# read from an earlier full snapshot, the base, which is kept as long as it is needed (`storage/holdings/`).
# A base is never modified, so a later snapshot cannot corrupt a published one.
#
# An older snapshot file that is no longer needed, sparse or full, is updated in the same way: chunks that it
# is known to contain are neither read nor written.
#
# A database in WAL mode is never copied in full for this. If its WAL shows which pages changed since the last
# snapshot (see above), only those are read, plus the chunks that differ from the base. Otherwise every chunk
# is read and hashed, and written only if it differs or has a page in the WAL. SQLite then checkpoints our
# copy of the WAL into our sparse file, and those chunks are hashed again. Meanwhile the games are counted in
# the same committed state (`reader.py`). Measured per GiB: 1.5 CPU seconds, against 2.2 for making a full
# copy and examining that.
#
# Source: SQLite, "WAL-mode File Format", sections 2.1 and 4.

# Above this fraction of changed chunks, a full snapshot is kept and becomes the next base.
MAX_SHARE: Final = 0.5
# If one version changes more than this fraction of the chunks, store it in full: that would soon be needed
# anyway, and a full file is cheap to recycle.
_MAX_SHARE_PER_VERSION: Final = 0.1
READERS: Final = 2
_FRAME: Final = struct.Struct(">II")  # page number; for a commit, the database size in pages
_STEP_BYTES: Final = 1 << 20
_CHECK_STEPS: Final = 8
_UNKNOWN: Final = bytes(HASH_BYTES)  # until `settle` hashes the chunk


def copy_changed(whole: Path, sparse: Path, size: int, chunk_size: int, changed: list[int]) -> None:
    """Copy these chunks of `whole` to the same offsets in the new file `sparse`; raises `OSError`."""
    with whole.open("rb", buffering=0) as source, sparse.open("r+b", buffering=0) as target:
        os.ftruncate(target.fileno(), size)
        for index in changed:
            at = index * chunk_size
            copy_range(source.fileno(), at, min(chunk_size, size - at), target.fileno(), at)


@dataclass(slots=True)
class Gathering:
    """Copies the chunks that differ from `base` (a full snapshot's chunk hashes) into a sparse file.

    Without a base, the result is a full file.
    """

    base: bytes
    chunk_size: int
    examine: Callable[[sqlite3.Connection], None]  # called with a connection to the state being copied
    before: bytes = b""  # The last snapshot's chunk hashes, if the changes since then are known.
    there: bytes = b""  # Chunk hashes of the recycled target file, or of its base where it has holes.
    often: bool = False  # More snapshots will follow soon and will recycle earlier files.
    hashes: bytearray = field(default_factory=bytearray)
    whole: bool = False  # Result: so much changed that a full snapshot was written.
    read_all: bool = True  # Result: every chunk was read, not only the changed ones.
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
        """Fill `target`, a new or recycled file, from `source` (open as `file`) and our copy of its WAL.

        `pages` are all pages that may differ from the state `before`, or None if unknown.

        `source` must not be written meanwhile; `check(done, total)` raises if it was.
        """
        size = os.fstat(file).st_size
        total = chunk_count(size, self.chunk_size)
        # Use the target's known hashes only once: a retry would find the file half written.
        self._there, self.there = self.there, b""
        if self.base and 512 * target.stat().st_blocks > MAX_SHARE * size:
            os.truncate(target, 0)  # Empty the recycled file, because a delta would reuse little of its data.
            self._there = b""
        # Rehash later: the first chunk (its header is rewritten) and those at the current and final end.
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
            # Read ahead only in a full file; a delta file is mostly holes.
            if wanted is not None and self._there and not self.base:
                prefetch(new.fileno(), sorted(wanted), self.chunk_size)
            results = [readers.submit(self._gather, file, new.fileno(), size, part, check) for part in parts]
            with reading(source, wal) as reader:
                self.examine(reader)
            for result in results:
                result.result()
            self.whole = not self.base or self._complete_file(file, new.fileno(), size)

    def _complete_file(self, source: int, target: int, size: int) -> bool:
        """Complete the file if too many chunks differ for a delta; return whether it is now full."""
        hashes, total = bytes(self.hashes), chunk_count(size, self.chunk_size)
        own = {index for index in self._again if index < total}.union(changed_chunks(hashes, self.base))
        if len(own) <= MAX_SHARE * total:
            fresh = changed_chunks(hashes, self.before) if self.often and self.before else ()
            if len(fresh) <= _MAX_SHARE_PER_VERSION * total:
                return False
        for run in _runs([index for index in range(total) if index not in own]):
            at = run.start * self.chunk_size
            copy_range(source, at, min(size, run.stop * self.chunk_size) - at, target, at)
        return True

    def _wanted(self, pages: set[int] | None, page_size: int, total: int) -> set[int] | None:
        """Return the chunks to read (changed, or missing from the file), or None to read all."""
        if pages is None or not self.before:
            return None
        wanted = set(self._again)
        for page in pages:
            start = (page - 1) * page_size
            wanted.update(range(start // self.chunk_size, (start + page_size - 1) // self.chunk_size + 1))
        wanted.update(changed_chunks(self.before, self._there or self.base))
        wanted.update(range(len(self.before) // HASH_BYTES - 1, total))
        wanted = {index for index in wanted if index < total}
        return wanted if len(wanted) <= MAX_SHARE * total else None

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
                raise StoreError("the database was truncated while it was read")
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
        """Hash the chunks that the checkpoint changed; `target` is now final and has `size` bytes."""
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
    """Yield a range for each run of adjacent indices."""
    first = 0
    for place, index in enumerate(indices, 1):
        if place == len(indices) or indices[place] != index + 1:
            yield range(indices[first], index + 1)
            first = place


def _chunks_in_wal(wal: Path, chunk_size: int) -> set[int]:
    """Return the chunks that overlap a page in the WAL, or contain the database's end after a commit."""
    chunks: set[int] = set()
    for start, length, end in wal_pages(wal):
        chunks.update(range(start // chunk_size, (start + length - 1) // chunk_size + 1))
        if end:
            chunks.add((end - 1) // chunk_size)
    return chunks


def wal_pages(wal: Path) -> Iterator[tuple[int, int, int]]:
    """Yield (offset in the database, page size, database size in bytes) for each frame of a WAL.

    The database size is 0 except in a commit frame. Uncommitted frames are included.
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
