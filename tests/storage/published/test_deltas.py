"""Snapshots of a large live database are stored as deltas, and every version is still served in full."""

import errno
import os
import random
import signal
import sqlite3
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from ringgossip.content.manifest import Manifest
from ringgossip.content.record import Record
from ringgossip.live.snapshots import snapshot_store
from ringgossip.runtime.store import Store
from ringgossip.storage.files.disk import ChunkChanged, ChunkMissing, NoRoom
from tests.helpers.games import large_games
from tests.helpers.stores import flip, publish, read_all, record_of
from tests.helpers.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("both_formats")]

KILLS = 8
GAMES = 60


@pytest.fixture
def source(tmp_path: Path) -> Path:
    return large_games(tmp_path / "games.db", GAMES)


@pytest.fixture
def opened(tmp_path: Path) -> Callable[[], Store]:
    return lambda: Store.open(tmp_path / "data", changes_from=0)


@pytest.fixture
def store(opened: Callable[[], Store]) -> Iterator[Store]:
    with opened() as one:
        yield one


def commit(source: Path, *numbers: int) -> None:
    with closing(sqlite3.connect(source)) as database:
        for number in numbers:
            database.execute("UPDATE games SET body = randomblob(40000) WHERE game_id = ?", (number,))
        database.commit()


def snapshots(store: Store) -> list[int]:
    """Return the disk usage of each snapshot file in bytes, smallest first."""
    return sorted(path.stat().st_blocks * 512 for path in (store.data / "snapshots").iterdir())


def published(store: Store, source: Path) -> tuple[Record, Path]:
    """Publish the first version; return its record and the path of its full snapshot."""
    first = publish(store, source, "games")
    path = store.path_of(first)
    assert path is not None
    return first, path


def assert_whole(store: Store, record: Record, tmp_path: Path) -> None:
    """Assert that the content served for `record` is an intact database with the recorded game count."""
    body = read_all(store, record)
    copy = tmp_path / "copy.db"
    copy.write_bytes(body)
    with closing(sqlite3.connect(f"file:{copy}?mode=ro&immutable=1", uri=True)) as database:
        assert database.execute("PRAGMA integrity_check").fetchone() == ("ok",)
        assert database.execute("SELECT count(*) FROM games").fetchone() == (record.metadata["games_total"],)
    manifest = store._holdings.manifests.get(record.root)
    assert manifest is not None and manifest.root == record.root


def test_only_changed_chunks_are_kept_and_every_version_is_served_whole(
    store: Store, source: Path, tmp_path: Path
) -> None:
    first = publish(store, source, "games")
    assert store.path_of(first) is not None
    whole = snapshots(store)[-1]
    commit(source, 7)
    second = publish(store, source, "games", sequence=2)
    commit(source, 30)
    third = publish(store, source, "games", sequence=3)
    assert snapshots(store)[-1] == whole and sum(snapshots(store)) < 1.4 * whole
    # A delta cannot be opened as a database, so it has no path.
    assert store.path_of(third) is None
    bodies = [read_all(store, record) for record in (first, second, third)]
    assert len(set(bodies)) == 3
    for record in (first, second, third):
        assert_whole(store, record, tmp_path)


def test_delta_base_is_kept_while_a_delta_needs_it(store: Store, source: Path, tmp_path: Path) -> None:
    first = publish(store, source, "games")
    commit(source, 7)
    second = publish(store, source, "games", sequence=2)
    assert store.drop(first)
    assert_whole(store, second, tmp_path)
    commit(source, 8)
    third = publish(store, source, "games", sequence=3)
    assert store.drop(second)
    assert_whole(store, third, tmp_path)
    # The second version's file is kept for reuse.
    assert len(snapshots(store)) == 3
    # A change this large is stored in full and becomes the next delta base.
    commit(source, *range(GAMES - 10))
    fourth = publish(store, source, "games", sequence=4)
    assert store.path_of(fourth) is not None
    assert_whole(store, third, tmp_path)
    assert store.drop(third)
    assert len(snapshots(store)) == 1
    with pytest.raises(ChunkMissing):
        store.pages(first.root, [(0, 0)])
    commit(source, 9)
    fifth = publish(store, source, "games", sequence=5)
    assert store.drop(fourth)
    assert_whole(store, fifth, tmp_path)


def test_unsigned_delta_keeps_its_base(store: Store, source: Path, tmp_path: Path) -> None:
    first = publish(store, source, "games")
    commit(source, 7)
    prepared = store.prepare("games", source, "games.db")
    assert store.drop(first)
    record = record_of(
        Manifest(0, prepared.chunk_size, b""),
        "games.db",
        2,
        kind="games",
        size=prepared.size,
        root=prepared.root,
        metadata=prepared.metadata,
        store=store.restored.store,
    )
    store.persist(record)
    assert_whole(store, record, tmp_path)
    commit(source, 8)
    other = store.prepare("games", source, "games.db")
    assert len(snapshots(store)) == 3
    assert store.drop(record)
    store.discard(other)
    assert snapshots(store) == []


def test_no_new_delta_without_a_commit(store: Store, source: Path) -> None:
    publish(store, source, "games")
    commit(source, 7)
    second = publish(store, source, "games", sequence=2)
    again = store.prepare("games", source, "games.db")
    assert not again.read and again.root == second.root
    store.discard(again)
    assert len(snapshots(store)) == 2
    assert publish(store, source, "games", sequence=3).root == second.root
    assert store.drop(second) and len(snapshots(store)) == 2


def test_delta_and_base_survive_restarts(opened: Callable[[], Store], source: Path, tmp_path: Path) -> None:
    with opened() as store:
        publish(store, source, "games")
        commit(source, 7)
        record = publish(store, source, "games", sequence=2)
    for sequence in (3, 4):
        with opened() as store:
            assert store.restored.holdings == (record,) and store.path_of(record) is None
            assert len(snapshots(store)) == 2
            assert_whole(store, record, tmp_path)
            commit(source, sequence)
            record = publish(store, source, "games", sequence=sequence)
            assert store.path_of(record) is None
            assert_whole(store, record, tmp_path)


def test_base_published_under_another_name_outlives_its_delta(
    opened: Callable[[], Store], source: Path, tmp_path: Path
) -> None:
    with opened() as store:
        base = publish(store, source, "games", "whole", sequence=5)
        commit(source, 7)
        changes = publish(store, source, "games", "changes", sequence=1)
        assert store.path_of(changes) is None
    # In the index, the base's row comes after the delta's row.
    with opened() as store:
        assert store.drop(changes)
        assert_whole(store, base, tmp_path)
    with opened() as store:
        assert store.restored.holdings == (base,)


def test_damaged_base_withdraws_its_deltas(opened: Callable[[], Store], source: Path, tmp_path: Path) -> None:
    with opened() as store:
        first, path = published(store, source)
        commit(source, 1)
        second = publish(store, source, "games", sequence=2)
        store.drop(first)
    flip(path, second.size - 100_000)
    lost: list[Record] = []
    with Store.open(
        tmp_path / "data", changes_from=0, on_lost=lambda record, _: lost.append(record)
    ) as store:
        assert store.restored.holdings == (second,)
        with pytest.raises(ChunkChanged, match="not what was signed"):
            read_all(store, second)
        assert lost == [second]
        assert snapshots(store) == []
        # The source is unchanged, but the lost version must be published again.
        assert_whole(store, publish(store, source, "games", sequence=3), tmp_path)


def test_base_deleted_between_starts_withdraws_its_deltas(opened: Callable[[], Store], source: Path) -> None:
    with opened() as store:
        _, path = published(store, source)
        commit(source, 1)
        publish(store, source, "games", sequence=2)
    path.unlink()
    with opened() as store:
        assert store.restored.holdings == () and snapshots(store) == []


def test_touched_base_is_verified_and_still_used(
    opened: Callable[[], Store], source: Path, tmp_path: Path
) -> None:
    with opened() as store:
        _, path = published(store, source)
        commit(source, 1)
        record = publish(store, source, "games", sequence=2)
    path.touch()
    with opened() as store:
        assert store.unsure()[0] == 1
        store.scrub_next(2**30)
        assert_whole(store, record, tmp_path)
    with opened() as store:
        assert store.unsure() == (0, 0) and record in store.restored.holdings


def two_versions(store: Store, source: Path) -> Record:
    """Return a version stored as a delta whose base version has been dropped."""
    first = publish(store, source, "games")
    commit(source, 7)
    second = publish(store, source, "games", sequence=2)
    assert store.drop(first) and store.path_of(second) is None
    return second


def test_delta_becomes_a_full_file_without_the_source(
    opened: Callable[[], Store], source: Path, tmp_path: Path
) -> None:
    with opened() as store:
        record = two_versions(store, source)
        body = read_all(store, record)
        source.unlink()
        store.expand_delta(record)
        path = store.path_of(record)
        assert path is not None and path.read_bytes() == body
        assert list(path.parent.iterdir()) == [path]
    with opened() as store:
        assert store.path_of(record) == path and store.unsure() == (0, 0)
        assert_whole(store, record, tmp_path)


@pytest.mark.parametrize("why", ["not wanted", "no room", "full disk"])
def test_failed_make_whole_leaves_the_delta_intact(
    store: Store, source: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, why: str
) -> None:
    record = two_versions(store, source)
    before = snapshots(store)

    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    if why == "not wanted":
        store.expand_delta(record, iter([True, True, False]).__next__)
    else:
        if why == "no room":
            monkeypatch.setattr(store._space, "min_free_bytes", 2**60)
        else:
            monkeypatch.setattr("ringgossip.live.snapshots.snapshot_store.write_at", full)
        with pytest.raises(NoRoom):
            store.expand_delta(record)
    assert store.path_of(record) is None and snapshots(store) == before
    assert_whole(store, record, tmp_path)


def test_delta_is_kept_until_the_full_file_is_indexed(
    opened: Callable[[], Store], source: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with opened() as store:
        record = two_versions(store, source)
        monkeypatch.setattr(store._holdings.copies, "recognise", lambda _: sys.exit())
        with pytest.raises(SystemExit):
            store.expand_delta(record)
    with opened() as store:
        assert store.path_of(record) is None and len(snapshots(store)) == 2
        assert_whole(store, record, tmp_path)


def test_delta_reused_by_an_unsigned_version_survives_make_whole(
    store: Store, source: Path, tmp_path: Path
) -> None:
    second = two_versions(store, source)
    assert not store.prepare("games", source, "games.db").read
    store.expand_delta(second)
    same = {name: getattr(second, name) for name in ("kind", "size", "root", "metadata", "store")}
    third = record_of(Manifest(0, second.chunk_size, b""), "games.db", 3, **same)
    store.persist(third)
    assert store.drop(second)
    assert_whole(store, third, tmp_path)


def work(data: Path, source: Path, log: int, seed: int) -> None:
    """Commit, publish and drop old versions until the process is killed."""
    rng = random.Random(seed)
    with Store.open(data, changes_from=0) as store:
        held = list(store.restored.holdings)
        sequence = max((record.sequence for record in store.restored.records), default=0)
        while True:
            commit(source, *(rng.randrange(GAMES) for _ in range(rng.choice((1, 1, 2, 50)))))
            sequence += 1
            held.append(publish(store, source, "games", sequence=sequence))
            os.write(log, f"{sequence}\n".encode())
            while len(held) > 1 + rng.randrange(3):
                store.drop(held.pop(0))


def test_last_published_version_survives_a_kill_at_any_time(
    opened: Callable[[], Store], source: Path, tmp_path: Path
) -> None:
    rng = random.Random(7)
    log = tmp_path / "log"
    log.touch()
    leant = 0
    for _ in range(KILLS):
        before = log.stat().st_size
        child = os.fork()
        if child == 0:
            try:
                work(tmp_path / "data", source, os.open(log, os.O_WRONLY | os.O_APPEND), rng.getrandbits(32))
            finally:
                os._exit(1)
        until(lambda before=before: log.stat().st_size >= before + 4, "the child to publish")
        time.sleep(rng.random() * 0.2)
        os.kill(child, signal.SIGKILL)
        assert os.WIFSIGNALED(os.waitpid(child, 0)[1])
        promised = int(log.read_text().split()[-1])
        with opened() as store:
            (record,) = store.restored.holdings
            assert record.sequence >= promised
            assert_whole(store, record, tmp_path)
            leans = store.path_of(record) is None
            assert len(snapshots(store)) == 1 + leans
            leant += leans
    assert leant


def test_obsolete_delta_file_is_not_kept_for_an_idle_database(
    store: Store, source: Path, monkeypatch
) -> None:
    second = two_versions(store, source)
    commit(source, 3)
    publish(store, source, "games", sequence=3)
    store.drop(second)
    store._tidy()
    [spare] = store.data.glob("snapshots/*.tmp")
    later = snapshot_store.monotonic() + snapshot_store.IDLE_SECONDS
    monkeypatch.setattr(snapshot_store, "monotonic", lambda: later)
    store._tidy()
    assert not spare.exists()
