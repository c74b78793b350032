"""The host program keeps its SQLite locks during a snapshot, and the helper exits with its peer."""

import os
import random
import signal
import sqlite3
import subprocess
import sys
import textwrap
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from threading import Event

import pytest

from ringgossip.content.kinds.games import verify_game_count
from ringgossip.live.snapshots.helper import SnapshotHelper
from tests.helpers.games import add_games, count_committed, create_games_db
from tests.helpers.processes import read_proc
from tests.helpers.waiting import until

pytestmark = pytest.mark.slow

CHUNK = 65536
PROJECT = Path(__file__).parents[3]

THIEF = """
import sqlite3, sys
try:
    sqlite3.connect(sys.argv[1], timeout=0, isolation_level=None).execute("BEGIN IMMEDIATE")
except sqlite3.OperationalError as problem:
    sys.exit(7 if "locked" in str(problem) else 1)
"""


def another_process_can_lock(path: Path) -> bool:
    code = subprocess.run([sys.executable, "-c", THIEF, str(path)], check=False).returncode
    assert code in (0, 7)
    return code == 0


@pytest.mark.parametrize("journal_mode", ["wal", "delete"])
def test_a_host_in_the_middle_of_a_transaction_keeps_its_lock_and_can_commit(
    tmp_path: Path, journal_mode: str
) -> None:
    path = tmp_path / "games.db"
    host = create_games_db(path, journal_mode)
    add_games(host, 3, random.Random(1))
    host.execute("BEGIN IMMEDIATE")
    host.execute("INSERT INTO schema_metadata VALUES ('half', 'done')")
    with SnapshotHelper() as helper:
        taken = helper.snapshot(path, tmp_path / "copy", chunk_size=CHUNK)
        helper.fingerprint(path)
        assert not another_process_can_lock(path)
    assert not another_process_can_lock(path)
    host.execute("COMMIT")
    assert another_process_can_lock(path)
    assert taken.games_total == 3
    with sqlite3.connect(tmp_path / "copy") as copy:
        assert copy.execute("SELECT count(*) FROM schema_metadata WHERE key = 'half'").fetchone() == (0,)
    copy.close()
    assert count_committed(host) == (3, 3)
    host.close()


def test_opening_the_file_in_the_hosts_own_process_would_have_lost_the_lock(tmp_path: Path) -> None:
    """Closing any descriptor drops the process's POSIX locks. This is why the helper process exists."""
    path = tmp_path / "games.db"
    host = create_games_db(path, "delete")
    host.execute("BEGIN IMMEDIATE")
    assert not another_process_can_lock(path)
    path.read_bytes()
    assert another_process_can_lock(path)
    host.close()


def test_host_can_close_its_database_cleanly_after_a_snapshot(tmp_path: Path) -> None:
    path = tmp_path / "games.db"
    host = create_games_db(path, "wal")
    add_games(host, 3, random.Random(1))
    with SnapshotHelper() as helper:
        helper.snapshot(path, tmp_path / "one", chunk_size=CHUNK)
        add_games(host, 4, random.Random(2))
        host.close()
        assert not path.with_name("games.db-wal").exists()
        assert helper.snapshot(path, tmp_path / "two", chunk_size=CHUNK).games_total == 7
    assert verify_game_count(path, 7)


@contextmanager
def stopped_meanwhile(helper: SnapshotHelper):
    pid = helper.pid
    os.kill(pid, signal.SIGSTOP)
    try:
        os.waitpid(pid, os.WUNTRACED)
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def test_closing_a_database_during_a_copy_still_checkpoints_it(
    helper: SnapshotHelper, tmp_path: Path
) -> None:
    path, target, moved = tmp_path / "games.db", tmp_path / "copy", tmp_path / "finished.db"
    host = sqlite3.connect(path, isolation_level=None)
    host.execute("PRAGMA journal_mode=WAL")
    host.execute("PRAGMA synchronous=OFF")
    host.execute("CREATE TABLE games (b BLOB)")
    host.execute("INSERT INTO games VALUES (zeroblob(100000000))")
    host.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    host.execute("INSERT INTO games VALUES ('the last one')")
    with ThreadPoolExecutor(1) as caller:
        taking = caller.submit(helper.snapshot, path, target, chunk_size=CHUNK)
        while not target.exists() or not target.stat().st_size:
            assert not taking.done()
        host.close()
        assert not path.with_name("games.db-wal").exists()
        with stopped_meanwhile(helper):  # a snapshot is refused if its database is missing at the end
            path.rename(moved)
            moved.rename(path)
        assert verify_game_count(path, 2)
        assert taking.result().games_total == 2


@pytest.mark.parametrize("closed", [True, False], ids=["closed after each game", "always in use"])
def test_a_database_that_is_opened_for_every_game_is_copied_whole(
    helper: SnapshotHelper, tmp_path: Path, closed: bool
) -> None:
    path = tmp_path / "games.db"
    create_games_db(path, "wal").close()
    stopped = Event()

    def play() -> int:
        games = 0
        while not stopped.is_set():
            games += 1
            with closing(sqlite3.connect(path, isolation_level=None)) as database:
                database.execute("PRAGMA synchronous=OFF")
                database.execute("INSERT INTO schema_metadata VALUES (hex(randomblob(9)), ?)", (games,))
            if closed:
                stopped.wait(0.002)
        return games

    with ThreadPoolExecutor(2) as workers:
        playing = [workers.submit(play) for _ in range(1 if closed else 2)]
        try:
            for number in range(5):
                taken = helper.snapshot(path, tmp_path / f"copy{number}", chunk_size=CHUNK)
                assert taken.check_note == "ok"
        finally:
            stopped.set()
        games = sum(worker.result() for worker in playing)
    with closing(sqlite3.connect(path)) as database:
        # The table starts with one row.
        assert database.execute("SELECT count(*) FROM schema_metadata").fetchone() == (games + 1,)


@pytest.mark.parametrize("busy", [False, True])
def test_the_helper_ends_when_its_peer_is_killed_even_amid_a_copy(tmp_path: Path, busy: bool) -> None:
    path = tmp_path / "games.db"
    with sqlite3.connect(path) as database:
        database.execute("PRAGMA synchronous=OFF")
        database.execute("CREATE TABLE games (b BLOB)")
        database.execute("INSERT INTO games VALUES (zeroblob(100000000))")
    database.close()
    program = """
        import sys
        from pathlib import Path
        from ringgossip.live.snapshots.helper import SnapshotHelper
        helper, source = SnapshotHelper(), Path(sys.argv[1])
        helper.fingerprint(source)
        print(helper.pid, flush=True)
        while True:
            target = source.with_name("copy")
            helper.snapshot(source, target, chunk_size=65536) if sys.argv[2] == "True" else input()
            target.unlink()
    """
    peer = subprocess.Popen(
        [sys.executable, "-c", textwrap.dedent(program), str(path), str(busy)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        cwd=PROJECT,
        text=True,
    )
    assert peer.stdout is not None
    helper = int(peer.stdout.readline())
    until(lambda: not busy or (tmp_path / "copy").exists(), "a copy to begin")
    peer.kill()
    peer.communicate()
    until(lambda: not running(helper), "the helper to exit")


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_helper_ignores_sigterm_and_sigint(tmp_path: Path, number: signal.Signals) -> None:
    path = tmp_path / "games.db"
    create_games_db(path).close()
    with SnapshotHelper() as helper:
        before, pid = helper.fingerprint(path), helper.pid
        assert pid is not None
        os.kill(pid, number)
        assert helper.fingerprint(path) == before
        assert helper.pid == pid


def running(pid: int) -> bool:
    stat = read_proc(pid, "stat")
    return bool(stat) and b") Z " not in stat  # A zombie has exited but has not been reaped yet.
