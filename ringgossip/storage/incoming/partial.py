"""A partial download: which chunks are written, and which are durable.

`written` is the set of chunks that we serve and that decides completion. `synced` is the set that the index
reports after a crash. A chunk is recorded as synced only after fdatasync has returned, so a chunk lost in a
power failure is never trusted, and a synced chunk is never downloaded again.

A failed sync is final for the file: Linux discards the data that it could not write, and the next sync
succeeds regardless (PostgreSQL's "fsyncgate", 2018). All unsynced chunks are then downloaded again.

A partial folder is handled as one file; `files/folders.py` maps its chunks to files.
"""

import contextlib
import math
import os
import sqlite3
import stat
from collections.abc import Callable
from pathlib import Path
from threading import Condition, Lock, Thread
from typing import Final, NamedTuple

from ringgossip._base.bit_set import BitSet, bits_of, full_set, set_of, without
from ringgossip._base.clock import monotonic, wait
from ringgossip._base.disks import threshold
from ringgossip.content.chunks import HASH_BYTES, chunk_length, hash_bytes
from ringgossip.content.manifest import Manifest
from ringgossip.content.record import Record
from ringgossip.errors import StoreError
from ringgossip.filters import Skipping
from ringgossip.storage.files.dense import DenseFile, has_redo_header
from ringgossip.storage.files.disk import (
    AnyFile,
    ChunkMissing,
    Handle,
    Signature,
    begin_to_write,
    copy_range,
    expose_next_write,
    read_at,
    set_mtime,
    set_room_aside,
    store_error,
    store_errors,
    sync_data,
    write_at,
    write_changed,
    written_ranges,
)
from ringgossip.storage.files.folders import (
    ArrivingFolder,
    OlderFolder,
    folder_signature,
    remove_all,
    staging_path,
)
from ringgossip.storage.files.openers import has_leases
from ringgossip.storage.files.sqlite_files import set_wal_mode
from ringgossip.storage.files.stored_files import StoredFile
from ringgossip.storage.holdings.table import is_database
from ringgossip.storage.incoming.spares import SPARE_FROM, Basis, IdleFile
from ringgossip.storage.index import tables
from ringgossip.storage.index.connection import Index, Pending

SYNC_BYTES: Final = 32 * 2**20  # Number of unsynced bytes at which a file is synced in the background.
SYNC_SECONDS: Final = 2.0  # Seconds after its first unsynced write at which a file is synced anyway.
_WRITE_BEHIND_BYTES: Final = 2**20  # unsynced bytes at which writeback is started between syncs
TIDY_SECONDS: Final = 20.0
_SETTLE_SECONDS: Final = 0.1
# An in-place update rewrites about 1/8 of a chunk, so only that share counts as unsynced bytes.
_UPDATED: Final = 8


class ChunkDonor(NamedTuple):
    """An open file that has some chunks of a new version, at the same positions."""

    file: Handle[AnyFile]
    chunks: int  # a bit set
    replica: StoredFile | None = None  # set for a database, which `in_place.py` updates


class Partial:
    """An open partial file. Thread-safe; several threads may write chunks at once."""

    def __init__(
        self,
        record: Record,
        manifest: Manifest,
        path: Path,
        *,
        known: IdleFile | None,
        on_much_written: Callable[[], None],
        basis: Basis | None = None,
        index: Index | None = None,
        older: OlderFolder | None = None,
        donor: ChunkDonor | None = None,
        stores_densely: bool = False,
        skipping: Skipping | None = None,
    ) -> None:
        """Create or resume the file, or start from `basis`; `known` is the index's entry for it.

        For a folder, `index` stores the listing and `older` is a locally stored version.

        The chunks of `donor` are `borrowed`: they count as written, but are read from that file, and are
        never recorded as synced. A new file has holes in their place or, with `stores_densely`, `is_dense`.
        A dense file cannot become the replica.

        `claimed` holds the chunks that have data on disk but must be hashed before use: those written by a
        process that was killed before a sync, and all chunks if the data folder was moved.
        """
        self._on_much_written = on_much_written
        self.record = record
        self.manifest = manifest
        self.path = path
        # Inode of a file at the replica's path that is missing from the index but has the same content.
        self.orphan_inode: int | None = None
        self.claimed = BitSet(manifest.chunk_count)
        self.moved = False
        self.is_dense = False
        self.signature: Signature | None = None  # set by `seal`
        self.base = b""  # root of the delta base
        self.patched = False  # Some chunks arrived as deltas that were much smaller.
        # In an in-place update, the file holds a synced older version, so only differences need writing.
        # Unverified data is never written to it, so a chunk that is not `written` can be read without a lock.
        self._before = None if basis is None else basis.whole
        self.is_update = self._before is not None
        self.folder: ArrivingFolder | None = None
        self.synced = b""
        self.written: BitSet
        self.donor = donor
        self.borrowed = 0 if donor is None else donor.chunks
        self._lock = Lock()
        self._syncing = Lock()
        self._writing = Lock()
        if record.is_folder:
            assert index is not None
            self._open_folder(known, index, older, skipping)
        else:
            self._open_file(known, basis, stores_densely)
        hashed = basis.have.as_int() if basis is not None else 0 if known is None else known.hashed
        if self.borrowed:
            self.written = BitSet.of(self.written.length, self.written.as_int() | self.borrowed)
        # Bit set of the written chunks that are borrowed, or that only an earlier process has verified.
        self._unhashed = self.written.as_int() & ~hashed | self.borrowed
        # The chunks that are durable.
        self.synced = bytes(len(self.written.packed())) if basis and not basis.synced else self._stored()
        self.row_committed: Pending[None] | None = None
        self._failed = False  # A sync failed: writes since the previous sync may be lost.
        self._dirty = 0
        self._dirty_since = 0.0

    def _stored(self) -> bytes:
        """Return the chunks that are in this very file, packed."""
        return BitSet.of(self.written.length, self.written.as_int() & ~self.borrowed).packed()

    def _open_file(self, known: IdleFile | None, basis: Basis | None, stores_densely: bool) -> None:
        path = self.path
        flags = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW
        with store_errors(f"{path} cannot be created"):
            fd = os.open(path, flags, 0o666) if basis is None else basis.fd
        self._handle: Handle[AnyFile] = Handle(fd)
        try:
            found = os.fstat(fd)
            if not stat.S_ISREG(found.st_mode) or found.st_nlink != 1:
                raise StoreError(f"{path} is not a file of ours: move it away")
            self.inode = Signature.of(found).inode
            if basis is not None:
                os.ftruncate(fd, self.record.size)
                self.written = basis.have
            elif known is not None and has_redo_header(fd, self.record.root):
                self._use_dense(DenseFile(fd, self.record.chunk_size))
                self.moved = known.row.inode != self.inode
                self._resume(known.row.have)
            elif known is not None and known.row.have and found.st_size == self.record.size:
                self.moved = known.row.inode != self.inode
                self._resume(known.row.have)
                if not self.moved:
                    self._claim_unsynced(fd)
            elif self.borrowed and stores_densely:
                self._use_dense(DenseFile.create(fd, self.record.chunk_size, self.record.root))
                self.written = BitSet(self.manifest.chunk_count)
            else:
                self._start_empty(fd, found.st_size)
        except OSError as problem:
            self._handle.close()
            raise store_error(problem, f"{path} cannot be created") from None
        except StoreError:
            # The caller retries, and each attempt would leak a descriptor.
            self._handle.close()
            raise

    def _use_dense(self, file: DenseFile) -> None:
        self._handle = Handle(file)
        self.is_dense = True

    def _start_empty(self, fd: int, old_size: int) -> None:
        if old_size:
            os.ftruncate(fd, 0)
        if self.borrowed:
            os.ftruncate(fd, self.record.size)  # It stays sparse.
        elif not self.manifest.is_tiny:  # A tiny file needs only one write.
            set_room_aside(fd, self.record.size)
        self.written = BitSet(self.manifest.chunk_count)

    def _open_folder(
        self, known: IdleFile | None, index: Index, older: OlderFolder | None, skipping: Skipping | None
    ) -> None:
        root, path = self.record.root, self.path
        remembered = None if known is None else index.ask(lambda database: tables.folder(database, root))

        def keep(listing: bytes) -> Pending[None]:
            self.synced = bytes(len(self.written.packed()))

            def work(database: sqlite3.Connection) -> None:
                tables.put_folder(database, root, listing)
                tables.set_have(database, root, self.synced)

            return index.call(work)

        complete = path.is_dir() and (remembered is not None or staging_path(path).exists())
        there = known.row.have if known is not None and complete else b""
        with store_errors(f"{path} cannot be created"):
            if not there:
                remove_all(path)
            listing = remembered[0] if remembered is not None and there else b""
            self.folder = ArrivingFolder(path, self.manifest, listing, keep, older, skipping)
            self._handle = Handle(self.folder)
            self.inode = Signature.of(path.lstat()).inode
        self.moved = bool(there) and known is not None and known.row.inode != self.inode
        self._resume(there)

    def _resume(self, there: bytes) -> None:
        """Adopt an earlier process's chunks: as `written`, or as `claimed` if the file was moved."""
        self.written = BitSet(self.manifest.chunk_count, b"" if self.moved else there)
        if self.moved:
            self.claimed = BitSet(self.manifest.chunk_count, there)

    def _claim_unsynced(self, fd: int) -> None:
        chunk_size, size = self.record.chunk_size, self.record.size
        for start, end in written_ranges(fd, size):
            last = self.manifest.chunk_count if end == size else end // chunk_size
            for index in range(-(-start // chunk_size), last):
                if index not in self.written:
                    self.claimed.add(index)

    def row(self) -> tables.PartialRow:
        """Return this file's index row.

        While a moved file has unverified (`claimed`) chunks, the row has inode 0. That matches no file, so
        the chunks still count as unverified after a restart.
        """
        if not self.moved or not self.claimed.count:
            return tables.PartialRow(self.record, self.inode, self.synced)
        have = int.from_bytes(self.synced, "little") | self.claimed.as_int()
        return tables.PartialRow(self.record, 0, have.to_bytes(len(self.synced), "little"))

    @property
    def have(self) -> int:
        """The chunks that are written, as a bit set."""
        with self._lock:
            return self.written.as_int()

    @property
    def hashed(self) -> int:
        """The written chunks that this process hashed, as a bit set."""
        return self.have & ~self._unhashed

    def still_needed(self) -> int:
        """Return the bit set of the chunks that have to arrive next: see `ArrivingFolder.needed_chunks`."""
        if self.folder is None:
            return without(full_set(self.written.length), self.have)
        with store_errors(f"{self.record.key.text} cannot be written"):
            self._check_listing()
            return without(self.folder.needed_chunks(), self.have)

    def handle(self) -> Handle[AnyFile]:
        """Return the open file, for callers that write many chunks at once."""
        return self._handle

    def began_with(self, base: Manifest, index: int) -> bool:
        """Return whether the file initially held the full-length chunk `index` of the version `base`."""
        before, at = self._before, index * HASH_BYTES
        if before is None or (index + 1) * base.chunk_size > min(before.size, base.size, self.record.size):
            return False
        return before.hashes.startswith(base.hashes[at : at + HASH_BYTES], at)

    def old_chunk(self, index: int) -> bytes:
        """Return the bytes currently stored at a chunk's position during an in-place update."""
        try:
            with self._handle as fd:
                assert isinstance(fd, int)
                return os.pread(fd, self.length(index), index * self.record.chunk_size)
        except OSError as problem:
            raise store_error(problem, f"{self.path} cannot be read") from None

    def write(self, index: int, view: memoryview, old: bytes | None = None) -> None:
        """Write a verified chunk over `old`; raises `StoreError` on a disk error."""
        if self.is_update and old is None:
            old = self.old_chunk(index)
        try:
            # Serialise writes: concurrent ones spin in the kernel, which costs as much as the copy.
            with self._handle as fd, self._writing:
                if index in self.written:
                    # A duplicate. The file may already be visible, and a write would change its mtime.
                    return
                if old is not None and isinstance(fd, int):
                    write_changed(fd, view, index * self.record.chunk_size, old)
                else:
                    write_at(fd, view, index * self.record.chunk_size)
                self.note_written((index,), len(view))
        except OSError as problem:
            raise store_error(problem, f"{self.record.key.text} cannot be written") from None

    def write_span(self, indices: list[int], view: memoryview) -> bool:
        """Write verified adjacent chunks at once; return False if each needs a `write` of its own."""
        if self.is_update or self.folder is not None:
            return False
        try:
            with self._handle as fd, self._writing:
                if any(index in self.written for index in indices):
                    return False
                write_at(fd, view, indices[0] * self.record.chunk_size)
                self.note_written(indices, len(view))
        except OSError as problem:
            raise store_error(problem, f"{self.record.key.text} cannot be written") from None
        return True

    def fill(self, first: int, count: int, write: Callable[[AnyFile, int, int], None]) -> bool:
        """Call `write(fd, offset, length)` to store unverified chunks; False if one is already written.

        The chunks do not count until `note_written` is called. Raises `OSError`.
        """
        with self._handle as fd, self._writing:
            if any(index in self.written for index in range(first, first + count)):
                return False
            write(fd, first * self.record.chunk_size, self.span(first, count))
            return True

    def read_back(self, index: int, view: memoryview) -> int:
        """Read unverified bytes starting at chunk `index`; return the number read."""
        try:
            with self._handle as fd:
                return read_at(fd, view, index * self.record.chunk_size)
        except OSError as problem:
            raise store_error(problem, f"{self.path} cannot be read") from None

    def note_written(self, indices: tuple[int, ...] | range | list[int], length: int) -> None:
        """Mark verified chunks, `length` bytes in total, as written. Raises `OSError`."""
        with self._lock:
            for index in indices:
                self.written.add(index)
            if not self._dirty:
                self._dirty_since = monotonic()
            if self.is_update:
                length = -(-length // _UPDATED)
            self._dirty += length
            much = self._dirty >= SYNC_BYTES > self._dirty - length
        self._check_listing()
        if much:
            self._on_much_written()

    def _check_listing(self) -> None:
        """Apply a folder's listing once it has arrived, and mark the reused files' chunks as written."""
        if self.folder is None or self.folder.known.is_set():
            return
        with self._syncing:  # Chunks that are being moved must not be recorded as synced.
            self.folder.apply_listing(self.has)
        with self._lock:
            while self.folder.linked:
                first, count, unverified = self.folder.linked.pop()
                for index in range(first, first + count):
                    self.written.add(index)
                self._unhashed |= unverified << first

    def has(self, first: int, count: int) -> bool:
        """Return whether all of these chunks are written."""
        with self._lock:
            return all(index in self.written for index in range(first, first + count))

    def read(self, index: int, view: memoryview) -> None:
        """Fill `view` with a chunk that this process, or one before it, verified."""
        with self._lock:
            if index >= self.written.length or index not in self.written or self._failed:
                raise ChunkMissing("not here yet")
            unhashed = self._unhashed >> index & 1
            handle = self.donor.file if self.donor and self.borrowed >> index & 1 else self._handle
        try:
            with handle as fd:
                got = read_at(fd, view, index * self.record.chunk_size)
        except OSError as problem:
            raise store_error(problem, f"{self.path} cannot be read") from None
        if got < len(view):
            raise StoreError(f"{self.path} was truncated")
        unhashed |= self._unhashed >> index & 1  # `set_wal_mode` may have run meanwhile.
        if unhashed and hash_bytes(view) != self.manifest.chunk_hash(index):
            raise ChunkMissing("it was changed on disk")

    def copy_borrowed(self) -> None:
        """Copy the borrowed start of a growing file into the file; `verify` hashes them."""
        if self.donor is None or not self.borrowed:
            return
        doing = f"{self.record.key.text} cannot be written"
        with store_errors(doing), self.donor.file as source, self._handle as fd:
            copy_range(source, 0, self.span(0, self.borrowed.bit_length()), fd, 0)
        with self._lock:
            self.borrowed = 0

    def seal(self) -> None:
        """Set the source's modification time and note the signature that the finished copy must keep."""
        modified_ns = self.record.attrs.modified_ns
        with store_errors(f"{self.record.key.text} cannot be written"):
            # Retry applying a folder's listing, in case a full disk prevented it earlier.
            self._check_listing()
            if self.folder is None:
                set_mtime(self.path, modified_ns)
                self._expose_next_write()
                self.signature = Signature.of(self.path.lstat())
            elif self.folder.files is not None:
                if not self.written.full:
                    self.folder.hide_incomplete(without(full_set(self.written.length), self.have))
                if self.folder.seal(modified_ns):
                    self._unhashed = self.have
                self.signature = folder_signature(self.path, self.folder.files.listing)

    def _expose_next_write(self) -> None:
        """Make a reader's write show, if a later version may reuse this file without hashing it."""
        if is_database(self.record) and self.record.size >= threshold(SPARE_FROM):
            with self._handle as fd:
                if isinstance(fd, int) and has_leases(fd):
                    expose_next_write(fd)

    def set_wal_mode(self) -> None:
        """Switch a sealed database to WAL mode; its first chunk is no longer served. Raises `OSError`."""
        with self._lock:
            self._unhashed |= 1
        with self._handle as fd:
            assert isinstance(fd, int)
            set_wal_mode(fd)

    def verify(self) -> None:
        """Hash the chunks that this process has not hashed, or that another program may have changed.

        Raises `StoreError` if some are wrong; they count as missing when the download resumes.
        """
        if not self._unhashed:
            return
        buffer, wrong = memoryview(bytearray(self.record.chunk_size)), []
        for index in bits_of(self._unhashed & ~self.borrowed):
            view = buffer[: self.length(index)]
            if self.read_back(index, view) < len(view) or hash_bytes(view) != self.manifest.chunk_hash(index):
                wrong.append(index)
        with self._lock:
            self.written = BitSet.of(self.written.length, self.written.as_int() & ~set_of(wrong))
            self._unhashed = self.borrowed
        if wrong:
            raise StoreError(
                f"{len(wrong)} chunks of {self.path} were changed by another program: they are fetched again"
            )

    def length(self, index: int) -> int:
        return chunk_length(index, self.record.size, self.record.chunk_size)

    def span(self, first: int, count: int) -> int:
        """Return the total length of `count` chunks starting at `first`."""
        return (count - 1) * self.record.chunk_size + self.length(first + count - 1)

    @property
    def unsynced(self) -> int:
        """About how many bytes were written since the last sync."""
        return self._dirty

    def due(self, now: float) -> bool:
        """Return whether a background sync is due."""
        if self._failed or self.manifest.is_tiny:  # Its one chunk is synced with its batch.
            return False
        return self._dirty >= SYNC_BYTES or (self._dirty > 0 and now >= self._dirty_since + SYNC_SECONDS)

    def sync(self, index: Index, *, wait: bool = True) -> None:
        """Flush the written chunks to disk, then record them in the index."""
        with self._syncing:
            with self._lock:
                written, self._dirty = self._stored(), 0
            self._sync_file(sync_data, names=False)
            self.synced = written
            row = self.row()
            committed = index.call(lambda database: tables.set_have(database, row.record.root, row.have))
        if wait:
            committed.result()

    def begin_flush(self, begin: Callable[[int], None] = begin_to_write) -> None:
        """Start writeback, so that `flush` has less to wait for."""
        with self._handle as fd:
            if isinstance(fd, int):
                begin(fd)

    def flush(self, sync: Callable[[int], None]) -> None:
        """Fsync the file just before it becomes visible, without updating the index."""
        with self._syncing:
            self._sync_file(sync, names=True)

    def _sync_file(self, sync: Callable[[int], None], *, names: bool) -> None:
        name = self.record.key.text
        if self._failed:
            raise StoreError(f"{name} could not be synced: the unsynced chunks will be downloaded again")
        try:
            with self._handle as fd:
                if isinstance(fd, int):
                    sync(fd)
                else:
                    fd.sync(names=names)
        except OSError as problem:
            self._failed = True
            raise store_error(problem, f"{name} cannot be synced") from None

    def close(self) -> None:
        """Close the file when its last reader is done."""
        # A volume repeats a failed write's error here. Only synced chunks count, and an open donor would
        # pass for a reader of the replica from now on.
        with contextlib.suppress(OSError):
            self._handle.close()
        if self.donor is not None:
            with contextlib.suppress(OSError):
                self.donor.file.close()


class Keeper:
    """A thread that syncs partial files to keep their final sync short, and runs periodic cleanup.

    It starts at once. `tidy` is called every `TIDY_SECONDS` and may raise `StoreError`.
    """

    def __init__(
        self,
        *,
        partials: Callable[[], list[Partial]],
        index: Index,
        tidy: Callable[[], object],
        settle: Callable[[], None],
        on_problem: Callable[[str], None],
    ) -> None:
        self._partials = partials
        self._index = index
        self._tidy = tidy
        self._settle = settle
        self._on_problem = on_problem
        self._settle_at = math.inf
        self._wake = Condition()
        self._closed = False
        self._thread = Thread(target=self._run, name="ringgossip keeper", daemon=True)
        self._thread.start()

    def nudge(self) -> None:
        """Wake the thread, because a file has much unsynced data or the first download has started."""
        with self._wake:
            self._wake.notify()

    def settle_soon(self) -> None:
        """Call `settle` in a moment, once for all files that change until then."""
        with self._wake:
            self._settle_at = min(self._settle_at, monotonic() + _SETTLE_SECONDS)
            self._wake.notify()

    def close(self) -> None:
        with self._wake:
            self._closed = True
            self._wake.notify()
        self._thread.join()

    def _run(self) -> None:
        tidied = monotonic()
        while True:
            with self._wake:
                if self._closed:
                    return
                pause = SYNC_SECONDS / 4 if self._partials() else TIDY_SECONDS
                wait(self._wake, max(0.0, min(pause, self._settle_at - monotonic())))
            now = monotonic()
            if now >= self._settle_at:
                self._settle_at = math.inf
                self._settle()
            for partial in self._partials():
                try:
                    if partial.due(now):
                        partial.sync(self._index)
                    elif partial.unsynced >= _WRITE_BEHIND_BYTES:
                        partial.begin_flush()
                except ChunkMissing:
                    continue  # The download finished or was cancelled meanwhile.
                except StoreError as problem:
                    self._on_problem(str(problem))
            if now >= tidied + TIDY_SECONDS:
                tidied = now
                try:
                    self._tidy()
                except StoreError as problem:
                    self._on_problem(str(problem))
