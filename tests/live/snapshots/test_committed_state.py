"""A state that is read in place equals what SQLite recovers from a copy, and answers queries alike."""

import _sqlite3
import errno
import os
import random
import shutil
import sqlite3
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

from ringgossip.errors import ArtifactRefused
from ringgossip.live.snapshots import library, wal
from ringgossip.live.snapshots.reader import can_read, reading
from ringgossip.live.snapshots.standalone import make_standalone, recover
from ringgossip.live.snapshots.state import CommittedState

INSERT = "INSERT INTO games VALUES (NULL, randomblob(9000))"


class Database:
    def __init__(self, folder, stack, page_size=4096):
        self.path = folder / "games.db"
        self.run = stack.enter_context(
            closing(sqlite3.connect(self.path, isolation_level=None))
        ).executescript
        self.run(f"PRAGMA page_size={page_size}; PRAGMA synchronous=OFF; PRAGMA journal_mode=WAL")
        self.run(f"PRAGMA cache_size=2; CREATE TABLE games(id INTEGER PRIMARY KEY, body); {INSERT}")
        self.main, self.wal, self.index = (
            stack.enter_context(Path(f"{self.path}{suffix}").open("r+b")).fileno()  # noqa: SIM115
            for suffix in ("", "-wal", "-shm")
        )
        self.reader = wal.CommitReader()

    def commits(self, confirmed=True):
        return self.reader.read(
            wal.Generation(self.wal), wal.read_position(self.index) if confirmed else None
        )

    def state(self, confirmed=True):
        return CommittedState(self.path, self.main, self.commits(confirmed))

    def recovered(self):
        copy = self.path.with_name("copy")
        for suffix in ("", "-wal"):
            shutil.copy(f"{self.path}{suffix}", f"{copy}{suffix}")
        recover(self.path, copy, None)
        make_standalone(copy)
        return copy.read_bytes()


def content(state, step=5000):
    view = memoryview(bytearray(b"?" * state.size))
    for offset in range(0, state.size, step):
        state.read_into(view[offset : offset + step], offset)
    return bytes(view)


@pytest.fixture
def database(tmp_path, request):
    assert can_read()
    with ExitStack() as stack:
        yield Database(tmp_path, stack, getattr(request, "param", 4096))


@pytest.mark.parametrize("database", [512, 4096, 65536], indirect=True)
def test_state_equals_a_recovered_copy(database):
    steps = [INSERT] * 4 + [
        "DELETE FROM games WHERE id % 3 = 0",
        "BEGIN; UPDATE games SET body = randomblob(20000); ROLLBACK",
        "VACUUM",
        "PRAGMA wal_checkpoint",
        "PRAGMA wal_checkpoint(TRUNCATE)",
    ]
    draw = random.Random(1)
    for _ in range(60):
        database.run(draw.choice(steps))
        assert content(database.state(confirmed=draw.random() < 0.5)) == database.recovered()


def test_torn_wal_ends_where_sqlite_ends_it(database):
    database.run(f"{INSERT}; {INSERT}; {INSERT}")
    for offset in [*range(os.fstat(database.wal).st_size - 1, 0, -3001), 30]:
        os.pwrite(database.wal, bytes([os.pread(database.wal, 1, offset)[0] ^ 1]), offset)
        database.reader = wal.CommitReader()
        assert content(database.state(confirmed=False)) == database.recovered()


def test_wal_that_was_truncated_is_read_anew(database):
    database.run(INSERT)
    database.state()
    os.ftruncate(database.wal, os.fstat(database.wal).st_size - 100)
    assert content(database.state()) == database.recovered()


@pytest.mark.parametrize("reset", [INSERT, "PRAGMA wal_checkpoint(TRUNCATE)"])
def test_state_outlasts_a_reset(database, reset):
    database.run("PRAGMA wal_checkpoint")
    state, expected = database.state(), database.recovered()
    database.run(reset)
    assert content(state) == expected


def test_overwritten_commit_of_a_dead_writer_is_doubted_and_forgotten(database):
    index = os.pread(database.index, 1 << 15, 0)
    database.run(INSERT)
    os.pwrite(database.index, index, 0)  # as if the writer had died before it updated the index
    commits = database.commits()
    assert commits.unconfirmed and not commits.doubtful_pages()
    database.run("INSERT INTO games VALUES (NULL, 1)")
    assert commits.doubtful_pages()
    assert content(database.state(confirmed=False)) == database.recovered()


def test_truncated_main_file_is_refused(database):
    database.run(f"{f'{INSERT};' * 30} PRAGMA wal_checkpoint(TRUNCATE); {INSERT}")
    os.ftruncate(database.main, 8192)
    with pytest.raises(ArtifactRefused, match="truncated"):
        database.state()


def test_values_pass_through_a_query_unchanged(database):
    values = (None, -(2**63), 0.5, "", "é\0x", b"", b"\0\xff")
    with reading(database.state()) as connection:
        assert connection.execute("SELECT ?, ?, ?, ?, ?, ?, ? FROM games", values).fetchall() == [values]


def test_query_can_use_a_temporary_file(database):
    query = """WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 6000)
               SELECT count(DISTINCT printf('%900d', i)) FROM n"""
    with reading(database.state()) as connection:
        assert connection.execute(query).fetchone() == (6000,)


@pytest.mark.parametrize("query", ["SELECT missing FROM games", "SELECT CAST(x'ff' AS TEXT)"])
def test_failed_query_raises_what_the_module_does(database, query):
    with reading(database.state()) as connection, pytest.raises(sqlite3.OperationalError):
        connection.execute(query)


def test_disk_error_is_not_taken_for_an_unknown_schema(database):
    def fail(*_):
        raise OSError(errno.EIO, "bad sector")

    state = database.state()
    with pytest.raises(OSError, match="bad sector"), reading(state) as connection, suppress(sqlite3.Error):
        state.read_page = fail
        connection.execute("SELECT * FROM games")


@pytest.mark.skipif(not hasattr(_sqlite3, "__file__"), reason="the system may have no library")
def test_python_with_a_built_in_module_finds_a_library(monkeypatch):
    monkeypatch.delattr(_sqlite3, "__file__")
    with closing(library.LibraryConnection(library.load_library(), b":memory:", None)) as connection:
        assert connection.execute("SELECT 1").fetchone() == (1,)
