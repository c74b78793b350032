"""The system calls of inotify(7), which Python lacks."""

import ctypes
import errno
import os
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Final

MODIFY: Final = 0x2
ATTRIB: Final = 0x4
CLOSE_WRITE: Final = 0x8
CLOSE_NOWRITE: Final = 0x10
OPEN: Final = 0x20
MOVED_FROM: Final = 0x40
MOVED_TO: Final = 0x80
MOVED: Final = MOVED_FROM | MOVED_TO
CREATE: Final = 0x100
DELETE: Final = 0x200
REMOVED: Final = DELETE | MOVED  # The name no longer has the file that it had.
MOVE_SELF: Final = 0x800
OVERFLOW: Final = 0x4000
IGNORED: Final = 0x8000
MASK_ADD: Final = 0x2000_0000
ISDIR: Final = 0x4000_0000

_LIMITS: Final = {
    errno.EMFILE: "the limit fs.inotify.max_user_instances, or that on open files, is reached",
    errno.ENOSPC: "the limit fs.inotify.max_user_watches is reached",
}
_EVENT: Final = struct.Struct("iIII")  # watch descriptor, mask, cookie, length of the name
_libc = ctypes.CDLL(None, use_errno=True)


def open_instance() -> int:
    """Return the non-blocking descriptor of a new instance. Raises `OSError`."""
    if not hasattr(_libc, "inotify_init1"):
        raise OSError(errno.ENOTSUP, "this system has no inotify")
    return _checked(_libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC))


def max_user_watches() -> int:
    """Return how many watches all programs of our user may have together."""
    try:
        return int(Path("/proc/sys/fs/inotify/max_user_watches").read_text())
    except OSError, ValueError:
        return 8192  # the kernel's lowest default


def add_watch(fd: int, path: Path | str, mask: int) -> int:
    """Return the watch descriptor of a path, which is the same for each call. Raises `OSError`."""
    return _checked(_libc.inotify_add_watch(fd, os.fsencode(path), mask))


def remove_watch(fd: int, descriptor: int) -> None:
    """End a watch, unless the kernel has done so."""
    _libc.inotify_rm_watch(fd, descriptor)


def parse_events(data: bytes) -> Iterator[tuple[int, int, bytes]]:
    """Yield the watch descriptor, mask and file name of each event that one read has returned."""
    at = 0
    while at < len(data):
        descriptor, mask, _, length = _EVENT.unpack_from(data, at)
        at += _EVENT.size + length
        yield descriptor, mask, data[at - length : at].rstrip(b"\0")


def _checked(result: int) -> int:
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, _LIMITS.get(code) or os.strerror(code))
    return result
