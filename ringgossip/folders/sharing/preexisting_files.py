"""Find the files whose age is unknown, because they were put into a folder before any peer watched it.

`scp` and `git clone` give an old model a new time, so a new trainer cannot tell it from a new save. An
extended attribute of the folder says since when it is watched. Without attributes, all times are trusted.
"""

import ctypes
import os
import struct
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

_XATTR: Final = "user.ringgossip.since"
_SAME_MOMENT: Final = 10**9  # nanoseconds between a file's last write and its rename
_AT_FDCWD: Final = -100
_STATX_BTIME: Final = 0x800
_STATX: Final = struct.Struct("=I76xqI164x")  # `stx_mask` and `stx_btime`; see statx(2)


def undated(folder: Path, names: Iterable[str]) -> set[str]:
    """Return the names that predate the first call for this folder, and brought no time along. Blocks."""
    since = _watched_since(folder)
    found = set()
    for name in names:
        with suppress(OSError):
            if (folder / name).stat().st_mtime_ns <= since and was_written_here(folder / name):
                found.add(name)
    return found


def was_written_here(path: Path) -> bool:
    """Return whether a file has not brought its mtime along. `chown` and `mv` change only its ctime."""
    state = path.stat()
    if abs(state.st_ctime_ns - state.st_mtime_ns) < _SAME_MOMENT:
        return True
    return 0 < created_ns(path) <= state.st_mtime_ns <= state.st_ctime_ns


def created_ns(path: Path) -> int:
    """Return a file's birth time; 0 if the system does not report it."""
    statx = getattr(ctypes.CDLL(None), "statx", None)
    buffer = ctypes.create_string_buffer(_STATX.size)
    if statx is None or statx(_AT_FDCWD, os.fsencode(path), 0, _STATX_BTIME, buffer):
        return 0
    mask, seconds, nanoseconds = _STATX.unpack(buffer.raw)
    return int(seconds * 10**9 + nanoseconds) if mask & _STATX_BTIME else 0


def _watched_since(folder: Path) -> int:
    with suppress(OSError, AttributeError, ValueError):  # macOS has no `listxattr`.
        if _XATTR not in os.listxattr(folder):
            os.setxattr(folder, _XATTR, b"0")  # This sets the ctime, by the file system's own clock.
            os.setxattr(folder, _XATTR, b"%d" % folder.stat().st_ctime_ns)
        return int(os.getxattr(folder, _XATTR))
    return 0
