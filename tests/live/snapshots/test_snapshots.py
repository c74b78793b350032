"""Snapshots of databases while real writer processes fill them, in both journal modes."""

import os
import random
import signal
import sqlite3
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

import ringgossip
from ringgossip.content.chunks import hash_stream
from ringgossip.content.kinds.games import check_arrival, check_sqlite_integrity, verify_game_count
from ringgossip.errors import PeerGone, SnapshotPostponed, StoreError
from ringgossip.live.rules.pacing import SnapshotPacer
from ringgossip.live.snapshots import source as snapshot_source
from ringgossip.live.snapshots.cost import Usage, cost_of
from ringgossip.live.snapshots.helper import SnapshotHelper, SnapshotTaken
from ringgossip.live.snapshots.samples import Sample
from ringgossip.storage.files.disk import copy_range
from tests.helpers.games import read_committed, start_writer, stop
from tests.helpers.waiting import TIMEOUT, until

CHUNK = 65536


def changed_chunks(old: SnapshotTaken, new: SnapshotTaken) -> int:
    held = {old.hashes[at : at + 32] for at in range(0, len(old.hashes), 32)}
    return sum(new.hashes[at : at + 32] not in held for at in range(0, len(new.hashes), 32))


@pytest.mark.slow
@pytest.mark.parametrize("journal_mode", ["wal", "delete"])
def test_snapshot_beside_a_writer_is_an_intact_committed_state(
    helper: SnapshotHelper, tmp_path: Path, journal_mode: str
) -> None:
    source, log = tmp_path / "live" / "games.db", tmp_path / "log"
    source.parent.mkdir()
    writer = start_writer(source, log, journal_mode)
    try:
        taken = []
        for number in range(12):
            target = tmp_path / f"snapshot{number}"
            try:
                taken.append(helper.snapshot(source, target, chunk_size=CHUNK))
            except SnapshotPostponed:  # On a busy machine the writer can hold its lock at every attempt.
                assert journal_mode == "delete"
                taken.append(helper.snapshot(source, target, chunk_size=CHUNK))
            assert taken[-1].writer_stall < (0.0001 if journal_mode == "wal" else 1.0)
        assert writer.poll() is None
        names = {entry.name for entry in source.parent.iterdir()}
        assert names <= {"games.db", "games.db-wal", "games.db-shm", "games.db-journal"}
    finally:
        stop(writer)
    with sqlite3.connect(source) as database:
        assert database.execute("PRAGMA journal_mode").fetchone() == (journal_mode,)
        # The kill may come after a commit but before the writer logs it.
        row = database.execute("SELECT count(*), sum(game_status <> 'active') FROM games").fetchone()
    database.close()
    committed = {*read_committed(log), row}
    for number, snapshot in enumerate(taken):
        target = tmp_path / f"snapshot{number}"
        assert (snapshot.games_total, snapshot.games_completed) in committed
        assert check_arrival(target) is None
        assert check_sqlite_integrity(target)
        assert verify_game_count(target, snapshot.games_total or -1)
        assert target.stat().st_size == snapshot.size
        with target.open("rb", buffering=0) as file:
            assert hash_stream(file, snapshot.size, CHUNK) == snapshot.hashes
        assert not list(tmp_path.glob(f"snapshot{number}-*"))
    assert taken[0].games_total != taken[-1].games_total


@pytest.mark.slow
def test_checkpoint_during_a_kernel_copy_does_not_tear_it(helper: SnapshotHelper, tmp_path: Path) -> None:
    source = tmp_path / "games.db"
    rng = random.Random(1)
    stopped, committed = threading.Event(), threading.Event()
    with sqlite3.connect(source) as made:
        made.execute("PRAGMA journal_mode=WAL")
        made.execute("CREATE TABLE games (id INTEGER PRIMARY KEY, balance INTEGER, body BLOB)")
        made.executemany("INSERT INTO games VALUES (?, 0, zeroblob(3000))", ((row,) for row in range(4000)))
    made.close()

    def write() -> None:
        writer = sqlite3.connect(source, isolation_level=None, timeout=30)
        for pragma in ("synchronous=OFF", "cache_size=5", "wal_autocheckpoint=50"):
            writer.execute(f"PRAGMA {pragma}")
        while not stopped.is_set():
            writer.execute("BEGIN")
            # Touch pages all over the file: in a torn copy the balances would not sum to zero.
            for amount in (1, -1) * 50:
                writer.execute(
                    "UPDATE games SET balance = balance + ?, body = randomblob(3000) WHERE id = ?",
                    (amount, rng.randrange(4000)),
                )
            writer.execute("COMMIT")
            committed.set()
            writer.execute(f"PRAGMA wal_checkpoint({rng.choice(['PASSIVE', 'RESTART', 'TRUNCATE'])})")
        writer.close()

    writing = threading.Thread(target=write)
    writing.start()
    try:
        taken = []
        for number in range(20):
            committed.clear()
            assert committed.wait(TIMEOUT)  # However slow the writer is, each snapshot has new content.
            taken.append(helper.snapshot(source, tmp_path / f"copy{number}", chunk_size=CHUNK))
    finally:
        stopped.set()
        writing.join()
    for number in range(len(taken)):
        with sqlite3.connect(f"file:{tmp_path / f'copy{number}'}?mode=ro", uri=True) as copy:
            assert copy.execute("SELECT sum(balance) FROM games").fetchone() == (0,)
            assert copy.execute("PRAGMA integrity_check").fetchone() == ("ok",)
        copy.close()
    assert len({one.hashes for one in taken}) > 10


def test_snapshot_reports_journal_mode_counts_and_check_result(
    helper: SnapshotHelper, tmp_path: Path
) -> None:
    log = tmp_path / "log"
    writer = start_writer(tmp_path / "games.db", log, "wal")
    stop(writer)
    taken = helper.snapshot(tmp_path / "games.db", tmp_path / "one", chunk_size=CHUNK)
    assert (taken.check_note, taken.count_note) == ("ok", "")
    assert taken.inspection().warnings == ()
    assert taken.inspection().facts == {
        "games_total": taken.games_total,
        "games_completed": taken.games_completed,
        "board_configs": "hex8_2p",
    }
    assert helper.fingerprint(tmp_path / "games.db") == taken.source_signature
    large = helper.snapshot(tmp_path / "games.db", tmp_path / "two", chunk_size=CHUNK, check_up_to=100)
    assert "not checked" in large.inspection().warnings[0]


@pytest.mark.parametrize("journal_mode", ["wal", "delete"])
def test_unchanged_databases_give_the_same_bytes_and_changed_ones_few_new_chunks(
    helper: SnapshotHelper, tmp_path: Path, journal_mode: str
) -> None:
    source = tmp_path / "games.db"
    with sqlite3.connect(source, isolation_level=None) as database:
        database.execute(f"PRAGMA journal_mode={journal_mode}")
        database.execute("CREATE TABLE games (id INTEGER PRIMARY KEY, b BLOB)")
        database.execute("BEGIN")
        database.executemany("INSERT INTO games (b) VALUES (randomblob(?))", [(4000,)] * 1000)
        database.execute("COMMIT")
        first = helper.snapshot(source, tmp_path / "first", chunk_size=CHUNK)
        again = helper.snapshot(source, tmp_path / "again", chunk_size=CHUNK)
        database.execute("UPDATE games SET b = randomblob(4000) WHERE id = 500")
        changed = helper.snapshot(source, tmp_path / "changed", chunk_size=CHUNK)
    database.close()
    assert first.hashes == again.hashes
    assert first.source_signature == again.source_signature
    assert len(first.hashes) // 32 > 60
    # The updated page, and the first page with its change counter.
    assert 1 <= changed_chunks(first, changed) <= 3
    assert changed.source_signature != first.source_signature


@pytest.mark.parametrize("journal_mode", ["wal", "delete", "persist", "truncate"])
def test_a_fingerprint_changes_with_every_commit_however_quick_and_small(
    helper: SnapshotHelper, tmp_path: Path, journal_mode: str
) -> None:
    source = tmp_path / "games.db"
    with sqlite3.connect(source, isolation_level=None) as database:
        database.execute(f"PRAGMA journal_mode={journal_mode}")
        database.execute("CREATE TABLE games (id INTEGER PRIMARY KEY, n)")
        database.execute("INSERT INTO games VALUES (1, 0)")
        seen = {helper.fingerprint(source)}
        for n in range(200):
            database.execute("UPDATE games SET n = ?", (n + 1,))
            seen.add(helper.fingerprint(source))
        assert len(seen) == 201
        assert helper.fingerprint(source) == helper.fingerprint(source)
    database.close()


def test_helper_is_small_starts_lazily_and_serves_many_threads(tmp_path: Path) -> None:
    with SnapshotHelper() as helper:
        assert helper.pid is None
        sources = [tmp_path / f"{n}.db" for n in range(8)]
        for n, source in enumerate(sources):
            with sqlite3.connect(source) as database:
                database.execute("CREATE TABLE games (id)")
                database.executemany("INSERT INTO games VALUES (?)", [(i,) for i in range(n)])
            database.close()
        with ThreadPoolExecutor(8) as threads:
            taken = list(
                threads.map(lambda s: helper.snapshot(s, s.with_suffix(".copy"), chunk_size=CHUNK), sources)
            )
        assert [snapshot.games_total for snapshot in taken] == list(range(8))
        status = Path(f"/proc/{helper.pid}/status").read_text()
        # Not VmRSS, which includes shared libraries. Importing the peer would take 40 MB.
        assert int(status.split("RssAnon:")[1].split()[0]) < 25_000
    assert helper.pid is None
    with pytest.raises(PeerGone):
        helper.fingerprint(sources[0])


@pytest.mark.slow
def test_a_helper_that_dies_is_started_again(tmp_path: Path) -> None:
    source = tmp_path / "games.db"
    sqlite3.connect(source).execute("CREATE TABLE games (id)").connection.close()
    with SnapshotHelper() as helper:
        before, first = helper.fingerprint(source), helper.pid
        os.kill(first, signal.SIGKILL)
        assert helper.fingerprint(source) == before
        assert helper.pid not in (None, first)


def test_helper_of_another_release_asks_for_a_restart(
    helper: SnapshotHelper, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ringgossip.live.snapshots.helper_process.__version__", "0.0.1")
    with pytest.raises(SnapshotPostponed, match="restart the peer"):
        helper.fingerprint(tmp_path / "games.db")


@pytest.mark.parametrize("deleted", [0, 1])
def test_hidden_clean_up_is_found_with_a_sample_of_0_5(
    helper: SnapshotHelper, tmp_path: Path, deleted: int
) -> None:
    source = tmp_path / "games.db"
    with closing(sqlite3.connect(source, isolation_level=None)) as games:
        games.executescript("CREATE TABLE games (id PRIMARY KEY); INSERT INTO games VALUES (1), (2), (3)")
        sample = Sample.unpack(helper.snapshot(source, tmp_path / "1", chunk_size=CHUNK).sample)
        games.executescript(f"DELETE FROM games WHERE id <= {deleted}; INSERT INTO games VALUES (4)")
    sample.finished = None
    taken = helper.snapshot(source, tmp_path / "2", chunk_size=CHUNK, earlier=sample.pack(), version=("g", 7))
    assert taken.deletion == ((1, 7) if deleted else (0, 0))


def test_helper_exits_silently_when_its_peer_dies_mid_request() -> None:
    helper = subprocess.Popen(
        [sys.executable, "-m", "ringgossip.live.snapshots.process"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )
    assert helper.stdin is not None and helper.stdout is not None and helper.stderr is not None
    helper.stdout.close()
    helper.stdin.write(b"{}\n")
    helper.stdin.flush()
    with helper.stderr, helper.stdin:
        assert helper.wait(TIMEOUT) == 0
        assert helper.stderr.read() == b""


def test_installed_backports_do_not_shadow_the_standard_library(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Like the PyPI backports of these modules, which break current Python versions.
    for name in ("pathlib.py", "typing.py", "json.py"):
        (tmp_path / name).write_text("raise SystemExit('the wrong one')")
    (tmp_path / "ringgossip").symlink_to(Path(ringgossip.__file__).parent)
    monkeypatch.setattr(ringgossip, "__file__", str(tmp_path / "ringgossip" / "__init__.py"))
    monkeypatch.setattr(sys, "path", [*sys.path, str(tmp_path)])
    sqlite3.connect(tmp_path / "games.db").execute("CREATE TABLE games (id)").connection.close()
    with SnapshotHelper() as helper:
        assert len(helper.fingerprint(tmp_path / "games.db")) == 32


def test_a_helper_that_cannot_start_is_a_clear_error(tmp_path: Path) -> None:
    with (
        SnapshotHelper(python="/nonexistent/python") as helper,
        pytest.raises(StoreError, match="cannot be started"),
    ):
        helper.fingerprint(tmp_path / "games.db")
    for python, reason in (("/nonexistent/python", "cannot be started"), ("/bin/false", "died twice")):
        with SnapshotHelper(python) as helper, pytest.raises(StoreError, match=reason):
            helper.fingerprint(tmp_path / "games.db")


@pytest.mark.slow
@pytest.mark.linux
def test_hung_source_times_out_and_the_helper_restarts(tmp_path: Path) -> None:
    source = tmp_path / "games.db"
    with closing(sqlite3.connect(source)) as database:
        database.execute("CREATE TABLE games (id)")
    with SnapshotHelper(hangs_after=0.5) as helper:
        before = helper.fingerprint(source)
        hung = helper.pid
        assert hung is not None
        os.kill(hung, signal.SIGSTOP)  # simulates a hung file server
        with pytest.raises(StoreError, match=r"games.db .*does not answer"):
            helper.snapshot(source, tmp_path / "copy", chunk_size=CHUNK)
        assert not Path(f"/proc/{hung}").exists()
        assert helper.fingerprint(source) == before and helper.pid != hung


@pytest.mark.linux
def test_source_that_hangs_mid_copy_times_out(tmp_path: Path) -> None:
    source, hanging = tmp_path / "games.db", tmp_path / "hanging"
    with closing(sqlite3.connect(source)) as database:
        database.execute("CREATE TABLE games (id)")
    # The helper keeps syncing the copy, which must not count as progress in reading the source.
    hanging.write_text(
        f"""#!{sys.executable}
import time
from ringgossip.live.snapshots import process as snapshot_process
snapshot_process.SYNC_SECONDS = 1e-4
snapshot_process.copy_database = lambda *_: time.sleep({TIMEOUT})
snapshot_process.main()
"""
    )
    hanging.chmod(0o755)
    with (
        SnapshotHelper(str(hanging), hangs_after=1.0) as helper,
        pytest.raises(StoreError, match="does not answer"),
    ):
        helper.snapshot(source, tmp_path / "copy", chunk_size=CHUNK)
    assert not (tmp_path / "copy").exists()


def test_hung_helper_does_not_block_close(tmp_path: Path) -> None:
    source = tmp_path / "games.db"
    with closing(sqlite3.connect(source)) as database:
        database.execute("CREATE TABLE games (id)")
    helper, failures = SnapshotHelper(), list[BaseException]()
    helper.fingerprint(source)
    assert helper.pid is not None
    os.kill(helper.pid, signal.SIGSTOP)

    def ask() -> None:
        try:
            helper.fingerprint(source)
        except PeerGone as gone:
            failures.append(gone)

    thread = threading.Thread(target=ask)
    thread.start()
    helper.close()
    thread.join(TIMEOUT)
    assert not thread.is_alive() and len(failures) == 1


def test_close_aborts_a_running_copy_and_removes_it(tmp_path: Path) -> None:
    source = tmp_path / "games.db"
    with sqlite3.connect(source) as database:
        database.execute("CREATE TABLE games (b BLOB)")
        database.execute("PRAGMA synchronous=OFF")
        database.execute("INSERT INTO games VALUES (zeroblob(2000000))")
    database.close()
    # The copy never ends by itself, however fast the disk is.
    endless = tmp_path / "endless"
    endless.write_text(
        f"""#!{sys.executable}
import time
from ringgossip.live.snapshots import process
copy = process.copy_database
process.copy_database = lambda *arguments: (copy(*arguments), time.sleep({TIMEOUT}))[0]
process.main()
"""
    )
    endless.chmod(0o755)
    helper = SnapshotHelper(str(endless))
    helper.fingerprint(source)
    failures: list[BaseException] = []

    def snapshot() -> None:
        try:
            helper.snapshot(source, tmp_path / "copy", chunk_size=CHUNK)
        except PeerGone as gone:
            failures.append(gone)

    thread = threading.Thread(target=snapshot)
    thread.start()
    until((tmp_path / "copy").exists, "the copy to begin")
    helper.close()
    thread.join()
    assert len(failures) == 1, "it was ended at its end only"
    assert not (tmp_path / "copy").exists()


def rests_after(lengths) -> list[float]:
    pacer, now, rests = SnapshotPacer(), 0.0, []
    for seconds in lengths:
        assert pacer.allowed(now)
        pacer.passed(now + seconds, seconds)
        pacer.refused()
        assert not pacer.allowed(pacer.due - 0.01)
        rests.append(pacer.due - now - seconds)
        now = pacer.due
    return rests


@pytest.mark.parametrize("lengths", [[1.0, 6.0, 0.2, 5.0], [0.5] * 1000, [3.0] * 100, [0.01] * 100])
def test_snapshots_take_a_tenth_of_the_time_with_a_minute_of_slack(lengths) -> None:
    rests = rests_after(lengths)
    for count in range(1, len(lengths) + 1):
        assert -1e-6 <= 9 * sum(lengths[:count]) - sum(rests[:count]) <= 60 + 1e-6


@pytest.mark.parametrize(
    ("used", "writer_stall", "is_local", "cost"),
    [
        pytest.param(Usage(0.3, 0.5, 10**8), 0, True, 0.3, id="idle machine"),
        pytest.param(Usage(4, 0.5, 0), 0, True, 0.5, id="busy cores"),
        pytest.param(Usage(20, 1, 10**9), 0, True, 5, id="busy disk"),
        pytest.param(Usage(4, 0.5, 0), 2, True, 2, id="blocked writer"),
        pytest.param(Usage(4, 0.5, 0), 0, False, 4, id="file server"),
    ],
)
def test_pass_costs_what_it_takes_from_other_programs(used, writer_stall, is_local, cost) -> None:
    assert cost_of(used, writer_stall=writer_stall, is_local=is_local) == cost


def test_passes_that_seem_to_cost_nothing_take_half_of_the_time() -> None:
    cost = cost_of(Usage(20, 0, 0), writer_stall=0, is_local=True)
    assert rests_after([cost] * 10)[-1] == pytest.approx(20)


def test_only_the_first_of_several_long_passes_has_no_cooldown() -> None:
    pacer = SnapshotPacer()
    pacer.passed(100.0, 100.0)
    assert pacer.may_pass(100.0)
    for ended in (130.0, 3700.0):
        pacer.passed(ended, 30.0)
        pacer.refused()
        assert pacer.due == pytest.approx(ended + 9 * 30 - 60)


def test_followed_versions_neither_wait_for_a_cooldown_nor_extend_it() -> None:
    pacer = SnapshotPacer()
    pacer.passed(100.0, 100.0)
    pacer.passed(130.0, 30.0)
    for now in range(130, 339):
        assert pacer.allowed(now) and not pacer.may_pass(now)
        pacer.followed(now + 0.5, 0.5)
    assert pacer.may_pass(341)


def test_cooldown_after_a_slow_snapshot_is_spread_over_later_ones() -> None:
    lengths = [0.2, 2.0, *[0.2] * 30]
    rests = rests_after(lengths)
    assert max(rests) < 3.0
    assert (rests[0], rests[-1], sum(rests)) == pytest.approx((1.8, 1.8, 9 * sum(lengths)))


def wal_of(salts: bytes, frames: int) -> bytes:
    """Return a WAL with 512-byte pages."""
    frame = 2 * (1).to_bytes(4, "big") + salts + bytes(8 + 512)  # page 1, which commits
    return bytes(8) + (512).to_bytes(4, "big") + bytes(4) + salts + bytes(8) + frames * frame


def test_wal_reset_during_the_copy_is_copied_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    wal, copy = tmp_path / "g.db-wal", tmp_path / "copy-wal"
    wal.write_bytes(wal_of(b"one salt", 7))
    restarts = 1

    def restarted_meanwhile(source: int, *arguments: int) -> None:
        nonlocal restarts
        copy_range(source, *arguments)
        if restarts:
            restarts -= 1
            wal.write_bytes(wal_of(restarts.to_bytes(8, "big"), 1))

    monkeypatch.setattr(snapshot_source, "copy_range", restarted_meanwhile)
    assert snapshot_source._copy_journal(wal, copy)
    assert copy.read_bytes() == wal.read_bytes()
    restarts = 1000
    with pytest.raises(snapshot_source.RetryLater, match="faster than it can be copied"):
        snapshot_source._copy_journal(wal, copy)


@pytest.mark.parametrize(("ended", "is_free"), [(400, True), (100, False)])
def test_pass_after_a_rare_miss_delays_no_games(ended, is_free) -> None:
    pacer = SnapshotPacer()
    pacer.passed(30, 30)
    pacer.followed(32, 0.1)
    pacer.passed(ended, 20)
    assert pacer.may_pass(ended + 3) == is_free
