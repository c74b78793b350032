"""Which download goes first, and what share of a busy uplink a request gets.

A trainer is downloading a new player's whole database when another player finishes one game. That game must
not wait, so the bytes that a download lacks put it into a `SizeClass`. `rank_of` packs the lane, the kind and
the priority into one number to sort by.
"""

from bisect import bisect
from enum import Enum, auto

from ringgossip.config.settings import PRIORITIES
from ringgossip.kinds import KINDS

# What `rank_of` adds to a download's rank. Each step exceeds all that the smaller ones can add up to.
_BULK_STEP = 1
_PRIORITY_STEP = 8
_KIND_STEP = 64
_NON_UPDATE_STEP = 2**40
_BACKUP_STEP = 2**41

# One game changes a few dozen chunks of 64 KiB, which travel as far smaller deltas.
SMALL_BYTES = 8 * 2**20
# A model goes after those that are below one of these sizes if it is not, so a policy overtakes its teacher.
_MODEL_SIZES = (2**25, 2**27, 2**29, 2**31, 2**33)
_CATCH_UP_SHARE = 0.25  # A larger change of a file still counts as small up to this share of its size.

# Relative share of a saturated uplink for each request priority.
SHARES = {"background": 0.25, "low": 0.5, "normal": 1.0, "high": 1.5, "critical": 2.0}


class SizeClass(Enum):
    """How a download's size affects its turn."""

    UPDATE = auto()  # A small change of a file that we have. It goes before all kinds, in a slot of its own.
    SMALL = auto()  # It goes before the bulk of its kind's rank.
    BULK = auto()  # first in, first out


def lane_of(size: int, missing: int, *, has_earlier_version: bool) -> SizeClass:
    """Return the lane of a version with `size` bytes, of which `missing` have to be sent."""
    if missing <= SMALL_BYTES:
        return SizeClass.UPDATE if has_earlier_version else SizeClass.SMALL
    # The trainer was away for an hour. Those games are more than a small change, but if they queued behind
    # another player's whole database, so would all later games of this player.
    if has_earlier_version and missing <= _CATCH_UP_SHARE * size:
        return SizeClass.SMALL
    return SizeClass.BULK


def rank_of(
    kind: str, priority: str, *, is_backup: bool = False, lane: SizeClass = SizeClass.BULK, size: int = 0
) -> int:
    """Return the order of a download; lower goes first.

    All backup copies go last. Otherwise updates go first, and then the order is by kind, priority and lane.
    """
    higher_priorities = len(PRIORITIES) - 1 - PRIORITIES.index(priority)
    rank = KINDS[kind].rank * _KIND_STEP + higher_priorities * _PRIORITY_STEP
    if is_backup:
        rank += _BACKUP_STEP
    if lane is not SizeClass.UPDATE:
        rank += _NON_UPDATE_STEP
    if lane is SizeClass.BULK:
        rank += _BULK_STEP
    if lane is SizeClass.BULK and KINDS[kind].has_checkpoints:
        rank += _BULK_STEP * bisect(_MODEL_SIZES, size)
    return rank


def is_rank_of_update(rank: int) -> bool:
    """Return whether `rank_of` gave this rank to a download in `SizeClass.UPDATE`."""
    without_backup_step = rank % _BACKUP_STEP
    return without_backup_step < _NON_UPDATE_STEP


def is_rank_of_backup(rank: int) -> bool:
    """Return whether `rank_of` gave this rank to a backup copy."""
    return rank >= _BACKUP_STEP
