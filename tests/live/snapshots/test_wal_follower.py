"""Snapshots follow writers that close, reset their WAL or die, and each one is a committed state.

The writers are processes that run one statement at a time, and the tests decide when the tracker catches up.
So each order of events is reproducible, on a machine of any speed.
"""

import ctypes
import errno
import fcntl
import mmap
import os
import random
import shutil
import sqlite3
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from ringgossip._base.descriptors import open_fd
from ringgossip.content.chunks import hash_stream
from ringgossip.content.manifest import changed_chunks
from ringgossip.live.snapshots import changed_pages, delta_writer, methods, process, source, wal_follower
from ringgossip.live.snapshots.file_events import file_events
from ringgossip.live.snapshots.helper import FullPass, PassVoided
from ringgossip.storage.files import inotify, openers
from ringgossip.storage.files import sqlite_locks as locks
from ringgossip.storage.files.disk import Signature
from ringgossip.storage.files.private_folders import PrivateFolder, stated
from ringgossip.storage.published.reading import PassNotDue
from tests.helpers.release_cases import seed_cases

pytestmark = pytest.mark.linux

CHUNK, ROWS = 8192, 400
SEEDS = int(os.environ.get("RINGGOSSIP_SEEDS", "6"))
CLOSE, DIE = "close", "die"
READ_ONLY = "read-only"  # a worker
READ, TRUNCATE = "SELECT count(*) FROM games", "PRAGMA wal_checkpoint(TRUNCATE)"
FILL = f"""CREATE TABLE games(id INTEGER PRIMARY KEY, body TEXT);
    WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {ROWS})
    INSERT INTO games SELECT i, printf('%2500d', i) FROM n"""
WORKER = """import sqlite3, sys
database = None
for line in sys.stdin:
    if line == "close\\n":
        database = database and database.close()
    else:
        if database is None:
            database = sqlite3.connect(sys.argv[1], uri=True, isolation_level=None, timeout=0)
            database.executescript("PRAGMA synchronous=OFF; PRAGMA cache_size=4")
        if line.startswith(".restore "):
            (backup := sqlite3.connect(line[9:-1])).backup(database)
            backup.close()
        else:
            database.executescript(line)
    print(flush=True)"""


def update(row):
    return f"UPDATE games SET body = printf('%2500d', body + 1000) WHERE id = {row}"


def rows(database):
    return database.execute("SELECT * FROM games").fetchall()


class Live:
    """A database with its writers, a model of its committed states, and the helper's work on it."""

    def __init__(self, folder, monkeypatch):
        folder.mkdir(parents=True)
        self.copies = folder.parents[1]
        self.path, self.workers, self.taken = folder / "games.db", {}, 0
        self.model = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)
        self.model.executescript(FILL)
        with closing(sqlite3.connect(self.path)) as database:
            database.executescript(f"{FILL}; PRAGMA journal_mode=WAL")
        self.states, self.base, self.base_hashes = [rows(self.model)], b"", b""
        self.during, self.chunks_read, self.hold = [], 0, False
        gather = delta_writer.DeltaWriter._gather

        def disturbed(delta_writer, state, target, parts, check):
            self.chunks_read += sum(map(len, parts))
            gather(delta_writer, state, target, parts, check)
            if self.during:
                self.during.pop(0)()

        monkeypatch.setattr(delta_writer, "READERS", 1)
        monkeypatch.setattr(delta_writer.DeltaWriter, "_gather", disturbed)

    def run(self, *steps, worker=0, notice=lambda: True):
        for step in steps:
            if worker not in self.workers:
                uri = self.path.as_uri() + ("?mode=ro" if worker == READ_ONLY else "")
                command = [sys.executable, "-S", "-c", WORKER, uri]
                self.workers[worker] = subprocess.Popen(command, stdin=-1, stdout=-1, text=True)
            if step == DIE:
                with self.workers.pop(worker) as dying:
                    dying.kill()
            else:
                print(step, file=self.workers[worker].stdin, flush=True)
                assert self.workers[worker].stdout.readline(), step
                if step.startswith(("UPDATE", "INSERT", "DELETE")):
                    self.model.execute(step)
                    self.states.append(rows(self.model))
            if notice() and (known := wal_follower.followed.get(self.path)):
                if known.hold is not None:
                    known.hold.step(known.tracker.catch_up)
                known.catch_up()

    def edited_copy(self, statement):
        """Return a copy of the main file after a statement, and expect that content from now on."""
        copy = Path(shutil.copy(self.path, self.copies / "edited.db"))
        with closing(sqlite3.connect(copy, isolation_level=None)) as database:
            database.execute(statement)
            database.backup(self.model)
        self.states.append(rows(self.model))
        return copy

    def snapshot(self, may_pass=True):
        """Take and verify a snapshot; return the share of the database that was read for it."""
        self.states, self.chunks_read, self.taken = self.states[-1:], 0, self.taken + 1
        target = self.copies / f"copy{self.taken}"
        facts, hashes = process.take_snapshot(
            *(str(self.path), str(target), CHUNK, 2.0, 1.0, 0, False, False, ""),
            *(self.base_hashes, b""),
            hold=self.hold,
            may_pass=may_pass,
        )
        image = bytearray(target.read_bytes())
        if facts["only_changes"]:
            for index in set(range(len(hashes) // 32)) - set(changed_chunks(hashes, self.base_hashes)):
                image[index * CHUNK : (index + 1) * CHUNK] = self.base[index * CHUNK : (index + 1) * CHUNK]
            target.write_bytes(image)
        else:
            self.base, self.base_hashes = image, hashes
        with target.open("rb", buffering=0) as file:
            assert hash_stream(file, facts["size"], CHUNK) == hashes
        with closing(sqlite3.connect(target)) as copy:
            assert copy.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
            found = rows(copy)
        assert any(found == state for state in self.states)
        assert facts["games_total"] == len(found)
        target.unlink()
        self.note = facts["check_note"]
        return self.chunks_read * CHUNK / facts["size"]

    def close(self):
        for worker in list(self.workers):
            self.run(DIE, worker=worker)
        self.model.close()
        wal_follower.forget(self.path)


@pytest.fixture
def live(tmp_path, monkeypatch):
    monkeypatch.setattr(methods, "FREE_SECONDS", float("inf"))
    monkeypatch.setattr(methods, "_QUIET_WITHIN", float("inf"))
    with closing(Live(tmp_path / "run" / "live", monkeypatch)) as live:
        yield live


FOLLOWED = {
    "closes": [update(100), CLOSE, update(300), CLOSE],
    "records a game": [READ, CLOSE, update(100), CLOSE, TRUNCATE, CLOSE],
    "connects for each move": [step for row in range(100, 140) for step in (update(row), CLOSE)],
    "truncates": [update(100), TRUNCATE, update(300), TRUNCATE, CLOSE],
    "resets": ["PRAGMA wal_autocheckpoint=1", update(100), update(200), update(300)],
    "is killed": [update(100), DIE, TRUNCATE, update(300), CLOSE],
}


@pytest.mark.parametrize("writer", FOLLOWED)
def test_only_changes_are_read(live, writer):
    live.snapshot()
    live.run(*FOLLOWED[writer])
    assert live.snapshot() < 0.25


def test_connections_that_write_nothing_need_not_be_caught(live):
    live.snapshot()
    live.run(READ, CLOSE, TRUNCATE, CLOSE, notice=lambda: False)
    assert live.snapshot() < 0.25


def test_wal_that_was_not_caught_causes_one_pass(live):
    live.snapshot()
    live.run(update(100), CLOSE, notice=lambda: False)
    assert live.snapshot() >= 1
    live.run(update(200), CLOSE)
    assert live.snapshot() < 0.25


def test_cooldown_refuses_only_a_pass(live):
    live.snapshot()
    live.run(update(100), CLOSE)
    assert live.snapshot(may_pass=False) < 0.25
    live.run(update(200), CLOSE, notice=lambda: False)
    with pytest.raises(PassNotDue):
        live.snapshot(may_pass=False)
    assert live.chunks_read == 0
    live.snapshot()


@pytest.mark.parametrize(
    ("call", "code", "limit"),
    [
        ("inotify_init1", errno.EMFILE, "max_user_instances"),
        ("inotify_add_watch", errno.ENOSPC, "max_user_watches"),
    ],
)
def test_limit_of_inotify_is_named_and_following_begins_once_it_has_passed(
    live, monkeypatch, call, code, limit
):
    with monkeypatch.context() as limited:
        limited.setattr(inotify._libc, call, lambda *_: (ctypes.set_errno(code), -1)[1])
        if call == "inotify_init1":
            limited.setattr(file_events(), "fd", -1)
        live.snapshot()
    why, detail, _ = wal_follower.followed[live.path].report()
    assert why is FullPass.WATCH_FAILED and limit in detail
    live.run(update(100), CLOSE)
    live.snapshot()
    live.run(update(200), CLOSE)
    assert live.snapshot() < 0.25


def test_missing_library_is_named(live, monkeypatch):
    monkeypatch.setattr("ringgossip.live.snapshots.reader._reader", None)
    monkeypatch.setattr("ringgossip.live.snapshots.reader.load_library", lambda: None)
    live.snapshot()
    assert wal_follower.followed[live.path].report()[0] is FullPass.NO_LIBRARY


def test_pass_converges_while_the_writer_goes_on(live):
    live.during = [lambda row=row: live.run(update(row), CLOSE) for row in range(20, 300, 20)]
    assert 1 < live.snapshot() < 2
    assert not live.during


def test_first_pass_does_not_block_a_truncating_checkpoint(live):
    live.run(update(100))
    sizes = []
    live.during = [lambda: (live.run(TRUNCATE), sizes.append(Path(f"{live.path}-wal").stat().st_size))]
    live.snapshot()
    assert sizes == [0]


def test_repeated_attempt_yields_to_a_truncating_checkpoint(live):
    live.run(update(100), "PRAGMA busy_timeout=30000")
    sizes = []

    def truncate():
        live.run(update(200), TRUNCATE)
        sizes.append(Path(f"{live.path}-wal").stat().st_size)

    live.during = [truncate, truncate]
    live.snapshot()
    assert sizes == [0, 0]


def test_frames_of_an_open_transaction_are_not_copied(live):
    live.run(update(1), "BEGIN; UPDATE games SET body = 0")
    source._copy_journal(wal := Path(f"{live.path}-wal"), copy := live.copies / "copy-wal")
    assert copy.stat().st_size == 32 + 24 + 4096 < wal.stat().st_size
    live.snapshot()


def test_long_wal_is_not_read_again(live):
    def traffic():
        return sum(map(int, Path("/proc/self/io").read_text().split()[1:4:2]))

    def cost_of_a_game():
        live.snapshot()
        live.run(update(100))
        before = traffic()
        live.snapshot()
        return traffic() - before

    usual = cost_of_a_game()
    live.run(f"BEGIN; {READ}", worker=1)
    live.run(*["UPDATE games SET body = printf('%2500d', body + 1)"] * 10)
    assert cost_of_a_game() - usual < Path(f"{live.path}-wal").stat().st_size / 80


def test_pages_of_a_wal_that_the_user_deletes_revert(live):
    checkpointed = live.states[-1]
    live.run(update(100))
    live.snapshot()
    live.run(DIE)
    Path(f"{live.path}-wal").unlink()
    live.states.append(checkpointed)
    live.snapshot()


def test_passes_that_misses_void_are_given_up(live, monkeypatch):
    monkeypatch.setattr("ringgossip.live.snapshots.methods._COMPARED_PER_SECOND", 1)
    live.during = [lambda: live.run(update(100), CLOSE, notice=lambda: False)] * 20
    with pytest.raises(PassVoided):
        live.snapshot()
    assert len(live.during) > 15


def test_checkpoint_by_another_connection_is_no_miss(live):
    live.run(READ)
    live.snapshot()
    live.run(update(100), CLOSE, "PRAGMA wal_checkpoint", CLOSE, worker=1)
    assert live.snapshot() < 0.25


def test_audit_finds_a_write_through_a_mapping(live):
    live.snapshot()
    with live.path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        for row in range(390, 99, -10):
            mapped[mapped.find(b"  %d" % row) + 1] = ord("1")
            live.model.execute(update(row))
    live.states.append(rows(live.model))
    wal_follower.followed[live.path].taken_at -= 0.4 * wal_follower._AUDIT_SECONDS
    assert live.snapshot() > 1


@pytest.fixture
def private_volume(tmp_path, monkeypatch):
    """File times show nothing here, so a copy that relied on them would sleep or be torn."""
    monkeypatch.setattr(openers, "_file_system", lambda _: openers._FUSE)
    monkeypatch.setattr(Signature, "of", lambda found: Signature(found.st_size, 0, 0, found.st_ino))
    folders = [PrivateFolder(str(tmp_path), tmp_path.stat().st_dev, has_leases=True, has_events=True)]
    with stated(folders.copy):
        yield folders


def test_database_on_a_volume_is_followed_only_while_it_is_private(live, private_volume):
    live.snapshot()
    live.run(update(100), CLOSE)
    assert live.snapshot() < 0.25
    private_volume.clear()
    live.run(update(200), CLOSE)
    assert live.snapshot() >= 1
    assert wal_follower.followed[live.path].report()[0] is FullPass.NOT_PRIVATE


def test_wal_on_fuse_is_never_read_through_the_page_cache(live, private_volume, monkeypatch):
    def checked(fd, length, offset):
        if Path(f"/proc/self/fd/{fd}").readlink().name.startswith("games.db-wal"):
            is_uncached.add(bool(fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_NOATIME))
        return pread(fd, length, offset)

    pread, is_uncached = os.pread, set()
    monkeypatch.setattr("ringgossip.storage.files.disk._DIRECT", os.O_NOATIME)  # It needs no aligned reads.
    monkeypatch.setattr(os, "pread", checked)
    live.snapshot()
    live.run(update(100), CLOSE, update(200))
    live.snapshot()
    assert is_uncached == {True}


def before_next_read(monkeypatch, action):
    """Call `action` once, when a pass has chosen its state and its chunks."""
    actions = [action]
    monkeypatch.setattr(delta_writer, "prefetch", lambda *_: actions and actions.pop()())


def test_checkpoint_that_coarse_times_hide_tears_no_version(live, private_volume, monkeypatch):
    live.snapshot()
    live.run(update(100), CLOSE)
    before_next_read(monkeypatch, lambda: live.run(f"{update(100)} OR id = 300", CLOSE))
    assert live.snapshot() < 0.5


@pytest.mark.parametrize(("suffix", "lock"), [("", locks.SHARED), ("-shm", locks.NO_CHECKPOINT)])
def test_checkpoint_whose_first_event_is_late_tears_no_version(
    live, private_volume, monkeypatch, suffix, lock
):
    def begin_checkpoint():
        live.run(f"{update(100)} OR id = 300", DIE)
        locked = held.enter_context(open_fd(f"{live.path}{suffix}", os.O_RDWR))
        assert locks.try_lock(locked, lock, fcntl.F_WRLCK)
        with mmap.mmap(main.fileno(), 0) as pages:  # A write through a mapping has no event.
            at = pages.find(b"    1100")
            pages[at : at + 8] = b"    2100"

        def end_checkpoint(_seconds):
            os.pwrite(main.fileno(), b"    2100", at)
            locks.unlock(locked)

        monkeypatch.setattr(source._Copying, "_sleep", staticmethod(end_checkpoint))

    live.snapshot()
    live.run(update(100), CLOSE)
    before_next_read(monkeypatch, begin_checkpoint)
    with ExitStack() as held, live.path.open("r+b") as main:
        live.snapshot()


def test_writer_that_keeps_its_lock_is_copied_on_a_private_volume(live, private_volume, monkeypatch):
    monkeypatch.setattr(source, "_CHECKPOINT_SECONDS", 0.0)
    live.run("PRAGMA locking_mode=EXCLUSIVE", update(1))
    live.snapshot()
    live.run(update(100))
    assert live.snapshot() < 0.25


def test_commits_after_a_recovery_are_not_taken_for_known(live):
    """The successor's transaction counter reaches the value that one commit of the killed writer would."""
    live.run(update(1))
    live.snapshot()
    large = "UPDATE games SET body = printf('%2500d', 0) WHERE id % 20 = 0"
    live.run(DIE, "PRAGMA wal_autocheckpoint=10", large, update(2), notice=lambda: False)
    live.snapshot()


def test_without_events_a_reset_is_a_miss(live, monkeypatch):
    monkeypatch.setattr("ringgossip.live.snapshots.file_events.is_local", lambda _: False)
    live.run(update(1))
    live.snapshot()
    live.run(update(100))
    assert live.snapshot() < 0.25
    live.run(update(200), TRUNCATE, update(300), notice=lambda: False)
    assert live.snapshot() >= 1
    assert "cannot be watched" in live.note


def test_write_through_a_link_in_another_folder_is_a_miss(live, tmp_path):
    os.link(live.path, tmp_path / "link.db")
    live.snapshot()
    with closing(sqlite3.connect(tmp_path / "link.db", isolation_level=None)) as database:
        database.execute(update(100))
    live.model.execute(update(100))
    live.states.append(rows(live.model))
    assert live.snapshot() >= 1


def test_backup_copied_over_the_database_of_a_killed_writer_is_a_miss(live):
    backup, state = live.path.read_bytes(), live.states[-1]
    live.run(update(100), CLOSE, update(1))
    live.snapshot()
    live.run(DIE)
    live.path.write_bytes(backup)
    for suffix in ("-wal", "-shm"):
        Path(f"{live.path}{suffix}").unlink()
    live.states.append(state)
    assert live.snapshot() >= 1


BEFORE_CP = {
    "read-only look": (READ_ONLY, [READ, CLOSE]),
    "idle connection": (0, [READ]),
    "truncated WAL": (0, [update(1), TRUNCATE]),
    "checkpointed WAL": (0, [update(1), "PRAGMA wal_checkpoint"]),
}


@pytest.mark.parametrize("situation", BEFORE_CP)
def test_edited_copy_that_is_put_back_is_a_miss(live, situation):
    worker, steps = BEFORE_CP[situation]
    live.snapshot()
    live.run(*steps, worker=worker)
    live.snapshot()
    shutil.copy(live.edited_copy(update(200)), live.path)
    assert live.snapshot() >= 1


def test_checkpoint_of_the_last_close_is_no_miss_while_it_runs(live):
    live.run(update(100))
    live.snapshot()
    with live.path.open("r+b", buffering=0) as file:
        file.write(b"SQLite")  # stands for its first write, for which it takes no lock in the `-shm`
        wal_follower.followed[live.path].catch_up()
        live.run(CLOSE)
    assert live.snapshot() < 0.25


@pytest.mark.parametrize("afterwards", [[], [CLOSE]])
def test_write_beside_waiting_frames_is_a_miss_if_it_ends_without_a_checkpoint(live, afterwards):
    live.run(update(100))
    live.snapshot()
    live.run(update(101))
    with live.path.open("r+b", buffering=0) as file:
        file.write(b"SQLite")
        wal_follower.followed[live.path].catch_up()
    live.run(*afterwards)
    assert live.snapshot() >= 1


def test_checkpoint_between_the_events_and_the_read_is_no_miss(live, monkeypatch):
    live.run(update(100))
    live.snapshot()
    steps, read_position = [TRUNCATE], changed_pages.read_position

    def late(index):
        while steps:
            live.run(steps.pop(), notice=lambda: False)
        return read_position(index)

    monkeypatch.setattr(changed_pages, "read_position", late)
    assert live.snapshot() < 0.25


def test_folder_above_replaced_during_a_pass_is_a_miss(live, tmp_path):
    """No event reports this, because it is not the database's own folder that moves."""
    other = tmp_path / "other" / "live"
    other.mkdir(parents=True)
    (other / live.path.name).write_bytes(live.path.read_bytes())
    live.run(update(100), CLOSE)

    def replace():
        live.path.parents[1].rename(tmp_path / "old")
        other.parent.rename(live.path.parents[1])
        live.states = [first]

    first, live.during = live.states[0], [replace]
    live.snapshot()


def test_overflow_of_the_event_queue_is_a_miss(live):
    live.snapshot()
    queued = int(Path("/proc/sys/fs/inotify/max_queued_events").read_text())
    if queued > 100_000:
        pytest.skip("the queue is too long to fill quickly")
    with live.path.with_name("a").open("wb", 0) as one, live.path.with_name("b").open("wb", 0) as other:
        for _ in range(queued // 2 + 1):
            one.write(b"."), other.write(b".")
    live.run(update(100), CLOSE, notice=lambda: False)
    assert live.snapshot() >= 1


def test_tracker_leaves_no_descriptor_open(live):
    live.snapshot()
    live.run(READ, CLOSE)
    before = len(list(Path("/dev/fd").iterdir()))
    live.run(*FOLLOWED["connects for each move"])
    assert len(list(Path("/dev/fd").iterdir())) <= before


@pytest.mark.parametrize(("mtime", "tick"), [(7 * 10**9, 1), (8 * 10**9, 2), (8 * 10**9 + 1, 0)])
def test_copy_of_a_large_database_waits_out_coarse_file_times(live, monkeypatch, mtime, tick):
    live.snapshot()
    slept = []
    monkeypatch.setattr(source, "MAX_COMPARED_BYTES", 0)
    monkeypatch.setattr(source.time, "monotonic", lambda: 1000.0)
    monkeypatch.setattr(source.time, "sleep", slept.append)
    monkeypatch.setattr(source.time, "time", lambda: mtime / 1e9 + tick / 2)
    monkeypatch.setattr(Signature, "of", lambda found: Signature(found.st_size, mtime, mtime, found.st_ino))
    live.snapshot()
    assert tick + source.STILL_SECONDS in slept


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(SEEDS))
def test_random_writers_give_only_committed_states(live, seed):
    rng = random.Random(seed)
    live.hold = seed % 6 >= 4
    attention = rng.choice((0.5, 0.9, 1.0))

    def act():
        worker, row = rng.randrange(1 + seed % 2), rng.randrange(1, ROWS)
        steps = rng.choice(
            [[update(row)]] * 6
            + [[update(row), CLOSE]] * 6
            + [
                [READ, CLOSE],
                [TRUNCATE],
                [update(row), TRUNCATE, CLOSE],
                [update(row), DIE],
                [READ, CLOSE, *[update(row), CLOSE] * rng.choice((1, 8)), READ, CLOSE, TRUNCATE, CLOSE],
                [f"PRAGMA wal_autocheckpoint={rng.choice((1, 5, 20))}", update(row), update(ROWS - row)],
                [f"PRAGMA journal_size_limit={32 + 4120 * rng.randrange(4)}", "PRAGMA wal_checkpoint"],
                [f"UPDATE games SET body = printf('%2500d', body + 1) WHERE id % 40 = {row % 40}"],
                [f"BEGIN; UPDATE games SET body = printf('%2600d', 0) WHERE id % 20 = {row % 20}; ROLLBACK"],
                [f"DELETE FROM games WHERE id BETWEEN {row} AND {row + 5}"],
                ["INSERT INTO games(body) SELECT body FROM games ORDER BY id LIMIT 7"],
                ["VACUUM"] if rng.random() < 0.3 else [READ],
            ]
        )
        if not seed % 2 and not live.hold and is_between and rng.random() < 0.04:
            steps = ["PRAGMA journal_mode=DELETE", update(row), "PRAGMA journal_mode=WAL"]
        live.run(*steps, worker=worker, notice=lambda: rng.random() < attention)

    shares = []
    for _ in range(25):
        is_between = True
        for _ in range(rng.randrange(4)):
            act()
        is_between, live.during = False, [act] * rng.choice((0, 0, 1, 3))
        shares.append(live.snapshot())
    assert min(shares) < 0.5


@pytest.mark.slow
@pytest.mark.parametrize("seed", seed_cases(SEEDS, in_gate=3))
def test_version_at_rest_is_what_a_fresh_connection_reads(live, seed):
    rng = random.Random(seed)
    attention = (0.3, 0.8, 1.0)[seed % 3]
    wal = Path(f"{live.path}-wal")

    def run(*steps, worker=0):
        live.run(*steps, worker=worker, notice=lambda: rng.random() < attention)

    def put_back(program, row):
        if wal.exists() and wal.stat().st_size:
            run(TRUNCATE)
        subprocess.run([program, live.edited_copy(update(row)), live.path], check=True)
        for worker in list(live.workers):  # Their caches are stale now.
            run(CLOSE, worker=worker)

    def restore(row):
        run("PRAGMA wal_checkpoint")
        run(f".restore {live.edited_copy(update(row))}")

    acts = [
        lambda row: run(update(row)),
        lambda row: run(update(row), CLOSE),
        lambda _: run("INSERT INTO games(body) SELECT body FROM games ORDER BY id LIMIT 7"),
        lambda _: run(f"PRAGMA wal_checkpoint({rng.choice(['PASSIVE', 'RESTART', 'TRUNCATE'])})"),
        lambda _: run(READ, CLOSE, worker=READ_ONLY),
        lambda _: run(rng.choice([READ, CLOSE]), worker=rng.choice([0, 1, READ_ONLY])),
        lambda row: run("VACUUM") if row % 2 else restore(row),
        lambda row: put_back(rng.choice(["cp", "cp", "mv"]), row),
    ]
    shares = []
    for _ in range(30):
        for act in rng.choices(acts, k=rng.randint(1, 4)):
            act(rng.randrange(1, ROWS))
        shares.append(live.snapshot())
        # A connection to the database itself would checkpoint it, or leave journals.
        fresh = shutil.copytree(live.path.parent, live.copies / "fresh")
        with closing(sqlite3.connect(fresh / live.path.name)) as database:
            assert [rows(database)] == live.states
        shutil.rmtree(fresh)
    assert min(shares) < 0.5
