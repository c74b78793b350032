"""Small disks: a kilobyte here stands for a megabyte, so files of a megabyte take the paths of large ones.

A disk only reports that it is full, and writes still succeed. For ENOSPC, see `tests/storage/`.
"""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from ringgossip._base import disks
from ringgossip.config.settings import DiskRules
from ringgossip.content.chunks import TINY_BYTES
from ringgossip.storage.layout import allocated

_SCALE = 1024
_CAPACITY = 64 * 2**20


def default_limits() -> dict[str, int]:
    """Return the sizes in the default `disk:`, at the scale that is in use."""
    return {key: disks.threshold(getattr(DiskRules(), key)) for key in ("min_free_bytes", "floor_bytes")}


def deleted_but_open(top: Path) -> Iterator[Path]:
    """Yield a readable path for each descriptor that keeps a deleted file below `top` on its disk."""
    for descriptor in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):
            target = os.fspath(descriptor.readlink())
            if target.startswith(f"{top}/") and target.endswith(" (deleted)"):
                yield descriptor


class SmallDisks(disks.Disks):
    """Each folder in `top` is a disk of its own."""

    def __init__(self, top: Path) -> None:
        self._top = top
        self._ballast: dict[Path, int] = {}  # bytes of the user's other files

    def threshold(self, size: int) -> int:
        return max(size // _SCALE, min(size, 2 * TINY_BYTES))  # No real file is both tiny and large.

    def usage(self, path: Path) -> disks.Usage:
        disk = self._top / Path(path).relative_to(self._top).parts[0]
        used = min(_CAPACITY, self._used(disk) + self._ballast.get(disk, 0))
        return disks.Usage(total=_CAPACITY, used=used, free=_CAPACITY - used)

    def fill(self, disk: Path, free: int) -> None:
        """Let other files take all but `free` bytes."""
        self._ballast[disk] = 0
        self._ballast[disk] = _CAPACITY - self._used(disk) - free

    def clear(self, disk: Path) -> None:
        """Undo `fill`."""
        self._ballast.pop(disk, None)

    def _used(self, disk: Path) -> int:
        """Count the folders that hold artifacts. The index and the ledgers do not shrink with the scale."""
        folders = ("work", "in", "data/replicas", "data/partial", "data/snapshots", "data/damaged")
        deleted = {}
        if disk in self._ballast:  # Otherwise they cannot matter, and finding them is slow.
            for descriptor in deleted_but_open(disk):
                with suppress(FileNotFoundError):
                    found = descriptor.stat()
                    deleted[found.st_ino] = found.st_size
        return sum(allocated(disk / folder) for folder in folders) + sum(deleted.values())
