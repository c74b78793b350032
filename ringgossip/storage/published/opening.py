"""Open or locate a user's file, and say why that failed."""

import contextlib
import errno
import os
import stat
from pathlib import Path

from ringgossip.errors import ArtifactRefused, StoreError
from ringgossip.storage.files.disk import PASSING, Signature, open_inside, resolve_inside, store_error
from ringgossip.storage.published.reading import Replaced


def open_source(path: Path, inside: Path | None) -> tuple[int, Signature]:
    """Open a regular file of the user; return its descriptor and signature."""
    flags = os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC | os.O_NOCTTY
    with contextlib.ExitStack() as opened:
        try:
            fd = os.open(path, flags) if inside is None else open_inside(inside, path, flags)
            opened.callback(os.close, fd)
            found = os.fstat(fd)
        except OSError as problem:
            raise unreadable(path, problem) from None
        if not stat.S_ISREG(found.st_mode):
            raise ArtifactRefused(f"{path} is not a regular file")
        opened.pop_all()
    return fd, Signature.of(found)


def locate_inside(inside: Path | None, path: Path) -> tuple[Path, int, int] | None:
    """Return `resolve_inside(inside, path)`, or None without `inside`. Never opens the file."""
    try:
        return None if inside is None else resolve_inside(inside, path)
    except OSError as problem:
        raise unreadable(path, problem) from None


def require_inode(path: Path, inode: int | None) -> None:
    """Raise `Replaced` unless a path has this inode. Any file will do for None."""
    if inode is None:
        return
    try:
        is_same = Signature.of(path.stat()).inode == inode
    except FileNotFoundError, NotADirectoryError:
        is_same = False
    if not is_same:
        raise Replaced(f"{path} was replaced")


def unreadable(path: Path, problem: OSError) -> ArtifactRefused | StoreError:
    """Classify a read error: `StoreError` (retried) if it is transient, otherwise `ArtifactRefused`."""
    if problem.errno in (*PASSING, errno.EIO):
        return store_error(problem, f"{path} cannot be read now")
    return ArtifactRefused(f"{path} cannot be read: {problem.strerror}")


def require_plain_path(path: Path) -> None:
    """Refuse a path that cannot be stored as text in the index."""
    try:
        path.as_posix().encode()
    except UnicodeEncodeError:
        raise ArtifactRefused(f"{str(path)!a} is not valid UTF-8: rename it, then publish it") from None
    if "\0" in str(path):
        raise ArtifactRefused(f"{str(path)!a} is not a valid path: it has a zero byte")
