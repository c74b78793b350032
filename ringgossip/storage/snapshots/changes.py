"""Incremental snapshots: read and store only what changed since the previous snapshot."""

import os
import sqlite3
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from ringgossip.content.chunks import HASH_BYTES, chunk_count, chunk_length, hash_bytes
from ringgossip.content.manifest import changed_chunks
from ringgossip.errors import StoreError
from ringgossip.storage.files.disk import NoRoom, copy_range, prefetch, read_at, write_at, write_changed
from ringgossip.storage.snapshots.counting import GameCounter, ReadPage
from ringgossip.storage.snapshots.reader import reading
from ringgossip.storage.snapshots.wal import Generation

# The new snapshot is a sparse file with the changed chunks at their original offsets. The other chunks are
# read from an earlier full snapshot, the base, which is kept as long as it is needed (`storage/holdings/`).
# A base is never modified, so a later snapshot cannot corrupt a published one.
#
# An older snapshot file that is no longer needed, sparse or full, is updated in the same way: chunks that it
# is known to contain are neither read nor written.
#
# A database in WAL mode is never copied in full for this. If its WAL shows which pages changed since the last
# snapshot (`tracking.py`), only those are read, and what differs from the base. Otherwise every chunk
# is read and hashed, and written only if it differs or has a page in the WAL. SQLite then checkpoints our
# copy of the WAL into our sparse file, and those chunks are hashed again. Meanwhile the games are counted in
# the same committed state (`reader.py`). Measured per GiB: 1.5 CPU seconds, against 2.2 for making a full
# copy and examining that.
#
# A pass over the database need not see one state. If the file was written meanwhile, the next pass reads only
# the pages that changed since the previous one began, until a pass is short enough to be undisturbed.
#
# Source: SQLite, "WAL-mode File Format", sections 2.1 and 4.

# Above this fraction of changed chunks, a full snapshot is kept and becomes the next base.
MAX_SHARE: Final = 0.5
# If one version changes more than this fraction of the chunks, store it in full: that would soon be needed
# anyway, and a full file is cheap to recycle.
_MAX_SHARE_PER_VERSION: Final = 0.1
# Beyond this, or a quarter of its room, an overlay leaves changed chunks in the user's file too.
_MAX_OVERLAY_BYTES: Final = 256 << 20
READERS: Final = 2
_STEP_BYTES: Final = 1 << 20
_CHECK_STEPS: Final = 8
_UNKNOWN: Final = bytes(HASH_BYTES)  # until `settle` hashes the chunk
_STALE: Final = b"\xff" * HASH_BYTES  # The target's chunk must be written again.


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

    Without a base, the result is a full file. An `overlay` never is: it stores the chunks that the main file
    lacks and, as far as they fit, those that differ from `base`, which the writer may soon overwrite again.
    """

    base: bytes
    chunk_size: int
    examine: Callable[[sqlite3.Connection, ReadPage], None]  # called with the state being copied
    before: bytes = b""  # The last snapshot's chunk hashes, if the changes since then are known.
    there: bytes = b""  # Chunk hashes of the recycled target file, or of its base where it has holes.
    often: bool = False  # More snapshots will follow soon and will recycle earlier files.
    counter: GameCounter = field(default_factory=GameCounter)  # is notified of the changed pages
    audit: set[int] = field(default_factory=set)  # chunks to read although they should equal `before`
    room: int | None = None  # If a full file does not fit, the bytes that may be written.
    overlay: bool = False
    stored: set[int] = field(default_factory=set)  # Result: the chunks of an overlay.
    hashes: bytearray = field(default_factory=bytearray)
    whole: bool = False  # Result: so much changed that a full snapshot was written.
    resumable: bool = False  # The target holds a complete pass, which the next one can bring up to date.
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

        `pages` are all pages that may differ from the state `before` or, if `resumable`, from the last pass;
        None if unknown.

        The result is one state only if `source` is not written meanwhile. `check(done, total)` may raise to
        abort the pass. An error of `examine` is raised only after the pass, because a write can cause it.
        """
        size = os.fstat(file).st_size
        total = chunk_count(size, self.chunk_size)
        # Use the target's known hashes only once: a retry would find the file half written.
        self._there, self.there = self.there, b""
        resumed, self.resumable, before = self.resumable and pages is not None, False, self.before
        stale, self.stored = self._again, self.stored if resumed else set()
        if self.whole and resumed:
            self.base = b""  # The target is a full file already.
        if self.base and not resumed and 512 * target.stat().st_blocks > MAX_SHARE * size:
            os.truncate(target, 0)  # Empty the recycled file, because a delta would reuse little of its data.
            self._there = b""
        # Rehash later: the first chunk (its header is rewritten) and those at the current and final end.
        header = os.pread(file, 32, 0)
        stated = int.from_bytes(header[16:18], "big")
        page_size = 65536 if stated == 1 else stated
        ends = (size, int.from_bytes(header[28:32], "big") * page_size)
        self._again = {0, *(max(0, end - 1) // self.chunk_size for end in ends)}
        self._again |= _chunks_in_wal(wal, self.chunk_size)
        self.stored |= self._again
        self._require_room(source)
        touched = None if pages is None else _chunks_of(pages, page_size, self.chunk_size)
        if resumed and touched is not None:
            before, there = bytes(self.hashes), bytearray(self.hashes)
            for index in stale | touched:
                if index * HASH_BYTES < len(there):
                    there[index * HASH_BYTES : (index + 1) * HASH_BYTES] = _STALE
            self._there = bytes(there)
        wanted = self._wanted(before, touched, total)
        self.counter.invalidate(pages)
        self.audit = set() if touched is None else self.audit - touched - self._again
        if wanted is not None and not resumed:
            wanted.update(index for index in self.audit if index < total)
        if wanted is None:
            self.hashes = bytearray(total * HASH_BYTES)
            step = max(1, -(-total // READERS))
            parts = [[range(at, min(total, at + step))] for at in range(0, total, step)]
        else:
            self.hashes = bytearray(before[: total * HASH_BYTES].ljust(total * HASH_BYTES, b"\0"))
            prefetch(file, sorted(wanted), self.chunk_size)
            runs = list(_runs(sorted(wanted)))
            parts = [runs[first::READERS] for first in range(READERS)]
        with target.open("r+b", buffering=0) as new, ThreadPoolExecutor(READERS) as readers:
            os.ftruncate(new.fileno(), size)
            # Read ahead only in a full file; a delta file is mostly holes.
            if wanted is not None and self._there and not self.base:
                prefetch(new.fileno(), sorted(wanted), self.chunk_size)
            results = [readers.submit(self._gather, file, new.fileno(), size, part, check) for part in parts]
            try:
                with reading(source, wal) as reader, wal.open("rb", buffering=0) as frames:
                    self.examine(reader, _page_reader(file, Generation(frames.fileno()), page_size))
            finally:
                for result in results:
                    result.result()
                self._require_room(source)
                if not self.overlay and self.room is None:
                    self.whole = not self.base or self._complete_file(file, new.fileno(), size)
                self.resumable = True

    def forget_target(self) -> None:
        """Note that another method overwrites the target."""
        self.there = b""
        self.resumable = False

    def _require_room(self, source: Path) -> None:
        if self._is_full():
            raise NoRoom(f"no room for the changes of {source}: free some space (it will be retried)")

    def _is_full(self) -> bool:
        return self.room is not None and len(self.stored) * self.chunk_size > self.room

    def _stores(self, index: int, hash_: bytes) -> bool:
        """Return whether a chunk with this hash is to be written to the target."""
        slot = slice(index * HASH_BYTES, (index + 1) * HASH_BYTES)
        if not self.overlay:
            return hash_ not in (self.base[slot], self._there[slot])
        limit = _MAX_OVERLAY_BYTES if self.room is None else min(_MAX_OVERLAY_BYTES, self.room // 4)
        is_wanted = (
            bool(self.base) and hash_ != self.base[slot] and len(self.stored) * self.chunk_size < limit
        )
        return is_wanted or index in self.stored

    def passes_audit(self) -> bool:
        """Return whether the audited chunks were unchanged. Only an undisturbed pass can show that."""
        slots = (slice(index * HASH_BYTES, (index + 1) * HASH_BYTES) for index in self.audit)
        return all(self.hashes[slot] in (self.before[slot], b"") for slot in slots)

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

    def _wanted(self, before: bytes, touched: set[int] | None, total: int) -> set[int] | None:
        """Return the chunks to read (changed, or missing from the file), or None to read all."""
        if touched is None or not before:
            return None
        wanted = self._again | touched
        wanted.update(changed_chunks(before, self._there or self.base))
        wanted.update(range(len(before) // HASH_BYTES - 1, total))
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
                if self._stores(index, hash_):
                    if self.overlay or self.room is not None:
                        self.stored.add(index)
                    if self._is_full():
                        return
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
        self.stored = {index for index in self.stored if index < total}.union(changed)

        def hash_share(first: int) -> None:
            buffer = memoryview(bytearray(self.chunk_size))
            for index in changed[first::READERS]:
                chunk = buffer[: chunk_length(index, size, self.chunk_size)]
                read_at(file.fileno(), chunk, index * self.chunk_size)
                self.hashes[index * HASH_BYTES : (index + 1) * HASH_BYTES] = hash_bytes(chunk)

        with target.open("rb", buffering=0) as file, ThreadPoolExecutor(READERS) as readers:
            list(readers.map(hash_share, range(READERS)))


def _page_reader(file: int, wal: Generation, page_size: int) -> ReadPage:
    """Return a function that reads pages as of our copy of the WAL, which ends with a commit."""
    latest = {frame.page: number for number, frame in enumerate(wal.frames())}

    def read(page: int, length: int) -> bytes:
        if page in latest:
            return wal.read_page(latest[page])[:length]
        return os.pread(file, min(length, page_size), max(0, page - 1) * page_size)

    return read


def _runs(indices: list[int]) -> Iterator[range]:
    """Yield a range for each run of adjacent indices."""
    first = 0
    for place, index in enumerate(indices, 1):
        if place == len(indices) or indices[place] != index + 1:
            yield range(indices[first], index + 1)
            first = place


def _chunks_of(pages: set[int], page_size: int, chunk_size: int) -> set[int]:
    """Return the chunks that overlap these pages, which count from 1."""
    return {
        index
        for page in pages
        if page
        for index in range((page - 1) * page_size // chunk_size, (page * page_size - 1) // chunk_size + 1)
    }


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
        generation = Generation(file.fileno())
        page_size = generation.page_size
        for frame in generation.frames():
            yield max(0, frame.page - 1) * page_size, page_size, frame.database_pages * page_size
