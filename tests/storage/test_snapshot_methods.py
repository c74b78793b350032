"""The tables by which a snapshot chooses its locks and its method."""

import pytest

from ringgossip.storage.snapshots.methods import (
    Locking,
    LockOut,
    Method,
    Tracking,
    choose_locking,
    choose_method,
)

USUAL = {
    "wants_changes": True,
    "wal_mode": True,
    "blocks_writers": False,
    "copy_fits": True,
    "can_query": True,
}


@pytest.mark.parametrize(
    ("unusual", "method"),
    [
        ({}, Method.CHANGED_PAGES),
        ({"wants_changes": False}, Method.FULL_COPY),
        ({"wal_mode": False}, Method.FULL_COPY),
        ({"can_query": False}, Method.FULL_COPY),
        ({"blocks_writers": True}, Method.LOCKED_COMPARISON),
        ({"blocks_writers": True, "wal_mode": False}, Method.LOCKED_COMPARISON),
        ({"copy_fits": False}, Method.CHANGED_PAGES),
        ({"copy_fits": False, "wal_mode": False}, Method.ALL_CHUNKS),
        ({"copy_fits": False, "blocks_writers": True}, Method.ALL_CHUNKS),
        ({"copy_fits": False, "can_query": False}, Method.NO_ROOM),
    ],
)
def test_method(unusual, method):
    assert choose_method(**USUAL | unusual) is method


@pytest.mark.parametrize(
    ("tracking", "failures", "elapsed", "locking"),
    [
        (Tracking.NONE, 0, 0, Locking(LockOut.CHECKPOINTS)),
        (Tracking.NONE, 9, 9, Locking(LockOut.CHECKPOINTS)),
        (Tracking.NONE, 10, 0, Locking(LockOut.WRITERS, is_last_resort=True)),
        (Tracking.NONE, 1, 11, Locking(LockOut.WRITERS, is_last_resort=True)),
        (Tracking.FROM_NOW, 0, 0, Locking(LockOut.NOTHING, 0.5)),
        (Tracking.FROM_NOW, 10, 2, Locking(LockOut.CHECKPOINTS, 0.5)),
        (Tracking.FROM_NOW, 10, 11, Locking(LockOut.CHECKPOINTS, 2.0, is_last_resort=True)),
        (Tracking.COMPLETE, 0, 0, Locking(LockOut.NOTHING, 0.5)),
        (Tracking.COMPLETE, 1, 11, Locking(LockOut.CHECKPOINTS, 0.5)),
        (Tracking.COMPLETE, 10, 0.9, Locking(LockOut.CHECKPOINTS, 0.5)),
        (Tracking.COMPLETE, 10, 2, Locking(LockOut.WRITERS, 0.5)),
        (Tracking.COMPLETE, 10, 11, Locking(LockOut.WRITERS, 2.0, is_last_resort=True)),
    ],
)
def test_locking(tracking, failures, elapsed, locking):
    assert choose_locking(tracking, failures=failures, elapsed=elapsed, max_stall=2.0) == locking
