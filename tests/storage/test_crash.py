"""Kill a process at random times while it receives and publishes; no acknowledged write may be lost.

The page cache survives a kill. To simulate a power cut, every chunk of a partial file that the index does not
mark as synced is overwritten before the store is reopened.
"""

import contextlib
import itertools
import os
import random
import signal
import sqlite3
import time
import traceback
from collections.abc import Iterator
from pathlib import Path

import pytest

from ringgossip.content.chunks import chunk_length
from ringgossip.content.folders import read_listing
from ringgossip.content.record import Record, unpack_record
from ringgossip.runtime.store import Store
from ringgossip.storage.files.disk import Handle, write_at
from ringgossip.storage.files.folders import FolderFiles, staging_path
from ringgossip.storage.incoming import partial, spares
from ringgossip.storage.incoming.finishing import Finishing
from tests.helpers.checkpoints import folder_content
from tests.helpers.stores import bits, content, fill, manifest_of, record_of
from tests.helpers.waiting import until

KILLS = 24
NAMES = ("n0.bin", "n1.bin", "n2.bin", "f0/")  # the last is a folder artifact
CHUNK = 4096


def files(name: str, sequence: int) -> dict[str, bytes]:
    """Return a folder's files. One shard changes in each version, and the set of small files varies."""
    shards = {
        f"s{number}": content(9 * CHUNK + 100, seed=NAMES.index(name) + 10 * number) for number in range(3)
    }
    shards[f"s{sequence % 3}"] = content(9 * CHUNK + 100, seed=1000 + sequence)
    small = {f"small/{number}": b"%d" % (sequence // 3) for number in range(2 + sequence % 2)}
    return {**shards, **small, "empty": b""}


def there(path: Path) -> object:
    """Return the bytes of a file, or a dict with the bytes of every file in a folder."""
    if not path.is_dir():
        return path.read_bytes()
    return {str(file.relative_to(path)): file.read_bytes() for file in path.rglob("*") if file.is_file()}


def expected(name: str, sequence: int) -> object:
    return files(name, sequence) if name.endswith("/") else version(name, sequence)


def version(name: str, sequence: int) -> bytes:
    """Return deterministic content that shares most chunks with the previous sequence."""
    if name.endswith("/"):
        return folder_content(files(name, sequence), CHUNK)
    chunks = [content(CHUNK, seed=NAMES.index(name)) for _ in range(60)]
    for number in range(sequence - 3, sequence):
        chunks[number % 60] = content(CHUNK, seed=1000 + number)
    return b"".join(chunks)[: 60 * CHUNK - sequence % 50]


def work(data: Path, log: int, seed: int) -> None:
    """Receive and publish versions until the process is killed."""
    partial.SYNC_BYTES, partial.SYNC_SECONDS = 16 * CHUNK, 0.004  # type: ignore[misc]
    spares.SPARE_FROM = 0  # type: ignore[misc]
    rng = random.Random(seed)
    store = Store.open(data)
    reached = {(held.name, held.origin): held.sequence for held in store.restored.holdings}
    own = max((held.sequence for held in store.restored.records if held.origin == "me"), default=0)
    source = data.parent / "mine.bin"
    visible = [held for held in store.restored.holdings if held.origin == "alice"]
    for number in itertools.count():
        name = rng.choice(NAMES)
        sequence = reached.get((name, "alice"), 0) + 1
        body = version(name, sequence)
        manifest = manifest_of(body, CHUNK)
        record = record_of(manifest, name, sequence)
        fill(store, record, manifest, body)
        store.finalise(record, keep_predecessor=sequence % 7 == 0)
        for older in [held for held in visible if held.name == name and held.sequence < sequence]:
            store.drop(older)  # unless it is pinned
            visible.remove(older)
        visible.append(record)
        reached[name, "alice"] = sequence
        os.write(log, f"visible {name} {sequence}\n".encode())
        if number % 4 == 0:
            own += 1
            source.write_bytes(content(CHUNK, seed=own))
            prepared = store.prepare("models", source, "mine.bin")
            facts = {"origin": "me", "store": store.restored.store, "chunk_size": prepared.chunk_size}
            store.persist(
                record_of(manifest, "mine.bin", own, size=prepared.size, root=prepared.root, **facts)
            )
            os.write(log, f"own mine.bin {own}\n".encode())


@pytest.fixture
def log(tmp_path: Path) -> Iterator[Path]:
    path = tmp_path / "log"
    path.touch()
    yield path


def cpu_seconds(process: int) -> float:
    """Return the CPU time of a process's main thread."""
    return int(Path(f"/proc/{process}/schedstat").read_text().split()[0]) / 1e9


def kill_while_working(data: Path, log: Path, rng: random.Random) -> None:
    before = log.stat().st_size
    child = os.fork()
    if child == 0:
        try:
            work(data, os.open(log, os.O_WRONLY | os.O_APPEND), rng.getrandbits(32))
        except BaseException:
            (data.parent / "failure").write_text(traceback.format_exc())
        finally:
            os._exit(1)
    failed = (data.parent / "failure").exists
    until(lambda: log.stat().st_size > before or failed(), "the child to begin")
    # Measure CPU time: on a busy machine the child may get no work done in a fixed wall-clock time.
    began, more = cpu_seconds(child), rng.random() * 0.03
    until(lambda: cpu_seconds(child) >= began + more or failed(), "the child to work")
    time.sleep(rng.random() * 0.03)  # so that the kill can also hit during disk I/O
    os.kill(child, signal.SIGKILL)
    killed = os.WIFSIGNALED(os.waitpid(child, 0)[1])
    assert killed, (data.parent / "failure").read_text()


def spoil_unsynced(data: Path) -> None:
    """Overwrite what a power cut could have lost. Read a copy of the index, to leave it untouched."""
    copy = data.parent / "copy.db"
    for suffix in ("", "-wal"):
        source = Path(f"{data / 'index.db'}{suffix}")
        Path(f"{copy}{suffix}").write_bytes(source.read_bytes() if source.exists() else b"")
    database = sqlite3.connect(copy)
    rows = database.execute("SELECT record, have FROM partials").fetchall()
    listings = dict(database.execute("SELECT root, listing FROM folders").fetchall())
    database.close()
    for packed, have in rows:
        record = unpack_record(packed)
        path = data / "partial" / f"{record.root.hex()}.part"
        synced = int.from_bytes(have, "little")
        file: int | FolderFiles
        if path.is_dir() and record.root in listings:
            listing = read_listing(listings[record.root], record.size, CHUNK)
            file = FolderFiles(path, listing, os.O_RDWR | os.O_CREAT)
            file.linked.update(number for number in range(len(listing.entries)) if file.has_links(number))
        elif (path := staging_path(path) if path.is_dir() else path).exists():
            file = os.open(path, os.O_RDWR)
        else:
            continue
        with contextlib.closing(Handle(file)) as handle, handle as fd:
            for index in range(-(-record.size // CHUNK)):
                if not synced >> index & 1:
                    write_at(fd, memoryview(b"?" * chunk_length(index, record.size, CHUNK)), index * CHUNK)


def check(data: Path, log: Path, resumed: list[int]) -> None:
    promised: dict[tuple[str, str], int] = {}
    for line in log.read_text().splitlines():
        what, name, sequence = line.split()
        promised[what, name] = int(sequence)
    told: list[str] = []
    with Store.open(data, on_problem=told.append) as store:
        assert told == []
        held: dict[str, Record] = {}
        for record in store.restored.holdings:
            if record.origin == "alice":
                held[record.name] = record
                path = store.path_of(record)
                assert there(path) == expected(record.name, record.sequence)
        for (what, name), sequence in promised.items():
            if what == "visible":
                assert held[name].sequence >= sequence, "a version that was complete is lost"
            else:
                known = [record.sequence for record in store.restored.records if record.name == name]
                assert max(known) >= sequence, "a sequence of our own went back"
        for file in (data / "replicas/models/alice").glob("*"):
            name, _, kept = file.name.partition("@")
            name += "/" * file.is_dir()
            sequence = int(kept) if kept else held[name].sequence
            assert there(file) == expected(name, sequence), "something incomplete is visible"
        for part in (data / "partial").glob("*.part"):
            row = next(idle.row for root, idle in store._spares._idle.items() if root.hex() == part.stem)
            body = version(row.record.name, row.record.sequence)
            manifest = manifest_of(body, CHUNK)
            have, _ = store.begin_partial(row.record, manifest)
            for index in bits(have):
                assert store.read_chunk(row.record.root, index) == body[index * CHUNK :][:CHUNK]
            resumed.append(have.bit_count())
            store.abandon(row.record.root, keep=True)


@pytest.mark.essential
@pytest.mark.slow
def test_kill_at_any_time_loses_no_acknowledged_write(tmp_path: Path, log: Path) -> None:
    data, rng = tmp_path / "data", random.Random(7)
    resumed: list[int] = []
    kills = 0
    # Whether a kill hits a partly synced transfer depends on machine load, so repeat until one does.
    while kills < KILLS or (not any(resumed) and kills < 10 * KILLS):
        kills += 1
        kill_while_working(data, log, rng)
        spoil_unsynced(data)
        check(data, log, resumed)
    assert len(log.read_text().splitlines()) > 2 * kills
    assert any(resumed), "no kill met a transfer of which some chunks were synced"
    assert "visible f0/" in log.read_text()


def test_version_renamed_but_not_indexed_is_recovered(tmp_path: Path) -> None:
    data = tmp_path / "data"
    body = version("n0.bin", 5)
    manifest = manifest_of(body, CHUNK)
    record = record_of(manifest, "n0.bin", 5)
    with Store.open(data) as store:
        fill(store, record, manifest, body)
    path = data / "replicas/models/alice/n0.bin"
    path.parent.mkdir(parents=True)
    next((data / "partial").iterdir()).rename(path)
    with Store.open(data) as store:
        assert store.restored.holdings == (record,)
        assert store.path_of(record) == path


@pytest.mark.parametrize("keep", [False, True])
def test_predecessor_survives_a_crash_in_finalise_only_if_pinned(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, keep: bool
) -> None:
    def crash(*_: object) -> None:
        raise KeyboardInterrupt

    data = tmp_path / "data"
    with Store.open(data) as store:
        for sequence in (1, 2):
            body = version("n0.bin", sequence)
            manifest = manifest_of(body, CHUNK)
            record = record_of(manifest, "n0.bin", sequence)
            fill(store, record, manifest, body)
            if sequence == 1:
                path = store.finalise(record)
        # Crash after both renames, before the index commit.
        monkeypatch.setattr(Finishing, "_commit", crash)
        with pytest.raises(KeyboardInterrupt):
            store.finalise(record, keep)
    with Store.open(data) as store:
        assert [held.sequence for held in store.restored.holdings] == ([1, 2] if keep else [2])
        assert path.read_bytes() == version("n0.bin", 2)
        assert [left.name for left in path.parent.iterdir() if left != path] == ["n0.bin@1"] * keep
