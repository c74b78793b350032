"""Without room for a snapshot, a version is served from the user's file, and never with other bytes."""

import os
import random
import sqlite3
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest

from ringgossip.content.manifest import changed_chunks
from ringgossip.content.record import Record
from ringgossip.live.snapshots import overlays, snapshot_store
from ringgossip.live.snapshots.helper import SnapshotHelper
from ringgossip.runtime.store import Store
from ringgossip.storage import layout
from ringgossip.storage.files.disk import ChunkChanged, ChunkMissing, NoRoom
from tests.helpers.games import large_games
from tests.helpers.stores import publish, read_all

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("both_formats")]

GAMES = 100
CHUNK = 2**16


@pytest.fixture
def source(tmp_path: Path) -> Path:
    return large_games(tmp_path / "games.db", GAMES)


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    with Store.open(tmp_path / "data", changes_from=0, min_free_bytes=0) as one:
        yield one


@pytest.fixture
def full(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(layout, "free_bytes", lambda _: 0)


def run(source: Path, script: str) -> None:
    with closing(sqlite3.connect(source)) as database:
        database.executescript(script)


def rewrite(source: Path, games: str) -> None:
    run(source, f"UPDATE games SET body = randomblob(40000) WHERE game_id {games}")


def stored(store: Store) -> int:
    return sum(path.stat().st_blocks * 512 for path in (store.data / "snapshots").iterdir())


def state(helper: SnapshotHelper, source: Path) -> bytes:
    copy = source.with_name(os.urandom(8).hex())
    helper.snapshot(source, copy, chunk_size=CHUNK)
    return copy.read_bytes()


@pytest.mark.parametrize("mode", ["wal", "delete", "persist"])
def test_overlay_equals_a_snapshot_also_after_a_restart(
    full: None, store: Store, source: Path, helper: SnapshotHelper, mode: str
) -> None:
    # The schema's pages are spread over chunks that the overlay lacks.
    run(source, "".join(f"CREATE TABLE t{n} AS SELECT randomblob(70000) {'c' * 2000};" for n in range(6)))
    with closing(sqlite3.connect(source, isolation_level=None)) as writer:
        writer.execute(f"PRAGMA journal_mode={mode}")
        writer.execute("INSERT INTO games VALUES(1000, 'completed', randomblob(200000))")
        record, expected = publish(store, source, "games"), state(helper, source)
        assert read_all(store, record) == expected
    assert stored(store) < record.size / 4 and record.metadata["games_total"] == GAMES + 1
    store.close()
    with Store.open(store.data) as again:
        assert read_all(again, record) == expected


def test_overlay_is_never_pledged(full: None, store: Store, source: Path) -> None:
    record = publish(store, source, "games")
    assert not store.is_intact(record) and store.is_intact(record, binding=False)
    with pytest.raises(ChunkMissing):
        store.rehash(record, 0, record.size)


def test_download_finishes_although_each_version_is_overwritten(
    full: None, store: Store, source: Path, helper: SnapshotHelper
) -> None:
    chunks: dict[int, bytes] = {}

    def pull(record: Record, indices: list[int]) -> list[int]:
        for index in indices:
            chunks.pop(index, None)
            with suppress(ChunkMissing):
                chunks[index] = bytes(store.read_chunk(record.root, index))
        return [index for index in indices if index not in chunks]

    first = publish(store, source, "games")
    rewrite(source, "= 30")
    refused = pull(first, list(range(-(-first.size // CHUNK))))
    assert 0 < len(refused) < 4
    skipped = publish(store, source, "games", sequence=2)
    rewrite(source, "= 60")
    last, expected = publish(store, source, "games", sequence=3), state(helper, source)
    store.drop(skipped)
    rewrite(source, "IN (30, 60)")
    old, new = store.manifest_of(first), store.manifest_of(last)
    assert old and new and not pull(last, refused + changed_chunks(new.hashes, old.hashes))
    assert b"".join(chunks[index] for index in sorted(chunks)) == expected


def test_overlays_of_an_open_database_are_committed_states(
    full: None, store: Store, source: Path, helper: SnapshotHelper
) -> None:
    steps = [
        "INSERT INTO games VALUES(NULL, 'completed', randomblob(90000))",
        "UPDATE games SET body = randomblob(100) WHERE game_id % 20 = {}",
        "BEGIN; DELETE FROM games; ROLLBACK",
        "PRAGMA wal_checkpoint(TRUNCATE)",
        "PRAGMA wal_checkpoint",
        "VACUUM",
    ]
    draw = random.Random(1)
    with closing(sqlite3.connect(source, isolation_level=None)) as writer:
        for sequence in range(1, 13):
            writer.executescript(";".join(draw.choices(steps, k=2)).replace("{}", str(sequence)))
            record = publish(store, source, "games", sequence=sequence)
            assert read_all(store, record) == state(helper, source)


def test_overlay_outlives_its_deleted_file_until_a_restart(full: None, store: Store, source: Path) -> None:
    record = publish(store, source, "games")
    source.unlink()
    assert len(read_all(store, record)) == record.size
    store.close()
    lost: list[Record] = []
    with Store.open(store.data, on_lost=lambda one, _: lost.append(one)) as again:
        with pytest.raises(ChunkChanged):
            read_all(again, record)
        assert lost == [record] and not stored(again)


def test_overwritten_predecessor_is_reported_lost(full: None, store: Store, source: Path) -> None:
    first = publish(store, source, "games")
    run(source, "DELETE FROM games WHERE game_id < 50; VACUUM")
    publish(store, source, "games", sequence=2)
    with pytest.raises(ChunkChanged):
        read_all(store, first)


@pytest.mark.parametrize(("games", "is_delta"), [("= 7", True), ("< 40", False)])
def test_delta_needs_room_only_for_its_changes(
    store: Store,
    source: Path,
    helper: SnapshotHelper,
    monkeypatch: pytest.MonkeyPatch,
    games: str,
    is_delta: bool,
) -> None:
    first = publish(store, source, "games")
    for module in (layout, snapshot_store):
        monkeypatch.setattr(module, "free_bytes", lambda _: first.size // 4)
    rewrite(source, games)
    second = publish(store, source, "games", sequence=2)
    assert read_all(store, second) == state(helper, source)
    assert store.is_intact(second) == is_delta and stored(store) < 1.15 * first.size


def test_disk_without_room_for_an_overlay_is_reported(
    full: None, store: Store, source: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshot_store, "free_bytes", lambda _: CHUNK)
    with pytest.raises(NoRoom):
        publish(store, source, "games")
    assert not stored(store)


def test_json_lines_need_no_room(full: None, store: Store, tmp_path: Path) -> None:
    path, lines, records = tmp_path / "games.jsonl", b'{"game": 1}\n' * 20_000, []
    for sequence in (1, 2):
        with path.open("ab") as file:
            file.write(lines)
        records.append(publish(store, path, "games", sequence=sequence))
    assert [read_all(store, one) for one in records] == [lines, 2 * lines] and not stored(store)


@pytest.mark.parametrize("is_tight", [True, False])
def test_idle_delta_and_its_base_are_freed_on_a_tight_disk(
    store: Store, source: Path, helper: SnapshotHelper, monkeypatch: pytest.MonkeyPatch, is_tight: bool
) -> None:
    monkeypatch.setattr(layout, "_TIGHT_FRACTION", 0.0 if is_tight else 2.0)
    monkeypatch.setattr(overlays, "IDLE_SECONDS", 0.0)
    first = publish(store, source, "games")
    rewrite(source, "= 7")
    second, expected = publish(store, source, "games", sequence=2), state(helper, source)
    store.drop(first, superseded=True)
    rewrite(source, "= 70")
    store.overlays.shed(second, source, lambda: True)
    assert (stored(store) < second.size / 4) == is_tight
    store.close()
    with Store.open(store.data) as again:
        assert read_all(again, second) == expected


@pytest.mark.parametrize(("is_tight", "is_allowed"), [(True, True), (True, False), (False, True)])
def test_next_version_is_an_overlay_only_if_tight_and_allowed(
    store: Store, source: Path, monkeypatch: pytest.MonkeyPatch, is_tight: bool, is_allowed: bool
) -> None:
    monkeypatch.setattr(layout, "_TIGHT_FRACTION", 0.0 if is_tight else 2.0)
    first = publish(store, source, "games")
    if is_allowed:
        store.overlays.allow(first.key)
    rewrite(source, "= 7")
    publish(store, source, "games", sequence=2)
    store.drop(first)
    assert (stored(store) < first.size / 4) == (is_tight and is_allowed)


@pytest.mark.parametrize(
    ("copies", "is_lost", "stays"), [(1.5, False, True), (1.5, True, True), (3, False, False)]
)
def test_overlays_end_only_with_room_to_spare(
    store: Store, source: Path, monkeypatch: pytest.MonkeyPatch, copies: float, is_lost: bool, stays: bool
) -> None:
    with monkeypatch.context() as full:
        full.setattr(layout, "free_bytes", lambda _: 0)
        first = publish(store, source, "games")
    monkeypatch.setattr(layout.Space, "is_tight", lambda _, size=0: size > copies * first.size)
    store.overlays.allow(first.key)
    if is_lost:
        store.drop(first)
    rewrite(source, "= 7")
    publish(store, source, "games", sequence=2)
    assert (stored(store) < first.size / 4) == stays


@pytest.mark.parametrize("is_filling", [False, True])
def test_snapshot_that_was_written_again_stays_unless_the_disk_fills(
    store: Store, source: Path, monkeypatch: pytest.MonkeyPatch, is_filling: bool
) -> None:
    monkeypatch.setattr(layout, "_TIGHT_FRACTION", 0.0)
    monkeypatch.setattr(layout.Space, "is_plenty", lambda _: not is_filling)
    monkeypatch.setattr(overlays, "IDLE_SECONDS", 0.0)
    monkeypatch.setattr(overlays, "_RETRY_SECONDS", 0.0)
    for sequence in (1, 2):
        rewrite(source, "= 7")
        record = publish(store, source, "games", sequence=sequence)
        store.overlays.shed(record, source, lambda: True)
        stored_files = store.overlays.survey()
    assert (record in stored_files) == is_filling
