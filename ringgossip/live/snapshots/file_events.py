"""Report, in the order in which they happened, the writes to databases and their WALs (inotify(7)).

The kernel queues an event before the system call that caused it returns, and merges only equal neighbours.
It reports nothing that another machine does, so only local file systems and private folders are watched.
ZFS is not: a rollback reverts the files of a mounted dataset without writing to them (zfs-rollback(8)), and a
version that was built from the reported pages would mix two states.
Shared folders use the same events to recognise renames.
"""

import errno
import os
from collections import deque
from contextlib import suppress
from dataclasses import dataclass, field
from enum import StrEnum
from functools import cache
from pathlib import Path
from threading import RLock
from typing import Final

from ringgossip._base.descriptors import open_fd
from ringgossip.storage.files import inotify
from ringgossip.storage.files.inotify import CLOSE_WRITE, CREATE, DELETE, MODIFY, MOVE_SELF, MOVED, MOVED_TO
from ringgossip.storage.files.openers import has_private_events, is_local, is_zfs

_MAX_REMEMBERED: Final = 512  # renames, and folders watched for them: a user may have only 8,192 watches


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
    (b"-wal", CREATE): FileEvent.WAL_CREATED,
    (b"-wal", MODIFY): FileEvent.WAL_WRITTEN,
    (b"-wal", DELETE): FileEvent.WAL_DELETED,
    (b"-shm", CLOSE_WRITE): FileEvent.INDEX_CLOSED,
}


@dataclass(slots=True, eq=False)
class Watch:
    """The watch descriptors of one database, and its events that the owner has not taken yet."""

    name: bytes
    folder: int
    file: int  # Watching the inode also shows writes through a hard link in another folder.
    is_on_volume: bool
    events: list[FileEvent] = field(default_factory=list)

    def classify(self, descriptor: int, mask: int, name: bytes) -> FileEvent | None:
        """Return what an event of the kernel means for this database; None if nothing."""
        if mask & inotify.OVERFLOW:
            return FileEvent.LOST
        if descriptor not in (self.folder, self.file):
            return None
        if mask & (inotify.IGNORED | MOVE_SELF):
            return FileEvent.LOST  # The watch has ended, or its folder was renamed.
        if descriptor == self.file:
            return FileEvent.DATABASE_WRITTEN if mask & MODIFY else FileEvent.DATABASE_CLOSED
        if not name.startswith(self.name):
            return None
        suffix = name[len(self.name) :]
        if not suffix and mask not in (MODIFY, CLOSE_WRITE):
            return FileEvent.LOST  # The database was renamed, replaced or deleted.
        if suffix == b"-wal" and mask & MOVED:
            return FileEvent.LOST
        return _BY_SUFFIX.get((suffix, mask))


class FileEvents:
    """One inotify instance for all databases, because Linux allows a user only 128. Hold `lock` to use it."""

    def __init__(self) -> None:
        self.lock = RLock()
        self._watches: list[Watch] = []
        self._folders: dict[int, None] = {}  # watch descriptors, the least recently used first
        self._renamed: deque[tuple[int, bytes]] = deque(maxlen=_MAX_REMEMBERED)
        self.fd = -1  # until the first watch that succeeds in making the instance

    def watch(self, database: Path) -> Watch:
        """Start to queue the events of `database`. Raises `OSError`, with ENOTSUP if a retry is useless."""
        with open_fd(database.parent, os.O_RDONLY | os.O_CLOEXEC) as folder:
            if is_zfs(folder):
                raise OSError(errno.ENOTSUP, "ZFS can roll a file back without an event")
            is_on_volume = not is_local(folder)
            if is_on_volume and not has_private_events(folder):
                raise OSError(errno.ENOTSUP, "its file system is not known to report every write to inotify")
        self.read()
        of_folder = self._add(database.parent, MODIFY | CLOSE_WRITE | MOVED | CREATE | DELETE | MOVE_SELF)
        watch = Watch(os.fsencode(database.name), of_folder, -1, is_on_volume)
        self._watches.append(watch)
        try:
            watch.file = self._add(database, MODIFY | CLOSE_WRITE)
        except OSError:
            self.unwatch(watch)
            raise
        return watch

    def take_rename(self, folder: Path, name: str = "") -> bool:
        """Return True, once, if a file was renamed to `name`. The first call starts to watch `folder`."""
        with self.lock, suppress(OSError, ValueError):
            descriptor = self._add(folder, MOVED_TO | inotify.MASK_ADD)
            self._folders[descriptor] = self._folders.pop(descriptor, None)
            if len(self._folders) > _MAX_REMEMBERED:
                oldest = next(iter(self._folders))
                del self._folders[oldest]
                inotify.remove_watch(self.fd, oldest)
            self.read()
            self._renamed.remove((descriptor, os.fsencode(name)))
            return True
        return False

    def _add(self, path: Path, mask: int) -> int:
        if self.fd < 0:
            self.fd = inotify.open_instance()
        return inotify.add_watch(self.fd, path, mask)

    def unwatch(self, watch: Watch) -> None:
        self._watches.remove(watch)
        needed = {descriptor for other in self._watches for descriptor in (other.folder, other.file)}
        for descriptor in {watch.folder, watch.file} - needed:
            inotify.remove_watch(self.fd, descriptor)

    def read(self) -> None:
        """Move all events that the kernel has queued to their watches."""
        while self.fd >= 0:
            try:
                data = os.read(self.fd, 1 << 16)
            except BlockingIOError:
                return
            for descriptor, mask, name in inotify.parse_events(data):
                if mask == MOVED_TO and (descriptor, name) not in self._renamed:
                    self._renamed.append((descriptor, name))
                for watch in self._watches:
                    event = watch.classify(descriptor, mask, name)
                    if event is not None and watch.events[-1:] != [event]:
                        watch.events.append(event)
            if len(data) < 1 << 15:  # The read had room for more, so the queue was empty.
                return


@cache
def file_events() -> FileEvents:
    """Return this process's instance."""
    return FileEvents()
