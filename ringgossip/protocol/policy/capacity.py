"""How much room a disk has within the limits of `disk:`, and the `keep:` rule that suits it."""

from bisect import bisect_left
from typing import Final

from ringgossip._base.disk_use import DiskUse
from ringgossip.config.settings import DiskRules
from ringgossip.protocol.policy.eligibility import disk_stops

_PARTS: Final = 3  # One is for the newest files. The other two are for this node's share of the older ones.
_UNITS: Final = (("TB", 10**12), ("GB", 10**9), ("MB", 10**6))


def room_for_replicas(disk: DiskUse, rules: DiskRules, held: int) -> int:
    """Return the bytes that replicas may take, of which `held` are on the disk already.

    That is up to the level at which a full disk resumes, so the result also suits one that has stopped.
    """
    without = DiskUse(disk.used, disk.free).grown(-min(held, disk.used))
    return bisect_left(
        range(without.free), True, key=lambda size: disk_stops(True, without.grown(size), rules)
    )


def keep_line(kind: str, room: int) -> str:
    """Return the line for node.yaml that divides this room; empty if there is next to none."""
    digits = str(room // _PARTS)
    limit = int(digits[:2].ljust(len(digits), "0"))
    sizes = (f"{limit / size:g} {unit}" for unit, size in _UNITS if limit >= size)
    return next((f"keep: [{{kind: {kind}, bytes: {size}}}]" for size in sizes), "")
