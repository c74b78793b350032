"""Group commit: writes share a transaction, and a failure is raised only for the writes it affects."""

import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from ringgossip.errors import StoreError
from ringgossip.storage.files.disk import NoRoom
from ringgossip.storage.index.connection import Index
from tests.helpers.waiting import TIMEOUT, until


@pytest.fixture
def index(tmp_path, monkeypatch):
    monkeypatch.setattr("ringgossip.storage.index.connection._COMMIT_DELAY", 60.0)
    opened = Index.open(tmp_path / "index.db", bytes(8))
    opened.ask(lambda database: database.execute("CREATE TABLE numbers(number UNIQUE)"))
    yield opened
    opened.close()


def write(*some):
    return lambda database: database.executemany("INSERT INTO numbers VALUES(?)", zip(some)).rowcount


def numbers(database):
    return [number for (number,) in database.execute("SELECT number FROM numbers ORDER BY rowid")]


def test_queued_writes_are_seen_by_a_read_and_share_one_commit(index):
    said = []
    index.read(lambda database: database.set_trace_callback(said.append))
    queued = [index.call(write(number)) for number in range(50)]
    assert index.read(numbers, stale=True) == []
    assert index.read(numbers) == list(range(50))
    assert "COMMIT" not in said
    assert [pending.result() for pending in queued] == [1] * 50
    assert said.count("COMMIT") == 1


def test_a_write_that_fails_undoes_only_itself(index):
    first, failing, last = index.call(write(1)), index.call(write(2, 1)), index.call(write(3))
    with pytest.raises(StoreError, match="UNIQUE"):
        failing.result()
    assert (first.result(), last.result(), index.read(numbers)) == (1, 1, [1, 3])


def test_full_disk_fails_every_write_in_the_transaction(index):
    index.read(lambda database: database.execute("PRAGMA max_page_count=200").fetchall())
    lost = [index.call(write(1)), index.call(write(bytes(2**21)))]
    later = index.call(write(2))
    for pending in lost:
        with pytest.raises(NoRoom):
            pending.result()
    assert (later.result(), index.read(numbers)) == (1, [2])


def test_unawaited_write_is_committed_after_a_delay(index, monkeypatch):
    monkeypatch.setattr("ringgossip.storage.index.connection._COMMIT_DELAY", 0.01)
    committed = threading.Event()
    index.read(
        lambda database: database.set_trace_callback(lambda said: said == "COMMIT" and committed.set())
    )
    for number in range(3):
        committed.clear()
        index.call(write(number))
        assert committed.wait(TIMEOUT)


def test_closing_keeps_what_any_thread_has_written(index, tmp_path):
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(lambda number: (index.call if number % 9 else index.ask)(write(number)), range(500)))
    index.call(write(500))
    index.close()
    with pytest.raises(StoreError, match="closed"):
        index.call(write(501))
    database = sqlite3.connect(tmp_path / "index.db")
    assert sorted(numbers(database)) == list(range(501))
    database.close()


class SlowCommits:
    """Holds up each commit of an index until the test lets it end."""

    def __init__(self, index):
        self.began, self.may_end = threading.Semaphore(0), threading.Semaphore(0)
        index.read(lambda database: database.set_trace_callback(self._trace))

    def _trace(self, statement):
        if statement == "COMMIT":
            self.began.release()
            self.may_end.acquire(timeout=TIMEOUT)


def test_writer_does_not_wait_for_the_commit_after_its_own(index):
    commits = SlowCommits(index)
    first, second = index.call(write(1)), index.call(write(2))
    with ThreadPoolExecutor(2) as threads:
        committer = threads.submit(first.result)
        assert commits.began.acquire(timeout=TIMEOUT)
        waiter = threads.submit(second.result)
        later = index.call(write(3))
        threading.Timer(0.05, commits.may_end.release, [2]).start()
        assert (committer.result(), waiter.result()) == (1, 1)
    assert not later.done


def test_time_of_a_sync_comes_from_commits_that_wrote(index, monkeypatch):
    now = [0.0]
    monkeypatch.setattr("ringgossip.storage.index.connection.monotonic", lambda: now[0])

    def commit(work, seconds):
        def trace(statement):
            now[0] += seconds * (statement == "COMMIT")

        index.read(lambda database: database.set_trace_callback(trace))
        index.ask(work)

    for number, seconds in enumerate((0.5, 9.0, 0.5)):
        commit(write(number), seconds)
    for _ in range(5):
        commit(numbers, 0.0)
    assert index.sync_seconds() == 0.5


@pytest.mark.parametrize(
    ("seconds", "is_read", "pauses"), [(0.1, True, 1), (0.1, False, 0), (0.001, True, 0)]
)
def test_commit_pauses_only_after_a_slow_one_that_held_up_a_read(
    index, monkeypatch, seconds, is_read, pauses
):
    now, slept = [0.0], []
    monkeypatch.setattr("ringgossip.storage.index.connection.monotonic", lambda: now[0])
    monkeypatch.setattr("ringgossip.storage.index.connection.sleep", slept.append)
    commits = SlowCommits(index)
    with ThreadPoolExecutor(2) as threads:
        threads.submit(index.ask, write(1))
        assert commits.began.acquire(timeout=TIMEOUT)
        if is_read:
            threads.submit(index.read, numbers)
            until(lambda: index._has_held_up_read)
        now[0] += seconds
        commits.may_end.release(2)
    index.ask(write(2))
    assert len(slept) == pauses
