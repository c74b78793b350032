"""Show whether anything has changed in a shared folder of games, so that an idle one is rarely scanned.

Events only start scans, and decide nothing. A slow poll finds what they miss, such as a write through a hard
link in another folder. A folder on a network disk, or beyond a limit of inotify, is polled as usual.
"""

import errno
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from threading import Lock
from typing import Final

import trio

from ringgossip._base.descriptors import open_fd
from ringgossip._base.log import log
from ringgossip.storage.files import inotify
from ringgossip.storage.files.openers import is_local

_MAX_FOLDERS: Final = 256  # Each takes one of the user's inotify watches.
_READ_BYTES: Final = 1 << 16
_MASK: Final = (
    inotify.MODIFY
    | inotify.ATTRIB
    | inotify.CLOSE_WRITE
    | inotify.MOVED
    | inotify.CREATE
    | inotify.DELETE
    | inotify.MOVE_SELF
)


class GameEvents:
    """The inotify instance of one `share:` entry of games."""

    def __init__(self) -> None:
        self._fd: int | None = None
        self._closing = Lock()
        self._is_closed = False
        self._watches: set[int] = set()
        self._has_warned = False
        self.is_complete = False  # Each change since the last scan began has an event.

    def clear(self) -> None:
        """Drop the events so far, because a scan begins."""
        self.is_complete = False
        with self._closing, suppress(BlockingIOError):
            if self._fd is not None:
                os.read(self._fd, _READ_BYTES)  # Any that remain cause one more scan.

    def watch(self, top: Path, folders: Sequence[str]) -> None:
        """Watch the folders that this scan has listed. Blocks."""
        try:
            if len(folders) <= _MAX_FOLDERS and (fd := self._duplicate()) is not None:
                try:
                    self._replace_watches(fd, [top / folder for folder in folders])
                finally:
                    os.close(fd)
        except OSError as error:
            if error.errno in (errno.EMFILE, errno.ENOSPC) and not self._has_warned:
                self._has_warned = True
                log.info("%s is scanned twice a second: %s", top, error.strerror)

    def _duplicate(self) -> int | None:
        """A hung mount must not block `close`, so the scanning thread uses a descriptor of its own."""
        with self._closing:
            if self._fd is None and not self._is_closed:
                self._fd = inotify.open_instance()
            return None if self._fd is None else os.dup(self._fd)

    def _replace_watches(self, fd: int, folders: list[Path]) -> None:
        if not all(map(_is_on_local_disk, folders)):
            return
        before = set(self._watches)
        current = set()
        for folder in folders:
            current.add(descriptor := inotify.add_watch(fd, folder, _MASK))
            self._watches.add(descriptor)
        for descriptor in before - current:
            inotify.remove_watch(fd, descriptor)
        self._watches = current
        # A file may have been written between the listing of a new folder and its watch.
        self.is_complete = current <= before

    async def changed(self) -> None:
        """Wait for an event. Call it only if `is_complete`."""
        assert self._fd is not None
        await trio.lowlevel.wait_readable(self._fd)

    def close(self) -> None:
        with self._closing:
            self._is_closed = True
            if self._fd is not None:
                os.close(self._fd)
            self._fd = None


def _is_on_local_disk(folder: Path) -> bool:
    with open_fd(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC) as fd:
        return is_local(fd)
