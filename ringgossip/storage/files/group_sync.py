"""Make many written files of one file system durable together.

For many small files one syncfs(2) is much cheaper than an fsync each, which flushes the drive's cache every
time. It is used only on local file systems: FUSE and some network mounts do not pass it on. It may miss a
write error, on an old kernel or if another caller has seen it first, so each file is still asked for its own.
"""

import contextlib
import os
from pathlib import Path

from ringgossip._base.descriptors import open_fd
from ringgossip._base.durable import sync_file
from ringgossip.storage.files.disk import await_writeback, begin_to_write
from ringgossip.storage.files.folders import MAX_FSYNCS, sync_file_system
from ringgossip.storage.files.openers import is_local


class GroupSync:
    """The sync of `count` files on the file system of `folder`. Write them all before the first `sync`."""

    def __init__(self, folder: Path, count: int) -> None:
        self.is_shared = count > MAX_FSYNCS and _is_on_local_disk(folder)
        self._folder = folder
        self._is_synced = False
        self._error: OSError | None = None

    def begin(self, fd: int) -> None:
        """Start a file's writeback, so that one journal commit covers most of the group."""
        if not self.is_shared:
            begin_to_write(fd)

    def sync(self, fd: int) -> None:
        """Return once this file would survive a power failure. Raises `OSError`."""
        if self.is_shared and not self._is_synced and self._error is None:
            try:
                self.is_shared = self._is_synced = sync_file_system(self._folder)
            except OSError as error:
                self._error = error  # A second attempt would succeed, although data is lost.
        if self._error is not None:
            raise self._error
        if not (self._is_synced and await_writeback(fd)):
            sync_file(fd)


def _is_on_local_disk(folder: Path) -> bool:
    with contextlib.suppress(OSError), open_fd(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC) as fd:
        return is_local(fd)
    return False
