"""Remove Linux-only features from Python and add F_FULLFSYNC, so that tests take the code paths of macOS.

    PYTHONPATH=tests/portable python -m pytest tests/storage

Python imports `sitecustomize` at startup, so this also applies to every process that tests start.
Differences that cannot be emulated this way (struct layouts, units) have their own tests.
Source: "Availability" in the documentation of Python's `os` and `socket`.
"""

import ctypes
import errno
import fcntl
import os
import socket
import sys
from pathlib import Path
from typing import Any

LINUX_ONLY = {
    os: "copy_file_range fdatasync posix_fadvise posix_fallocate preadv pidfd_open memfd_create "
    "sched_getaffinity",
    socket: "SO_PEERCRED TCP_USER_TIMEOUT TCP_KEEPIDLE TCP_NOTSENT_LOWAT",
}
FICLONE = 0x40049409
F_FULLFSYNC = 51
OURS = str(Path(__file__).parents[2] / "ringgossip")


def hide_proc(event: str, arguments: tuple[Any, ...]) -> None:
    """Hide /proc from ringgossip's modules only; pytest and other libraries may still read it."""
    if event in ("open", "os.listdir", "os.scandir") and str(arguments[0]).startswith("/proc"):
        frame = sys._getframe()
        while frame is not None:
            if frame.f_code.co_filename.startswith(OURS):
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(arguments[0]))
            frame = frame.f_back  # type: ignore[assignment]


def ioctl(fd: Any, request: int, *arguments: Any, original: Any = fcntl.ioctl) -> Any:
    """Emulate `fcntl.ioctl` on a kernel without FICLONE."""
    if request == FICLONE:
        raise OSError(errno.ENOTTY, os.strerror(errno.ENOTTY))
    return original(fd, request, *arguments)


def control(fd: Any, command: int, *arguments: Any, original: Any = fcntl.fcntl, sync: Any = os.fsync) -> Any:
    """Emulate `fcntl.fcntl` with the F_FULLFSYNC of macOS."""
    return sync(fd) or 0 if command == F_FULLFSYNC else original(fd, command, *arguments)


class Library(ctypes.CDLL):
    """A C library without `fallocate`."""

    def __getattr__(self, name: str) -> Any:
        if name == "fallocate":
            raise AttributeError(name)
        return super().__getattr__(name)


for name in ("F_SETLEASE", "F_GETLEASE"):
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
sys.addaudithook(hide_proc)
