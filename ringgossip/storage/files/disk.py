"""File system calls: complete reads and writes, reflinks, syncs, and one-line error messages.

Files are never memory-mapped: if another program truncated one, SIGBUS would kill this process.
"""

import contextlib
import ctypes
import errno
import fcntl
import os
import sys
import time
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from threading import Lock
from typing import Final, Protocol

from ringgossip._base import disks, macos
from ringgossip._base.descriptors import open_fd
from ringgossip._base.disk_use import DiskUse, Inodes
from ringgossip._base.durable import sync_data as sync_data
from ringgossip._base.durable import sync_file
from ringgossip._base.progress import advanced
from ringgossip._base.signature import SIGNATURE_BYTES as SIGNATURE_BYTES
from ringgossip._base.signature import Signature as Signature
from ringgossip.errors import ArtifactRefused, StoreError
from ringgossip.storage.files.openers import is_fuse, is_on_local_disk

_POOL_BYTES: Final = 100 * 10**12  # Users' listings of RunPod's volumes show 479 TB to 2.3 PB.
_DIRECT: Final[int] = getattr(os, "O_DIRECT", 0)
WRITE_BEHIND_BYTES: Final = 8 << 20  # A copy starts its writeback after each piece of this size.
_LAG_POLLS: Final = 500
_LAG_POLL_SECONDS: Final = 0.002
_FICLONE: Final = 0x40049409
# Errors from `copy_file_range` across file systems, or where it is not supported.
_COPY_UNSUPPORTED: Final = (errno.EXDEV, errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP, errno.EPERM)
_fallocate = getattr(ctypes.CDLL(None, use_errno=True), "fallocate", None)  # Linux only
_sync_file_range = (
    getattr(ctypes.CDLL(None, use_errno=True), "sync_file_range", None) if sys.platform == "linux" else None
)
_SYNC_FILE_RANGE_WAIT_BEFORE, _SYNC_FILE_RANGE_WRITE = 1, 2
_renameat2 = getattr(ctypes.CDLL(None), "renameat2", None) if sys.platform == "linux" else None
_AT_FDCWD, _RENAME_NOREPLACE, _RENAME_EXCHANGE = -100, 1, 2

# Maximum size of one write. For larger writes Linux allocates pages of 1 MiB and more, which a virtual
# machine often has to request from its host first. Measured: 0.45 CPU seconds per GiB at this size, 0.4 to
# 1.5 at larger sizes.
_WRITE_BYTES: Final = 256 * 1024
_STEP_BYTES: Final = 16 << 20  # of a copy or its writeback; a disk that takes a minute for it has stalled
_BLOCK_BYTES: Final = 4096  # smallest unit that file systems and caches write
# Maximum bytes to read ahead (an estimate). With more, the kernel may evict data before we use it.
_MAX_PREFETCH: Final = 256 * 2**20


# Transient errors of the machine or its network, which say nothing about the file.
PASSING: Final = (
    errno.EAGAIN, errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM, errno.ESTALE, errno.ETIMEDOUT,
)  # fmt: skip


class ChunkMissing(StoreError):
    """The chunk is not stored locally."""


class ChunkChanged(StoreError):
    """The bytes on disk differ from what was published, so they are not served."""


class NoRoom(StoreError):
    """There is not enough free disk space; a later retry may succeed."""


class ManyFiles(Protocol):
    """A content that is not one plain file, but is read and written like one (`folders.py`, `dense.py`)."""

    def read_at(self, view: memoryview, offset: int, /) -> int: ...
    def write_at(self, view: memoryview, offset: int, /) -> None: ...
    def sync(self, *, names: bool) -> None: ...
    def close(self) -> None: ...


AnyFile = int | ManyFiles  # a file descriptor, the files of a folder, or a dense file


class Handle[F: AnyFile]:
    """A file descriptor shared between threads; closing is deferred until the last user is done."""

    __slots__ = ("_closing", "_fd", "_lock", "_users")

    def __init__(self, fd: F) -> None:
        self._fd = fd
        self._users = 0
        self._closing = False
        self._lock = Lock()

    def __enter__(self) -> F:
        with self._lock:
            if self._closing:
                raise ChunkMissing("the file was closed meanwhile")
            self._users += 1
            return self._fd

    def __exit__(self, *_: object) -> None:
        with self._lock:
            self._users -= 1
            if not self._closing or self._users:
                return
        _close(self._fd)

    def close(self) -> None:
        """Refuse new users; close now, or when the last one leaves."""
        with self._lock:
            if self._closing:
                return
            self._closing = True
            if self._users:
                return
        _close(self._fd)


def _close(fd: AnyFile) -> None:
    if isinstance(fd, int):
        os.close(fd)
    else:
        fd.close()


def store_error(problem: OSError, doing: str) -> StoreError:
    """Convert an `OSError` to a `StoreError` with a one-line message that starts with `doing`."""
    match problem.errno:
        case errno.ENOSPC:
            return NoRoom(f"{doing}: the disk is full; free some space (it will be retried)")
        case errno.EDQUOT:
            return NoRoom(f"{doing}: the quota is used up; free some space or raise it (it will be retried)")
        case errno.EROFS:
            return StoreError(f"{doing}: the file system is read-only; mount it writable")
        case errno.EIO:
            return StoreError(f"{doing}: the disk reports an I/O error; check the kernel log")
        case errno.EFBIG:
            return StoreError(f"{doing}: the file is larger than this disk or ulimit -f allows")
        case errno.EACCES | errno.EPERM:
            return StoreError(f"{doing}: permission denied; check its owner and mode")
        case errno.EMFILE | errno.ENFILE:
            return StoreError(f"{doing}: too many open files; raise ulimit -n")
        case errno.ESTALE:
            return StoreError(f"{doing}: stale file handle on the file server; check the mount")
    return StoreError(f"{doing}: {problem.strerror or problem}")


@contextmanager
def store_errors(doing: str) -> Iterator[None]:
    """Raise the `store_error` of any `OSError` in the block."""
    try:
        yield
    except OSError as problem:
        raise store_error(problem, doing) from None


def bypass_cache(fd: int) -> None:
    """On FUSE, keep our reads of a file that another program appends to out of the page cache.

    A cached read that races with a write to part of a page can leave zeros in the cache where that write
    belongs, as seen on MooseFS. The writer then reads those zeros too: SQLite checkpoints them from its WAL
    into the user's database. Read such a descriptor only with the functions of this module.
    """
    if is_fuse(fd):
        with contextlib.suppress(OSError):
            fcntl.fcntl(fd, fcntl.F_SETFL, fcntl.fcntl(fd, fcntl.F_GETFL) | _DIRECT)


def _use_cache_or_raise(fd: int, problem: OSError) -> None:
    """Undo `bypass_cache` if the file system wants such reads aligned; raise any other `problem`."""
    if problem.errno != errno.EINVAL or not (flags := fcntl.fcntl(fd, fcntl.F_GETFL)) & _DIRECT:
        raise problem
    fcntl.fcntl(fd, fcntl.F_SETFL, flags & ~_DIRECT)


def _has_more(fd: int, offset: int) -> bool:
    """After a read that has ended at `offset`, return whether another would get further.

    On MooseFS, a read past the cache may end before an append that the file's size shows already. A page
    that seemed to be missing from a WAL would be taken from the database, where it is outdated.
    """
    if not fcntl.fcntl(fd, fcntl.F_GETFL) & _DIRECT:
        return False
    for _ in range(_LAG_POLLS):
        if os.fstat(fd).st_size <= offset:
            return False
        try:
            if os.pread(fd, 1, offset):
                return True
        except OSError as problem:
            _use_cache_or_raise(fd, problem)
        time.sleep(_LAG_POLL_SECONDS)
    raise OSError(errno.EAGAIN, "its last bytes cannot be read yet")


def read_at(fd: AnyFile, view: memoryview, offset: int) -> int:
    """Fill `view` from `offset`; return the bytes read, which are fewer only at the end of the file."""
    if not isinstance(fd, int):
        return fd.read_at(view, offset)
    filled = 0
    while filled < len(view):
        try:
            got = _read_into(fd, view[filled:], offset + filled)
        except OSError as problem:
            _use_cache_or_raise(fd, problem)
            continue
        if not got and not _has_more(fd, offset + filled):
            break
        filled += got
        advanced()
    return filled


def read_bytes(fd: AnyFile, length: int, offset: int) -> bytes:
    """Like `os.pread`, for any file."""
    advanced()
    if isinstance(fd, int):
        try:
            found = os.pread(fd, length, offset)
            if len(found) == length or not _has_more(fd, offset + len(found)):
                return found
        except OSError as problem:
            _use_cache_or_raise(fd, problem)
    view = memoryview(bytearray(length))
    return bytes(view[: read_at(fd, view, offset)])


def _read_into(fd: int, view: memoryview, offset: int) -> int:
    if hasattr(os, "preadv"):
        return os.preadv(fd, [view], offset)
    found = os.pread(fd, len(view), offset)  # older versions of macOS
    view[: len(found)] = found
    return len(found)


def write_at(fd: AnyFile, view: memoryview, offset: int) -> None:
    """Write all of `view` at `offset`."""
    disks.note_change(len(view))
    if not isinstance(fd, int):
        fd.write_at(view, offset)
        return
    while view:
        written = os.pwrite(fd, view[:_WRITE_BYTES], offset)
        view = view[written:]
        offset += written
        advanced()


def write_changed(fd: AnyFile, view: memoryview, offset: int, old: bytes | None = None) -> None:
    """Write only the blocks of `view` that differ from the file's data at `offset` (`old`, if given)."""
    same = (read_bytes(fd, len(view), offset) if old is None else old).startswith
    if same(view):
        return
    first = None
    for at in range(0, len(view), _BLOCK_BYTES):
        if not same(view[at : at + _BLOCK_BYTES], at):
            first = at if first is None else first
        elif first is not None:
            write_at(fd, view[first:at], offset + first)
            first = None
    if first is not None:
        write_at(fd, view[first:], offset + first)


def written_ranges(fd: int, size: int) -> Iterator[tuple[int, int]]:
    """Yield (start, end) of each range that is not a hole; the whole file if holes cannot be queried."""
    at = 0
    while at < size:
        try:
            start = os.lseek(fd, at, os.SEEK_DATA)
            end = os.lseek(fd, start, os.SEEK_HOLE)
        except AttributeError:
            start, end = at, size
        except OSError as problem:
            if problem.errno == errno.ENXIO:  # only a hole remains
                return
            start, end = at, size
        yield start, min(end, size)
        at = end


def prefetch(fd: AnyFile, indices: Sequence[int], chunk_size: int) -> None:
    """Start asynchronous read-ahead of scattered chunks, unless they exceed `_MAX_PREFETCH`."""
    if isinstance(fd, int) and hasattr(os, "posix_fadvise") and len(indices) * chunk_size <= _MAX_PREFETCH:
        with contextlib.suppress(OSError):
            for index in indices:
                os.posix_fadvise(fd, index * chunk_size, chunk_size, os.POSIX_FADV_WILLNEED)


def begin_to_write(fd: int) -> None:
    """Start writeback of a file without waiting for it, where sync_file_range(2) is available."""
    if _sync_file_range is not None:
        _sync_file_range(fd, ctypes.c_int64(0), ctypes.c_int64(0), ctypes.c_uint(_SYNC_FILE_RANGE_WRITE))


def await_writeback(fd: int) -> bool:
    """Wait for a file's writeback and raise its error, if any; return False where that is not supported."""
    return _sync_range(fd, 0, 0, _SYNC_FILE_RANGE_WAIT_BEFORE)


def write_back_in_steps(fd: int) -> None:
    """Wait for most of a large file's writeback, so that a slow disk shows progress. Raises `OSError`.

    The sync that must follow would otherwise be one call of many minutes (`_base/progress.py`).
    """
    size = os.fstat(fd).st_size
    if size <= _STEP_BYTES:
        return
    # Starting all writeback at once would block too, while the disk's queue is full. So stay one step ahead.
    for offset in range(0, size - _STEP_BYTES, _STEP_BYTES):
        _sync_range(fd, offset, 2 * _STEP_BYTES, _SYNC_FILE_RANGE_WRITE)
        if not _sync_range(fd, offset, _STEP_BYTES, _SYNC_FILE_RANGE_WAIT_BEFORE):
            return
        advanced()


def _sync_range(fd: int, offset: int, length: int, flags: int) -> bool:
    if _sync_file_range is None:
        return False
    if not _sync_file_range(fd, ctypes.c_int64(offset), ctypes.c_int64(length), ctypes.c_uint(flags)):
        return True
    if (problem := ctypes.get_errno()) in (errno.ENOSYS, errno.EPERM, errno.EINVAL, errno.ESPIPE):
        return False
    raise OSError(problem, os.strerror(problem))


def exchange(one: Path, other: Path) -> bool:
    """Swap two paths atomically; return False where that is not supported. Source: renameat2(2)."""
    if _renameat2 is None:
        return False
    return not _renameat2(_AT_FDCWD, os.fsencode(one), _AT_FDCWD, os.fsencode(other), _RENAME_EXCHANGE)


def rename_if_free(source: Path, target: Path) -> bool:
    """Rename unless `target` exists; return whether it did. Atomic where renameat2(2) is supported."""
    names = (_AT_FDCWD, os.fsencode(source), _AT_FDCWD, os.fsencode(target))
    if _renameat2 is not None and not _renameat2(*names, _RENAME_NOREPLACE):
        return True
    if os.path.lexists(target):
        return False
    source.rename(target)
    return True


def copy_range(source: AnyFile, source_offset: int, length: int, target: AnyFile, target_offset: int) -> None:
    """Copy up to `length` bytes, in the kernel or by sharing blocks where possible. Raises `OSError`."""
    by_kernel = getattr(os, "copy_file_range", None)  # Linux only
    while length and by_kernel is not None and isinstance(source, int) and isinstance(target, int):
        try:
            count = by_kernel(source, target, min(length, _STEP_BYTES), source_offset, target_offset)
        except OSError as problem:
            if problem.errno not in _COPY_UNSUPPORTED:
                raise
            break
        if not count and not _has_more(source, source_offset):
            return
        if not count:
            break
        disks.note_change(count)
        advanced()
        source_offset, target_offset, length = source_offset + count, target_offset + count, length - count
    buffer = memoryview(bytearray(min(length, 1 << 20)))
    while length:
        piece = buffer[: min(length, len(buffer))]
        count = read_at(source, piece, source_offset)
        write_at(target, piece[:count], target_offset)
        if count < len(piece):
            return
        source_offset, target_offset, length = source_offset + count, target_offset + count, length - count


def copy_for_sync(source: int, size: int, target: int, check: Callable[[], None] = lambda: None) -> None:
    """Copy the start of a file while the disk writes the copy. `check` may raise between the pieces."""
    for offset in range(0, size, WRITE_BEHIND_BYTES):
        check()
        if offset:
            begin_to_write(target)
        copy_range(source, offset, min(WRITE_BEHIND_BYTES, size - offset), target, offset)


def clone(source: int, target: int) -> bool:
    """Reflink `source` into the empty file `target`; return False if the file system cannot."""
    failure = macos.clone(source, target) if sys.platform == "darwin" else _clone_on_linux(source, target)
    if failure in (errno.ENOSPC, errno.EDQUOT, errno.EIO):
        raise OSError(failure, os.strerror(failure))
    return not failure


def _clone_on_linux(source: int, target: int) -> int:
    try:
        fcntl.ioctl(target, _FICLONE, source)
    except OSError as problem:
        return problem.errno or errno.ENOTSUP
    return 0


def set_room_aside(fd: int, length: int) -> None:
    """Extend an empty file to `length` bytes, preallocating its blocks where the file system can.

    Writing to a preallocated file takes a third less CPU, because no block is allocated per page.
    Raises `OSError` if the disk is full.
    """
    if _fallocate is None:
        os.ftruncate(fd, length)
    # Avoid `os.posix_fallocate`: without file system support it writes to every block.
    elif length and _fallocate(fd, 0, ctypes.c_int64(0), ctypes.c_int64(length)):
        problem = ctypes.get_errno()
        if problem in (errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.EFBIG):
            os.ftruncate(fd, 0)  # ext4 keeps a partial allocation, which is all the free space.
            raise OSError(problem, os.strerror(problem))
        os.ftruncate(fd, length)
    disks.note_change(length)


def set_mtime(file: int | str | Path, modified_ns: int) -> None:
    """Set a file's modification time, if that is known (not 0) and the file system allows it."""
    if modified_ns:
        with contextlib.suppress(OSError):
            os.utime(file, ns=(time.time_ns(), modified_ns))


def expose_next_write(file: int | Path) -> None:
    """Where times have whole seconds, move a current mtime back by one, so that any write changes it.

    A reader may write to a replica in the second of its arrival. If that went unnoticed, the versions that
    reuse the file would inherit the change.
    """
    with contextlib.suppress(OSError):
        found = os.stat(file)  # noqa: PTH116  A name or a descriptor.
        if not found.st_ctime_ns % 10**9 and found.st_mtime_ns >= found.st_ctime_ns:
            set_mtime(file, found.st_ctime_ns - 10**9)


def rename_into(folder: int, name: str, path: Path) -> None:
    """Move a complete, synced file to `name` in an open folder, copying it across file systems."""
    try:
        os.rename(path, name, dst_dir_fd=folder)
    except OSError as problem:
        if problem.errno != errno.EXDEV:
            raise
        _copy_into(folder, name, path)


def _copy_into(folder: int, name: str, path: Path) -> None:
    # The temporary name is deterministic, so a retry after a crash overwrites the leftover.
    copy = f".{path.name}"
    flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC
    try:
        with path.open("rb") as source, os.fdopen(os.open(copy, flags, 0o666, dir_fd=folder), "wb") as target:
            copy_range(source.fileno(), 0, os.fstat(source.fileno()).st_size, target.fileno(), 0)
            set_mtime(target.fileno(), os.fstat(source.fileno()).st_mtime_ns)
            sync_file(target.fileno())
        os.rename(copy, name, src_dir_fd=folder, dst_dir_fd=folder)
    except OSError:
        with contextlib.suppress(OSError):
            os.unlink(copy, dir_fd=folder)
        raise
    path.unlink()


def sync_folder(folder: Path | int) -> None:
    """Fsync `folder` (a path or a descriptor), so that its entries survive a power failure."""
    if isinstance(folder, int):
        sync_file(folder)
        return
    with open_fd(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC) as fd:
        sync_file(fd)


def free_bytes(folder: Path) -> int:
    """Return the free bytes available to us on the file system of `folder`."""
    return disks.usage(folder).free


def disk_use(folder: Path) -> DiskUse | None:
    """Return the usage of the file system of `folder`, or None if it is unavailable."""
    try:
        usage = disks.usage(folder)
    except OSError:
        return None
    is_plausible = 0 < usage.total < _POOL_BYTES or is_on_local_disk(folder)
    return DiskUse(usage.used, usage.free, is_plausible=is_plausible, inodes=inodes_of(folder))


def inodes_of(folder: Path) -> Inodes | None:
    """Return the inodes of the file system of `folder`; None unless it reports credible figures.

    Btrfs reports none at all. A network driver may count only those in use, or more free ones than it has.
    """
    try:
        found = os.statvfs(folder)
    except OSError:
        return None
    is_credible = found.f_favail > 0 or (found.f_files > 0 and is_on_local_disk(folder))
    return (
        Inodes(found.f_files, found.f_favail)
        if is_credible and 0 <= found.f_favail <= found.f_files
        else None
    )


def require_inodes(folder: Path, *, is_essential: bool, under_way: int) -> None:
    """Raise `NoRoom` if a new file, after those `under_way`, would take too many of the reserved inodes.

    The core stops receiving at the reserve, but thousands of small files arrive between two of its readings,
    and are delivered even later. Those may take half of the reserve, and models all but a tenth.
    """
    if (inodes := inodes_of(folder)) is None:
        return
    free = inodes.free - 2 * under_way  # Each may have a new folder.
    if free < inodes.reserve // (10 if is_essential else 2):
        raise NoRoom(
            f"no room for more files below {folder}: {inodes.text}; delete some (it will be retried)"
        )


def remove(path: Path) -> None:
    """Delete a file if it exists."""
    path.unlink(missing_ok=True)


# --- confining paths to a folder ------------------------------------------------------------------
# Symlinks within a shared folder are followed; symlinks that leave it are refused. A link could be changed
# between resolving a path and opening it, so the resolved path is walked again from the folder with
# O_NOFOLLOW. That walk either ends inside the folder or fails.

_FOLDER = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC


def open_inside(top: Path, path: Path, flags: int) -> int:
    """Open `path` like `os.open`; raise `ArtifactRefused` if it resolves to a location outside `top`."""
    # Fast path: most paths contain no symlink and need no resolving.
    below = path.parts[len(top.parts) :]
    if below and ".." not in below and path.parts[: len(top.parts)] == top.parts:
        with contextlib.suppress(OSError), _walk(top, below[:-1]) as folder:
            return os.open(below[-1], flags | os.O_NOFOLLOW, dir_fd=folder)
    with _parent(top, path) as (folder, name, _):
        return os.open(name, flags | os.O_NOFOLLOW, dir_fd=folder)


def resolve_inside(top: Path, path: Path) -> tuple[Path, int, int]:
    """Return the resolved path, device and inode without opening the file. Raises like `open_inside`."""
    with _parent(top, path) as (folder, name, real):
        found = os.stat(name, dir_fd=folder, follow_symlinks=False)
        return real, found.st_dev, found.st_ino


@contextmanager
def _parent(top: Path, path: Path) -> Iterator[tuple[int, str, Path]]:
    """Resolve `path`; yield a descriptor of its parent folder, its base name and the resolved path."""
    top = top.resolve(strict=True)
    real = path.resolve(strict=True)
    if not real.is_relative_to(top) or real == top:
        raise ArtifactRefused(f"{path} leads out of the shared folder {top}: it is not published")
    *folders, name = real.relative_to(top).parts
    with _walk(top, folders) as fd:
        yield fd, name, real


@contextmanager
def _walk(top: Path, folders: Iterable[str]) -> Iterator[int]:
    """Yield a descriptor of a folder below `top`; raise `OSError` if any component is a symlink."""
    fd = os.open(top, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        for folder in folders:
            inner = os.open(folder, _FOLDER, dir_fd=fd)
            os.close(fd)
            fd = inner
        yield fd
    finally:
        os.close(fd)


# --- batching -------------------------------------------------------------------------------------
# Process several files in lockstep, so that they share expensive syncs and commits.
#
# The work for one file is a generator that yields just before it waits for the disk. All generators are
# advanced to that point first, so the first one's sync or commit covers the others.

type Steps[T] = Generator[None, None, T]


def in_step[T](works: Iterable[Steps[T]]) -> list[T | Exception]:
    """Run the generators in lockstep; return each one's result or exception. Failures are isolated."""
    running = dict(enumerate(works))
    results: dict[int, T | Exception] = {}
    while running:
        for position, work in list(running.items()):
            try:
                next(work)
            except Exception as end:
                results[position] = end.value if isinstance(end, StopIteration) else end
                del running[position]
            advanced()
    return [results[position] for position in range(len(results))]


def only[T](results: list[T | Exception]) -> T:
    """Return the result of a batch of one, or raise its error."""
    [result] = results
    if isinstance(result, Exception):
        raise result
    return result
