"""System calls on files: whole reads and writes, clones and syncs, and one clear line when they fail.

Nothing is ever mapped into memory: a file that somebody cuts would kill the
process with SIGBUS.
"""

import contextlib
import ctypes
import errno
import fcntl
import os
import signal
import struct
import sys
import time
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from threading import Lock
from typing import Final, Generic, NamedTuple, Protocol, TypeVar

from ringgossip.errors import ArtifactRefused, StoreError
from ringgossip.protocol.policy.eligibility import DiskUse

_FICLONE: Final = 0x40049409
# What `copy_file_range` says of two file systems, and of those that do not support it.
_NOT_BY_KERNEL: Final = (errno.EXDEV, errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP, errno.EPERM)
_fallocate = getattr(ctypes.CDLL(None, use_errno=True), "fallocate", None)  # Linux only
_sync_file_range = getattr(ctypes.CDLL(None), "sync_file_range", None) if sys.platform == "linux" else None
_SYNC_FILE_RANGE_WRITE: Final = 2
_renameat2 = getattr(ctypes.CDLL(None), "renameat2", None) if sys.platform == "linux" else None
_AT_FDCWD, _RENAME_EXCHANGE = -100, 2
_fstatfs = getattr(ctypes.CDLL(None), "fstatfs", None) if sys.platform == "linux" else None
# ext2 to ext4, XFS, Btrfs, tmpfs and F2FS: nobody reads their files but through this kernel, which counts who
# has them open. Behind network and FUSE mounts there are others, and a mapping of an overlay's file is not
# counted by every kernel. Source: statfs(2).
_KNOWS_ITS_READERS: Final = (0xEF53, 0x58465342, 0x9123683E, 0x01021994, 0xF2F52010)

# Bring a file's bytes to the disk, without its times where the system makes that difference.
sync_data: Final[Callable[[int], None]] = getattr(os, "fdatasync", os.fsync)
# At once: for more Linux takes pages of 1 MiB and more, which a virtual machine often has to ask
# of its host first. Measured: 0.45 CPU seconds a GiB in such pieces, 0.4 to 1.5 in larger ones.
_WRITE_BYTES: Final = 256 * 1024
_BLOCK_BYTES: Final = 4096  # what file systems, and caches, write at least
_MOST_PREFETCHED: Final = 256 * 2**20  # A guess: more may leave the cache before it is used.


# What is wrong with a machine or its network for now, and not with a file.
PASSING: Final = (
    errno.EAGAIN, errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM, errno.ESTALE, errno.ETIMEDOUT,
)  # fmt: skip


class ChunkMissing(StoreError):
    """This chunk is not here."""


class ChunkChanged(StoreError):
    """The bytes on disk are no longer what was published; they are not sent."""


class NoRoom(StoreError):
    """There is not enough free space; it may be there later."""


_PACKED: Final = struct.Struct("<qqqq")
SIGNATURE_BYTES: Final = _PACKED.size


class Signature(NamedTuple):
    """What tells a changed file from an unchanged one without reading it (nanoseconds, bytes)."""

    size: int
    mtime: int
    ctime: int
    inode: int

    @classmethod
    def of(cls, found: os.stat_result) -> "Signature":
        return cls(
            found.st_size, _signed(found.st_mtime_ns), _signed(found.st_ctime_ns), _signed(found.st_ino)
        )

    @classmethod
    def unpack(cls, packed: bytes) -> "Signature":
        return cls(*_PACKED.unpack(packed))

    @classmethod
    def unpack_all(cls, packed: bytes) -> "list[Signature]":
        """Read several, joined."""
        return [cls(*fields) for fields in _PACKED.iter_unpack(packed)]

    def pack(self) -> bytes:
        return _PACKED.pack(*self)

    def same_file(self, other: "Signature") -> bool:
        """Tell whether a file of ours is unchanged: links, modes and renames only move its ctime."""
        return (self.size, self.mtime, self.inode) == (other.size, other.mtime, other.inode)


def _signed(number: int) -> int:
    """Return a number of 64 bits as SQLite keeps it, with a sign: some inodes of overlayfs need all."""
    return number if 0 <= number < 2**63 else (number + 2**63) % 2**64 - 2**63


class ManyFiles(Protocol):
    """Several files that read and write as one (`folders.py`)."""

    def read_at(self, view: memoryview, offset: int, /) -> int: ...
    def write_at(self, view: memoryview, offset: int, /) -> None: ...
    def sync(self, *, names: bool) -> None: ...
    def close(self) -> None: ...


AnyFile = int | ManyFiles  # a descriptor, or what stands for several
F = TypeVar("F", bound=AnyFile, covariant=True)


class Handle(Generic[F]):
    """An open descriptor that several threads read; it is closed when the last one is done."""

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


def trouble(problem: OSError, doing: str) -> StoreError:
    """Return the one line to tell for a disk that refuses."""
    match problem.errno:
        case errno.ENOSPC:
            return NoRoom(f"{doing}: the disk is full; free some space, it is tried again")
        case errno.EDQUOT:
            return NoRoom(f"{doing}: the quota is used up; free some space or raise it, it is tried again")
        case errno.EROFS:
            return StoreError(f"{doing}: the file system is read-only; mount it writable")
        case errno.EIO:
            return StoreError(f"{doing}: the disk reports an I/O error; look at the kernel log")
        case errno.EFBIG:
            return StoreError(f"{doing}: the file is larger than this disk or ulimit -f allows")
        case errno.EACCES | errno.EPERM:
            return StoreError(f"{doing}: permission denied; look at its owner and mode")
        case errno.EMFILE | errno.ENFILE:
            return StoreError(f"{doing}: too many open files; raise ulimit -n")
        case errno.ESTALE:
            return StoreError(f"{doing}: the file server has replaced it; look at the mount")
    return StoreError(f"{doing}: {problem.strerror or problem}")


def read_at(fd: AnyFile, view: memoryview, offset: int) -> int:
    """Fill `view` from `offset`; return how many bytes there were, fewer only at the end of the file."""
    if not isinstance(fd, int):
        return fd.read_at(view, offset)
    filled = 0
    while filled < len(view):
        got = _read_into(fd, view[filled:], offset + filled)
        if not got:
            break
        filled += got
    return filled


def _read_into(fd: int, view: memoryview, offset: int) -> int:
    if hasattr(os, "preadv"):
        return os.preadv(fd, [view], offset)
    found = os.pread(fd, len(view), offset)  # older versions of macOS
    view[: len(found)] = found
    return len(found)


def write_at(fd: AnyFile, view: memoryview, offset: int) -> None:
    """Write all of `view` at `offset`."""
    if not isinstance(fd, int):
        fd.write_at(view, offset)
        return
    while view:
        written = os.pwrite(fd, view[:_WRITE_BYTES], offset)
        view = view[written:]
        offset += written


def write_changed(fd: int, view: memoryview, offset: int, old: bytes | None = None) -> None:
    """Write only those blocks of `view` that differ from what lies at `offset`: `old`, if that was read."""
    same = (os.pread(fd, len(view), offset) if old is None else old).startswith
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
    """Yield (start, end) of what was written to a file; all of it where the file system knows no holes."""
    at = 0
    while at < size:
        try:
            start = os.lseek(fd, at, os.SEEK_DATA)
            end = os.lseek(fd, start, os.SEEK_HOLE)
        except AttributeError:
            start, end = at, size
        except OSError as problem:
            if problem.errno == errno.ENXIO:  # nothing but a hole until the end
                return
            start, end = at, size
        yield start, min(end, size)
        at = end


def prefetch(fd: AnyFile, indices: Sequence[int], chunk_size: int) -> None:
    """Have the kernel read scattered chunks at the same time, if they are few; it waits for none of them."""
    if isinstance(fd, int) and hasattr(os, "posix_fadvise") and len(indices) * chunk_size <= _MOST_PREFETCHED:
        with contextlib.suppress(OSError):
            for index in indices:
                os.posix_fadvise(fd, index * chunk_size, chunk_size, os.POSIX_FADV_WILLNEED)


def begin_to_write(fd: int) -> None:
    """Have the kernel begin to bring a file's bytes to the disk, where it can; it waits for nothing.

    Source: sync_file_range(2).
    """
    if _sync_file_range is not None:
        _sync_file_range(fd, ctypes.c_int64(0), ctypes.c_int64(0), ctypes.c_uint(_SYNC_FILE_RANGE_WRITE))


def is_open_here_alone(fd: int) -> bool:
    """Tell whether surely no other descriptor, and no mapping of memory, leads to this open file.

    Linux gives a write lease only then. It is let go at once: somebody who opened the file meanwhile had
    to wait for us, and a harmless signal told us so, where the usual one would end this process.
    Source: fcntl(2), "Leases".
    """
    if _file_system(fd) not in _KNOWS_ITS_READERS:
        return False
    try:
        fcntl.fcntl(fd, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_WRLCK)
        fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    except (AttributeError, OSError):  # not on Linux; somebody has it open, or it is another user's
        return False
    return True


def exchange(one: Path, other: Path) -> bool:
    """Swap two paths atomically; return False where that is not supported. Source: renameat2(2)."""
    if _renameat2 is None:
        return False
    return not _renameat2(_AT_FDCWD, os.fsencode(one), _AT_FDCWD, os.fsencode(other), _RENAME_EXCHANGE)


def is_known_who_reads(fd: int) -> bool:
    """Tell whether `is_open_here_alone` can say so of files where this one lies."""
    return hasattr(fcntl, "F_SETLEASE") and _file_system(fd) in _KNOWS_ITS_READERS


def _file_system(fd: int) -> int:
    """Return the number by which Linux knows the kind of a file's file system, 0 if it does not tell."""
    found = ctypes.create_string_buffer(256)  # `struct statfs` has 120 bytes
    if _fstatfs is None or _fstatfs(fd, found):
        return 0
    return int(ctypes.c_long.from_buffer(found).value)


def copy_range(source: AnyFile, source_offset: int, length: int, target: AnyFile, target_offset: int) -> None:
    """Copy as much as there is; the kernel does it, or shares the blocks, where it can. Raises `OSError`."""
    by_kernel = getattr(os, "copy_file_range", None)  # Linux only
    while length and by_kernel is not None and isinstance(source, int) and isinstance(target, int):
        try:
            count = by_kernel(source, target, length, source_offset, target_offset)
        except OSError as problem:
            if problem.errno not in _NOT_BY_KERNEL:
                raise
            break
        if not count:
            return
        source_offset, target_offset, length = source_offset + count, target_offset + count, length - count
    buffer = memoryview(bytearray(min(length, 1 << 20)))
    while length:
        piece = buffer[: min(length, len(buffer))]
        count = read_at(source, piece, source_offset)
        write_at(target, piece[:count], target_offset)
        if count < len(piece):
            return
        source_offset, target_offset, length = source_offset + count, target_offset + count, length - count


def clone(source: int, target: int) -> bool:
    """Make the empty file `target` share all bytes of `source`; False where the file system cannot."""
    try:
        fcntl.ioctl(target, _FICLONE, source)
    except OSError as problem:
        if problem.errno in (errno.ENOSPC, errno.EDQUOT, errno.EIO):
            raise
        return False
    return True


def set_room_aside(fd: int, length: int) -> None:
    """Make an empty file `length` bytes long, its blocks its own already where the file system can.

    Writing into such a file takes a third less of the processor: no block is looked for with each page.
    Raises `OSError` when there is no room.
    """
    if _fallocate is None:
        os.ftruncate(fd, length)
        return
    # Not `os.posix_fallocate`: where the file system cannot, it writes to every block.
    if length and _fallocate(fd, 0, ctypes.c_int64(0), ctypes.c_int64(length)):
        problem = ctypes.get_errno()
        if problem in (errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.EFBIG):
            os.ftruncate(fd, 0)  # ext4 keeps what it found until then: all that was free
            raise OSError(problem, os.strerror(problem))
        os.ftruncate(fd, length)


def set_mtime(file: int | str | Path, modified_ns: int) -> None:
    """Set a file's modification time, if that is known (not 0) and the file system allows it."""
    if modified_ns:
        with contextlib.suppress(OSError):
            os.utime(file, ns=(time.time_ns(), modified_ns))


def rename_into(folder: int, name: str, path: Path) -> None:
    """Give a whole and synced file its name in an open folder, also where that is another file system."""
    try:
        os.rename(path, name, dst_dir_fd=folder)
    except OSError as problem:
        if problem.errno != errno.EXDEV:
            raise
        _copy_into(folder, name, path)


def _copy_into(folder: int, name: str, path: Path) -> None:
    # The copy of one file always has the same name: after a crash the next attempt writes over it.
    copy = f".{path.name}"
    flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC
    try:
        with path.open("rb") as source, os.fdopen(os.open(copy, flags, 0o666, dir_fd=folder), "wb") as target:
            copy_range(source.fileno(), 0, os.fstat(source.fileno()).st_size, target.fileno(), 0)
            set_mtime(target.fileno(), os.fstat(source.fileno()).st_mtime_ns)
            os.fsync(target.fileno())
        os.rename(copy, name, src_dir_fd=folder, dst_dir_fd=folder)
    except OSError:
        with contextlib.suppress(OSError):
            os.unlink(copy, dir_fd=folder)
        raise
    path.unlink()


def sync_folder(folder: Path | int) -> None:
    """Make names in `folder` (a path or a descriptor) survive a power cut."""
    if isinstance(folder, int):
        os.fsync(folder)
        return
    fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def free_bytes(folder: Path) -> int:
    """Return how many bytes we may still write below `folder`."""
    room = os.statvfs(folder)
    return room.f_bavail * room.f_frsize


def disk_use(folder: Path) -> DiskUse | None:
    """Return how full the disk below `folder` is; None if it does not tell."""
    try:
        room = os.statvfs(folder)
    except OSError:
        return None
    # What root alone may write counts neither as used nor as free, as `df` shows it.
    return DiskUse((room.f_blocks - room.f_bfree) * room.f_frsize, room.f_bavail * room.f_frsize)


def remove(path: Path) -> None:
    """Delete a file of ours if it is there."""
    with contextlib.suppress(FileNotFoundError):
        path.unlink()


# --- files that may lie in one folder only ----------------------------------------------------
#
# Links inside a shared folder are followed, links out of it never. To look where a link leads and then to
# open it leaves a moment in which it can be turned; so the way that was found is walked again from the
# folder, and no link is followed on it. What comes out of that walk lies inside, or there is no such way.

_FOLDER = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC


def open_inside(top: Path, path: Path, flags: int) -> int:
    """Open what `path` leads to; raises `ArtifactRefused` if that is not below `top`, else as `os.open`."""
    # As a rule no link is on the way, and nothing need be resolved.
    below = path.parts[len(top.parts) :]
    if below and ".." not in below and path.parts[: len(top.parts)] == top.parts:
        with contextlib.suppress(OSError), _walk(top, below[:-1]) as folder:
            return os.open(below[-1], flags | os.O_NOFOLLOW, dir_fd=folder)
    with _parent(top, path) as (folder, name, _):
        return os.open(name, flags | os.O_NOFOLLOW, dir_fd=folder)


def place_inside(top: Path, path: Path) -> tuple[Path, int, int]:
    """Return path without links, device and inode of what is not to be opened; raises as `open_inside`."""
    with _parent(top, path) as (folder, name, real):
        found = os.stat(name, dir_fd=folder, follow_symlinks=False)
        return real, found.st_dev, found.st_ino


@contextmanager
def _parent(top: Path, path: Path) -> Iterator[tuple[int, str, Path]]:
    """Give the folder that `path` leads to, open, the name in it, and the whole path without links."""
    try:
        top = top.resolve(strict=True)
        real = path.resolve(strict=True)
    except RuntimeError as problem:  # links in a circle
        raise ArtifactRefused(f"{path} leads nowhere: {problem}") from None
    if not real.is_relative_to(top) or real == top:
        raise ArtifactRefused(f"{path} leads out of the shared folder {top}: it is not published")
    *folders, name = real.relative_to(top).parts
    with _walk(top, folders) as fd:
        yield fd, name, real


@contextmanager
def _walk(top: Path, folders: Iterable[str]) -> Iterator[int]:
    """Give a folder below `top`, open; raises `OSError` where a link is on the way."""
    fd = os.open(top, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        for folder in folders:
            inner = os.open(folder, _FOLDER, dir_fd=fd)
            os.close(fd)
            fd = inner
        yield fd
    finally:
        os.close(fd)


# --- many files in step -----------------------------------------------------------------------
#
# Do the same work for several files in step, so that they share what is dear: syncs and commits.
#
# The work for one file is a generator that yields where it is about to wait for the disk. All of them are
# brought to that point first; then the first one's sync or commit does for the others.

T = TypeVar("T")
Steps = Generator[None, None, T]


def in_step(works: Iterable[Steps[T]]) -> list[T | Exception]:
    """Return what each returned or raised: one that fails takes no other with it."""
    running = dict(enumerate(works))
    results: dict[int, T | Exception] = {}
    while running:
        for place, work in list(running.items()):
            try:
                next(work)
            except Exception as end:
                results[place] = end.value if isinstance(end, StopIteration) else end
                del running[place]
    return [results[place] for place in range(len(results))]


def only(results: list[T | Exception]) -> T:
    """Return the result of a batch of one, or raise its error."""
    [result] = results
    if isinstance(result, Exception):
        raise result
    return result
