"""Where a delivery is prepared, so that no program finds it unfinished.

That is the data folder if a rename leads from there to the delivery folder, and otherwise a hidden name in
the delivery folder. A node has one staging path per folder, so temporary files cannot pile up. Its name
starts with `.ringgossip`, which no artifact name may.
"""

import contextlib
import os
import stat
from pathlib import Path

from ringgossip.content.chunks import hash_bytes
from ringgossip.storage.folders import remove_all


class Staging:
    """The temporary paths of one delivery folder. Methods block, and raise `OSError`."""

    def __init__(self, folder: Path, ledger: Path, node: str) -> None:
        self._folder = folder
        self._inside = folder / f".ringgossip-{hash_bytes(node.encode())[:4].hex()}.tmp"
        self._outside = ledger.with_suffix(".tmp")
        self._probed: tuple[int, int, int] | None = None  # the folder's device, inode and mode at that time
        self.new = self._inside  # what is about to be delivered

    @property
    def old(self) -> Path:
        """What is about to be deleted."""
        return self.new.with_suffix(".old")

    def prepare(self) -> None:
        """Create the delivery folder, and choose empty staging paths for it."""
        self._folder.mkdir(parents=True, exist_ok=True)
        self.clear()
        self.choose()

    def choose(self) -> None:
        """Choose the staging paths, unless that is done for the folder as it is now."""
        found = self._folder.stat()
        if self._probed != (found.st_dev, found.st_ino, found.st_mode):
            self.new = self._outside if not self._hands_down(found) and self._can_rename() else self._inside
            self._probed = found.st_dev, found.st_ino, found.st_mode

    def _hands_down(self, found: os.stat_result) -> bool:
        """Return whether files inherit a group or an ACL, which they do only if they are created inside."""
        with contextlib.suppress(OSError, AttributeError):  # macOS has no `listxattr`.
            if "system.posix_acl_default" in os.listxattr(self._folder):
                return True
        return bool(found.st_mode & stat.S_ISGID)

    def _can_rename(self) -> bool:
        # Equal devices are not enough: a rename cannot leave a bind mount either.
        try:
            probe = self._outside.with_suffix(".old")
            probe.touch()
            probe.rename(self._inside.with_suffix(".old")).unlink()
        except OSError:
            return False
        return True

    def inodes(self) -> list[int]:
        """Return the inodes of what is staged now, perhaps by an earlier process."""
        return [path.lstat().st_ino for path in (self._inside, self._outside) if os.path.lexists(path)]

    def clear(self) -> None:
        """Delete whatever is staged."""
        for path in (self._outside, self._inside):
            remove_all(path)
            remove_all(path.with_suffix(".old"))
