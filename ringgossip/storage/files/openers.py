"""Detect whether another process has a file open or memory-mapped, before the file is overwritten.

On a local file system a write lease answers this (fcntl(2), "Leases"). On overlayfs a lease sees descriptors
but not mappings, so we also search `/proc/*/maps` (proc_pid_maps(5)). That shows only the processes of our
own PID namespace, which are the ones that use a container's root disk. Docker lets not even root read the
mappings of another user. That makes the answer "unknown", except for a database: SQLite keeps a descriptor
of each file that it maps, so the lease sees it. Network and FUSE mounts can have readers that our kernel does
not know, so the answer there is "unknown", except in a private folder (`private_folders.py`).
"""

import contextlib
import ctypes
import errno
import fcntl
import mmap
import os
import signal
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from ringgossip._base.descriptors import open_fd
from ringgossip._base.signature import Signature
from ringgossip.storage.files.private_folders import private_folder_of

_fstatfs = getattr(ctypes.CDLL(None), "fstatfs", None) if sys.platform == "linux" else None
# statfs(2) types of overlayfs, and of ext2 to ext4, XFS, Btrfs, tmpfs and F2FS.
_OVERLAY: Final = 0x794C7630
_LOCAL: Final = (_OVERLAY, 0xEF53, 0x58465342, 0x9123683E, 0x01021994, 0xF2F52010)
_ZFS: Final = 0x2FC12FC1
_NFS: Final = 0x6969
_FUSE: Final = 0x65735546
_NFS_AND_FUSE: Final = (_NFS, _FUSE)
_SQLITE: Final = b"SQLite format 3\0"
_PROC = Path("/proc")
_POLL_SECONDS: Final = 0.01
_MAX_LISTINGS: Final = 10  # of /proc, while new processes keep appearing


def is_in_use(fd: int) -> bool | None:
    """Return whether another descriptor or a mapping refers to this file; None if that is unknown."""
    if not has_leases(fd):
        return None
    try:
        # The lease comes first: a reader can turn a descriptor into a mapping, but not the reverse.
        return refuses_lease(fd, fcntl.F_WRLCK) or _has_unseen_mapping(fd)
    except OSError:  # The file, or one of the processes, belongs to another user.
        return None


def is_sole_opener(fd: int) -> bool:
    """Return True only if it is certain that no other descriptor or mapping refers to this file."""
    return is_in_use(fd) is False


def has_opener(path: Path) -> bool | None:
    """Like `is_in_use`, for a file that we do not have open."""
    with contextlib.suppress(OSError), open_fd(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC) as fd:
        return is_in_use(fd)
    return None


def has_writer(path: Path) -> bool | None:
    """Return whether a process has this file open for writing; None if that is unknown."""
    # It may belong to another user.
    with contextlib.suppress(OSError), open_fd(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC) as fd:
        if not has_leases(fd):
            return None
        if refuses_lease(fd, fcntl.F_RDLCK):
            return True
        # Callers take a closed file for finished. A volume's coarse times could still hide its next save.
        return False if is_local(fd) or Signature.of(os.fstat(fd)).is_settled(time.time_ns()) else None
    return None


def is_open_for_writing(fd: int) -> bool:
    """Like `has_writer`, for a file that is open, on a disk that `has_leases`. False if that is unknown."""
    try:
        return refuses_lease(fd, fcntl.F_RDLCK)
    except OSError:  # It belongs to another user.
        return False


def why_readers_are_unknown(folder: Path) -> str:
    """Return why `is_in_use` has no answer for the databases in `folder`, or "" if it has one."""
    with open_fd(folder, os.O_RDONLY | os.O_CLOEXEC) as fd:
        return "" if has_leases(fd) else "this file system does not report which files are open"


# --- leases ---------------------------------------------------------------------------------------


def has_leases(fd: int) -> bool:
    """Return whether a lease on this file accounts for every open descriptor."""
    if is_local(fd):
        return hasattr(fcntl, "F_SETLEASE")
    folder = private_folder_of(fd)
    return folder is not None and folder.has_leases


def has_private_events(fd: int) -> bool:
    """Return whether this file is on a volume, and inotify reports all writes to it nevertheless."""
    folder = private_folder_of(fd)
    return folder is not None and folder.has_events


def is_on_volume(folder: Path) -> bool:
    """Return whether a folder is on a file system of Linux that other machines may have mounted."""
    with contextlib.suppress(OSError), open_fd(folder, os.O_RDONLY | os.O_CLOEXEC) as fd:
        return hasattr(fcntl, "F_SETLEASE") and _file_system(fd) not in (0, _ZFS, *_LOCAL)
    return False


def may_become_private(folder: Path) -> bool:
    """Return whether a folder is on a volume, and `disk: {private: true}` does not cover it."""
    with contextlib.suppress(OSError), open_fd(folder, os.O_RDONLY | os.O_CLOEXEC) as fd:
        return is_on_volume(folder) and private_folder_of(fd) is None
    return False


def is_local(fd: int) -> bool:
    """Return whether this file is known to be on a local file system of Linux."""
    return _file_system(fd) in _LOCAL


def is_on_local_disk(folder: Path) -> bool:
    """Return whether a folder is known to be on a disk of this machine."""
    with contextlib.suppress(OSError), open_fd(folder, os.O_RDONLY | os.O_CLOEXEC) as fd:
        return is_local(fd) or is_zfs(fd)
    return False


def is_nfs(fd: int) -> bool:
    return _file_system(fd) == _NFS


def is_fuse(fd: int) -> bool:
    return _file_system(fd) == _FUSE


def is_zfs(fd: int) -> bool:
    return _file_system(fd) == _ZFS


def hides_open_files(folder: Path) -> bool:
    """Return whether a file that is deleted here while it is open may stay, under a name like `.nfs0001`."""
    with contextlib.suppress(OSError), open_fd(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC) as fd:
        return _file_system(fd) in _NFS_AND_FUSE
    return False


def hold_off_writers(path: Path) -> int | None:
    """Return a descriptor with a read lease; None if the file has a writer, or its disk has no leases.

    Until `admit_writers`, a process that opens the file for writing blocks, for at most 45 seconds.
    Raises `OSError` if the file cannot be opened.
    """
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW)
    with contextlib.suppress(OSError):
        if has_leases(fd):
            fcntl.fcntl(fd, fcntl.F_SETSIG, signal.SIGURG)  # The default signal would terminate this process.
            fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_RDLCK)
            return fd
    os.close(fd)
    return None


def admit_writers(fd: int) -> None:
    """Undo `hold_off_writers`. Closing would not end the lease while a forked child has the descriptor."""
    with contextlib.suppress(OSError):  # It has expired.
        fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    os.close(fd)


def has_waiting_writer(fd: int) -> bool:
    """Return whether a process waits for the lease of `hold_off_writers`, or has broken it."""
    return fcntl.fcntl(fd, fcntl.F_GETLEASE) != fcntl.F_RDLCK


def refuses_lease(fd: int, kind: int) -> bool:
    """Take and release a lease; return whether an opener prevented that. Raises `OSError` otherwise.

    A process that opens the file in between blocks briefly, and the kernel signals us. We select the harmless
    SIGURG, because the default signal would terminate this process.
    """
    if not _take_lease(fd, kind):
        return True
    fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    return False


@contextlib.contextmanager
def write_lease(fd: int, seconds: float, close_ours: Callable[[], None]) -> Iterator[bool | None]:
    """Wait up to `seconds` to be the file's only user; yield whether we are, or None if that is unknown.

    Until the block ends, a process that opens the file waits, for at most /proc/sys/fs/lease-break-time. One
    that opens it with `O_NONBLOCK`, as GNU tar does, fails with `EWOULDBLOCK` instead, and has to try again.
    """
    deadline, is_alone = time.monotonic() + seconds, None
    try:
        with contextlib.suppress(OSError):
            close_ours()
            while not (taken := _take_lease(fd, fcntl.F_WRLCK)) and time.monotonic() < deadline:
                time.sleep(_POLL_SECONDS)
                close_ours()
            is_alone = taken and not _has_unseen_mapping(fd)
        yield is_alone
    finally:
        with contextlib.suppress(OSError):  # It was refused, or has expired.
            fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_UNLCK)


def _take_lease(fd: int, kind: int) -> bool:
    try:
        fcntl.fcntl(fd, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(fd, fcntl.F_SETLEASE, kind)
    except BlockingIOError:
        return False
    return True


def _file_system(fd: int) -> int:
    """Return the statfs(2) type of the file's file system, or 0 if it is unavailable."""
    found = ctypes.create_string_buffer(256)  # `struct statfs` has 120 bytes
    if _fstatfs is None or _fstatfs(fd, found):
        return 0
    return int(ctypes.c_long.from_buffer(found).value)


# --- mappings -------------------------------------------------------------------------------------


def _has_unseen_mapping(fd: int) -> bool:
    """Return whether the file has a mapping that a lease does not account for."""
    file_system = _file_system(fd)
    # Like overlayfs, FUSE may pass a mapping through to an underlying file.
    if file_system not in (_OVERLAY, _FUSE) or not os.fstat(fd).st_size:
        return False
    is_database = os.pread(fd, len(_SQLITE), 0) == _SQLITE
    if is_database and file_system == _FUSE:
        return False
    name = _name_in_maps(fd)
    return any(name in maps for maps in _all_maps(fd, may_skip=is_database))


def _name_in_maps(fd: int) -> bytes:
    """Return the device and inode fields by which `maps` names this file.

    Depending on the kernel they belong to the overlay or to the underlying file, so we map the file and look.
    The mapping is never accessed, so truncating the file cannot cause SIGBUS.
    """
    with mmap.mmap(fd, 1, access=mmap.ACCESS_COPY) as mapping:
        address = ctypes.addressof(ctypes.c_char.from_buffer(mapping))
        for line in (_PROC / "self/maps").read_bytes().splitlines():
            span, _, _, device, inode = line.split()[:5]
            start, end = (int(bound, 16) for bound in span.split(b"-"))
            if start <= address < end:
                return b" %s %s " % (device, inode)
    raise OSError(errno.ENOENT, "our own mapping is not listed")


def _all_maps(fd: int, *, may_skip: bool) -> Iterator[bytes]:
    """Yield the `maps` of the processes that can reach this file.

    Raises `OSError` if one may be missing, unless the caller `may_skip` some.
    """
    mounts = (_PROC / "self/mounts").read_bytes().splitlines()
    hides_processes = any(b" /proc proc " in line and b"hidepid=" in line for line in mounts)
    if hides_processes and os.geteuid() and not may_skip:
        raise OSError(errno.EACCES, "mounted with hidepid", str(_PROC))
    seen: set[Path] = set()
    # A reader may fork and exit during the scan, so list again until no process is new.
    for _ in range(_MAX_LISTINGS):
        new = set(_PROC.glob("[0-9]*")) - seen
        if not new:
            return
        seen |= new
        for process in new:
            try:
                yield _maps_of(process)
            except PermissionError:
                # Processes of the host, or of the pod's other containers, have no path to our root disk.
                if not may_skip and _has_mounted(process, fd):
                    raise
    if not may_skip:
        raise OSError(errno.EAGAIN, "processes start too often", str(_PROC))


def _has_mounted(process: Path, fd: int) -> bool:
    """Return whether the file system of `fd` is mounted in the namespace of `process`."""

    def devices(of: Path) -> dict[bytes, bytes]:
        mounts = (line.split() for line in _read_unless_gone(of / "mountinfo").splitlines())
        return {fields[0]: fields[2] for fields in mounts}

    fields = (_PROC / f"self/fdinfo/{fd}").read_bytes().split()
    ours = devices(_PROC / "self").get(fields[fields.index(b"mnt_id:") + 1])
    return ours is None or ours in devices(process).values()


def _maps_of(process: Path) -> bytes:
    """Return the mappings of a process; nothing if it has exited."""
    try:
        # Once the main thread has exited, only the other threads show the mappings.
        for thread in (process / "task").iterdir():
            if maps := _read_unless_gone(thread / "maps"):
                return maps
    except FileNotFoundError, ProcessLookupError:
        pass
    return b""


def _read_unless_gone(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except FileNotFoundError, ProcessLookupError:
        return b""
