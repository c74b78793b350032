"""Choose how a version of a live database is read and stored. No I/O.

The peer calls `choose_forms` once for a version, by the state of its disk (`snapshot_store.py`). The helper
process calls `choose_attempt` before each attempt, by what the writer has done so far (`source.py`).
"""

from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

# Limits on the attempts that do not block writers, in number and in total time.
FREE_ATTEMPTS: Final = 10
FREE_SECONDS: Final = 10.0
# A tracked database is locked against writers only if it was not still for a moment in this many seconds.
_QUIET_WITHIN: Final = 1.0
_YIELD_SECONDS: Final = 0.5
_COMPARED_PER_SECOND: Final = 10**9  # bytes; an estimate, for two files in the page cache


class Tracking(Enum):
    """What is known about the pages that change."""

    NONE = auto()  # Any write voids an attempt.
    FROM_NOW = auto()  # One pass is needed, and stays of use if a write disturbs it.
    COMPLETE = auto()  # All changes since the last snapshot or pass are known.


# After this many misses during one snapshot, the tracker is of no use for it.
_MAX_MISSES: Final = {Tracking.FROM_NOW: 2, Tracking.COMPLETE: 3}


class LockOut(Enum):
    """What an attempt locks out."""

    NOTHING = auto()
    CHECKPOINTS = auto()
    WRITERS = auto()


@dataclass(frozen=True, slots=True)
class Locking:
    """The locks of one attempt."""

    lock_out: LockOut
    yield_after: float | None = None  # They are released once a program has waited for this many seconds.
    is_last_resort: bool = False  # No later attempt has a better chance.

    @property
    def blocks_writers(self) -> bool:
        """Whether writers wait until the copy ends."""
        return self.lock_out is LockOut.WRITERS and self.yield_after is None


class Method(Enum):
    """How an attempt fills its destination."""

    CHANGED_PAGES = auto()  # Read what the tracker names, or all after a miss; write the chunks that differ.
    ALL_CHUNKS = auto()  # Read everything; write the chunks that differ.
    FULL_COPY = auto()
    LOCKED_COMPARISON = auto()  # Make a full copy, then correct it while writers are blocked.
    ROLLED_BACK_COPY = auto()  # Make a full copy, then undo the open transaction in it.
    NO_ROOM = auto()


@dataclass(frozen=True, slots=True, kw_only=True)
class Situation:
    """What is known before an attempt."""

    size: int
    wal_mode: bool
    wants_changes: bool  # The caller can use less than a full copy.
    copy_fits: bool
    can_query: bool  # Games can be counted without a full copy.
    max_stall: float
    tracking: Tracking  # what the tracker offers
    # Of the earlier attempts at this snapshot:
    misses: int
    failures: int
    elapsed: float
    in_transaction: bool = False  # One transaction with a rollback journal has outlasted them all.


@dataclass(frozen=True, slots=True, kw_only=True)
class Attempt:
    """How to try for one committed state."""

    tracking: Tracking
    locking: Locking
    method: Method
    unlocked_method: Method  # A WAL database that stays open cannot be locked against writers.


def choose_attempt(situation: Situation) -> Attempt | None:
    """Return the cheapest attempt that may succeed; None if misses would void any."""
    unlocked_method = _cheapest_method(situation, blocks_writers=False)
    tracking = situation.tracking if unlocked_method is Method.CHANGED_PAGES else Tracking.NONE
    if tracking is not Tracking.NONE and situation.misses >= _MAX_MISSES[tracking]:
        if situation.size > situation.max_stall * _COMPARED_PER_SECOND:
            return None
        tracking = Tracking.NONE  # It is small enough for a locked comparison.
    locking = _weakest_locks(situation, tracking)
    method = _cheapest_method(situation, blocks_writers=locking.blocks_writers)
    if method is Method.LOCKED_COMPARISON and situation.in_transaction and not situation.wal_mode:
        locking = Locking(LockOut.NOTHING, is_last_resort=True)  # The writer would not give up its lock.
        method = unlocked_method = Method.ROLLED_BACK_COPY
    return Attempt(tracking=tracking, locking=locking, method=method, unlocked_method=unlocked_method)


def _weakest_locks(situation: Situation, tracking: Tracking) -> Locking:
    is_out_of_attempts = situation.failures >= FREE_ATTEMPTS
    is_out_of_time = situation.elapsed > FREE_SECONDS
    if tracking is Tracking.NONE:
        if is_out_of_attempts or is_out_of_time:
            return Locking(LockOut.WRITERS, is_last_resort=True)
        return Locking(LockOut.CHECKPOINTS)

    if not situation.failures:
        lock_out = LockOut.NOTHING  # A write costs only its own pages.
    elif tracking is Tracking.COMPLETE and is_out_of_attempts and situation.elapsed > _QUIET_WITHIN:
        lock_out = LockOut.WRITERS  # The writer never pauses, and little is left to read.
    else:
        lock_out = LockOut.CHECKPOINTS
    if is_out_of_attempts and is_out_of_time:
        return Locking(lock_out, situation.max_stall, is_last_resort=True)
    return Locking(lock_out, min(situation.max_stall, _YIELD_SECONDS))


def _cheapest_method(situation: Situation, *, blocks_writers: bool) -> Method:
    if situation.wants_changes and situation.can_query and not blocks_writers:
        return Method.CHANGED_PAGES if situation.wal_mode else Method.ALL_CHUNKS
    if not situation.copy_fits:
        return Method.ALL_CHUNKS if situation.can_query else Method.NO_ROOM
    if blocks_writers:
        return Method.LOCKED_COMPARISON  # Comparing is faster than hashing, so the stall is shorter.
    return Method.FULL_COPY


class SnapshotFormat(Enum):
    """How a version is stored."""

    RECYCLED_FILE = auto()  # The changes are written into the full file of the version before the last.
    DELTA = auto()  # The chunks that differ from a full snapshot, in a recycled delta if there is one.
    FULL_COPY = auto()
    OVERLAY = auto()  # The chunks that differ from the user's file.


def choose_forms(
    *, is_large: bool, copy_fits: bool, can_recycle: bool, is_tight: bool, is_held_elsewhere: bool
) -> list[SnapshotFormat]:
    """Return the forms to try, in order. One fails if it lacks room, or the file that it starts from.

    `is_large`: the version need not be a file that programs can open.
    """
    if is_large and is_tight and is_held_elsewhere:
        return [SnapshotFormat.OVERLAY]  # A snapshot would soon be given up.
    forms = []
    if can_recycle and copy_fits:
        forms.append(SnapshotFormat.RECYCLED_FILE)  # It is as cheap as a delta, and can be opened.
    if is_large:
        forms.append(SnapshotFormat.DELTA)
    if copy_fits:
        forms.append(SnapshotFormat.FULL_COPY)
    return [*forms, SnapshotFormat.OVERLAY]  # It comes last because it does not count as a copy.
