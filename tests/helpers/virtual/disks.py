"""Small disks: a kilobyte here stands for a megabyte, so files of a megabyte take the paths of large ones.

A disk only reports that it is full, and writes still succeed. For ENOSPC, see `tests/storage/`.
"""

import os
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

from ringgossip._base import clock, disks
from ringgossip.config.settings import DiskRules
from ringgossip.content.chunks import TINY_BYTES
from ringgossip.storage.files import openers
from ringgossip.storage.layout import allocated
from ringgossip.storage.upkeep import probe

_SCALE = 1024
_CAPACITY = 64 * 2**20
_POOL = 10**15
_FUSE = 0x65735546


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


@contextmanager
def network_volumes(volumes: Collection[Path]) -> Iterator[None]:
    """Let these folders be FUSE mounts, whose holes cost room and whose mtimes have whole seconds.

    The ctime stays exact. It follows the real clock, in a second of which a whole story can pass.
    """
    file_system, utime = openers._file_system, os.utime

    def is_on_volume(file: int | str | Path) -> bool:
        path = Path(f"/proc/self/fd/{file}").readlink() if isinstance(file, int) else Path(file)
        return any(map(path.is_relative_to, volumes))

    def coarse_utime(file: int | str | Path, times: tuple[float, ...] | None = None, **more: Any) -> None:
        if is_on_volume(file):
            times = times and tuple(map(int, times))
            if "ns" in more:
                more["ns"] = tuple(ns - ns % 10**9 for ns in more["ns"])
        utime(file, times, **more)

    with ExitStack() as patches:
        if volumes:
            patches.enter_context(patch.object(os, "utime", coarse_utime))
            patches.enter_context(patch.object(probe, "_has_free_holes", lambda _: False))
            patches.enter_context(
                patch.object(
                    openers, "_file_system", lambda fd: _FUSE if is_on_volume(fd) else file_system(fd)
                )
            )
        yield


class SmallDisks(disks.Disks):
    """Each folder in `top` is a disk of its own."""

    def __init__(self, top: Path, volumes: Collection[Path] = ()) -> None:
        self._top = top
        self._volumes = volumes
        self._ballast: dict[Path, int] = {}  # bytes of the user's other files
        self._last_counts: dict[Path, tuple[float, int]] = {}  # time and bytes

    def threshold(self, size: int) -> int:
        return max(size // _SCALE, min(size, 2 * TINY_BYTES))  # No real file is both tiny and large.

    def usage(self, path: Path) -> disks.Usage:
        disk = self._top / Path(path).relative_to(self._top).parts[0]
        if disk in self._volumes:
            return disks.Usage(total=_POOL, used=_POOL // 2, free=_POOL // 2)
        used = min(_CAPACITY, self._recently_used(disk) + self._ballast.get(disk, 0))
        return disks.Usage(total=_CAPACITY, used=used, free=_CAPACITY - used)

    def fill(self, disk: Path, free: int) -> None:
        """Let other files take all but `free` bytes."""
        self._ballast[disk] = 0
        self._ballast[disk] = _CAPACITY - self._used(disk) - free

    def clear(self, disk: Path) -> None:
        """Undo `fill`."""
        self._ballast.pop(disk, None)

    def _recently_used(self, disk: Path) -> int:
        """Like `_used`, but count a nearly empty disk only once in each instant of virtual time."""
        counted_at, used = self._last_counts.get(disk, (None, 0))
        is_nearly_empty = disk not in self._ballast and used < _CAPACITY // 4
        if counted_at != clock.monotonic() or not is_nearly_empty:
            used = self._used(disk)
            self._last_counts[disk] = clock.monotonic(), used
        return used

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
