"""The system calls of macOS that Python lacks. Source: its clonefile(2), fcntl(2) and statfs(2)."""

import ctypes
import fcntl
import os
import stat
import struct
from pathlib import Path
from typing import Final

from ringgossip._base.descriptors import open_fd

_libc = ctypes.CDLL(None, use_errno=True)
_AT_FDCWD: Final = -2
_F_GETPATH: Final = 50
_MAX_PATH: Final = 1024
_STATFS: Final = struct.Struct("IiQQQ")  # f_bsize, f_iosize, f_blocks, f_bfree, f_bavail
_STATFS_BYTES: Final = 4096  # The structure has 2,168.


def clone(source: int, target: int) -> int:
    """Make the empty file `target` a clone of `source`; return 0, or else the errno. Raises `OSError`.

    The call creates its file, so the empty one is replaced, under its path and under its descriptor.
    """
    path = Path(os.fsdecode(fcntl.fcntl(target, _F_GETPATH, bytes(_MAX_PATH)).partition(b"\0")[0]))
    mode = stat.S_IMODE(os.fstat(target).st_mode)
    path.unlink()
    failure = ctypes.get_errno() if _libc.fclonefileat(source, _AT_FDCWD, os.fsencode(path), 0) else 0
    if not failure:  # A clone has the mode and the times of its source.
        path.chmod(mode | stat.S_IWUSR)
        os.utime(path)
    with open_fd(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, mode) as fd:
        os.dup2(fd, target, inheritable=False)
    return failure


def disk_blocks(path: Path) -> tuple[int, int, int, int]:
    """Return the block size, and the total, free and available blocks. `statvfs` has 32 bits for each."""
    call = getattr(_libc, "statfs$INODE64", None) or _libc.statfs  # Intel's plain name is the 32-bit call.
    found = ctypes.create_string_buffer(_STATFS_BYTES)
    if call(os.fsencode(path), found):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), str(path))
    size, _, total, free, available = _STATFS.unpack_from(found)
    return size, total, free, available
