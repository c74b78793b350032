"""Renames that lose no file, even if another program writes to the same path. Everything here blocks."""

import contextlib
import errno
import os
import time
from collections.abc import Iterable
from itertools import count
from pathlib import Path
from typing import Final

from ringgossip._base.log import log
from ringgossip.folders.writing.contents import signature_at
from ringgossip.protocol.catalog.delivered import Files
from ringgossip.storage.files.disk import Signature, exchange, rename_if_free
from ringgossip.storage.files.folders import remove_all
from ringgossip.storage.files.openers import has_writer
from ringgossip.storage.files.staging import StagingPaths

BACKUP: Final = ".ringgossip-backup."
_MAX_BACKUP_STEM: Final = 200  # bytes of the original name in the name of a backup


def swap_in(
    lane: StagingPaths,
    target: Path,
    old: Signature | None,
    new: Signature | None,
    files: Files | None,
    *,
    is_lines: bool = False,
) -> bool:
    """Replace `old` at `target` by the staged `new`; return False if something else was there."""
    if old is None or not os.path.lexists(target):
        return rename_if_free(lane.new, target)
    # With the arguments in this order, the last inotify event is the arrival at `target`.
    if exchange(target, lane.new):
        if is_same(lane.new, old, files, is_lines=is_lines):
            return True
        if not (exchange(target, lane.new) and is_same(lane.new, new)):
            _rescue(lane.new, target)
        return False
    if is_folder(target) or is_folder(lane.new):  # The path is missing for an instant.
        return displace(target, old, lane.old, files) and rename_if_free(lane.new, target)
    if not is_same(target, old, is_lines=is_lines):
        return False
    lane.new.rename(target)
    return True


def displace(
    target: Path, expected: Signature | None, aside: Path, files: Files | None, *, is_lines: bool = False
) -> bool:
    """Move `target` aside for deletion; if it is not as expected, put it back and return False."""
    remove_all(aside)
    try:
        target.rename(aside)
    except OSError as error:
        if error.errno == errno.EXDEV and target.parent.stat().st_dev == aside.parent.stat().st_dev:
            # Rebuild the folder of an image, so that the retry can rename it. A crash leaves a backup.
            rebuilt = _backup_path(target)
            _move(target, rebuilt)
            rename_if_free(rebuilt, target)
        raise
    if is_same(aside, expected, files, is_lines=is_lines):
        return True
    if not rename_if_free(aside, target):
        _rescue(aside, target)
    return False


def move_into(target: Path, old: Path, name: str) -> Path:
    """Move an addition from the folder `old` to `target`, or to a backup if its name is taken there."""
    if not target.is_symlink():
        with contextlib.suppress(FileExistsError, NotADirectoryError):
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            if rename_if_free(old / name, target / name):
                return target / name
    return _rescue(old / name, target.with_name(f"{target.name}.{name.replace('/', '.')}"))


def is_folder(path: Path) -> bool:
    return path.is_dir() and not path.is_symlink()


def _move(path: Path, free: Path) -> None:
    """Rename `path` to a free name on the same file system.

    overlayfs refuses to rename a folder that comes from a container's image, but renames its files. So such a
    folder moves entry by entry. A file that a program adds meanwhile makes this fail, and is not lost.
    """
    try:
        path.rename(free)
    except OSError as error:
        if error.errno != errno.EXDEV or not is_folder(path):
            raise
        before = path.stat()
        free.mkdir(mode=before.st_mode & 0o777 | 0o700)
        for entry in list(path.iterdir()):
            _move(entry, free / entry.name)
        os.utime(free, ns=(before.st_atime_ns, before.st_mtime_ns))
        path.rmdir()


def is_same(
    path: Path, expected: Signature | None, files: Files | None = None, *, is_lines: bool = False
) -> bool:
    """Return whether `path` has this signature, apart from what a rename changes.

    With `is_lines`, it must also have no writer, whose next games would go to a file without a name.
    """
    if is_lines and is_open_for_writing(path):
        return False
    with contextlib.suppress(OSError):
        found = signature_at(path, files)
        return found is not None and expected is not None and found.same_file(expected)
    return False


def is_open_for_writing(path: Path) -> bool:
    """Return whether a plain file is known to have a writer. The store looks after a symlink's target."""
    return not path.is_symlink() and bool(has_writer(path))


def _backup_stem(path: Path) -> str:
    return BACKUP + os.fsencode(path.name)[:_MAX_BACKUP_STEM].decode(errors="ignore")


def _backup_path(path: Path, is_superseded: bool = False) -> Path:
    """Return a free, hidden name with a suffix of ours, so that no pattern for the original matches it."""
    suffix = "superseded" if is_superseded else time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    name = f"{_backup_stem(path)}.{suffix}"
    names = (path.with_name(f"{name}.{number}" if number else name) for number in count())
    return next(free for free in names if not os.path.lexists(free))


def first_superseded(path: Path) -> Path:
    """Return the name of the first backup that a file gets when it gives way to a later version."""
    return path.with_name(f"{_backup_stem(path)}.superseded")


def set_aside(path: Path) -> Path:
    """Rename a user's file or folder to a backup on request, and return that.

    accelerate resumes from the entry whose first number is the highest, hidden or not. So a 0 comes first.
    """
    _move(path, backup := _backup_path(path.with_name(f"0.{path.name}")))
    return backup


def _rescue(taken: Path, path: Path) -> Path:
    """Keep a user's file as a backup, because it cannot return to `path`."""
    backup = taken.rename(_backup_path(path))
    log.warning("the path of a file of yours was taken during a delivery: the file is now %s", backup)
    return backup


def back_up(
    path: Path, journals: Iterable[str] = (), keep_name: bool = False, is_superseded: bool = False
) -> Path:
    """Rename a user's file to a backup, and return that. An earlier one stays: it may be the last copy.

    With `keep_name` it also keeps its name where hard links work, so that it can be replaced atomically.
    """
    backup = _backup_path(path, is_superseded)
    try:
        if keep_name:
            os.link(path, backup, follow_symlinks=False)
    except OSError:
        keep_name = False
    if not keep_name:
        _move(path, backup)
    for suffix in journals:
        with contextlib.suppress(FileNotFoundError):
            Path(f"{path}{suffix}").rename(f"{backup}{suffix}")
    why = "gives way to a later version" if is_superseded else "was not from ringgossip, or was modified"
    log.warning("%s %s: it is now %s", path, why, backup.name)
    return backup
