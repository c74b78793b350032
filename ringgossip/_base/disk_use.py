"""How full a disk is: what storage measures, and what the protocol decides by."""

from dataclasses import replace
from typing import NamedTuple

from ringgossip._base.frozen import frozen


class Inodes(NamedTuple):
    """How many files and folders a file system can have. A small job of games takes four on a trainer."""

    total: int
    free: int

    @property
    def reserve(self) -> int:
        """How many are left for the user's programs: 5 %, from 500 to 100,000, but at most two fifths."""
        return min(max(self.total // 20, 500), 100_000, 2 * self.total // 5)

    @property
    def text(self) -> str:
        return f"{self.free:,} of {self.total:,} inodes are free, and {self.reserve:,} are reserved"


@frozen
class DiskUse:
    """Disk usage in bytes. `free` is the space available to an unprivileged user, as in `df`."""

    used: int
    free: int
    evictable: int = 0  # the part of `free` that our own optional files still take
    is_plausible: bool = True  # False for a network volume that reports its provider's whole pool
    wanted: int = 0  # the free bytes that a writer has asked for since the last reading
    inodes: Inodes | None = None  # None if the file system has no such limit, or does not report it

    @property
    def share(self) -> float:
        """The used fraction, from 0 to 1."""
        return self.used / (self.used + self.free) if self.used + self.free else 1.0

    def lacks_inodes(self, reserves: float = 1) -> bool:
        """Return whether fewer inodes are free than this multiple of their reserve."""
        return self.inodes is not None and self.inodes.free < reserves * self.inodes.reserve

    def grown(self, size: int) -> DiskUse:
        """Return this reading with `size` more bytes in use, or fewer if it is negative."""
        return replace(self, used=self.used + size, free=self.free - size)

    def without(self, size: int) -> DiskUse:
        """Return this reading with `size` bytes of optional files counted as free."""
        return DiskUse(
            max(0, self.used - size),
            self.free + size,
            self.evictable + size,
            self.is_plausible,
            inodes=self.inodes,
        )
