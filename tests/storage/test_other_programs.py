"""Other programs write to, delete, link and open what is in the data folder."""

import contextlib
import fcntl
import os
import random
import shutil
import sqlite3
from collections.abc import Iterator
from pathlib import Path

import pytest

from ringgossip.content.record import Record
from ringgossip.errors import StoreError
from ringgossip.runtime.store import Store
from ringgossip.storage.files.disk import ChunkChanged
from tests.helpers.checkpoints import folder_content, write
from tests.helpers.release_cases import seed_cases
from tests.helpers.stores import MIB, content, fill, manifest_of, publish, read_all, record_of

CHUNK = 16384
Files = dict[str, bytes]


class Receiver:
    """Drives a store as the protocol does: retries, drops superseded versions and tracks lost replicas."""

    def __init__(self, data: Path, name: str, kind: str = "models") -> None:
        self.data, self.name, self.kind = data, name, kind
        self.log: list[str] = []
        self.fetched: list[int] = []
        self.sequence = 0
        self.open()

    def open(self) -> None:
        self.store = Store.open(
            self.data, on_problem=self.log.append, on_lost=lambda record, _: self.held.remove(record)
        )
        self.held: list[Record] = list(self.store.restored.holdings)

    def restart(self) -> None:
        self.store.close()
        self.open()

    def announce(self, version: bytes | Files, **fields: object) -> None:
        self.sequence += 1
        self.bytes = version if isinstance(version, bytes) else folder_content(version, CHUNK)
        self.manifest = manifest_of(self.bytes, CHUNK)
        self.record = record_of(self.manifest, self.name, self.sequence, kind=self.kind, **fields)

    def download(self) -> None:
        self.fetched += fill(self.store, self.record, self.manifest, self.bytes)

    def finish(self) -> Path:
        try:
            self.path = self.store.finalise(self.record)
        except StoreError as problem:
            self.log.append(str(problem))
            self.store.abandon(self.record.root, keep=True)
            self.download()
            self.path = self.store.finalise(self.record)
        older, self.held = self.held, [self.record]
        for record in older:
            self.store.drop(record, superseded=True)
        return self.path

    def receive(self, version: bytes | Files, **fields: object) -> Path:
        self.announce(version, **fields)
        return self.repair()

    def repair(self) -> Path:
        self.fetched = []
        self.download()
        return self.finish()

    def verify(self) -> bool | None:
        return self.store.verify(self.record, 2**40)

    def below(self, folder: str) -> list[Path]:
        return sorted(path for path in (self.data / folder).rglob("*") if path.is_file())


@pytest.fixture(autouse=True)
def _small_files_are_recycled(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ringgossip.storage.incoming.spares.SPARE_FROM", 0)


@contextlib.contextmanager
def receiving(tmp_path: Path, name: str, kind: str = "models") -> Iterator[Receiver]:
    receiver = Receiver(tmp_path / "data", name, kind)
    try:
        yield receiver
    finally:
        receiver.store.close()


@pytest.fixture
def file(tmp_path: Path) -> Iterator[Receiver]:
    with receiving(tmp_path, "net.bin") as receiver:
        yield receiver


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[Receiver]:
    with receiving(tmp_path, "ckpt/") as receiver:
        yield receiver


@pytest.fixture
def games(tmp_path: Path) -> Iterator[Receiver]:
    with receiving(tmp_path, "s.db", "games") as receiver:
        yield receiver


def scribble(path: Path, offset: int) -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(b"scribbled")


def files_in(top: Path) -> Files:
    return {str(path.relative_to(top)): path.read_bytes() for path in top.rglob("*") if path.is_file()}


def execute(path: Path, *statements: str) -> list[tuple[object, ...]]:
    with contextlib.closing(sqlite3.connect(path, isolation_level=None, timeout=0)) as database:
        return [database.execute(statement).fetchall() for statement in statements][-1]


def played(path: Path, count: int) -> bytes:
    """Add games to the author's database and return its bytes."""
    insert = f"""WITH n(i) AS (SELECT 1 UNION SELECT i + 1 FROM n WHERE i < {count})
                 INSERT INTO games(moves) SELECT printf('%.3000c', 'x') FROM n"""
    execute(
        path,
        "PRAGMA synchronous=OFF",
        "CREATE TABLE IF NOT EXISTS games(id INTEGER PRIMARY KEY, moves)",
        insert,
    )
    return path.read_bytes()


def leave_wal_behind(path: Path) -> None:
    """Leave the files of a program that was killed after a commit in WAL mode."""
    sidecars = [Path(f"{path}-wal"), Path(f"{path}-shm")]
    with contextlib.closing(sqlite3.connect(path, isolation_level=None, timeout=0)) as database:
        database.execute("PRAGMA journal_mode=WAL")
        switched = path.read_bytes()
        database.execute("DELETE FROM games WHERE id < 10")
        left = {sidecar: sidecar.read_bytes() for sidecar in sidecars}
    for target, data in {path: switched, **left}.items():
        target.write_bytes(data)


# --- files --------------------------------------------------------------------------------------


def test_a_modified_replica_is_not_served_and_stays_until_it_is_repaired(file: Receiver) -> None:
    data = content(10 * CHUNK)
    scribble(file.receive(data), 3 * CHUNK)
    with pytest.raises(ChunkChanged):
        file.store.read_chunk(file.record.root, 3)
    file.restart()
    assert file.held == [] and file.path.stat().st_size == len(data)
    assert file.repair().read_bytes() == data and file.fetched == [3]


def test_a_touched_replica_is_pledged_only_after_it_was_hashed(file: Receiver) -> None:
    os.utime(file.receive(content(10 * CHUNK)), (1, 1))
    assert not file.store.is_intact(file.record) and file.held == [file.record]
    assert file.store.verify(file.record, CHUNK) is None
    file.store.scrub_next(MIB)
    assert file.store.is_intact(file.record) and file.store.unsure() == (0, 0) and file.log == []


def test_the_sweep_finds_a_deleted_replica_without_a_reader(file: Receiver) -> None:
    file.receive(content(CHUNK)).unlink()
    assert file.store.sweep_next(10) and file.held == []


def test_one_large_folder_does_not_exceed_the_budget_of_the_sweep(folder: Receiver) -> None:
    path = folder.receive({str(number): b"x" for number in range(30)})
    folder.store.sweep_next(10)
    (path / "0").unlink()
    assert [bool(folder.store.sweep_next(10)) for _ in range(3)] == [False, False, True]


def test_a_modified_delta_base_does_not_blame_the_sender(file: Receiver) -> None:
    first = content(4 * CHUNK)
    scribble(file.receive(first), 5)
    base = file.record.root
    file.announce(b"!" + first[1:])
    file.store.reserve(file.record)
    file.store.begin_partial(file.record, file.manifest, base)
    assert file.store.verify_and_write(file.record.root, 0, memoryview(b"a delta"), None) is None
    assert sum(copied for copied, _ in file.store.copy_local(file.record.root)) == 0b1110


def test_a_late_write_to_a_recycled_file_reaches_no_later_version(file: Receiver) -> None:
    data = content(10 * CHUNK)
    with file.receive(data).open("r+b") as late:
        file.receive(data + b"2")
        late.seek(5 * CHUNK)
        late.write(b"late commit")
    assert file.receive(data + b"3").read_bytes() == data + b"3"


def test_damaged_keeps_one_copy_per_artifact_and_each_that_may_be_the_last(file: Receiver) -> None:
    for seed in range(3):
        scribble(file.receive(content(2 * CHUNK, seed)), 0)
        assert file.verify() is False
    assert len(file.below("damaged")) == 1
    last = file.path.read_bytes()
    scribble(file.receive(content(CHUNK, 5), store=b"new disk"), 0)
    assert file.verify() is False
    file.repair()
    kept = [path.read_bytes() for path in file.below("damaged")]
    assert len(kept) == 2 and last in kept


# --- databases ------------------------------------------------------------------------------------


def test_a_switch_to_wal_mode_is_no_damage(games: Receiver, tmp_path: Path) -> None:
    for version in range(4):
        data = played(tmp_path / "author.db", 1 if version else 100)
        path = games.receive(data)
        assert path.read_bytes() == data and len(games.fetched) <= (3 if version else 100)
        execute(path, "PRAGMA journal_mode=WAL")
        if version == 2:
            games.restart()
        assert path.read_bytes() != data and games.verify() and games.store.is_intact(games.record)
        assert read_all(games.store, games.record) == data == read_all(games.store, games.record)
    assert games.below("damaged") == [] and games.log == []


def test_a_changed_user_version_is_damage(games: Receiver, tmp_path: Path) -> None:
    execute(games.receive(played(tmp_path / "author.db", 10)), "PRAGMA user_version=7")
    assert games.verify() is False


def test_a_leftover_wal_affects_neither_this_version_nor_the_next(games: Receiver, tmp_path: Path) -> None:
    leave_wal_behind(games.receive(played(tmp_path / "author.db", 20)))
    assert execute(games.receive(played(tmp_path / "author.db", 5)), "SELECT count(*) FROM games") == [(25,)]
    leave_wal_behind(games.path)
    assert games.verify()
    if hasattr(fcntl, "F_SETLEASE"):  # Only Linux can detect that no process has the file open.
        assert execute(games.path, "SELECT count(*) FROM games") == [(25,)]


# --- folders --------------------------------------------------------------------------------------

SHARD = content(5 * CHUNK + 7, 1)


@pytest.mark.parametrize("when", ["before", "during"])
def test_an_edited_shard_is_not_inherited(folder: Receiver, when: str) -> None:
    first = folder.receive({"shard": SHARD, "step": b"1"})
    folder.announce({"shard": SHARD, "step": b"2"})
    if when == "during":
        folder.download()
    scribble(first / "shard", CHUNK)
    if when == "before":
        folder.download()
    assert files_in(folder.finish()) == {"shard": SHARD, "step": b"2"}


def test_a_folder_is_repaired_in_place_and_the_users_file_is_rescued(folder: Receiver) -> None:
    files = {"shard": SHARD, "config.json": b"{}"}
    path = write(folder.receive(files), {"mine/notes.txt": b"work"})
    assert folder.verify(), "a file that was added changes nothing that was published"
    scribble(path / "shard", CHUNK)
    with pytest.raises(ChunkChanged):
        folder.store.read_chunk(folder.record.root, 1)
    folder.restart()
    assert folder.repair() == path and files_in(path) == files and folder.fetched == [1]
    assert files_in(folder.data / "rescued") == {"models/alice/ckpt@1/mine/notes.txt": b"work"}


@pytest.mark.parametrize("restart", [False, True])
def test_the_users_file_outlives_its_folder(folder: Receiver, restart: bool) -> None:
    first = folder.receive({"step-1/shard": SHARD})
    folder.receive({"step-2/shard": SHARD})
    write(first, {"step-1/converted.bin": b"work"})
    if restart:
        folder.restart()
    else:
        folder.store._holdings.old_folders.delete_due(at_once=True)
    assert files_in(folder.data / "rescued") == {"models/alice/ckpt@1/step-1/converted.bin": b"work"}
    assert not first.exists() and "converted.bin" in folder.log[0] and folder.below("damaged") == []


@pytest.mark.parametrize(
    ("graph", "reflinks", "links"), [("m.onnx", False, 1), ("m.json", False, 2), ("m.json", True, 1)]
)
def test_unchanged_files_are_reflinked_or_hard_linked_but_not_beside_onnx(
    folder: Receiver, monkeypatch: pytest.MonkeyPatch, graph: str, reflinks: bool, links: int
) -> None:
    def clone(source: int, target: int) -> bool:
        return reflinks and bool(os.write(target, os.pread(source, MIB, 0)))

    monkeypatch.setattr("ringgossip.storage.files.folders.clone", clone)
    folder.receive({"weights": SHARD, graph: b"1"})
    path = folder.receive({"weights": SHARD, graph: b"2"})
    assert (path / "weights").stat().st_nlink == links and (path / "weights").read_bytes() == SHARD
    assert folder.fetched == [5]


# --- recovery -------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["net.bin", "ckpt/"])
@pytest.mark.parametrize("intact", [True, False])
def test_a_new_index_adopts_intact_replicas(tmp_path: Path, name: str, intact: bool) -> None:
    with receiving(tmp_path, name) as one:
        path = one.receive({"shard": SHARD} if name.endswith("/") else SHARD)
        one.store.close()
        for index in one.data.glob("index.db*"):
            index.unlink()
        if not intact:
            scribble(path / "shard" if path.is_dir() else path, 0)
        one.open()
        one.store.persist(one.record)
        one.restart()
        assert one.store.may_adopt(one.record)
        assert one.store.adopt(one.record) == (path if intact else None)
        assert not one.store.may_adopt(one.record) and path.exists()
        one.restart()
        assert one.held == [one.record] * intact
        assert not intact or read_all(one.store, one.record) == one.bytes


@pytest.mark.parametrize("writer", [sqlite3.sqlite_version_info, (3, 22, 1)])
def test_a_new_index_adopts_a_replica_that_was_switched_to_wal_mode(
    games: Receiver, tmp_path: Path, writer: tuple[int, int, int]
) -> None:
    data = bytearray(played(tmp_path / "author.db", 30))
    data[96:100] = (writer[0] * 10**6 + writer[1] * 1000 + writer[2]).to_bytes(4, "big")
    execute(games.receive(bytes(data)), "PRAGMA journal_mode=WAL")
    games.store.close()
    for index in games.data.glob("index.db*"):
        index.unlink()
    games.open()
    assert games.store.adopt(games.record) == games.path and read_all(games.store, games.record) == data


def test_a_dangling_link_in_a_published_folder_does_not_stop_the_start(tmp_path: Path) -> None:
    top = write(tmp_path / "run", {"step-1": b"1", "step-2": b"2"})
    (top / "best").symlink_to("step-1")
    with Store.open(tmp_path / "data") as store:
        publish(store, top, name="run/")
    (top / "step-1").unlink()
    with Store.open(tmp_path / "data") as store:
        assert store.restored.holdings == ()


@pytest.mark.parametrize(("seconds", "held"), [(1000, True), (1010, False)])
def test_a_published_folder_survives_rounded_file_times(tmp_path: Path, seconds: int, held: bool) -> None:
    top = write(tmp_path / "run", {"weights": b"1"})
    os.utime(top / "weights", (1000.5, 1000.5))
    with Store.open(tmp_path / "data") as store:
        record = publish(store, top, name="run/")
    os.utime(top / "weights", (seconds, seconds))
    with Store.open(tmp_path / "data") as store:
        assert store.restored.holdings == (record,) * held


# --- random interference --------------------------------------------------------------------------


def meddle(rng: random.Random, one: Receiver, opened: contextlib.ExitStack, late: list[int]) -> None:
    """Do one thing that another program might do to a replica, an older version or a spare."""
    spares = [] if one.store._receiving._open else one.below("partial")
    # Connections of our own process must not meet raw descriptors of their sidecars.
    paths = [path for path in one.below("replicas") + spares if not path.name.endswith(("-wal", "-shm"))]
    if not paths:
        return
    path = rng.choice(paths)
    action = rng.choice(
        ["write", "truncate", "append", "delete", "replace", "link", "open", "late", "touch", "sql"]
    )
    size = path.stat().st_size
    if action == "write":
        scribble(path, rng.randrange(size + 1))
    elif action in ("truncate", "append"):
        os.truncate(path, rng.randrange(size + 1) if action == "truncate" else size + 100)
    elif action == "delete":
        path.unlink()
    elif action == "replace":
        (one.data.parent / "new").write_bytes(rng.randbytes(size))
        (one.data.parent / "new").rename(path)
    elif action == "link":
        link = one.data.parent / f"link-{rng.random()}"
        link.hardlink_to(path)
        late.append(opened.enter_context(link.open("r+b")).fileno())
    elif action == "open":
        late.append(opened.enter_context(path.open("r+b")).fileno())
    elif action == "late" and late:
        os.pwrite(rng.choice(late), b"late", rng.randrange(4 * CHUNK))
    elif action == "touch":
        os.utime(path, (rng.randrange(10**9),) * 2)
    elif action == "sql" and one.kind == "games":
        with contextlib.suppress(sqlite3.Error, FileNotFoundError):
            if rng.random() < 0.5:
                leave_wal_behind(path)
            else:
                execute(path, "PRAGMA journal_mode=WAL")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["net.bin", "ckpt/", "s.db"])
@pytest.mark.parametrize("seed", seed_cases(int(os.environ.get("RINGGOSSIP_SEEDS", "4")), in_gate=1))
def test_every_visible_version_equals_what_was_published(tmp_path: Path, name: str, seed: int) -> None:
    rng, late = random.Random(seed), list[int]()
    shards = {f"shard-{number}": content(3 * CHUNK + number, number) for number in range(3)}

    def next_version() -> bytes | Files:
        if name == "s.db":
            return played(tmp_path / "author.db", rng.randint(1, 30))
        shards[rng.choice(list(shards))] = rng.randbytes(3 * CHUNK + rng.randrange(2) * 99)
        return dict(shards) if name == "ckpt/" else b"".join(shards.values())

    def interfere() -> None:
        for _ in range(rng.randrange(3)):
            meddle(rng, one, opened, late)

    def check(version: bytes | Files) -> None:
        assert (files_in(one.path) if one.path.is_dir() else one.path.read_bytes()) == version
        assert not list(one.path.parent.glob(f"{one.path.name}-*")), "sidecars of an earlier file"

    with (
        receiving(tmp_path, name, "games" if name == "s.db" else "models") as one,
        contextlib.ExitStack() as opened,
    ):
        for _ in range(15):
            one.announce(version := next_version())
            one.download()
            interfere()
            one.finish()
            check(version)
            interfere()
            if rng.random() < 0.2:
                one.restart()
            for index in rng.sample(range(one.manifest.chunk_count), rng.randrange(2)):
                with contextlib.suppress(StoreError):
                    assert one.store.read_chunk(one.record.root, index) == one.bytes[index * CHUNK :][:CHUNK]
            if rng.random() < 0.5 and not one.verify():
                one.repair()
                check(version)
            if rng.random() < 0.3:
                one.store._holdings.old_folders.delete_due(at_once=True)
                shutil.rmtree(one.data / "damaged", ignore_errors=True)
