"""How full a disk is: what storage measures, and what the protocol decides by."""

from dataclasses import replace

from ringgossip._base.frozen import frozen


@frozen
class DiskUse:
    """Disk usage in bytes. `free` is the space available to an unprivileged user, as in `df`."""

    used: int
    free: int
    evictable: int = 0  # the part of `free` that our own optional files still take
    is_plausible: bool = True  # False for a network volume that reports its provider's whole pool
    wanted: int = 0  # the free bytes that a writer has asked for since the last reading

    @property
    def share(self) -> float:
        """The used fraction, from 0 to 1."""
        return self.used / (self.used + self.free) if self.used + self.free else 1.0

    def grown(self, size: int) -> "DiskUse":
        """Return this reading with `size` more bytes in use, or fewer if it is negative."""
        return replace(self, used=self.used + size, free=self.free - size)

    def without(self, size: int) -> "DiskUse":
        """Return this reading with `size` bytes of optional files counted as free."""
        return DiskUse(max(0, self.used - size), self.free + size, self.evictable + size, self.is_plausible)
