"""The tables that choose how a version of a database is read, stored and applied."""

from dataclasses import replace

import pytest

from ringgossip.live.snapshots.methods import (
    Locking,
    LockOut,
    Method,
    Situation,
    Tracking,
    choose_attempt,
    choose_forms,
)
from ringgossip.storage.incoming.methods import choose_destinations

USUAL = Situation(
    size=10**9,
    wal_mode=True,
    wants_changes=True,
    copy_fits=True,
    can_query=True,
    max_stall=2.0,
    tracking=Tracking.NONE,
    misses=0,
    failures=0,
    elapsed=0.0,
)


def attempt_with(**unusual):
    return choose_attempt(replace(USUAL, **unusual))


@pytest.mark.parametrize(
    ("unusual", "method"),
    [
        ({}, Method.CHANGED_PAGES),
        ({"wants_changes": False}, Method.FULL_COPY),
        ({"wal_mode": False}, Method.ALL_CHUNKS),
        ({"can_query": False}, Method.FULL_COPY),
        ({"failures": 10}, Method.LOCKED_COMPARISON),
        ({"failures": 10, "wal_mode": False}, Method.LOCKED_COMPARISON),
        ({"copy_fits": False}, Method.CHANGED_PAGES),
        ({"copy_fits": False, "wal_mode": False}, Method.ALL_CHUNKS),
        ({"copy_fits": False, "failures": 10}, Method.ALL_CHUNKS),
        ({"copy_fits": False, "can_query": False}, Method.NO_ROOM),
    ],
)
def test_method(unusual, method):
    assert attempt_with(**unusual).method is method


def test_database_that_cannot_be_locked_is_read_as_without_a_lock():
    assert attempt_with(failures=10).unlocked_method is Method.CHANGED_PAGES


@pytest.mark.parametrize(
    ("offered", "unusual", "used"),
    [
        (Tracking.COMPLETE, {"wal_mode": False}, Tracking.NONE),
        (Tracking.COMPLETE, {"can_query": False}, Tracking.NONE),
        (Tracking.COMPLETE, {"misses": 2}, Tracking.COMPLETE),
        (Tracking.COMPLETE, {"misses": 3}, Tracking.NONE),
        (Tracking.FROM_NOW, {"misses": 1}, Tracking.FROM_NOW),
        (Tracking.FROM_NOW, {"misses": 2}, Tracking.NONE),
    ],
)
def test_tracking(offered, unusual, used):
    assert attempt_with(tracking=offered, **unusual).tracking is used


def test_misses_end_the_attempts_at_a_database_too_large_to_lock():
    assert attempt_with(tracking=Tracking.FROM_NOW, misses=2, size=3 * 10**9) is None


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
    assert attempt_with(tracking=tracking, failures=failures, elapsed=elapsed).locking == locking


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
