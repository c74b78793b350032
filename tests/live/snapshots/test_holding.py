"""`hold` misses no frame and never keeps a writer waiting. The helper and the holder are real processes."""

import os
import signal
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from ringgossip.live.snapshots import wal_follower
from ringgossip.live.snapshots.helper import SnapshotHelper
from ringgossip.live.snapshots.wal import read_position
from tests.helpers.waiting import until

pytestmark = [pytest.mark.linux, pytest.mark.slow]

INSERT, TRUNCATE = "INSERT INTO games VALUES (randomblob(3000))", "PRAGMA wal_checkpoint(TRUNCATE)"


def alone(path, statement, timeout=60):
    """Run a statement in a connection of its own; return the first value of its result."""
    with closing(sqlite3.connect(path, isolation_level=None, timeout=timeout)) as database:
        database.execute("PRAGMA synchronous=OFF")
        return (database.execute(statement).fetchone() or [None])[0]


def has_wal(path):
    return Path(f"{path}-wal").exists()


def games_in_snapshot(helper, path):
    copy = path.with_name("copy")
    copy.unlink(missing_ok=True)
    return helper.snapshot(path, copy, chunk_size=8192, check_up_to=0).games_total


@pytest.fixture
def path(tmp_path):
    path = tmp_path / "games 100%?.db"
    alone(path, "PRAGMA journal_mode=WAL")
    alone(path, "CREATE TABLE games(body)")
    return path


@pytest.fixture
def helper(path):
    with SnapshotHelper() as helper:
        helper.held.add(path)
        yield helper


@pytest.fixture
def stepped(path):
    """A held database whose locks change only when the test calls `step`."""
    known = wal_follower.follow(path)
    known.acquire()
    known.hold.process.send_signal(signal.SIGSTOP)  # It would release the locks on a slow machine.
    yield known.tracker, lambda: known.hold.step(known.tracker.catch_up)
    known.hold.process.send_signal(signal.SIGCONT)
    wal_follower.forget(path)


def test_truncation_succeeds_only_after_the_frames_were_read(path, stepped):
    tracker, step = stepped
    for _game in range(3):
        step()
        for _move in range(5):
            alone(path, INSERT)
        assert alone(path, TRUNCATE, timeout=0) == 1  # busy: no checkpoint
        step()
        assert alone(path, TRUNCATE, timeout=0) == 1  # busy: no reset
        step()
        assert alone(path, TRUNCATE, timeout=0) == 0
    tracker.catch_up(None)
    assert tracker.misses == 0


def test_wal_of_a_writer_that_never_pauses_stays_short(path, stepped):
    _, step = stepped
    with closing(sqlite3.connect(path, isolation_level=None)) as database:
        database.execute("PRAGMA synchronous=OFF")
        for _ in range(100):
            database.execute("PRAGMA wal_checkpoint")
            database.execute(INSERT)
            step()
        assert Path(f"{path}-wal").stat().st_size < 30 * 4096


def test_recorder_truncates_while_the_helper_follows(path, helper):
    games_in_snapshot(helper, path)
    for _ in range(20):
        alone(path, INSERT)
        assert alone(path, TRUNCATE) == 0
    assert has_wal(path) and games_in_snapshot(helper, path) == 20


def test_locks_of_a_frozen_helper_are_released_and_a_miss_is_counted(path, helper):
    games_in_snapshot(helper, path)
    os.kill(helper.pid, signal.SIGSTOP)
    os.waitid(os.P_PID, helper.pid, os.WSTOPPED)
    try:
        alone(path, INSERT)
        assert alone(path, TRUNCATE) == 0
    finally:
        os.kill(helper.pid, signal.SIGCONT)
    assert games_in_snapshot(helper, path) == 1 and helper.misses == 1
    assert "in spite of `hold`" in helper.why_slow(path)[0]


@pytest.mark.parametrize("end", ["release", "close", "kill"])
def test_file_is_complete_after_the_hold(path, helper, end):
    games_in_snapshot(helper, path)
    alone(path, INSERT)
    assert has_wal(path)
    if end == "release":
        helper.release(path)
    elif end == "close":
        helper.close()
    else:
        os.kill(helper.pid, signal.SIGKILL)
    until(lambda: not has_wal(path), "the holder to close")
    assert alone(path, "SELECT count(*) FROM games") == 1


def test_renamed_database_gets_its_last_games(path, helper):
    games_in_snapshot(helper, path)
    alone(path, INSERT)
    path.rename(moved := path.with_name("finished.db"))
    until(lambda: Path(f"{path}-wal").stat().st_size == 0, "the holder's checkpoint")
    assert alone(moved, "SELECT count(*) FROM games") == 1


def other_database(path, games):
    other = path.with_name("other.db")
    alone(other, "PRAGMA journal_mode=WAL")
    alone(other, "CREATE TABLE games(body)")
    for _ in range(games):
        alone(other, INSERT)
    return other


def wait_for_idle_holder(known):
    def is_blank():
        known.hold.step(known.tracker.catch_up)
        position = read_position(known.hold.index)
        return position is not None and not position.frames and not position.transactions

    known.hold.process.send_signal(signal.SIGCONT)
    until(is_blank, "the holder to connect again")
    known.hold.process.send_signal(signal.SIGSTOP)


@pytest.mark.parametrize("last", [INSERT, TRUNCATE])
def test_idle_database_can_be_replaced_before_the_holder_notices(path, stepped, last):
    alone(path, INSERT)
    alone(path, last)
    wait_for_idle_holder(wal_follower.followed[path])
    other_database(path, 9).replace(path)
    assert alone(path, "PRAGMA integrity_check") == "ok"
    assert alone(path, "SELECT count(*) FROM games") == 9


def test_pauses_cost_no_pass_and_the_locks_return(path, stepped):
    tracker, step = stepped
    for _pause in range(2):
        step()
        alone(path, INSERT)
        assert alone(path, TRUNCATE, timeout=0) == 1
        wait_for_idle_holder(wal_follower.followed[path])
    tracker.catch_up(None)
    assert tracker.misses == 0


def test_wal_is_emptied_when_a_busy_database_is_replaced(path, stepped):
    alone(path, INSERT)
    other_database(path, 9).replace(path)
    holder = wal_follower.followed[path].hold.process
    holder.send_signal(signal.SIGCONT)
    until(lambda: holder.poll() is not None, "the holder to let go")
    assert alone(path, "SELECT count(*) FROM games") == 9


def test_games_of_a_new_database_are_not_checkpointed_into_the_old(path, stepped):
    other_database(path, 9).replace(path)
    holder = wal_follower.followed[path].hold.process
    with closing(sqlite3.connect(path, isolation_level=None)) as database:
        database.execute(INSERT)
        holder.send_signal(signal.SIGCONT)
        until(lambda: holder.poll() is not None, "the holder to let go")
    assert alone(path, "SELECT count(*) FROM games") == 10


def test_database_is_not_held_during_an_offload(path, helper):
    with helper.without_hold(path):
        games_in_snapshot(helper, path)
    assert not has_wal(path)


def test_finished_database_is_not_held(path, helper):
    os.utime(path, (0, 0))
    games_in_snapshot(helper, path)
    assert not has_wal(path)


def test_hold_is_recommended_after_a_miss(path, helper):
    helper.held.clear()
    games_in_snapshot(helper, path)
    assert helper.why_slow(path) is None and not has_wal(path)
    os.kill(helper.pid, signal.SIGSTOP)
    os.waitid(os.P_PID, helper.pid, os.WSTOPPED)
    alone(path, INSERT)
    os.kill(helper.pid, signal.SIGCONT)
    games_in_snapshot(helper, path)
    assert "`hold: true`" in helper.why_slow(path)[1]


def test_wal_mode_is_recommended_for_a_rollback_journal(path, helper):
    alone(path, "PRAGMA journal_mode=DELETE")
    games_in_snapshot(helper, path)
    assert "journal_mode=WAL" in helper.why_slow(path)[1]
