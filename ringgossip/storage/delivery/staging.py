"""Where a delivery is prepared, so that no program finds it unfinished.

That is the data folder if a rename leads from there to the delivery folder, and otherwise a hidden name in
the delivery folder. A node has a fixed set of staging paths per folder, one lane for each delivery of a
batch, so temporary files cannot pile up. Their names start with `.ringgossip`, which no artifact name may.
"""

import contextlib
import os
import stat
from pathlib import Path
from typing import Final, NamedTuple

from ringgossip.content.chunks import hash_bytes
from ringgossip.storage.files.folders import remove_all

LANES: Final = 64  # the most deliveries in one batch


class Lane(NamedTuple):
    """The temporary paths of one delivery."""

    new: Path  # what is about to be delivered
    old: Path  # what is about to be deleted

    def clear(self) -> None:
        """Delete whatever is staged here."""
        remove_all(self.new)
        remove_all(self.old)


def _lanes(first: Path) -> list[Lane]:
    paths = [first, *(first.with_suffix(f".{number}.tmp") for number in range(1, LANES))]
    return [Lane(path, path.with_suffix(".old")) for path in paths]


class Staging:
    """The temporary paths of one delivery folder. Methods block, and raise `OSError`."""

    def __init__(self, folder: Path, ledger: Path, node: str) -> None:
        self._folder = folder
        self._inside = _lanes(folder / f".ringgossip-{hash_bytes(node.encode())[:4].hex()}.tmp")
        self._outside = _lanes(ledger.with_suffix(".tmp"))
        self._probed: tuple[int, int, int] | None = None  # the folder's device, inode and mode at that time
        self.lanes = self._inside

    def prepare(self) -> None:
        """Create the delivery folder, and choose the staging paths for it."""
        self._folder.mkdir(parents=True, exist_ok=True)
        self.choose()

    def choose(self) -> None:
        """Choose the staging paths, unless that is done for the folder as it is now."""
        found = self._folder.stat()
        if self._probed != (found.st_dev, found.st_ino, found.st_mode):
            self.lanes = self._outside if not self._hands_down(found) and self._can_rename() else self._inside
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
            probe = self._outside[0].old
            probe.touch()
            probe.rename(self._inside[0].old).unlink()
        except OSError:
            return False
        return True

    def used(self) -> list[Lane]:
        """Return the lanes that hold something, perhaps from an earlier process."""
        return [lane for lane in (*self._outside, *self._inside) if any(map(os.path.lexists, lane))]
