"""The backend for `file:///path`: an external disk or a NAS."""

import contextlib
import errno
import os
import time
from collections.abc import Iterable, Iterator
from itertools import islice
from pathlib import Path
from typing import Final

from ringgossip._base.descriptors import open_fd
from ringgossip._base.durable import sync_file
from ringgossip._base.paths import exists, is_dir, is_file
from ringgossip._base.replacing import replacing
from ringgossip.bucket.backend import PAGE, BucketError, Bytes, Listed, Missing, Refused

_UNFINISHED: Final = "unfinished"  # the folder of files that are being written
_ABANDONED: Final = 86400.0  # seconds without a write until such a file is taken to be a dead writer's
_ABSENT: Final = (FileNotFoundError, NotADirectoryError, IsADirectoryError)


class FolderBackend:
    """Objects as files below a folder. The folder is never created: its disk may not be mounted."""

    def __init__(self, root: Path) -> None:
        self._root = root

    def _require_root(self) -> None:
        if not is_dir(self._root):
            if exists(self._root):
                raise BucketError(f"{self._root} is not a folder: move it away, or correct `bucket.url`")
            raise BucketError(f"the folder {self._root} does not exist: create it, or mount its disk")

    @contextlib.contextmanager
    def _using(self, verb: str) -> Iterator[None]:
        try:
            self._require_root()
            yield
        except OSError as error:
            kind = Refused if error.errno in (errno.ENAMETOOLONG, errno.EFBIG, errno.EINVAL) else BucketError
            raise kind(f"{self._root} cannot be {verb}: {error.strerror or error}") from None

    def _inside(self, key: str) -> Path:
        """Return the path of a key that is to be changed. Raises `BucketError` if a symlink leads outside."""
        path = self._root / key
        if not Path(os.path.realpath(path.parent)).is_relative_to(os.path.realpath(self._root)):
            raise BucketError(f"{path.parent} leads out of {self._root}: remove the symlink")
        return path

    def put(self, key: str, data: Iterable[Bytes], size: int) -> None:
        with self._using("written"):
            path, scratch = self._inside(key), self._inside(f"{_UNFINISHED}/{os.urandom(16).hex()}")
            scratch.parent.mkdir(exist_ok=True)
            self._remove_abandoned(scratch.parent)
            with replacing(path, scratch):
                with scratch.open("xb") as file:
                    file.writelines(data)
                created = [folder for folder in path.parents if not exists(folder)]
                path.parent.mkdir(parents=True, exist_ok=True)
            for entry in (path, *created):
                _sync_folder(entry.parent)

    def _remove_abandoned(self, folder: Path) -> None:
        for path in folder.iterdir():
            with contextlib.suppress(OSError):
                if path.stat().st_mtime < time.time() - _ABANDONED:
                    path.unlink()

    def get(self, key: str, start: int, length: int) -> Bytes:
        with self._using("read"):
            try:
                with (self._root / key).open("rb") as file:
                    file.seek(start)
                    return file.read(length)
            except _ABSENT:
                raise Missing(f"{key} is missing") from None

    def size(self, key: str) -> int | None:
        with self._using("read"):
            path = self._root / key
            return path.stat().st_size if is_file(path) else None

    def list(self, folder: str, after: str = "") -> list[Listed]:
        with self._using("read"):
            return list(islice(self._walk(folder, after), PAGE))

    def _walk(self, folder: str, after: str) -> Iterator[Listed]:
        try:
            with os.scandir(self._root / folder) as entries:
                # In key order, a folder sorts as its name with a slash.
                names = sorted(entry.name + "/" * entry.is_dir(follow_symlinks=False) for entry in entries)
        except _ABSENT:
            return
        for name in names:
            key = f"{folder}/{name}"
            if name.endswith("/"):
                if key > after or after.startswith(key):
                    yield from self._walk(key[:-1], after)
            elif key > after:
                with contextlib.suppress(FileNotFoundError):
                    found = (self._root / key).stat()
                    yield Listed(key, found.st_size, found.st_mtime)

    def delete(self, key: str) -> None:
        with self._using("written"):
            self._inside(key).unlink(missing_ok=True)
            with contextlib.suppress(OSError):  # stops at the first folder that is not empty
                for folder in Path(key).parents[:-2]:
                    (self._root / folder).rmdir()


def _sync_folder(folder: Path) -> None:
    # SMB and some FUSE file systems cannot sync a folder.
    with open_fd(folder, os.O_RDONLY) as descriptor, contextlib.suppress(OSError):
        sync_file(descriptor)
