"""Database replicas stay correct under random writes, killed receivers and long-lived readers.

Two stores, no network. The author publishes successive versions of a live database, and the receiver is
sometimes killed in mid-transfer. Each replica is compared with what the writer committed. A reader must keep
seeing the version that it opened.
"""

import os
import random
import signal
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from ringgossip.content.manifest import Manifest
from ringgossip.content.record import Record
from ringgossip.live.snapshots.helper import SnapshotHelper, SnapshotTaken
from ringgossip.runtime.store import Store
from ringgossip.storage.incoming import spares
from tests.helpers.games import RandomWriter
from tests.helpers.release_cases import at_release
from tests.helpers.stores import read_all, record_of

CHUNK = 64 * 1024


class Large(SnapshotHelper):
    """Treats every database as large, so that only changed pages are read."""

    def snapshot(self, source: Path, destination: Path, **options: Any) -> SnapshotTaken:
        return super().snapshot(source, destination, check_up_to=0, **options)


def rows_of(path: Path) -> list[tuple[object, ...]]:
    with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as database:
        assert database.execute("PRAGMA integrity_check").fetchone() == ("ok",)
        return database.execute("SELECT * FROM games ORDER BY game_id").fetchall()


def receive(store: Store, record: Record, manifest: Manifest, data: bytes, stop_after: int | None) -> Path:
    """Receive a version; kill this process after `stop_after` chunks, if given."""
    store.reserve(record)
    have, _ = store.begin_partial(record, manifest)
    for copied, _ in store.copy_local(record.root):
        have |= copied
    for index in range(manifest.chunk_count):
        if not have >> index & 1:
            if stop_after == 0:
                os.kill(os.getpid(), signal.SIGKILL)
            stop_after = None if stop_after is None else stop_after - 1
            chunk = memoryview(data)[index * CHUNK : (index + 1) * CHUNK]
            assert store.verify_and_write(record.root, index, chunk, None)
    return store.finalise(record)


def receive_killed(folder: Path, record: Record, manifest: Manifest, data: bytes, after: int) -> None:
    child = os.fork()
    if child == 0:
        try:
            receive(Store.open(folder), record, manifest, data, after)
        finally:
            os._exit(0)
    os.waitpid(child, 0)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2, *at_release(4, 5)])
def test_every_replica_is_what_its_writer_committed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    rng = random.Random(seed)
    monkeypatch.setattr(spares, "SPARE_FROM", 0)
    writer = RandomWriter(tmp_path / "games.db", rng)
    readers: list[tuple[int, bytes]] = []
    held: Record | None = None
    with closing(writer.database), Store.open(tmp_path / "author", changes_from=0, helper=Large) as author:
        before: Record | None = None
        for sequence in range(1, 9):
            prepared = author.prepare("games", writer.path, "games.db")
            committed = writer.rows()
            manifest = author._holdings.manifests.get(prepared.root)
            assert manifest is not None
            facts = {"kind": "games", "size": prepared.size, "metadata": prepared.metadata}
            record = record_of(manifest, "games.db", sequence, store=author.restored.store, **facts)
            author.persist(record)
            if before is not None and rng.random() < 0.8:
                author.drop(before)
            before = record
            data = read_all(author, record)
            record = record_of(manifest, "games.db", sequence, **facts)
            while rng.random() < 0.4:
                receive_killed(tmp_path / "data", record, manifest, data, rng.randrange(20))
            with Store.open(tmp_path / "data") as store:
                if sequence not in {one.sequence for one in store.restored.holdings}:
                    receive(store, record, manifest, data, None)
                path = store.path_of(record)
                assert path is not None and path.read_bytes() == data == read_all(store, record)
                if held is not None and rng.random() < 0.8:
                    store.drop(held)
                held = record
            assert rows_of(path) == committed
            if rng.random() < 0.3:
                readers.append((os.open(path, os.O_RDONLY), data))
            for descriptor, expected in readers:
                assert os.pread(descriptor, len(expected) + 1, 0) == expected
            if readers and rng.random() < 0.3:
                os.close(readers.pop(0)[0])
            for _ in range(rng.choice((0, 1, 1, 3))):
                writer.change()
    for descriptor, _ in readers:
        os.close(descriptor)
