"""Deltas read directly from a live database: base plus delta is always one committed state."""

import random
import sqlite3
import threading
from contextlib import closing
from pathlib import Path

import pytest

from ringgossip.content.chunks import hash_stream
from ringgossip.content.manifest import changed_chunks
from ringgossip.live.snapshots import process, wal_follower
from ringgossip.live.snapshots import source as snapshot_source
from ringgossip.live.snapshots.delta_writer import DeltaWriter
from ringgossip.live.snapshots.helper import SnapshotHelper, SnapshotTaken
from ringgossip.live.snapshots.source import copy_database
from ringgossip.storage.files.disk import copy_range
from tests.helpers.release_cases import at_release
from tests.helpers.waiting import until

pytestmark = pytest.mark.slow

CHUNK = 65536
ROWS = 3000


@pytest.fixture
def rows() -> int:
    return ROWS


@pytest.fixture
def source(tmp_path: Path, rows: int) -> Path:
    path = tmp_path / "live" / "games.db"
    path.parent.mkdir()
    with closing(sqlite3.connect(path, isolation_level=None)) as made:
        made.execute("PRAGMA journal_mode=WAL")
        made.execute("CREATE TABLE games (id INTEGER PRIMARY KEY, balance INTEGER, body BLOB)")
        made.execute("BEGIN")
        made.executemany("INSERT INTO games VALUES (?, 0, zeroblob(3000))", ((row,) for row in range(rows)))
        made.execute("COMMIT")
    return path


def take(helper: SnapshotHelper, source: Path, target: Path, base: bytes = b"") -> SnapshotTaken:
    return helper.snapshot(source, target, chunk_size=CHUNK, check_up_to=0, base=base)


def composed(target: Path, base: Path, taken: SnapshotTaken, under: SnapshotTaken) -> Path:
    """Apply the delta to a copy of its base, giving the version as readers see it."""
    if not taken.only_changes:
        return target
    whole = target.with_suffix(".whole")
    whole.write_bytes(base.read_bytes())
    with whole.open("r+b") as file, target.open("rb") as changes:
        file.truncate(taken.size)
        for index in changed_chunks(taken.hashes, under.hashes):
            changes.seek(index * CHUNK)
            file.seek(index * CHUNK)
            file.write(changes.read(min(CHUNK, taken.size - index * CHUNK)))
    return whole


def assert_one_state(whole: Path, taken: SnapshotTaken) -> None:
    assert whole.stat().st_size == taken.size
    with whole.open("rb", buffering=0) as file:
        assert hash_stream(file, taken.size, CHUNK) == taken.hashes
    assert whole.read_bytes()[18:20] == b"\1\1"
    with closing(sqlite3.connect(f"file:{whole}?mode=ro", uri=True)) as copy:
        assert copy.execute("PRAGMA integrity_check").fetchone() == ("ok",)
        count, total = copy.execute("SELECT count(*), sum(balance) FROM games").fetchone()
    # The game count comes from the live database and must match this snapshot.
    assert (total, count) == (0, taken.games_total)


def write(
    source: Path, rows: int, seed: int, stopped: threading.Event, failures: list[BaseException]
) -> None:
    """Commit all over the file, grow and shrink it, and checkpoint in every mode."""
    rng = random.Random(seed)
    row = 10**9 * seed  # The writers never insert the same id.
    try:
        with closing(sqlite3.connect(source, isolation_level=None, timeout=30)) as writer:
            for pragma in ("synchronous=OFF", "cache_size=5", "wal_autocheckpoint=50"):
                writer.execute(f"PRAGMA {pragma}")
            while not stopped.is_set():
                writer.execute("BEGIN IMMEDIATE")
                for amount in (1, -1) * 10:
                    writer.execute(
                        "UPDATE games SET balance = balance + ?, body = randomblob(3000) WHERE id = ?",
                        (amount, rng.randrange(rows)),
                    )
                row += 1
                writer.execute("INSERT INTO games VALUES (?, 0, randomblob(3000))", (row,))
                if rng.random() < 0.1:
                    writer.execute("DELETE FROM games WHERE id > ? AND id % 3 = 0", (rows,))
                writer.execute("COMMIT")
                if rng.random() < 0.3:
                    how = rng.choice(["PASSIVE", "FULL", "RESTART", "TRUNCATE"])
                    writer.execute(f"PRAGMA wal_checkpoint({how})")
                if rng.random() < 0.02:
                    writer.execute("VACUUM")
    except BaseException as failure:
        failures.append(failure)


@pytest.mark.parametrize("rows", [600, *at_release(ROWS)])
def test_snapshot_is_consistent_under_writers_checkpoints_and_vacuums(
    helper: SnapshotHelper, source: Path, tmp_path: Path, rows: int
) -> None:
    stopped = threading.Event()
    failures: list[BaseException] = []
    writers = [
        threading.Thread(target=write, args=(source, rows, seed, stopped, failures)) for seed in (1, 2)
    ]
    base = tmp_path / "base"
    under = take(helper, source, base)
    for writer in writers:
        writer.start()
    try:
        taken = [take(helper, source, tmp_path / f"copy{n}", under.hashes) for n in range(25)]
        # On a busy machine the writers may hardly have run.
        while len({one.hashes for one in taken}) <= 10 and len(taken) < 100 * ROWS // rows:
            taken.append(take(helper, source, tmp_path / f"copy{len(taken)}", under.hashes))
    finally:
        stopped.set()
        for writer in writers:
            writer.join()
    assert not failures
    for number, one in enumerate(taken):
        assert_one_state(composed(tmp_path / f"copy{number}", base, one, under), one)
        assert one.writer_stall == 0.0
    assert len({one.hashes for one in taken}) > 10
    assert {entry.name for entry in tmp_path.iterdir() if "-" in entry.name} == set()


def test_only_changed_chunks_are_written_and_the_source_is_untouched(
    helper: SnapshotHelper, source: Path, tmp_path: Path
) -> None:
    with closing(sqlite3.connect(source, isolation_level=None)) as database:
        database.execute("PRAGMA wal_autocheckpoint=0")
        under = take(helper, source, tmp_path / "base")
        for number in range(3):
            database.execute("UPDATE games SET body = randomblob(3000) WHERE id = ?", (number * 1000,))
            if number == 1:
                database.execute("PRAGMA wal_checkpoint(FULL)")
            before = {
                entry.name: (entry.stat().st_mtime_ns, entry.read_bytes())
                for entry in source.parent.iterdir()
            }
            one = take(helper, source, tmp_path / f"copy{number}", under.hashes)
            assert one.only_changes and len(changed_chunks(one.hashes, under.hashes)) <= 2 * (number + 1)
            assert (tmp_path / f"copy{number}").stat().st_blocks * 512 <= 2 * (number + 1) * CHUNK + 8192
            assert_one_state(composed(tmp_path / f"copy{number}", tmp_path / "base", one, under), one)
            assert before == {
                entry.name: (entry.stat().st_mtime_ns, entry.read_bytes())
                for entry in source.parent.iterdir()
            }


@pytest.mark.parametrize("what", ["grown", "shrunk", "most of it"])
def test_snapshot_of_a_grown_shrunk_or_mostly_changed_database(
    helper: SnapshotHelper, source: Path, tmp_path: Path, what: str
) -> None:
    with closing(sqlite3.connect(source, isolation_level=None)) as database:
        under = take(helper, source, tmp_path / "base")
        database.execute("PRAGMA wal_autocheckpoint=0")
        if what == "grown":
            database.executemany(
                "INSERT INTO games VALUES (?, 0, randomblob(3000))", ((9000 + n,) for n in range(99))
            )
        elif what == "shrunk":
            database.execute("DELETE FROM games WHERE id > 2500")
            database.execute("VACUUM")
            database.execute("PRAGMA wal_checkpoint(TRUNCATE)")
            database.execute("DELETE FROM games WHERE id > 2400")
            database.execute("PRAGMA incremental_vacuum")
        else:
            database.execute("UPDATE games SET body = randomblob(3000)")
            database.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        one = take(helper, source, tmp_path / "copy", under.hashes)
        assert one.only_changes == (what != "most of it")
        assert_one_state(composed(tmp_path / "copy", tmp_path / "base", one, under), one)


def test_snapshot_of_an_open_database_with_an_empty_wal(
    helper: SnapshotHelper, source: Path, tmp_path: Path
) -> None:
    under = take(helper, source, tmp_path / "base")
    with closing(sqlite3.connect(source, isolation_level=None)) as database:
        database.execute("UPDATE games SET body = randomblob(3000) WHERE id = 7")
    with closing(sqlite3.connect(source, isolation_level=None)) as database:
        # The WAL is empty, so the WAL index has no page size or count yet.
        database.execute("SELECT count(*) FROM games").fetchone()
        assert Path(f"{source}-shm").exists() and not Path(f"{source}-wal").stat().st_size
        one = take(helper, source, tmp_path / "copy", under.hashes)
        assert one.only_changes and one.size == source.stat().st_size
        assert_one_state(composed(tmp_path / "copy", tmp_path / "base", one, under), one)


def test_stale_wal_index_of_a_closed_database_is_ignored(
    helper: SnapshotHelper, source: Path, tmp_path: Path
) -> None:
    under = take(helper, source, tmp_path / "base")
    left = {}
    with closing(sqlite3.connect(source, isolation_level=None)) as database:
        database.execute("INSERT INTO games VALUES (8000, 0, NULL)")
        left["-shm"] = Path(f"{source}-shm").read_bytes()
        database.execute("PRAGMA wal_checkpoint(RESTART)")
        database.execute("INSERT INTO games VALUES (8001, 0, NULL)")
        left[""], left["-wal"] = source.read_bytes(), Path(f"{source}-wal").read_bytes()
    # A power cut or a file-by-file copy can leave this: a WAL index that describes the previous WAL.
    for suffix, content in left.items():
        Path(f"{source}{suffix}").write_bytes(content)
    one = take(helper, source, tmp_path / "copy", under.hashes)
    assert one.only_changes and one.games_total == ROWS + 2
    assert_one_state(composed(tmp_path / "copy", tmp_path / "base", one, under), one)


@pytest.mark.parametrize("how", ["rollback mode", "closed"])
def test_database_without_a_wal_is_stored_as_a_delta(
    helper: SnapshotHelper, source: Path, tmp_path: Path, how: str
) -> None:
    under = take(helper, source, tmp_path / "base")
    with closing(sqlite3.connect(source, isolation_level=None)) as database:
        if how == "rollback mode":
            database.execute("PRAGMA journal_mode=DELETE")
        database.execute("UPDATE games SET body = randomblob(3000) WHERE id = 7")
    one = take(helper, source, tmp_path / "copy", under.hashes)
    assert one.only_changes and (tmp_path / "copy").stat().st_blocks * 512 < one.size / 4
    assert_one_state(composed(tmp_path / "copy", tmp_path / "base", one, under), one)
    assert sorted(entry.name for entry in tmp_path.iterdir()) == ["base", "copy", "copy.whole", "live"]


def test_source_replaced_during_the_copy_is_copied_again(
    source: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    newer, target = tmp_path / "newer", tmp_path / "copy"
    target.touch()
    with closing(sqlite3.connect(newer)) as database:
        database.execute("CREATE TABLE games (id)")

    def replaced_meanwhile(*arguments: int) -> None:
        copy_range(*arguments)
        if newer.exists():
            newer.rename(source)

    monkeypatch.setattr(snapshot_source, "copy_range", replaced_meanwhile)
    copy_database(source, target, 1.0, 1.0)
    assert target.read_bytes() == source.read_bytes()


def test_full_copy_is_made_without_a_direct_sqlite_reader(
    source: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This is the case when SQLite is built into Python, and the system has no library."""
    monkeypatch.setattr(snapshot_source, "can_read", lambda: False)
    target = tmp_path / "copy"
    monkeypatch.delattr(DeltaWriter, "gather")
    process.take_snapshot(str(source), str(target), CHUNK, 1.0, 1.0, 0, False, False, "", b"", b"")
    wal_follower.forget(source)
    assert target.stat().st_size == source.stat().st_size


@pytest.mark.skipif(not Path("/proc/self/io").exists(), reason="needs the kernel's count of bytes read")
def test_only_changes_are_read_across_many_wal_resets(helper, source, tmp_path) -> None:
    def read_by_helper() -> int:
        return int(Path(f"/proc/{helper.pid}/io").read_text().split()[1])

    def is_idle() -> bool:
        threads = Path(f"/proc/{helper.pid}/task").glob("*/stat")
        try:
            return all(stat.read_text().rpartition(")")[2].split()[0] == "S" for stat in threads)
        except OSError:  # A thread of the last snapshot has just ended.
            return False

    with closing(sqlite3.connect(source, isolation_level=None)) as database:
        database.execute("PRAGMA wal_autocheckpoint=1")
        database.execute("UPDATE games SET body = randomblob(3000) WHERE id = 0")
        database.execute("CREATE INDEX by_balance ON games(balance)")  # Counting reads only this.
        under = take(helper, source, tmp_path / "base")
        for row in range(500, ROWS, 500):
            before = read_by_helper()
            database.execute("UPDATE games SET body = randomblob(3000) WHERE id = ?", (row,))
            until(lambda before=before: read_by_helper() > before and is_idle(), "the helper to read the WAL")
        before = read_by_helper()
        one = take(helper, source, tmp_path / "copy", under.hashes)
        assert read_by_helper() - before < one.size / 3
        assert one.hashes == take(helper, source, tmp_path / "whole").hashes
