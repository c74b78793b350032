"""Snapshots of unclean sources: killed writers, missing sidecars, locks, damage. No source is modified."""

import hashlib
import os
import random
import shutil
import sqlite3
import subprocess
import sys
import textwrap
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from threading import Event

import pytest

from ringgossip.config import ShareFolder
from ringgossip.content.kinds.games import check_arrival, check_sqlite_integrity
from ringgossip.errors import ArtifactRefused, SnapshotPostponed, StoreError
from ringgossip.folders.sharing.scanning import scan_folder
from ringgossip.live.snapshots.helper import SnapshotHelper, SnapshotTaken
from ringgossip.live.snapshots.standalone import page_checksum
from tests.helpers.games import add_games, create_games_db, stop
from tests.helpers.waiting import TIMEOUT

pytestmark = pytest.mark.slow

CHUNK = 65536
PROJECT = Path(__file__).parents[3]

# Commits 20 games, then hangs in a transaction that has already spilled to disk.
HANGING_WRITER = """
    import random, sys, time
    from pathlib import Path
    from ringgossip.cli.demo.data import add_games, create_games_db
    database = create_games_db(Path(sys.argv[1]), sys.argv[2])
    database.execute("PRAGMA cache_size=5")
    add_games(database, 20, random.Random(1))
    database.execute("BEGIN")
    database.execute("UPDATE game_moves SET move_json = 'uncommitted', policy = randomblob(60)")
    print("ready", flush=True)
    time.sleep(600)
"""

State = dict[str, tuple[int, int, int, str]]


def state(folder: Path) -> State:
    """Return everything a reader could change: names, sizes, times, inodes and bytes."""
    return {
        entry.name: (
            entry.stat().st_size,
            entry.stat().st_mtime_ns,
            entry.stat().st_ino,
            hashlib.sha256(entry.read_bytes()).hexdigest(),
        )
        for entry in folder.iterdir()
    }


@pytest.fixture
def source(tmp_path: Path) -> Path:
    (tmp_path / "live").mkdir()
    return tmp_path / "live" / "games.db"


def start_hanging_writer(
    source: Path, journal_mode: str, program: str = HANGING_WRITER
) -> subprocess.Popen[str]:
    writer = subprocess.Popen(
        [sys.executable, "-c", textwrap.dedent(program), str(source), journal_mode],
        stdout=subprocess.PIPE,
        text=True,
        cwd=PROJECT,
    )
    assert writer.stdout is not None
    assert writer.stdout.readline() == "ready\n"
    return writer


def snapshot(helper: SnapshotHelper, source: Path, name: str = "copy", **options: float) -> SnapshotTaken:
    """Take a snapshot; assert that it is intact and that the source is unchanged."""
    before = state(source.parent)
    target = source.parents[1] / name
    target.unlink(missing_ok=True)
    taken = helper.snapshot(source, target, chunk_size=CHUNK, **options)  # type: ignore[arg-type]
    assert state(source.parent) == before
    assert check_arrival(target) is None
    assert check_sqlite_integrity(target)
    assert {entry.name for entry in target.parent.iterdir()} <= {"live", "copy", "again"}
    return taken


def test_uncommitted_wal_transaction_is_excluded(helper: SnapshotHelper, source: Path) -> None:
    writer = start_hanging_writer(source, "wal")
    try:
        assert snapshot(helper, source).games_total == 20
    finally:
        stop(writer)


@pytest.mark.parametrize("journal_mode", ["wal", "delete", "persist", "truncate"])
def test_snapshot_after_a_killed_writer_has_its_last_commit(
    helper: SnapshotHelper, source: Path, journal_mode: str
) -> None:
    stop(start_hanging_writer(source, journal_mode))
    beside = source.with_name("games.db-wal" if journal_mode == "wal" else "games.db-journal")
    assert beside.stat().st_size > 1000
    taken = snapshot(helper, source)
    assert taken.games_total == 20
    assert snapshot(helper, source, "again").hashes == taken.hashes
    with sqlite3.connect(source.parents[1] / "copy") as database:
        uncommitted = database.execute("SELECT count(*) FROM game_moves WHERE move_json = 'uncommitted'")
        assert uncommitted.fetchone() == (0,)
    database.close()


def test_a_wal_that_lost_its_index_is_recovered_in_our_copy(helper: SnapshotHelper, source: Path) -> None:
    stop(start_hanging_writer(source, "wal"))
    source.with_name("games.db-shm").unlink()
    assert snapshot(helper, source).games_total == 20


@pytest.mark.parametrize("journal_mode", ["wal", "delete"])
def test_a_closed_database_gets_no_sidecars(helper: SnapshotHelper, source: Path, journal_mode: str) -> None:
    database = create_games_db(source, journal_mode)
    add_games(database, 5, random.Random(1))
    database.close()
    assert snapshot(helper, source).games_total == 5
    assert [entry.name for entry in source.parent.iterdir()] == ["games.db"]


def test_sidecars_that_a_reader_left_behind_stay(helper: SnapshotHelper, source: Path) -> None:
    database = create_games_db(source, "wal")
    add_games(database, 5, random.Random(1))
    database.close()
    reader = sqlite3.connect(f"file:{source}?mode=ro", uri=True)
    reader.execute("SELECT count(*) FROM games").fetchone()
    reader.close()
    assert source.with_name("games.db-shm").exists()
    assert snapshot(helper, source).games_total == 5


def test_special_characters_in_names_are_not_uri_options(helper: SnapshotHelper, source: Path) -> None:
    odd = source.with_name("100% games?mode=rwc#é\udcff.db")
    with sqlite3.connect(os.fsencode(odd)) as database:
        database.execute("CREATE TABLE games (id)")
    database.close()
    assert snapshot(helper, odd).games_total == 0


def locking_writer(source: Path, pragma: str) -> closing[sqlite3.Connection]:
    """Commit 100 games, and return the connection. Its transactions spill into the main file."""
    writer = sqlite3.connect(source, isolation_level=None)
    writer.executescript(f"""PRAGMA {pragma}; PRAGMA cache_size=5; CREATE TABLE games(score, body);
        WITH n(i) AS (SELECT 1 UNION SELECT i + 1 FROM n LIMIT 100)
        INSERT INTO games SELECT 0, zeroblob(3000) FROM n""")
    return closing(writer)


def scores(copy: Path) -> list[tuple[int, int]]:
    with closing(sqlite3.connect(copy)) as database:
        return database.execute("SELECT score, count(*) FROM games GROUP BY 1").fetchall()


@pytest.mark.parametrize("journal_mode", ["off", "memory"])
def test_locked_database_without_a_journal_is_postponed(helper, source, tmp_path, journal_mode) -> None:
    with locking_writer(source, f"journal_mode={journal_mode}") as writer:
        writer.executescript("BEGIN; UPDATE games SET score = 1")
        Path(f"{source}-journal").touch()
        with pytest.raises(SnapshotPostponed, match="locked by another program"):
            helper.snapshot(source, tmp_path / "copy", chunk_size=CHUNK, lock_timeout=0.01)
    assert not (tmp_path / "copy").exists()


@pytest.mark.linux
@pytest.mark.parametrize("check_up_to", [0, 2**30])
@pytest.mark.parametrize("pragma", ["journal_mode=delete", "synchronous=off", "locking_mode=exclusive"])
def test_locked_database_gives_its_last_commit(helper, source, tmp_path, pragma, check_up_to) -> None:
    with locking_writer(source, pragma) as writer:
        writer.executescript("BEGIN; UPDATE games SET score = 1; INSERT INTO games SELECT * FROM games")
        helper.snapshot(source, tmp_path / "during", chunk_size=CHUNK, check_up_to=check_up_to)
        writer.execute("COMMIT")
        helper.snapshot(source, tmp_path / "after", chunk_size=CHUNK, check_up_to=check_up_to)
    assert (scores(tmp_path / "during"), scores(tmp_path / "after")) == ([(0, 100)], [(1, 200)])


@pytest.mark.linux
def test_deletion_of_the_journal_counts_as_a_change(helper, source) -> None:
    share = ShareFolder(kind="games", folder=source.parent)
    with locking_writer(source, "journal_mode=delete") as writer:
        writer.executescript("BEGIN; UPDATE games SET score = 1")
        fingerprint, scan = helper.fingerprint(source), dict(scan_folder(share))
        Path(f"{source}-journal").unlink()
        assert helper.fingerprint(source) != fingerprint and dict(scan_folder(share)) != scan


def test_wal_database_in_exclusive_locking_mode_is_copied(helper: SnapshotHelper, source: Path) -> None:
    with closing(sqlite3.connect(source, isolation_level=None)) as writer:
        writer.execute("PRAGMA locking_mode=EXCLUSIVE")
        writer.execute("PRAGMA journal_mode=WAL")
        writer.execute("CREATE TABLE games (id)")
        writer.execute("INSERT INTO games VALUES (1)")
        assert not source.with_name("games.db-shm").exists()
        assert helper.snapshot(source, source.parents[1] / "copy", chunk_size=CHUNK).games_total == 1


def test_busy_rollback_writer_is_stalled_briefly_or_not_at_all(helper: SnapshotHelper, source: Path) -> None:
    with closing(sqlite3.connect(source)) as database:
        database.execute("PRAGMA synchronous=OFF")
        database.execute("CREATE TABLE games (b BLOB)")
        database.execute("INSERT INTO games VALUES (zeroblob(60000000))")
        database.commit()
    stopped = Event()

    def write() -> None:
        with closing(sqlite3.connect(source, isolation_level=None, timeout=30)) as writer:
            writer.execute("PRAGMA synchronous=OFF")
            while not stopped.wait(0.001):
                writer.execute("INSERT INTO games VALUES (1)")

    with ThreadPoolExecutor(1) as writers:
        writing = writers.submit(write)
        try:
            with pytest.raises(SnapshotPostponed, match=r"0\.001 s are allowed: switch it to"):
                helper.snapshot(source, source.parents[1] / "copy", chunk_size=CHUNK, max_stall=0.001)
            assert not (source.parents[1] / "copy").exists()
            taken = helper.snapshot(source, source.parents[1] / "copy", chunk_size=CHUNK)
        finally:
            stopped.set()
        writing.result()
    assert 0.0 < taken.writer_stall < 2.0
    assert check_sqlite_integrity(source.parents[1] / "copy")


@pytest.mark.linux
def test_a_link_to_a_database_in_use_gives_what_was_committed(helper: SnapshotHelper, source: Path) -> None:
    """SQLite keeps a WAL beside the name by which the database was opened."""
    writer = start_hanging_writer(source, "wal")
    try:
        source.with_name("soft.db").symlink_to(source.name)
        source.with_name("hard.db").hardlink_to(source)
        for name in ("soft.db", "hard.db"):
            assert snapshot(helper, source.with_name(name)).games_total == 20
            assert helper.fingerprint(source.with_name(name)) == helper.fingerprint(source)
    finally:
        stop(writer)


def test_page_checksums_stay_valid(helper: SnapshotHelper, source: Path) -> None:
    with closing(sqlite3.connect(source)) as database:
        database.execute("PRAGMA journal_mode=WAL")
        database.execute("PRAGMA user_version=1")
    # SQLite's checksum VFS stores the checksum in 8 reserved bytes of each page.
    page = bytearray(source.read_bytes())
    page[20], page[105:107] = 8, (4096 - 8).to_bytes(2, "big")
    page[-8:] = page_checksum(page)
    source.write_bytes(page)
    with closing(sqlite3.connect(source)) as database:
        # Pages in the WAL have no checksum; they get one at the checkpoint.
        database.execute("CREATE TABLE games (id)")
        helper.snapshot(source, source.parents[1] / "copy", chunk_size=CHUNK)
    copy = (source.parents[1] / "copy").read_bytes()
    assert copy[18:20] == b"\1\1" and len(copy) == 8192
    for page in (copy[:4096], copy[4096:]):
        assert page[-8:] == page_checksum(page)


def test_bytes_after_the_last_page_are_truncated(helper: SnapshotHelper, source: Path) -> None:
    create_games_db(source).close()
    size = source.stat().st_size
    with source.open("ab") as file:
        file.write(bytes(100_000))
    assert snapshot(helper, source).size == size


@pytest.mark.parametrize("journal_mode", ["wal", "persist", "memory", "off"])
@pytest.mark.parametrize("page_size", [512, 65536])
def test_databases_in_use_are_copied_with_any_page_size_and_journal(
    helper: SnapshotHelper, source: Path, journal_mode: str, page_size: int
) -> None:
    with closing(sqlite3.connect(source, isolation_level=None)) as writer:
        writer.execute(f"PRAGMA page_size={page_size}")
        writer.execute("PRAGMA auto_vacuum=FULL")
        writer.execute(f"PRAGMA journal_mode={journal_mode}")
        writer.execute("CREATE TABLE games (id)")
        writer.execute("INSERT INTO games VALUES (zeroblob(200000))")
        writer.execute("DELETE FROM games")
        writer.execute("INSERT INTO games VALUES (1)")
        assert helper.snapshot(source, source.parents[1] / "copy", chunk_size=CHUNK).games_total == 1
    assert check_arrival(source.parents[1] / "copy") is None


def test_database_without_a_page_count_in_its_header_is_copied(helper: SnapshotHelper, source: Path) -> None:
    """SQLite before 3.7.0 does not store the page count in the header."""
    create_games_db(source, "delete").close()
    content = bytearray(source.read_bytes())
    content[28:32] = content[92:96] = bytes(4)
    source.write_bytes(content)
    assert snapshot(helper, source).games_total == 0


def test_damaged_database_is_refused_with_the_reason(helper: SnapshotHelper, source: Path) -> None:
    database = create_games_db(source, "delete")
    add_games(database, 50, random.Random(1))
    database.close()
    whole = source.read_bytes()
    damages = {
        "is damaged": whole[:4096] + bytes(8192) + whole[12288:],
        "is damaged: database disk image is malformed": whole[: len(whole) // 2],
        "not an SQLite database": b"x" * len(whole),
        "is empty": b"",
    }
    for reason, content in damages.items():
        source.write_bytes(content)
        with pytest.raises(ArtifactRefused, match=reason):
            helper.snapshot(source, source.parents[1] / "copy", chunk_size=CHUNK)
        assert not (source.parents[1] / "copy").exists()
    with pytest.raises(ArtifactRefused, match="No such file"):
        helper.fingerprint(source.with_name("missing.db"))


def test_constraint_violation_is_only_a_warning(helper: SnapshotHelper, source: Path) -> None:
    with sqlite3.connect(source) as database:
        database.execute("CREATE TABLE games (id, moves)")
        database.execute("INSERT INTO games VALUES (1, NULL)")
        database.execute("PRAGMA writable_schema=1")
        database.execute("UPDATE sqlite_master SET sql='CREATE TABLE games (id, moves NOT NULL CHECK(id>1))'")
    database.close()
    taken = helper.snapshot(source, source.parents[1] / "copy", chunk_size=CHUNK)
    assert "NULL value in games.moves" in taken.inspection().warnings[-1]


def test_a_path_may_begin_with_two_slashes(helper: SnapshotHelper, source: Path) -> None:
    create_games_db(source).close()
    assert snapshot(helper, Path(f"/{source}")).games_total == 0


def test_another_schema_is_copied_uncounted(helper: SnapshotHelper, source: Path) -> None:
    with sqlite3.connect(source) as database:
        database.execute("CREATE TABLE other (id)")
    database.close()
    taken = snapshot(helper, source)
    assert (taken.games_total, taken.games_completed) == (None, None)
    assert "no table 'games'" in taken.count_note


def test_an_existing_file_is_never_overwritten(helper: SnapshotHelper, source: Path) -> None:
    create_games_db(source).close()
    target = source.parents[1] / "copy"
    target.write_text("a user's")
    with pytest.raises(StoreError, match="File exists"):
        helper.snapshot(source, target, chunk_size=CHUNK)
    assert target.read_text() == "a user's"


@pytest.mark.skipif(
    shutil.which("setpriv") is None or os.geteuid() != 0, reason="needs root to become nobody"
)
def test_snapshot_needs_read_permission_but_no_write_permission(tmp_path: Path) -> None:
    # pytest's folder is private; the user `nobody` needs a folder directly under /tmp.
    folder = Path(f"/tmp/ringgossip-test-{os.getpid()}")
    python = Path(sys.executable)
    program = f'#!/bin/sh\nexec setpriv --reuid=65534 --clear-groups {python} "$@"\n'
    as_nobody = tmp_path / "python-as-nobody"
    as_nobody.write_text(program)
    as_nobody.chmod(0o755)
    if subprocess.run([as_nobody, "-c", "import blake3"], capture_output=True).returncode != 0:
        pytest.skip("nobody may not read this Python's packages: its folder is private")
    try:
        (folder / "live").mkdir(parents=True)
        folder.chmod(0o777)
        source = folder / "live" / "games.db"
        for journal_mode in ("wal", "delete"):
            stop(start_hanging_writer(source, journal_mode))
            with SnapshotHelper(python=str(as_nobody)) as helper:
                assert snapshot(helper, source, "copy").games_total == 20
                (folder / "copy").unlink()
                beside = source.with_name("games.db-wal" if journal_mode == "wal" else "games.db-journal")
                beside.chmod(0o600)
                with pytest.raises(ArtifactRefused, match=f"{beside} cannot be read: Permission denied"):
                    helper.snapshot(source, folder / "copy", chunk_size=CHUNK)
                source.chmod(0o600)
                with pytest.raises(ArtifactRefused, match="Permission denied"):
                    helper.snapshot(source, folder / "copy", chunk_size=CHUNK)
            for entry in (folder / "live").iterdir():
                entry.unlink()
    finally:
        shutil.rmtree(folder)


@pytest.mark.parametrize("suffix", ["", "-wal", "-shm", "-journal"])
def test_fifo_is_refused_without_blocking(source: Path, suffix: str) -> None:
    create_games_db(source, "delete").close()
    pipe = Path(f"{source}{suffix}")
    pipe.unlink(missing_ok=True)
    os.mkfifo(pipe)
    # If opening the pipe blocks, only the helper hangs, not this test.
    with SnapshotHelper() as one, ThreadPoolExecutor(1) as caller:
        refused = caller.submit(one.fingerprint, source)
        try:
            with pytest.raises(ArtifactRefused, match="not a regular file"):
                refused.result(timeout=TIMEOUT)
        finally:
            one.close()
