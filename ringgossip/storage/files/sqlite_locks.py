"""SQLite's locks, taken from outside SQLite.

On Linux they belong to the open file description (fcntl(2), "Open file description locks"). So they survive
when another thread closes the same file, and any process that shares the descriptor can release them.

Source: SQLite, "File Locking And Concurrency", and "WAL-mode File Format", section 2.3.
"""

import fcntl
import os
import struct
import sys
from typing import Final

# (start, length) in the database file
PENDING: Final = (0x40000000, 1)
SHARED: Final = (0x40000002, 510)
# (start, length) in the `-shm`
CHECKPOINTER: Final = (121, 1)  # held during a checkpoint, also while it waits for readers
NO_CHECKPOINT: Final = (123, 1)  # read lock 0, of a reader that uses only the database file
NO_RESET: Final = ((124, 1), (125, 1), (126, 1), (127, 1))  # read locks 1 to 4, of readers that use the WAL
CONNECTED: Final = (128, 1)  # shared by all connections; the first holds it alone to empty a stale `-shm`

_LINUX_LOCK: Final = struct.Struct("hhqqi4x")
_LOCKF: Final = {
    fcntl.F_RDLCK: fcntl.LOCK_SH | fcntl.LOCK_NB,
    fcntl.F_WRLCK: fcntl.LOCK_EX | fcntl.LOCK_NB,
    fcntl.F_UNLCK: fcntl.LOCK_UN,
}


def try_lock(fd: int, region: tuple[int, int], kind: int = fcntl.F_RDLCK) -> bool:
    """Take a lock without waiting; return whether that succeeded."""
    start, length = region
    try:
        if sys.platform == "linux":
            fcntl.fcntl(fd, fcntl.F_OFD_SETLK, _LINUX_LOCK.pack(kind, os.SEEK_SET, start, length, 0))
        else:
            fcntl.lockf(fd, _LOCKF[kind], length, start)
    except OSError:
        return False
    return True


def unlock(fd: int, region: tuple[int, int] = (0, 0)) -> None:
    """Release a lock; by default, all locks of this descriptor."""
    try_lock(fd, region, fcntl.F_UNLCK)


def lock_owner(fd: int, region: tuple[int, int], kind: int = fcntl.F_RDLCK) -> int | None:
    """Return the pid of a process whose lock conflicts with one of this `kind`, without locking."""
    start, length = region
    if sys.platform == "linux":
        lock = _LINUX_LOCK.pack(kind, os.SEEK_SET, start, length, 0)
        found, _, _, _, process = _LINUX_LOCK.unpack(fcntl.fcntl(fd, fcntl.F_GETLK, lock))
    else:  # macOS and the BSDs
        lock = struct.pack("qqihh", start, length, 0, kind, os.SEEK_SET)
        _, _, process, found, _ = struct.unpack("qqihh", fcntl.fcntl(fd, fcntl.F_GETLK, lock))
    return None if found == fcntl.F_UNLCK else int(process)


def is_index_live(index: int) -> bool:
    """Return whether another process maintains this open `-shm`. One left by a power cut may be wrong."""
    is_connected = lock_owner(index, CONNECTED, fcntl.F_WRLCK) is not None
    return is_connected and lock_owner(index, CONNECTED) is None
