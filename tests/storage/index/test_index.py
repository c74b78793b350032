"""Group commit: writes share a transaction, and a failure is raised only for the writes it affects."""

import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from waiting import TIMEOUT

from ringgossip.errors import StoreError
from ringgossip.storage.files.disk import NoRoom
from ringgossip.storage.index.connection import Index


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
