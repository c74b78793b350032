"""Add up the hidden backups in a delivery folder, for `status`. Only the user deletes them.

A backup is beside the path that it has made way for. So each folder with a delivery is listed once after the
start, and again when a backup is made there. Each poll does a bounded part of that work.
"""

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from ringgossip.folders.writing.swapping import BACKUP

_FOLDERS_PER_POLL: Final = 250
_BACKUPS_PER_POLL: Final = 25


class BackupFiles:
    """The backups below one folder. Use one thread; any may copy `sizes`."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._unlisted: dict[str, None] = {}  # subfolders
        self.sizes: dict[str, int] = {}  # by path
        self._unchecked: list[str] = []

    @property
    def needs_polls(self) -> bool:
        return bool(self._unlisted or self.sizes)

    def expect_beside(self, paths: Iterable[str]) -> None:
        """Have the folders of these paths listed."""
        self._unlisted |= dict.fromkeys(path.rpartition("/")[0] for path in paths)

    def poll(self) -> None:
        """Find new backups, and forget some of those that the user has deleted. Blocks."""
        self._unchecked = self._unchecked or list(self.sizes)
        for _ in range(min(_BACKUPS_PER_POLL, len(self._unchecked))):
            if not os.path.lexists(path := self._unchecked.pop()):
                del self.sizes[path]
        for _ in range(min(_FOLDERS_PER_POLL, len(self._unlisted))):
            with suppress(OSError), os.scandir(self._folder / self._unlisted.popitem()[0]) as children:
                for child in (child for child in children if child.name.startswith(BACKUP)):
                    self.sizes[child.path] = _size_of(child)


def _size_of(entry: os.DirEntry[str]) -> int:
    with suppress(OSError):
        if not entry.is_dir(follow_symlinks=False):
            return entry.stat(follow_symlinks=False).st_size
        with os.scandir(entry.path) as children:
            return sum(map(_size_of, children))
    return 0
