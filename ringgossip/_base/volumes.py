"""The room of a peer whose file system does not report it, such as a rented volume in a provider's pool.

With a size, each disk counts as that large, and as used by what the peer's folders on it take. That is
measured as `du` does it, at most a twentieth of the time, and sooner when we have written or deleted much.
"""

import math
import os
import stat
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from threading import Lock
from typing import Final, NamedTuple

from ringgossip._base import disks
from ringgossip._base.clock import monotonic
from ringgossip._base.disks import Usage
from ringgossip._base.progress import advanced

_MIN_AGE: Final = 1.0  # seconds for which a measurement is valid
_MAX_DUTY: Final = 0.05
_MAX_ERROR: Final = 1 / 16  # of the free space
_SMALL_ERROR: Final = 16 << 20  # bytes; on a full disk, not each write is worth a measurement
QUOTA_SECONDS: Final = 600.0  # Then we try again, because the user may have raised the quota.


class _Measurement(NamedTuple):
    used: int
    valid_until: float
    changed_bytes: int  # `disks.changed_bytes` when it began


class Volume:
    """The folders of one peer, of which the data folder is the first. Thread-safe; methods block."""

    def __init__(self, folders: Iterable[Path], size: int | None) -> None:
        self._lock = Lock()
        self._quota: tuple[int, int, float] = 0, 0, -math.inf  # the device, its size, and until when
        self.configure(folders, size)

    def configure(self, folders: Iterable[Path], size: int | None) -> None:
        """Apply `disk: {size_bytes}` to these folders. Does not block."""
        self._folders = [folder.absolute() for folder in folders]
        self._size = size
        self._measured: dict[int, _Measurement] = {}  # by device

    def quota_exceeded(self) -> None:
        """Count the data folder's disk as full, although it reports room. Raises `OSError`."""
        device = self._folders[0].stat().st_dev
        self._quota = device, self._measure(device), monotonic() + QUOTA_SECONDS

    def limit(self, path: Path, reported: Usage) -> Usage:
        """Return what counts in place of the usage that the file system of `path` reports."""
        full_device, quota, until = self._quota
        has_quota = monotonic() < until
        if self._size is None and not has_quota:
            return reported
        if not any(map(Path(os.path.realpath(path)).is_relative_to, self._real_folders())):
            return reported  # It is of another peer in this process.
        device = Path(path).stat().st_dev
        size = min(quota, self._size or quota) if has_quota and device == full_device else self._size
        if size is None:
            return reported
        used = self._used(device, size)
        if reported.total and reported.free < size - used:  # Some FUSE file systems report only zeros.
            return Usage(min(size, reported.total), min(size, reported.total) - reported.free, reported.free)
        return Usage(size, used, max(0, size - used))

    def _real_folders(self) -> list[Path]:
        return [Path(os.path.realpath(folder)) for folder in self._folders]

    def _used(self, device: int, size: int) -> int:
        with self._lock:
            last, began, changed = self._measured.get(device), monotonic(), disks.changed_bytes()
            if last is not None and began < last.valid_until:
                tolerated = max(disks.threshold(_SMALL_ERROR), _MAX_ERROR * (size - last.used))
                if changed - last.changed_bytes < tolerated:
                    return last.used
            used = self._measure(device)
            valid_until = began + max(_MIN_AGE, (monotonic() - began) / _MAX_DUTY)
            self._measured[device] = _Measurement(used, valid_until, changed)
            return used

    def _measure(self, device: int) -> int:
        """Hard links count once, and so does a folder inside another."""
        used, seen = 0, set[int]()
        pending = list(map(str, self._real_folders()))
        while pending:
            with suppress(OSError):  # Files come and go meanwhile.
                found = os.lstat(path := pending.pop())
                if found.st_dev != device or found.st_ino in seen:
                    continue
                seen.add(found.st_ino)
                advanced()
                if stat.S_ISDIR(found.st_mode):  # MooseFS gives a folder the size of all that is in it.
                    pending += [entry.path for entry in os.scandir(path)]
                else:
                    used += 512 * found.st_blocks
        return used
