"""Report, in the order in which they happened, the writes to databases and their WALs (inotify(7)).

The kernel queues an event before the system call that caused it returns, and merges only equal neighbours.
It reports nothing that another machine does, so only local file systems are watched. ZFS is not: a
rollback reverts the files of a mounted dataset without writing to them (zfs-rollback(8)), and a version that
was built from the reported pages would mix two states.
Shared folders use the same events to recognise renames.
"""

import ctypes
import errno
import os
import struct
from collections import deque
from contextlib import suppress
from dataclasses import dataclass, field
from enum import StrEnum
from functools import cache
from pathlib import Path
from threading import RLock
from typing import Final

from ringgossip._base.descriptors import open_fd
from ringgossip.storage.files.openers import is_local, is_zfs

_MODIFY, _MOVED, _CREATE, _DELETE, _MOVE_SELF = 0x2, 0x40 | 0x80, 0x100, 0x200, 0x800
_CLOSE_WRITE, _OVERFLOW, _IGNORED = 0x8, 0x4000, 0x8000
_MOVED_TO, _MASK_ADD = 0x80, 0x2000_0000
_MAX_REMEMBERED: Final = 512  # renames, and folders watched for them: a user may have only 8,192 watches
_LIMITS: Final = {
    errno.EMFILE: "the limit fs.inotify.max_user_instances, or that on open files, is reached",
    errno.ENOSPC: "the limit fs.inotify.max_user_watches is reached",
}
_EVENT: Final = struct.Struct("iIII")  # watch descriptor, mask, cookie, length of the name


class FileEvent(StrEnum):
    """One letter each, so that a regular expression can match a sequence of them."""

    WAL_CREATED = "C"
    WAL_WRITTEN = "W"  # or truncated
    WAL_DELETED = "X"
    DATABASE_WRITTEN = "D"
    DATABASE_CLOSED = "K"  # by a program that could write it
    INDEX_CLOSED = "I"  # SQLite closes the `-shm` before the database, unlike a program that copies files.
    LOST = "L"  # A file was renamed or replaced, or the queue overflowed: the watch is useless from here on.


_BY_SUFFIX: Final = {
    (b"-wal", _CREATE): FileEvent.WAL_CREATED,
    (b"-wal", _MODIFY): FileEvent.WAL_WRITTEN,
    (b"-wal", _DELETE): FileEvent.WAL_DELETED,
    (b"-shm", _CLOSE_WRITE): FileEvent.INDEX_CLOSED,
}


@dataclass(slots=True, eq=False)
class Watch:
    """The watch descriptors of one database, and its events that the owner has not taken yet."""

    name: bytes
    folder: int
    file: int  # Watching the inode also shows writes through a hard link in another folder.
    events: list[FileEvent] = field(default_factory=list)

    def classify(self, descriptor: int, mask: int, name: bytes) -> FileEvent | None:
        """Return what an event of the kernel means for this database; None if nothing."""
        if mask & _OVERFLOW:
            return FileEvent.LOST
        if descriptor not in (self.folder, self.file):
            return None
        if mask & (_IGNORED | _MOVE_SELF):
            return FileEvent.LOST  # The watch has ended, or its folder was renamed.
        if descriptor == self.file:
            return FileEvent.DATABASE_WRITTEN if mask & _MODIFY else FileEvent.DATABASE_CLOSED
        if not name.startswith(self.name):
            return None
        suffix = name[len(self.name) :]
        if not suffix and mask not in (_MODIFY, _CLOSE_WRITE):
            return FileEvent.LOST  # The database was renamed, replaced or deleted.
        if suffix == b"-wal" and mask & _MOVED:
            return FileEvent.LOST
        return _BY_SUFFIX.get((suffix, mask))


class FileEvents:
    """One inotify instance for all databases, because Linux allows a user only 128. Hold `lock` to use it."""

    def __init__(self) -> None:
        self.lock = RLock()
        self._libc = ctypes.CDLL(None, use_errno=True)
        self._watches: list[Watch] = []
        self._folders: dict[int, None] = {}  # watch descriptors, the least recently used first
        self._renamed: deque[tuple[int, bytes]] = deque(maxlen=_MAX_REMEMBERED)
        self.fd = -1  # until the first watch that succeeds in making the instance

    def watch(self, database: Path) -> Watch:
        """Start to queue the events of `database`. Raises `OSError`, with ENOTSUP if a retry is useless."""
        with open_fd(database.parent, os.O_RDONLY | os.O_CLOEXEC) as folder:
            if is_zfs(folder):
                raise OSError(errno.ENOTSUP, "ZFS can roll a file back without an event")
            if not is_local(folder):
                raise OSError(errno.ENOTSUP, "its file system is not known to report every write to inotify")
        self.read()
        of_folder = self._add(
            database.parent, _MODIFY | _CLOSE_WRITE | _MOVED | _CREATE | _DELETE | _MOVE_SELF
        )
        watch = Watch(os.fsencode(database.name), of_folder, -1)
        self._watches.append(watch)
        try:
            watch.file = self._add(database, _MODIFY | _CLOSE_WRITE)
        except OSError:
            self.unwatch(watch)
            raise
        return watch

    def take_rename(self, folder: Path, name: str = "") -> bool:
        """Return True, once, if a file was renamed to `name`. The first call starts to watch `folder`."""
        with self.lock, suppress(OSError, ValueError):
            descriptor = self._add(folder, _MOVED_TO | _MASK_ADD)
            self._folders[descriptor] = self._folders.pop(descriptor, None)
            if len(self._folders) > _MAX_REMEMBERED:
                oldest = next(iter(self._folders))
                del self._folders[oldest]
                self._libc.inotify_rm_watch(self.fd, oldest)
            self.read()
            self._renamed.remove((descriptor, os.fsencode(name)))
            return True
        return False

    def _add(self, path: Path, mask: int) -> int:
        if not hasattr(self._libc, "inotify_init1"):
            raise OSError(errno.ENOTSUP, "this system has no inotify")
        if self.fd < 0:
            self.fd = _checked(self._libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC))
        return _checked(self._libc.inotify_add_watch(self.fd, os.fsencode(path), mask))

    def unwatch(self, watch: Watch) -> None:
        self._watches.remove(watch)
        needed = {descriptor for other in self._watches for descriptor in (other.folder, other.file)}
        for descriptor in {watch.folder, watch.file} - needed:
            self._libc.inotify_rm_watch(self.fd, descriptor)

    def read(self) -> None:
        """Move all events that the kernel has queued to their watches."""
        while self.fd >= 0:
            try:
                data = os.read(self.fd, 1 << 16)
            except BlockingIOError:
                return
            at = 0
            while at < len(data):
                descriptor, mask, _, length = _EVENT.unpack_from(data, at)
                at += _EVENT.size + length
                name = data[at - length : at].rstrip(b"\0")
                if mask == _MOVED_TO and (descriptor, name) not in self._renamed:
                    self._renamed.append((descriptor, name))
                for watch in self._watches:
                    event = watch.classify(descriptor, mask, name)
                    if event is not None and watch.events[-1:] != [event]:
                        watch.events.append(event)
            if len(data) < 1 << 15:  # The read had room for more, so the queue was empty.
                return


def _checked(result: int) -> int:
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, _LIMITS.get(code) or os.strerror(code))
    return result


@cache
def file_events() -> FileEvents:
    """Return this process's instance."""
    return FileEvents()
