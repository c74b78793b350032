"""Where a delivery is prepared, so that no program finds it unfinished.

That is the data folder if a rename leads from there to the delivery folder, and otherwise a hidden name in
the delivery folder. A node reuses the same staging paths of a folder, one lane for each delivery of a
batch, so temporary files cannot pile up. Their names start with `.ringgossip-`, which no artifact name may.
"""

import contextlib
import errno
import os
import re
import stat
from pathlib import Path
from typing import NamedTuple

from ringgossip._base.log import log
from ringgossip.content.chunks import hash_bytes
from ringgossip.storage.files.folders import remove_all
from ringgossip.storage.files.openers import is_on_local_disk


class StagingPaths(NamedTuple):
    """The temporary paths of one delivery."""

    new: Path  # what is about to be delivered
    old: Path  # what is about to be deleted

    def clear(self) -> None:
        """Delete whatever is staged here."""
        remove_all(self.new)
        remove_all(self.old)


def _lane(first: Path, number: int) -> StagingPaths:
    path = first.with_suffix(f".{number}.tmp") if number else first
    return StagingPaths(path, path.with_suffix(".old"))


def _used_lanes(first: Path) -> list[StagingPaths]:
    is_lane = re.compile(rf"{re.escape(first.stem)}(?:\.([0-9]+))?\.(?:tmp|old)").fullmatch
    with contextlib.suppress(FileNotFoundError, NotADirectoryError, PermissionError):
        matches = filter(None, (is_lane(entry.name) for entry in os.scandir(first.parent)))
        return [_lane(first, number) for number in sorted({int(match[1] or 0) for match in matches})]
    return []


class Staging:
    """The temporary paths of one delivery folder. Methods block, and raise `OSError`."""

    def __init__(self, folder: Path, ledger: Path, node: str) -> None:
        self._folder = folder
        self._inside = folder / f".ringgossip-{hash_bytes(node.encode())[:4].hex()}.tmp"
        self._outside = ledger.with_suffix(".tmp")
        self._probed: tuple[int, int, int] | None = None  # the folder's device, inode and mode at that time
        self._first = self._inside
        self._follows_links: bool | None = None

    def lane(self, number: int) -> StagingPaths:
        """Return the staging paths of a batch's delivery with this number."""
        return _lane(self._first, number)

    def prepare(self) -> None:
        """Create the delivery folder, and choose the staging paths for it."""
        self._folder.mkdir(parents=True, exist_ok=True)
        self.choose()

    def choose(self) -> None:
        """Choose the staging paths, unless that is done for the folder as it is now."""
        found = self._folder.stat()
        if self._probed != (found.st_dev, found.st_ino, found.st_mode):
            self._first = (
                self._outside if not self._hands_down(found) and self._can_rename() else self._inside
            )
            self._probed = found.st_dev, found.st_ino, found.st_mode

    def follows_links(self) -> bool:
        """Return whether a symlink in the folder can lead to the data folder. On sshfs it cannot."""
        if self._follows_links is None:
            self._folder.mkdir(parents=True, exist_ok=True)
            self._follows_links = is_on_local_disk(self._folder) or self._can_follow()
            if not self._follows_links:
                log.warning(
                    "symlinks in %s cannot be followed, so it gets a copy of each version", self._folder
                )
        return self._follows_links

    def _can_follow(self) -> bool:
        probe = self._inside.with_suffix(".link")
        probe.unlink(missing_ok=True)
        try:
            probe.symlink_to(self._outside.parent.absolute())
        except OSError as error:
            if error.errno in (errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS):  # It has no symlinks at all.
                return False
            raise
        is_followed = os.path.exists(probe)  # noqa: PTH110  never raises
        probe.unlink()
        return is_followed

    def _hands_down(self, found: os.stat_result) -> bool:
        """Return whether files inherit a group or an ACL, which they do only if they are created inside."""
        with contextlib.suppress(OSError, AttributeError):  # macOS has no `listxattr`.
            if "system.posix_acl_default" in os.listxattr(self._folder):
                return True
        return bool(found.st_mode & stat.S_ISGID)

    def _can_rename(self) -> bool:
        # Equal devices are not enough: a rename cannot leave a bind mount either.
        try:
            probe = _lane(self._outside, 0).old
            probe.touch()
            probe.rename(_lane(self._inside, 0).old).unlink()
        except OSError:
            return False
        return True

    def used(self) -> list[StagingPaths]:
        """Return the lanes that hold something, perhaps from an earlier process."""
        return _used_lanes(self._outside) + _used_lanes(self._inside)
