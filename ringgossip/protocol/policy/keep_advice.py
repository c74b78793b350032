"""Suggest to the user a `keep:` rule that suits a disk.

This is only advice. `receiving_rules.py` enforces the limits of `disk:`.
"""

from bisect import bisect_left
from typing import Final

from ringgossip._base.disk_use import DiskUse
from ringgossip.config.settings import DiskRules
from ringgossip.protocol.policy.receiving_rules import disk_stops

# The room is divided into parts: one for the newest files, and two for the older ones that stay here.
_PARTS: Final = 3
_SIGNIFICANT_DIGITS: Final = 2
_UNITS: Final = (("TB", 10**12), ("GB", 10**9), ("MB", 10**6))


def room_for_replicas(disk: DiskUse, rules: DiskRules, held: int) -> int:
    """Return the bytes that replicas may take, of which `held` are on the disk already.

    That is up to the level at which a full disk resumes, so the result also suits one that has stopped.
    """
    without_replicas = DiskUse(disk.used, disk.free).grown(-min(held, disk.used))

    def stays_stopped(size: int) -> bool:
        return disk_stops(stopped=True, disk=without_replicas.grown(size), rules=rules)

    # Binary search for the smallest size at which a stopped disk would not resume.
    return bisect_left(range(without_replicas.free), True, key=stays_stopped)


def keep_line(kind: str, room: int) -> str:
    """Return a `keep:` line for node.yaml whose limit is a third of `room` bytes; empty below 1 MB."""
    limit = _round_down(room // _PARTS)
    for unit, unit_bytes in _UNITS:
        if limit >= unit_bytes:
            return f"keep: [{{kind: {kind}, bytes: {limit / unit_bytes:g} {unit}}}]"
    return ""


def _round_down(number: int) -> int:
    """Return a number with only its leading digits: 12,345 becomes 12,000."""
    digits = str(number)
    return int(digits[:_SIGNIFICANT_DIGITS].ljust(len(digits), "0"))
