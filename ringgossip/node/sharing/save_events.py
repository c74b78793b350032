"""Start a scan when a program closes a file in a shared folder, or renames one into place.

Events only save the wait for the next poll, and decide nothing. So a lost event, a full queue or a reached
limit of inotify costs under a second. Writes are not watched, and logs start no scan.
"""

import errno
import os
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from pathlib import Path
from posixpath import join
from threading import Lock
from typing import Final

import trio

from ringgossip._base.log import log
from ringgossip.config import ShareFolder
from ringgossip.node.sharing.scanning import selection_of
from ringgossip.storage.files import inotify

_READ_INTERVAL: Final = 0.05  # A log that is reopened for each line must not keep the event loop busy.
_READ_BYTES: Final = 1 << 16


class SaveEvents:
    """The inotify instance of one `share:` entry."""

    def __init__(self, share: ShareFolder, may_end_save: Callable[[str], bool]) -> None:
        self._share = share
        self._may_end_save = may_end_save
        self._selection = selection_of(share)
        self._fd: int | None = None
        self._closing = Lock()
        self._folders: dict[int, str] = {}  # by watch descriptor
        self._has_warned = False

    async def run(
        self, on_save: Callable[[], None], task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Report saves until cancelled. Returns at once if inotify is unavailable."""
        try:
            fd = self._fd = inotify.open_instance()
        except OSError as error:
            self._warn(error)
            task_status.started()
            return
        try:
            task_status.started()
            while True:
                await trio.lowlevel.wait_readable(fd)
                events = set(inotify.parse_events(os.read(fd, _READ_BYTES)))
                if any(self._is_save(descriptor, name) for descriptor, _, name in events):
                    on_save()
                await trio.sleep(_READ_INTERVAL)
        finally:
            with self._closing:
                self._fd = None
                os.close(fd)

    def watch(self, top: Path, subfolders: Iterable[str]) -> None:
        """Watch only these folders, as they are now: one may have been replaced. Blocks."""
        folders = {}
        with ExitStack() as stack:
            with self._closing:  # A hung mount must not block `run`, so the calls below use a duplicate.
                if self._fd is None:
                    return
                fd = os.dup(self._fd)
            stack.callback(os.close, fd)
            for folder in ("", *subfolders):
                try:
                    descriptor = inotify.add_watch(fd, top / folder, inotify.CLOSE_WRITE | inotify.MOVED_TO)
                except OSError as error:
                    self._warn(error)
                else:
                    folders[descriptor] = folder
            for descriptor in self._folders.keys() - folders.keys():
                inotify.remove_watch(fd, descriptor)
        self._folders = folders

    def _is_save(self, descriptor: int, file: bytes) -> bool:
        folder = self._folders.get(descriptor)
        if folder is None:
            return False
        name = join(folder, os.fsdecode(file))
        return (
            self._may_end_save(name) and self._selection.matches(name) and not self._selection.ignores(name)
        )

    def _warn(self, error: OSError) -> None:
        """Report a limit once. The scan reports a folder that cannot be read."""
        if error.errno in (errno.EMFILE, errno.ENOSPC) and not self._has_warned:
            self._has_warned = True
            log.warning("saves in %s are noticed up to a second late: %s", self._share.folder, error.strerror)
