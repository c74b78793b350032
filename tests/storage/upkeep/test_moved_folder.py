"""A data folder copied to another disk is still the same store, although its inodes differ."""

import os
import shutil
from pathlib import Path
from threading import Thread
from types import SimpleNamespace
from typing import cast

import pytest

from ringgossip.live.snapshots.helper import SnapshotHelper
from ringgossip.runtime.store import Store
from ringgossip.storage.files.disk import ChunkChanged, Signature
from ringgossip.storage.index import tables
from tests.helpers.games import create_games_db
from tests.helpers.stores import MIB, content, fill, flip, manifest_of, publish, read_all, receive, record_of


def move(data: Path) -> None:
    """Move `data` like `cp -r` to another disk: neither inodes nor file times are preserved."""
    copy = data.with_name("copy")
    shutil.copytree(data, copy, copy_function=shutil.copyfile)
    shutil.rmtree(data)
    copy.rename(data)


def test_moved_files_stay_held_and_are_verified_once(tmp_path: Path, helper: SnapshotHelper) -> None:
    data, source, users = tmp_path / "data", tmp_path / "games.db", tmp_path / "net.pth"
    create_games_db(source)
    users.write_bytes(content(MIB, 3))
    with Store.open(data, helper=lambda: helper) as store:
        replica, _ = receive(store, content(3 * MIB + 5))
        snapshot, model = publish(store, source, "games"), publish(store, users)
    move(data)
    move_file = users.with_suffix(".copy")
    shutil.copy2(users, move_file)
    move_file.rename(users)
    held = sorted((replica, snapshot, model), key=lambda record: record.key)
    with Store.open(data) as store:
        assert sorted(store.restored.holdings, key=lambda record: record.key) == held
        assert store.unsure() == (3, sum(record.size for record in held))
        assert read_all(store, replica) == content(3 * MIB + 5)
        while not store.scrub_next(MIB).round_done:
            pass
        assert store.unsure() == (0, 0)
    with Store.open(data) as store:
        assert store.unsure() == (0, 0) and len(store.restored.holdings) == 3


def test_corruption_in_a_moved_folder_is_found_before_serving(tmp_path: Path) -> None:
    lost: list[str] = []
    with Store.open(tmp_path / "data") as store:
        record, path = receive(store, content(3 * MIB))
        receive(store, content(MIB), "small.bin")
    move(tmp_path / "data")
    flip(path, 2 * MIB)
    with Store.open(tmp_path / "data", on_lost=lambda record, _: lost.append(record.name)) as store:
        store.read_chunk(record.root, 0)
        with pytest.raises(ChunkChanged, match=r"chunk 2 .*signed.*stays"):
            store.read_chunk(record.root, 2)
        assert lost == ["net.bin"] and path.exists()


def test_moved_partial_file_is_verified_and_not_fetched_again(tmp_path: Path) -> None:
    data = content(5 * MIB)
    manifest = manifest_of(data)
    record = record_of(manifest)
    with Store.open(tmp_path / "data") as store:
        fill(store, record, manifest, data, only=[0, 1, 3])
    for _ in range(2):
        move(tmp_path / "data")
        with Store.open(tmp_path / "data") as store:
            store.reserve(record)
            assert store.begin_partial(record, manifest)[0] == 0
    flip(next((tmp_path / "data/partial").iterdir()), 3 * MIB)
    with Store.open(tmp_path / "data") as store:
        assert fill(store, record, manifest, data) == [2, 3, 4]
        assert store.finalise(record).read_bytes() == data


def test_inodes_of_64_bits_are_remembered(tmp_path: Path) -> None:
    found = SimpleNamespace(st_size=5, st_mtime_ns=-1, st_ctime_ns=2**63 + 1, st_ino=2**64 - 7)
    signature = Signature.of(cast("os.stat_result", found))
    record = record_of(manifest_of(b"12345"))
    with Store.open(tmp_path) as store:
        row = tables.HoldingRow(record, "replica", "there", signature, False)
        store.index.ask(lambda database: tables.put_holding(database, row))
        assert store.index.ask(lambda database: list(tables.holdings(database))) == [row]
    assert Signature.unpack(signature.pack()) == signature


def test_local_chunks_are_copied_when_no_thread_can_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(_: Thread) -> None:
        raise RuntimeError("can't start new thread")

    data = content(3 * MIB)
    with Store.open(tmp_path) as store:
        receive(store, data)
        monkeypatch.setattr(Thread, "start", refuse)
        assert fill(store, record_of(manifest_of(data), "twin.bin"), manifest_of(data), data) == []
