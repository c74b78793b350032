"""Replace the features of Linux in Python by those of macOS, so that tests take its code paths.

    PYTHONPATH=tests/portable python -m pytest tests/storage

Python imports `sitecustomize` at startup, so this also applies to every process that tests start.
Only ringgossip's modules see `sys.platform` change, because trio still has to use epoll.
Source: "Availability" in the documentation of Python's `os` and `socket`.
"""

import ctypes
import errno
import fcntl
import os
import socket
import struct
import sys
import traceback
from pathlib import Path
from types import ModuleType
from typing import Any

LINUX_ONLY = {
    os: "copy_file_range fdatasync posix_fadvise posix_fallocate preadv pidfd_open memfd_create "
    "sched_getaffinity getxattr setxattr listxattr removexattr O_PATH",
    socket: "SO_PEERCRED TCP_USER_TIMEOUT TCP_KEEPIDLE TCP_NOTSENT_LOWAT",
}
FICLONE = 0x40049409
F_GETPATH, F_FULLFSYNC = 50, 51
MAC_LOCK, LINUX_LOCK = struct.Struct("qqihh"), struct.Struct("hhqqi4x")
READLINK = os.readlink  # It still sees /proc.
OURS = str(Path(__file__).parents[2] / "ringgossip")


def is_our_call() -> bool:
    return str(sys._getframe(2).f_globals.get("__package__")).startswith("ringgossip")


def is_hidden(path: object) -> bool:
    """Hide /proc from ringgossip's modules only; pytest and other libraries may still read it."""
    if not isinstance(path, str | bytes | os.PathLike) or not f"{os.fsdecode(path)}/".startswith("/proc/"):
        return False
    return any(
        frame.f_code.co_filename.startswith(OURS) for frame, _ in traceback.walk_stack(sys._getframe())
    )


def require_visible(path: object) -> None:
    if is_hidden(path):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(path))


def hide_proc(event: str, arguments: tuple[Any, ...]) -> None:
    if event in ("open", "os.listdir", "os.scandir"):
        require_visible(arguments[0])


def hide_proc_from(name: str) -> None:
    """Wrap a function of `os` that raises no audit event. `Path.is_dir` and `exists` call these."""
    original = getattr(os, name)

    def call(path: Any, *arguments: Any, **keywords: Any) -> Any:
        require_visible(path)
        return original(path, *arguments, **keywords)

    setattr(os, name, call)
    for functions in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
        if original in functions:
            functions.add(call)


def ioctl(fd: Any, request: int, *arguments: Any, original: Any = fcntl.ioctl) -> Any:
    """Emulate `fcntl.ioctl` on a kernel without FICLONE."""
    if request == FICLONE:
        raise OSError(errno.ENOTTY, os.strerror(errno.ENOTTY))
    return original(fd, request, *arguments)


def control(fd: Any, command: int, *arguments: Any, original: Any = fcntl.fcntl, sync: Any = os.fsync) -> Any:
    """Emulate `fcntl.fcntl` with the commands and the `struct flock` of macOS."""
    if command == F_GETPATH:
        return os.fsencode(READLINK(f"/proc/self/fd/{fd}"))
    if command == fcntl.F_GETLK and is_our_call():
        start, length, process, kind, whence = MAC_LOCK.unpack(*arguments)
        found = original(fd, command, LINUX_LOCK.pack(kind, whence, start, length, process))
        kind, whence, start, length, process = LINUX_LOCK.unpack(found)
        return MAC_LOCK.pack(start, length, process, kind, whence)
    return sync(fd) or 0 if command == F_FULLFSYNC else original(fd, command, *arguments)


class Library(ctypes.CDLL):
    """The C library of macOS. Its disks clone files only while APFS is set in the environment."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith(("fallocate", "inotify_", "sync_file_range", "syncfs", "renameat2")):
            raise AttributeError(name)
        return super().__getattr__(name)

    def fclonefileat(self, source: int, folder: int, path: bytes, flags: int) -> int:
        if not os.environ.get("APFS"):
            ctypes.set_errno(errno.ENOTSUP)
            return -1
        with Path(os.fsdecode(path)).open("xb") as clone:
            clone.write(os.pread(source, os.fstat(source).st_size, 0))
            os.fchmod(clone.fileno(), os.fstat(source).st_mode)
        return 0

    def statfs(self, path: bytes, buffer: Any) -> int:
        found = os.statvfs(Path(os.fsdecode(path)))
        struct.pack_into("IiQQQ", buffer, 0, found.f_frsize, 0, found.f_blocks, found.f_bfree, found.f_bavail)
        return 0


class System(ModuleType):
    def __getattribute__(self, name: str) -> Any:
        return "darwin" if name == "platform" and is_our_call() else super().__getattribute__(name)


def sendmsg(sock: socket.socket, buffers: Any, extra: Any = (), flags: int = 0, *address: Any) -> int:
    """Block despite MSG_DONTWAIT."""
    return socket.SocketType.sendmsg(sock, buffers, extra, flags & ~socket.MSG_DONTWAIT, *address)


for name in ("F_SETLEASE", "F_GETLEASE", "F_OFD_SETLK"):
    if hasattr(fcntl, name):
        delattr(fcntl, name)
for module, names in LINUX_ONLY.items():
    for name in names.split():
        if hasattr(module, name):
            delattr(module, name)
            module.__all__.remove(name)
fcntl.ioctl = ioctl  # type: ignore[assignment]
fcntl.F_FULLFSYNC, fcntl.fcntl = F_FULLFSYNC, control  # type: ignore[attr-defined, assignment]
ctypes.CDLL = Library  # type: ignore[misc]
socket.socket.sendmsg = sendmsg
sys.__class__ = System
sys.addaudithook(hide_proc)
for name in ("stat", "lstat", "readlink"):
    hide_proc_from(name)
