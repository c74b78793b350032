"""What a peer knows about its disks: how much space is free, and from which size a file counts as large.

A test replaces both with `use`, so that small files take the paths of large ones and disks fill. Only this
process is affected: the snapshot helper gets its thresholds and its room with each request.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple


class Usage(NamedTuple):
    """The bytes of one file system. As in `df`, blocks reserved for root are neither `used` nor `free`."""

    total: int
    used: int
    free: int


class Disks:
    """The system's disks."""

    def usage(self, path: Path) -> Usage:
        found = os.statvfs(path)
        return Usage(
            total=found.f_blocks * found.f_frsize,
            used=(found.f_blocks - found.f_bfree) * found.f_frsize,
            free=found.f_bavail * found.f_frsize,
        )

    def threshold(self, size: int) -> int:
        return size


_disks = [Disks()]


def usage(path: Path) -> Usage:
    """Return the usage of the file system of `path`. Raises `OSError`."""
    return _disks[-1].usage(path)


def threshold(size: int) -> int:
    """Return `size`, unless a test scales it. Wrap each constant that chooses a method by a file's size."""
    return _disks[-1].threshold(size)


@contextmanager
def use(disks: Disks) -> Iterator[None]:
    """Make all threads of this process consult `disks` for the duration of the block."""
    _disks.append(disks)
    try:
        yield
    finally:
        _disks.pop()
