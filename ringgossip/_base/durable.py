"""Flush files to stable storage.

On macOS `fsync` only hands the data to the drive, which may keep it in a volatile cache. `F_FULLFSYNC` also
flushes that cache. Source: fsync(2) and fcntl(2) of macOS.
"""

import errno
import fcntl
import os
from typing import Final

# Makes SQLite use `F_FULLFSYNC` for commits and checkpoints. It has no effect on other systems.
SQLITE_FULL_SYNC: Final = "PRAGMA fullfsync=ON"

_FULL_SYNC: Final[int | None] = getattr(fcntl, "F_FULLFSYNC", None)
_UNSUPPORTED: Final = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL)


def sync_file(fd: int, *, drive_cache: bool = True) -> None:
    """Return once a file or folder would survive a power failure. Raises `OSError`.

    Of several files on one disk, only the last needs `drive_cache`.
    """
    if _FULL_SYNC is not None and drive_cache:
        try:
            fcntl.fcntl(fd, _FULL_SYNC)
            return
        except OSError as error:
            # Some file systems, such as network mounts, lack it. A retry must not hide any other error.
            if error.errno not in _UNSUPPORTED:
                raise
    os.fsync(fd)


def sync_data(fd: int, *, drive_cache: bool = True) -> None:
    """As `sync_file`, but without the timestamps where the system supports that."""
    if _FULL_SYNC is None and hasattr(os, "fdatasync"):
        os.fdatasync(fd)
    else:
        sync_file(fd, drive_cache=drive_cache)
