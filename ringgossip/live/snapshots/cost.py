"""What a pass over a database takes from the machine's other programs. Its cooldown is a multiple of that.

The duration would be the wrong measure: on a busy machine a pass mostly waits for a core or for the disk.
"""

import resource
import time
from typing import Final, NamedTuple

from ringgossip.live.rules.pacing import SHARE_OF_TIME

_DISK_BYTES_PER_SECOND: Final = 200e6  # An estimate, for a modest cloud disk.
_BLOCK_BYTES: Final = 512  # the unit of getrusage(2) on Linux
_MIN_SHARE: Final = SHARE_OF_TIME / (1 - SHARE_OF_TIME)  # of the duration, so that the cooldown is as long


class Usage(NamedTuple):
    """What this process has used, with all its threads."""

    seconds: float
    cpu_seconds: float
    disk_bytes: int  # without reads from the page cache

    @classmethod
    def so_far(cls) -> Usage:
        used = resource.getrusage(resource.RUSAGE_SELF)
        return cls(time.monotonic(), time.process_time(), _BLOCK_BYTES * (used.ru_inblock + used.ru_oublock))

    def since(self, start: Usage) -> Usage:
        return Usage(
            self.seconds - start.seconds,
            self.cpu_seconds - start.cpu_seconds,
            self.disk_bytes - start.disk_bytes,
        )


def cost_of(used: Usage, *, writer_stall: float, is_local: bool) -> float:
    """Return the seconds for which a pass occupied the resource that it used most."""
    if not is_local:
        return used.seconds  # Its waiting may be a file server's work.
    occupied = max(
        used.cpu_seconds,
        used.disk_bytes / _DISK_BYTES_PER_SECOND,
        writer_stall,
        used.seconds * _MIN_SHARE,  # The disk may be far slower than estimated.
    )
    return min(occupied, used.seconds)
