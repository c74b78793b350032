"""Migrations run once, in order, and all or not at all."""

import json
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from ringgossip._base.migrations import Migration, migrate, statements
from ringgossip.folders.writing.ledger import Ledger, read_entries

FIRST = Migration("creating", statements("CREATE TABLE t(a)", "INSERT INTO t VALUES(1)"))
SECOND = Migration("doubling", statements("UPDATE t SET a = 2 * a"))

KILLED = """
import os, sqlite3, sys
from ringgossip._base.migrations import Migration, migrate, statements
fill = "CREATE TABLE large AS SELECT randomblob(9000000)"  # more than the cache, so it reaches the file
steps = [None, Migration("", statements("UPDATE t SET a = 2 * a", fill))]
steps.append(Migration("", lambda _: os.kill(os.getpid(), 9)))
migrate(sqlite3.connect(sys.argv[1], isolation_level=None), sys.argv[1], steps)
"""


def value_after(path, *migrations):
    with closing(sqlite3.connect(path, isolation_level=None)) as database:
        migrate(database, path, migrations)
        return database.execute("SELECT a FROM t").fetchone()[0]


def test_each_migration_runs_once_and_is_logged(tmp_path, caplog):
    assert value_after(tmp_path / "db", FIRST) == 1
    assert [value_after(tmp_path / "db", FIRST, SECOND) for _ in range(2)] == [2, 2]
    assert [message.partition(", ")[2] for message in caplog.messages] == ["step 2 of 2: doubling"]


def test_later_format_is_refused(tmp_path):
    value_after(tmp_path / "db", FIRST, SECOND)
    with pytest.raises(sqlite3.OperationalError, match="has format 2"):
        value_after(tmp_path / "db", FIRST)


@pytest.mark.slow
def test_killed_migration_begins_again(tmp_path):
    value_after(tmp_path / "db", FIRST)
    killed = subprocess.run([sys.executable, "-c", KILLED, tmp_path / "db"], check=False)
    assert killed.returncode == -signal.SIGKILL
    assert value_after(tmp_path / "db", FIRST, SECOND) == 2


def test_ledger_of_arrays_has_the_same_entries_before_and_after_its_migration(tmp_path):
    short = [["models", "a", "best"], 3, 7, [["ab", 5]], [5, 1, 2, 3]]
    checksum = [["models", "a", "best.sha256"], 0, -1, [], None, "", False, 0, [], 0, "", "", 0, ""]
    checksum += [False, [], 0, None, "best"]
    with closing(sqlite3.connect(tmp_path / "db")) as database, database:
        database.execute("CREATE TABLE delivered (path TEXT PRIMARY KEY, entry TEXT) WITHOUT ROWID")
        rows = [("best", json.dumps(short)), ("best.sha256", json.dumps(checksum))]
        database.executemany("INSERT INTO delivered VALUES(?, ?)", rows)
    before = read_entries(tmp_path / "db")
    with closing(Ledger(tmp_path / "db")) as ledger:
        assert dict(ledger.entries.items()) == before
    assert (before["best"].sequence, before["best"].root) == (3, "ab")
    assert (before["best.sha256"].key.name, before["best.sha256"].subject) == ("best", "best")
