"""The tables that choose how a version of a database is read, stored and applied."""

import pytest

from ringgossip.storage.incoming.methods import choose_destinations
from ringgossip.storage.snapshots.methods import (
    Locking,
    LockOut,
    Method,
    Tracking,
    choose_forms,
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
        ({"wal_mode": False}, Method.ALL_CHUNKS),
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


@pytest.mark.parametrize(
    ("facts", "forms"),
    [
        ("copy_fits", "FULL_COPY OVERLAY"),
        ("copy_fits can_recycle", "RECYCLED_FILE FULL_COPY OVERLAY"),
        ("copy_fits is_tight is_held_elsewhere", "FULL_COPY OVERLAY"),
        ("can_recycle", "OVERLAY"),
        ("is_large", "DELTA OVERLAY"),
        ("is_large copy_fits can_recycle is_held_elsewhere", "RECYCLED_FILE DELTA FULL_COPY OVERLAY"),
        ("is_large copy_fits is_tight", "DELTA FULL_COPY OVERLAY"),
        ("is_large copy_fits is_tight is_held_elsewhere", "OVERLAY"),
    ],
)
def test_forms(facts, forms):
    names = "is_large", "copy_fits", "can_recycle", "is_tight", "is_held_elsewhere"
    chosen = choose_forms(**{name: name in facts for name in names})
    assert [form.name for form in chosen] == forms.split()


@pytest.mark.parametrize(
    ("facts", "destinations"),
    [
        ("is_folder replaces_database", "NEW_FILE"),
        ("is_small replaces_database", "SPARE NEW_FILE"),
        ("is_slow_to_copy", "REFLINK SPARE NEW_FILE"),
        ("replaces_database may_have_spare", "REFLINK SPARE NEW_FILE"),
        ("replaces_database", "REFLINK SPARE REPLICA NEW_FILE"),
        ("replaces_database may_have_spare is_slow_to_copy", "REFLINK SPARE REPLICA NEW_FILE"),
    ],
)
def test_destinations(facts, destinations):
    names = "is_folder", "is_small", "is_slow_to_copy", "replaces_database", "may_have_spare"
    chosen = choose_destinations(**{name: name in facts for name in names})
    assert [destination.name for destination in chosen] == destinations.split()
