"""Find out what a delivery folder has at a path. Methods block, and raise `OSError`."""

import os
import stat
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from ringgossip._base.descriptors import open_fd
from ringgossip._base.signature import Signature
from ringgossip.folders.writing.contents import has_content
from ringgossip.kinds import FILES
from ringgossip.protocol.catalog.delivered import Content
from ringgossip.storage.files.disk import read_bytes
from ringgossip.trees.rules.format import SMALL_BYTES, content_root
from ringgossip.trees.rules.verdicts import Found, Row

ANY_SIZE: Final = -1  # for `found_at`: read the file whatever its size
_READ: Final = os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC | os.O_NOFOLLOW


class Disk:
    """Reads a folder, and caches which subfolders exist. Make a new one after a change."""

    def __init__(self, folder: Path) -> None:
        self._top = f"{folder}/"
        self._missing: dict[str, str | None] = {"": ""}  # see `first_missing`; None: it is no folder

    def first_missing(self, folder: str) -> str | None:
        """Return the topmost of a folder and its parents that is missing; "" if all exist.

        Return None if one is a file or a symlink, through which nothing may be written.
        """
        if folder not in self._missing:
            found = self.first_missing(folder.rpartition("/")[0])
            if found == "":
                try:
                    found = "" if stat.S_ISDIR(os.lstat(self._top + folder).st_mode) else None
                except FileNotFoundError:
                    found = folder
            self._missing[folder] = found
        return self._missing[folder]

    def _lstat(self, path: str) -> os.stat_result | None:
        if self.first_missing(path.rpartition("/")[0]) != "":
            return None
        try:
            return os.lstat(self._top + path)
        except FileNotFoundError:
            return None

    def looks_as_placed(self, row: Row) -> bool:
        """Return whether a path has its row's size and time, which is enough to leave it alone."""
        found = self._lstat(row.path)
        if found is None:
            return False
        if stat.S_ISREG(found.st_mode):
            return (found.st_size, found.st_mtime_ns) == (row.size, row.modified_ns) and len(row.content) > 1
        return self._content(row.path, found, ()) == row.content

    def found_at(self, path: str, contents: Iterable[tuple[str, int]]) -> Found | None:
        """Return what is there. A file is read if it has the size of one of these (content, size)."""
        found = self._lstat(path)
        return None if found is None else Found(self._content(path, found, contents), Signature.of(found))

    def _content(self, path: str, found: os.stat_result, contents: Iterable[tuple[str, int]]) -> str:
        if stat.S_ISLNK(found.st_mode):
            return f">{os.readlink(self._top + path)}"  # noqa: PTH115
        if stat.S_ISDIR(found.st_mode):
            return "/"
        roots = [content for content, size in contents if size in (found.st_size, ANY_SIZE)]
        if not roots or not stat.S_ISREG(found.st_mode):
            return ""
        if found.st_size > SMALL_BYTES:  # It may be the copy of a single.
            large = (Content(root, found.st_size, FILES.chunk_size) for root in roots)
            return next(
                (content.root for content in large if has_content(Path(self._top + path), content)), ""
            )
        with open_fd(self._top + path, _READ) as fd:
            return content_root(read_bytes(fd, found.st_size, 0))
