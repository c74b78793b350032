"""A pass over a large database holds up no other, and a restart needs none while the file is unchanged."""

import os
import signal
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from ringgossip.live.snapshots import helper as helper_module
from ringgossip.live.snapshots.helper import SnapshotHelper, SnapshotTaken

pytestmark = [pytest.mark.slow, pytest.mark.linux]

CHUNK = 65536


@pytest.fixture(autouse=True)
def _a_megabyte_is_large(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(helper_module, "CHECK_UP_TO", 2**20)


def play(path: Path, games: int) -> Path:
    with closing(sqlite3.connect(path)) as database, database:
        database.execute("PRAGMA journal_mode=WAL")
        database.execute("CREATE TABLE IF NOT EXISTS games (id INTEGER PRIMARY KEY, body BLOB)")
        database.executemany("INSERT INTO games (body) VALUES (randomblob(3000))", [()] * games)
    return path


def take(helper: SnapshotHelper, source: Path, base: bytes = b"") -> SnapshotTaken:
    target = source.with_suffix(f".{os.urandom(4).hex()}")
    return helper.snapshot(source, target, chunk_size=CHUNK, check_up_to=0, base=base)


@pytest.mark.parametrize("other_games", [10, 1000])
def test_other_database_does_not_wait_for_a_large_one(tmp_path, other_games) -> None:
    with SnapshotHelper(hangs_after=5.0) as helper:
        take(helper, play(tmp_path / "large.db", 1000))
        os.kill(busy := helper.pid, signal.SIGSTOP)
        try:
            assert take(helper, play(tmp_path / "other.db", other_games)).games_total == other_games
        finally:
            os.kill(busy, signal.SIGCONT)


def test_database_that_was_small_while_it_was_copied_in_moves_out(helper, tmp_path) -> None:
    take(helper, source := play(tmp_path / "games.db", 10))
    of_small_ones = helper.pid
    take(helper, play(source, 1000))
    os.kill(of_small_ones, signal.SIGSTOP)
    try:
        assert take(helper, play(source, 1)).games_total == 1011
    finally:
        os.kill(of_small_ones, signal.SIGCONT)


@pytest.mark.parametrize("was_written", [False, True])
def test_restart_takes_a_pass_only_if_the_file_was_written_meanwhile(helper, tmp_path, was_written) -> None:
    source = play(tmp_path / "games.db", 3000)
    with SnapshotHelper() as earlier_run:
        last = take(earlier_run, source)
    if was_written:
        with closing(sqlite3.connect(source)) as database, database:
            database.execute("UPDATE games SET body = randomblob(3000) WHERE id = 1000")
    helper.resume(source, last.source_signature, last.hashes, CHUNK)
    with closing(sqlite3.connect(source, isolation_level=None)) as database:
        database.execute("UPDATE games SET body = randomblob(3000) WHERE id = 2000")
        taken = take(helper, source, last.hashes)
        with SnapshotHelper() as control:
            assert taken.hashes == take(control, source).hashes
    assert taken.full_pass == was_written
