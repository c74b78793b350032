"""Present the files of a folder as one file, so that the rest of the store need not handle folders.

`content/folders.py` defines how a folder maps to one byte stream. That stream is never stored: a received
chunk is written straight into the files that it covers, and a served chunk is read from them.

Mapping a chunk to files requires the listing, which is at the end of the stream and is requested first.
Chunks that arrive before the listing is complete (mostly the listing itself) go to a staging file.

    partial/<root>.part/    the files; one rename makes this folder visible
    partial/<root>.early    the staging file; deleted soon after the listing has arrived

Each version keeps its own folder, and only a symlink to the newest is updated. Swapping two folders under one
name (renameat2 with RENAME_EXCHANGE) would be atomic too, but a program that loads shards one by one by path
could then silently mix two versions.
"""

import contextlib
import ctypes
import errno
import os
import shutil
import stat
import sys
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from threading import Event, RLock
from typing import Final

from ringgossip._base.bit_set import full_set
from ringgossip._base.descriptors import open_fd
from ringgossip._base.durable import sync_file
from ringgossip._base.progress import advanced, advancing
from ringgossip.content.chunks import HASH_BYTES, hash_bytes
from ringgossip.content.folders import (
    GAP_PREFIX,
    MAX_FILES,
    TRAILER_BYTES,
    Entry,
    Listing,
    Part,
    listing_start,
    read_listing,
)
from ringgossip.content.manifest import Manifest
from ringgossip.errors import ArtifactRefused
from ringgossip.filters import NOTHING_EXCLUDED, InnerExclusions, Skipping
from ringgossip.storage.files.disk import (
    PASSING,
    Handle,
    Signature,
    begin_to_write,
    clone,
    copy_range,
    read_at,
    remove,
    set_mtime,
    set_room_aside,
    sync_data,
    sync_folder,
    write_at,
    written_ranges,
)
from ringgossip.storage.files.letter_case import require_distinct_entries
from ringgossip.storage.files.openers import is_in_use
from ringgossip.storage.files.secret_files import secret_inside
from ringgossip.storage.files.secret_scopes import Area
from ringgossip.storage.index.connection import Pending

MAX_OPEN: Final = 16  # open files per folder
MAX_HELD_OPEN: Final = 64  # A folder with more files than this is not kept open as a whole.
MAX_FSYNCS: Final = 32  # Above this many files and folders, one syncfs is cheaper than fsyncs.
_MAX_READER_CHECKS: Final = 64  # Maximum number of files that `is_read` checks for open readers.
_READ: Final = os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC | os.O_NOCTTY | os.O_NOFOLLOW
_WRITE: Final = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC
_syncfs = getattr(ctypes.CDLL(None, use_errno=True), "syncfs", None) if sys.platform == "linux" else None


class FolderFiles:
    """The files below `top`, accessed as one byte stream. Thread-safe."""

    def __init__(self, top: Path, listing: Listing, flags: int = _READ) -> None:
        if flags != _READ:
            require_distinct_entries(top, listing)
        self.top = top
        self.listing = listing
        self._below = f"{top}/"  # For 10,000 files, joining strings is much faster than `Path`.
        self._flags = flags
        self._open: OrderedDict[int, Handle[int]] = OrderedDict()
        self._lock = RLock()
        self.held_open = 0  # how many files `hold_open` has opened
        self._written: set[int] = set()  # Numbers of the files written since the last sync.
        # Numbers of the files that are hard links to an older version's files, and so must not be modified.
        self.linked: set[int] = set()

    def hold_open(self, limit: int) -> FolderFiles:
        """Open all files, unless there are more than `limit`, so that they stay readable if deleted."""
        numbers = [number for number, entry in enumerate(self.listing.entries) if entry.size]
        if len(numbers) <= min(limit, MAX_HELD_OPEN):
            self.held_open = len(numbers)
            try:
                for number in numbers:
                    self._open[number] = self._opened(number)
            except OSError:  # Reads will open the files one at a time and report the error.
                self.close()
                self.held_open = 0
        return self

    def read_at(self, view: memoryview, offset: int) -> int:
        """Fill `view` from `offset`; return the number of bytes read. Raises `OSError`."""
        filled = 0
        for part in self.listing.parts(offset, len(view)):
            piece = view[filled : filled + part.length]
            if part.file < 0:
                piece[:] = self.listing.packed[part.offset : part.offset + part.length]
                got = part.length
            elif (path := self._path_of_small(part.file)) is not None:
                with open_fd(path, self._flags, 0o666) as fd:
                    got = read_at(fd, piece, part.offset)
            else:
                with self._file(part.file) as fd:
                    got = read_at(fd, piece, part.offset)
            filled += got
            if got < part.length:
                break
        return filled

    def write_at(self, view: memoryview, offset: int) -> None:
        """Write `view` at `offset` of the stream into the files that it covers. Raises `OSError`."""
        done, written = 0, []
        for part in self.listing.parts(offset, len(view)):
            piece = view[done : done + part.length]
            done += part.length
            if part.file < 0 or (part.file in self.linked and self._is_there(part, piece)):
                continue
            if (path := self._path_of_small(part.file)) is not None:
                with open_fd(path, self._flags, self._mode(part.file)) as fd:
                    write_at(fd, piece, part.offset)
            else:
                with self._file(part.file) as fd:
                    write_at(fd, piece, part.offset)
            written.append(part.file)
        with self._lock:
            self._written.update(written)

    def _path_of_small(self, number: int) -> str | None:
        """Return the path of a small file that is opened per access; None if its handle is cached."""
        entry = self.listing.entries[number]
        return (
            self._below + entry.path if entry.size < self.listing.chunk_size and not self.held_open else None
        )

    def _mode(self, number: int) -> int:
        return 0o777 if self.listing.entries[number].executable else 0o666

    def has_links(self, number: int) -> bool:
        """Return whether a file has more than one hard link."""
        try:
            return (self.top / self.listing.entries[number].path).lstat().st_nlink > 1
        except FileNotFoundError:
            return False

    def is_read(self) -> bool:
        """Return whether any of the larger files is known to be open or memory-mapped."""
        for number, _, _ in islice(self.listing.whole_chunks(), _MAX_READER_CHECKS):
            if self.has_links(number):
                # A hard-linked file may be open through another version's folder, so it proves nothing.
                continue
            with (
                contextlib.suppress(OSError),
                open_fd(self.top / self.listing.entries[number].path, _READ) as fd,
            ):
                if is_in_use(fd):
                    return True
        return False

    def _is_there(self, part: Part, piece: memoryview) -> bool:
        """Return whether a hard-linked file already has these bytes; if not, replace it by a copy."""
        with self._lock:
            if part.file not in self.linked:
                return False
            path = self.top / self.listing.entries[part.file].path
            there = memoryview(bytearray(len(piece)))
            with path.open("rb") as older:
                if read_at(older.fileno(), there, part.offset) == len(piece) and there == piece:
                    return True
            self.unshare(part.file)
        return False

    def unshare(self, number: int) -> None:
        """Replace a hard-linked file by a copy of the listed size. Raises `OSError`."""
        entry = self.listing.entries[number]
        own = self.top.with_suffix(".own")  # outside the folder, so a crash leaves nothing in it
        with self._lock:
            with (self.top / entry.path).open("rb") as older, own.open("wb") as file:
                with contextlib.suppress(OSError):  # Some volumes have no modes.
                    os.fchmod(file.fileno(), os.fstat(older.fileno()).st_mode)
                copy_range(older.fileno(), 0, entry.size, file.fileno(), 0)
                file.truncate(entry.size)
            own.rename(self.top / entry.path)
            self.linked.discard(number)
            self._written.add(number)
            handle = self._open.pop(number, None)
        if handle is not None:
            handle.close()

    def reflink(self, number: int, source: Path) -> bool:
        """Create a file that shares the blocks of `source`; return whether the file system can."""
        path = self.top / self.listing.entries[number].path
        with source.open("rb") as old, os.fdopen(os.open(path, _WRITE, self._mode(number)), "wb") as new:
            cloned = clone(old.fileno(), new.fileno())
        if not cloned:
            path.unlink()
            return False
        with self._lock:
            self._written.add(number)
        return True

    @contextmanager
    def _file(self, number: int) -> Iterator[int]:
        """Yield a descriptor of file `number`; it stays valid even if it is evicted from the cache."""
        with self._lock:
            handle = self._open.get(number)
            if handle is not None:
                self._open.move_to_end(number)
                fd = handle.__enter__()
        if handle is None:
            handle = self._opened(number)
            fd = handle.__enter__()
            self._remember(number, handle)
        try:
            yield fd
        finally:
            handle.__exit__()

    def _opened(self, number: int) -> Handle[int]:
        return Handle(
            os.open(self._below + self.listing.entries[number].path, self._flags, self._mode(number))
        )

    def _remember(self, number: int, handle: Handle[int]) -> None:
        with self._lock:
            idle = [] if (before := self._open.get(number)) is None else [before]
            self._open[number] = handle
            while len(self._open) > MAX_OPEN:
                idle.append(self._open.popitem(last=False)[1])
        for other in idle:
            other.close()

    def sync(self, *, names: bool) -> None:
        """Flush written files to disk, and with `names` all directory entries too. Raises `OSError`."""
        with self._lock:
            written, self._written = self._written, set()
        folders = {self.top, *_folders(self.top, self.listing)} if names else self._folders_of(written)
        if len(written) + len(folders) > MAX_FSYNCS and sync_file_system(self.top):
            return
        for number in written if len(written) > 1 else ():
            with self._file(number) as fd:
                begin_to_write(fd)  # Start all first, so one journal commit covers most of them.
        for number in written:
            with self._file(number) as fd:
                (sync_file if names else sync_data)(fd, drive_cache=False)  # The folders come last.
        for folder in folders:
            sync_folder(folder)

    def _folders_of(self, files: set[int]) -> set[Path]:
        return {(self.top / self.listing.entries[number].path).parent for number in files}

    def close(self) -> None:
        """Close all open files."""
        with self._lock:
            handles, self._open = self._open, OrderedDict()
        for handle in handles.values():
            handle.close()


@dataclass(frozen=True, slots=True)
class OlderFolder:
    """A locally stored version of a folder; `verified` is the bit set of its already verified chunks."""

    top: Path
    signature: Signature
    listing: Listing
    manifest: Manifest
    verified: int

    def same_files(self, listing: Listing, manifest: Manifest) -> Iterator[tuple[int, int, int, int]]:
        """Yield (file, first chunk, chunk count, first chunk in this version) for each unchanged file."""
        there = {
            self.listing.entries[file]: (first, count) for file, first, count in self.listing.whole_chunks()
        }
        for file, first, count in listing.whole_chunks():
            at, length = there.get(listing.entries[file], (0, 0))
            if length == count and _hashes(self.manifest, at, count) == _hashes(manifest, first, count):
                yield file, first, count, at


def _hashes(manifest: Manifest, first: int, count: int) -> bytes:
    return manifest.hashes[first * HASH_BYTES : (first + count) * HASH_BYTES]


class ArrivingFolder:
    """A folder being downloaded, accessed as one byte stream. Thread-safe."""

    def __init__(
        self,
        top: Path,
        manifest: Manifest,
        listing: bytes,
        keep: Callable[[bytes], Pending[None]],
        older: OlderFolder | None = None,
        skipping: Skipping | None = None,
    ) -> None:
        """Create or resume the folder at `top`. Raises `OSError`.

        Files that are unchanged from `older` are reflinked or hard-linked, and use no extra space. No
        space is set aside for those that the reader is `skipping`.

        `keep` stores the listing in the index and resets the set of synced chunks, because some of them are
        about to move; its result is ready once both are on disk. `listing` is what an earlier process passed
        to `keep`, or empty.
        """
        self.refusal = ""  # why the listing is invalid
        self.known = Event()  # set when the listing has arrived, was refused, or on close
        # For each file reused from an older version: (first chunk, chunk count, bit set of unverified
        # chunks).
        self.linked: list[tuple[int, int, int]] = []
        self._top, self._manifest, self._older = top, manifest, older
        self._skipping = skipping
        self._size, self._chunk_size = size, chunk_size = manifest.size, manifest.chunk_size
        self._early = top.with_suffix(".early")
        # The signature of each hard-linked file when we linked it, to detect later writes by other programs.
        self._shared: dict[int, Signature] = {}
        self._keep = keep
        # The pending index write of the listing. Until it commits, a restart resumes from the staging file.
        self._kept: Pending[None] | None = None
        self.files: FolderFiles | None = None  # until the listing has arrived
        self._lock = RLock()
        self._early_file: Handle[int] | None = None
        with contextlib.suppress(FileExistsError):
            top.mkdir(mode=0o777)
        if not stat.S_ISDIR(top.lstat().st_mode):
            raise OSError(errno.ENOTDIR, "it exists and is not a folder", str(top))
        if listing:
            self.files = files = FolderFiles(top, read_listing(listing, size, chunk_size), _WRITE)
            # An earlier attempt may have failed after `hide_incomplete`.
            if (thin := as_stored(top, files.listing)).gaps is not None:
                _rename_entries(top, thin, files.listing)
            files.linked.update(file for file, _, _ in files.listing.whole_chunks() if files.has_links(file))
            self._shared = {file: self._signature(files.listing, file) for file in files.linked}
            self.known.set()
            remove(self._early)
        else:
            self._early_file = Handle(os.open(self._early, _WRITE, 0o600))
            with self._early_file as fd:
                os.ftruncate(fd, size)

    def read_at(self, view: memoryview, offset: int) -> int:
        """As `FolderFiles.read_at`."""
        if self.files is None:
            with self._lock:
                if self._early_file is not None:
                    with self._early_file as fd:
                        return read_at(fd, view, offset)
        assert self.files is not None
        return self.files.read_at(view, offset)

    def write_at(self, view: memoryview, offset: int) -> None:
        """As `FolderFiles.write_at`."""
        if self.files is None:
            with self._lock:
                if self._early_file is not None:
                    with self._early_file as fd:
                        return write_at(fd, view, offset)
        assert self.files is not None
        return self.files.write_at(view, offset)

    def _is_skipped(self, entry: Entry) -> bool:
        return self._skipping is not None and self._skipping.has(entry.path)

    def needed_chunks(self) -> int:
        """Return the bit set of the chunks that are known to be needed. Raises `OSError`.

        Until the listing is here, those are its own chunks. Call this once the last chunk has arrived.
        """
        everything = full_set(self._manifest.chunk_count)
        if self._skipping is None or self.refusal:
            return everything
        if self.files is None:
            start = max(0, self._size - TRAILER_BYTES)
            with contextlib.suppress(ArtifactRefused):  # The trailer may begin in the chunk before.
                start = listing_start(self._read(start), self._size)
            return everything ^ full_set(start // self._chunk_size)
        listing = self.files.listing
        if not listing.may_have_gaps:
            return everything
        return listing.chunks_of(lambda number: not self._is_skipped(listing.published[number]))

    def hide_incomplete(self, missing: int) -> None:
        """Make this a thin copy, which lacks the files that have `missing` chunks. Raises `OSError`."""
        assert self.files is not None
        whole = self.files.listing
        lacking = whole.files_in(missing)
        for number in lacking - self.files.linked:  # A small file is only created by its first write.
            with open_fd(self._top / whole.entries[number].path, _WRITE, 0o666) as fd:
                os.ftruncate(fd, whole.entries[number].size)
        thin = whole.lacking(lacking)
        with self._lock:
            _rename_entries(self._top, whole, thin)
            self.files.listing = thin

    def apply_listing(self, is_written: Callable[[int, int], bool]) -> None:
        """Create the files once the listing has arrived. Raises `OSError`, and what `keep` raises.

        `is_written(first, count)` returns whether those chunks are verified and written.
        """
        if self.known.is_set() or not self._is_here(is_written, self._size - TRAILER_BYTES):
            return
        with self._lock:
            if not self.known.is_set():
                self._apply_listing(is_written)

    def _apply_listing(self, is_written: Callable[[int, int], bool]) -> None:
        try:
            start = listing_start(self._read(self._size - TRAILER_BYTES), self._size)
            if not self._is_here(is_written, start):
                return
            listing = read_listing(self._read(start), self._size, self._chunk_size)
        except ArtifactRefused as problem:
            self.refusal = str(problem)
            self.known.set()
            return
        self._make(listing)
        self.known.set()

    def _is_here(self, is_written: Callable[[int, int], bool], start: int) -> bool:
        first = max(0, start) // self._chunk_size
        return is_written(first, -(-self._size // self._chunk_size) - first)

    def _read(self, start: int) -> bytes:
        view = memoryview(bytearray(self._size - max(0, start)))
        return bytes(view[: self.read_at(view, max(0, start))])

    def _make(self, listing: Listing) -> None:
        """Create the files and move the staged chunks into them."""
        assert self._early_file is not None
        remove_all(self._top, but_itself=True)  # leftovers from a full disk or a crash
        self.linked.clear()
        for folder in _folders(self._top, listing):
            folder.mkdir(mode=0o777)
        files = FolderFiles(self._top, listing, _WRITE)
        reused = self._link(listing, files)
        for number, entry in enumerate(listing.entries):
            path = self._top / entry.path
            if number in reused:
                continue
            if entry.target:
                path.symlink_to(entry.target)
            elif entry.is_file and (not entry.size or entry.size >= listing.chunk_size):
                # Smaller files are created on their first write.
                with open_fd(path, _WRITE, 0o777 if entry.executable else 0o666) as fd:
                    (os.ftruncate if self._is_skipped(entry) else set_room_aside)(fd, entry.size)
        self._copy_staged(self._early_file, files)
        self._kept = self._keep(listing.packed)
        self.files = files
        self._early_file.close()
        self._early_file = None

    def _copy_staged(self, staging: Handle[int], files: FolderFiles) -> None:
        """Write the chunks that arrived before the listing into their files."""
        buffer = memoryview(bytearray(self._chunk_size))
        # The staging file may have unwritten ranges, which must not overwrite the reused files.
        there = {index for first, count, _ in self.linked for index in range(first, first + count)}
        with staging as fd:
            for start, end in written_ranges(fd, self._size):
                first = start // self._chunk_size
                for index in range(first, -(-end // self._chunk_size)):
                    if index not in there:
                        at = index * self._chunk_size
                        got = read_at(fd, buffer[: self._size - at], at)
                        files.write_at(buffer[:got], at)

    def _link(self, listing: Listing, files: FolderFiles) -> set[int]:
        """Reflink or hard-link the files unchanged from the older version; return their numbers."""
        older = self._older
        reused: dict[int, tuple[int, int, int]] = {}
        self._shared.clear()
        if older is None:
            return set()
        # `onnx.load` refuses external data that has several hard links, in either folder.
        entries = (*listing.entries, *older.listing.entries)
        may_link = not any(entry.path.lower().endswith(".onnx") for entry in entries)
        may_clone = True
        for file, first, count, at in older.same_files(listing, self._manifest):
            path = listing.entries[file].path
            try:
                if may_clone:
                    may_clone = files.reflink(file, older.top / path)
                if not may_clone:
                    if not may_link:
                        break
                    os.link(older.top / path, self._top / path, follow_symlinks=False)
                    self._shared[file] = self._signature(listing, file)
            except OSError:
                remove(self._top / path)
                break
            reused[file] = first, count, ~(older.verified >> at) & ((1 << count) - 1)
        if not reused:
            return set()
        # Check that the older folder is unchanged only after linking, so that no write to it goes unnoticed.
        found = folder_signature(older.top, older.listing)
        if found is None or not found.same_file(older.signature):
            for file in reused:
                remove(self._top / listing.entries[file].path)
            self._shared.clear()
            return set()
        files.linked.update(self._shared)
        self.linked += reused.values()
        return set(reused)

    def _signature(self, listing: Listing, file: int) -> Signature:
        return Signature.of((self._top / listing.entries[file].path).lstat())

    def seal(self, modified_ns: int) -> bool:
        """Set the files' mtimes; return whether another program modified a hard-linked file.

        Each such file is replaced by a private copy.
        """
        files = self.files
        if files is None:
            return False
        changed = [
            file
            for file, linked in self._shared.items()
            if not self._signature(files.listing, file).same_file(linked)
        ]
        for file in changed:
            if file in files.linked:
                files.unshare(file)
            del self._shared[file]
        set_mtimes(self._top, files.listing, modified_ns)
        self._shared = {file: self._signature(files.listing, file) for file in self._shared}
        return bool(changed)

    def sync(self, *, names: bool) -> None:
        """As `FolderFiles.sync`; also raises `StoreError` if the index could not be written."""
        with self._lock:
            if self._early_file is not None:
                with self._early_file as fd:
                    return sync_file(fd)
            assert self.files is not None
            if self._kept is not None:
                self._kept.result()
                self._kept = None
                remove(self._early)
        return self.files.sync(names=names)

    def close(self) -> None:
        """Close all files and wake the threads that wait for the listing."""
        self.known.set()
        with self._lock:
            if self._early_file is not None:
                self._early_file.close()
            if self.files is not None:
                self.files.close()


def as_stored(top: Path, listing: Listing) -> Listing:
    """Return the listing of our copy at `top`, which differs from the published one if the copy is thin."""
    lacking = set()
    with contextlib.suppress(OSError), os.scandir(top) as entries:
        numbers = (found.name[len(GAP_PREFIX) :] for found in entries if found.name.startswith(GAP_PREFIX))
        lacking = {int(number) for number in numbers if number.isdecimal()}
    if not lacking or not listing.may_have_gaps:
        return listing
    return listing.lacking({number for number in lacking if number < len(listing.entries)})


def _rename_entries(top: Path, old: Listing, new: Listing) -> None:
    """Give the files of a folder the paths that another listing of the same stream has for them."""
    for folder in _folders(top, new):
        folder.mkdir(mode=0o777, exist_ok=True)
    for before, after in zip(old.entries, new.entries, strict=True):
        if before != after:
            (top / before.path).rename(top / after.path)
    for folder in sorted(set(_folders(top, old)) - set(_folders(top, new)), reverse=True):
        with contextlib.suppress(FileNotFoundError):
            folder.rmdir()


def staging_path(part: Path) -> Path:
    """Return the path of the staging file of a partial folder."""
    return part.with_suffix(".early")


def _folders(top: Path, listing: Listing) -> list[Path]:
    """Return all folders below `top`, parents before children."""
    found: dict[str, None] = {}
    for entry in listing.entries:
        parts = entry.path.split("/") if entry.is_folder else entry.path.split("/")[:-1]
        for end in range(1, len(parts) + 1):
            found["/".join(parts[:end])] = None
    return [top / folder for folder in found]


def sync_file_system(folder: Path) -> bool:
    """Call syncfs(2) on the file system of `folder`; return False if unavailable. Raises `OSError`."""
    if _syncfs is None:
        return False
    with open_fd(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC) as fd:
        if _syncfs(fd):
            problem = ctypes.get_errno()
            raise OSError(problem, os.strerror(problem), str(folder))
    return True


def remove_all(path: Path, but_itself: bool = False) -> None:
    """Delete a file or folder tree if it exists, without following symlinks. Raises `OSError`.

    With `but_itself`, only empty the folder.
    """
    try:
        if not stat.S_ISDIR(path.lstat().st_mode):
            path.unlink()
            return
        if not but_itself:
            _remove_files(path)
            shutil.rmtree(path)
            return
        for inner in list(path.iterdir()):
            remove_all(inner)
    except FileNotFoundError:
        return


def _remove_files(top: Path) -> None:
    """Delete the files below a folder one by one, since `rmtree` shows no progress. It reports the errors."""
    with contextlib.suppress(OSError):
        for _, _, names, folder in os.fwalk(top):
            for name in advancing(names):
                os.unlink(name, dir_fd=folder)


def copy_folder(source: Path, target: Path, listing: Listing) -> None:
    """Copy a folder, sharing blocks where the file system can. Raises `OSError`."""
    target.mkdir(mode=0o700)
    for folder in _folders(target, listing):
        folder.mkdir(mode=0o700)
    for entry in listing.entries:
        if entry.target:
            (target / entry.path).symlink_to(entry.target)
        elif entry.is_file:
            with (source / entry.path).open("rb") as old, (target / entry.path).open("xb") as new:
                copy_range(old.fileno(), 0, entry.size, new.fileno(), 0)


def create_folder(top: Path, listing: Listing) -> FolderFiles:
    """Create a folder whose files are empty, and return them for writing. Raises `OSError`."""
    top.mkdir(mode=0o777)
    for folder in _folders(top, listing):
        folder.mkdir(mode=0o777)
    for entry in listing.entries:
        if entry.target:
            (top / entry.path).symlink_to(entry.target)
        elif entry.is_file:
            (top / entry.path).touch(mode=0o777 if entry.executable else 0o666)
    return FolderFiles(top, listing, _WRITE)


def set_mtimes(top: Path, listing: Listing, modified_ns: int) -> None:
    """Give a folder and all its files this modification time."""
    if modified_ns:
        for entry in listing.entries:
            if entry.is_file:
                set_mtime(f"{top}/{entry.path}", modified_ns)
        set_mtime(top, modified_ns)


def copy_with_times(source: Path, target: Path) -> None:
    """Copy a folder with its times and symlinks, into an existing one if there is one.

    `shutil.copytree` would also copy the setgid bit of folders, which systemd's `RestrictSUIDSGID` refuses.
    """
    found = source.stat()
    target.mkdir(mode=found.st_mode & 0o777 | 0o700, exist_ok=True)
    for entry in source.iterdir():
        if entry.is_symlink():
            (target / entry.name).unlink(missing_ok=True)
            (target / entry.name).symlink_to(entry.readlink())
        elif entry.is_dir():
            copy_with_times(entry, target / entry.name)
        else:
            shutil.copy2(entry, target / entry.name)
    os.utime(target, ns=(found.st_atime_ns, found.st_mtime_ns))


def rename_folder(source: Path, target: Path) -> None:
    """Rename a complete, synced folder, copying it if the target is on another file system."""
    try:
        source.rename(target)
    except OSError as problem:
        if problem.errno != errno.EXDEV:
            raise
        # The temporary name is deterministic, so a retry after a crash removes the leftover.
        copy = target.with_name(f".{source.name}")
        remove_all(copy)
        copy_with_times(source, copy)
        if not sync_file_system(copy):
            os.sync()
        copy.rename(target)
        remove_all(source)


# --- inspecting an existing folder ----------------------------------------------------------------


def scan(top: Path, excluded: InnerExclusions = NOTHING_EXCLUDED) -> Iterator[tuple[Entry, os.stat_result]]:
    """Yield every file, symlink and empty folder below `top`, in any order.

    What is `excluded` is not examined, and the symlinks to it are left out too.
    Raises `ArtifactRefused` for an entry that cannot be published, and `OSError`.
    """
    pending, count = [""], 0
    while pending:
        below = pending.pop()
        with os.scandir(top / below) as entries:
            empty = True
            for found in entries:
                empty = False
                path = f"{below}{found.name}"
                if excluded.exclude and _is_excluded(top, path, found, excluded):
                    continue
                state = found.stat(follow_symlinks=False)
                advanced()
                if stat.S_ISDIR(state.st_mode):
                    pending.append(f"{path}/")
                    continue
                count += 1
                if count > MAX_FILES:
                    raise ArtifactRefused(f"{top} has more than {MAX_FILES} files")
                if stat.S_ISLNK(state.st_mode):
                    yield Entry(path, target=_target(top, path)), state
                elif stat.S_ISREG(state.st_mode):
                    yield Entry(path, state.st_size, bool(state.st_mode & stat.S_IXUSR)), state
                else:
                    raise ArtifactRefused(f"{top / path} is not a regular file, folder or symlink")
        if empty and below:
            yield Entry(below[:-1], is_folder=True), (top / below).lstat()


def _is_excluded(top: Path, path: str, found: os.DirEntry[str], excluded: InnerExclusions) -> bool:
    if excluded.has(path):
        return True
    return found.is_symlink() and excluded.has(os.path.relpath(os.path.realpath(found), top.resolve()))


def excluded_files(top: Path, excluded: InnerExclusions) -> dict[str, os.stat_result]:
    """Return the regular files that `scan` leaves out, as far as they can be read."""
    files = {}
    for folder, _, names in os.walk(top) if excluded.exclude else ():
        for path in filter(excluded.has, (os.path.relpath(f"{folder}/{name}", top) for name in names)):
            with contextlib.suppress(OSError):
                if stat.S_ISREG((state := (top / path).lstat()).st_mode):
                    files[path] = state
    return files


def _target(top: Path, path: str) -> str:
    link = top / path
    target = os.readlink(link)  # noqa: PTH115  Word for word.
    real = top.resolve(strict=True)
    try:
        inside = link.resolve(strict=True).is_relative_to(real)
    except OSError:
        raise ArtifactRefused(f"{link} is a broken symlink") from None
    if os.path.isabs(target) or not inside:  # noqa: PTH117
        raise ArtifactRefused(
            f"{link} is a link that leads out of the folder, to {target}: publish a copy, `cp -rL` makes one"
        )
    return target


def list_folder(top: Path, chunk_size: int) -> tuple[Listing, list[Signature]]:
    """Return a folder's listing, and the signatures of its files in listing order.

    Raises `ArtifactRefused` for an entry that cannot be published, and `OSError`.
    """
    return _listing_of(top, dict(scan(top)), chunk_size)


def list_source(
    area: Area,
    top: Path,
    chunk_size: int,
    excluded: InnerExclusions = NOTHING_EXCLUDED,
    secrets: dict[str, str] | None = None,
    *,
    exact: bool = False,
) -> tuple[Listing, list[Signature]]:
    """Like `list_folder`, for a user's folder that is to be published.

    Its secrets, and the symlinks to them, are left out, and added to `secrets` as path -> reason.
    For `exact`, see `secret_inside`.
    """
    found = dict(scan(top, excluded))
    files = (entry.path for entry in found if entry.is_file)
    reasons = {path: secret_inside(area, top, path, exact=exact) for path in files}
    reasons = {path: why for path, why in reasons.items() if why}
    if reasons:
        real = os.path.realpath(top)
        for link in (entry.path for entry in found if entry.target):
            if why := reasons.get(os.path.relpath(os.path.realpath(top / link), real), ""):
                reasons[link] = why
        found = {entry: state for entry, state in found.items() if entry.path not in reasons}
    if secrets is not None:
        secrets.update(reasons)
    return _listing_of(top, found, chunk_size)


def _listing_of(
    top: Path, found: dict[Entry, os.stat_result], chunk_size: int
) -> tuple[Listing, list[Signature]]:
    try:
        listing = Listing(found, chunk_size)
    except ArtifactRefused as problem:
        raise ArtifactRefused(f"{top} cannot be published: {problem}") from None
    return listing, [Signature.of(found[entry]) for entry in listing.entries if entry.is_file]


def survey(top: Path, listing: Listing) -> list[Signature] | None:
    """Return the signature of each entry; None if one is missing, or has another type or size.

    Raises `OSError` for a failure that says nothing about the folder, such as a file server's timeout.
    """
    signatures, below = [], f"{top}/"
    for entry in advancing(listing.entries):
        try:
            found = os.lstat(below + entry.path)
            if entry.target:
                same = stat.S_ISLNK(found.st_mode) and os.readlink(below + entry.path) == entry.target  # noqa: PTH115
            elif entry.is_folder:
                same = stat.S_ISDIR(found.st_mode)
            else:
                same = stat.S_ISREG(found.st_mode) and found.st_size == entry.size
        except OSError as problem:
            if problem.errno in PASSING:
                raise
            return None
        if not same:
            return None
        signatures.append(Signature.of(found))
    return signatures


def file_signatures(top: Path, listing: Listing) -> list[Signature] | None:
    """Return the signatures of the regular files; None if `survey` finds a mismatch or fails."""
    with contextlib.suppress(OSError):
        if (signatures := survey(top, listing)) is not None:
            return [found for found, entry in zip(signatures, listing.entries, strict=True) if entry.is_file]
    return None


def folder_signature(top: Path, listing: Listing) -> Signature | None:
    """Return the folder's combined signature; None if its files do not match `listing`."""
    with contextlib.suppress(OSError):
        if (signatures := file_signatures(top, listing)) is not None:
            return combine_signatures(top, listing, signatures)
    return None


def combine_signatures(top: Path, listing: Listing, signatures: list[Signature]) -> Signature:
    """Combine the signatures of a folder's files, given in listing order, into one."""
    times = hash_bytes(b"".join(one.mtime.to_bytes(8, "big", signed=True) for one in signatures))
    changes = hash_bytes(b"".join(one.pack() for one in signatures))
    of_folder = Signature.of(top.stat())
    return Signature(
        listing.size,
        int.from_bytes(times[:8], "big", signed=True),
        int.from_bytes(changes[:8], "big", signed=True),
        of_folder.inode,
    )
