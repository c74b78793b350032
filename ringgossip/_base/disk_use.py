"""How full a disk is: what storage measures, and what the protocol decides by."""

from ringgossip._base.frozen import frozen


@frozen
class DiskUse:
    """Disk usage in bytes. `free` is the space available to an unprivileged user, as in `df`."""

    used: int
    free: int

    @property
    def share(self) -> float:
        """The used fraction, from 0 to 1."""
        return self.used / (self.used + self.free) if self.used + self.free else 1.0
