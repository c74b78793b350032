"""Where holes cost room, delta, redo and undo files are only as long as their chunks."""

import errno
import os
import random
import sqlite3
from contextlib import closing

import pytest

from ringgossip._base.descriptors import open_fd
from ringgossip.runtime.store import Store
from ringgossip.storage.files import openers
from ringgossip.storage.files.dense import DenseFile
from ringgossip.storage.files.disk import ChunkChanged, read_bytes, write_at
from ringgossip.storage.incoming import receiving, spares
from tests.helpers.four_versions import CHUNK, DATA, download, replica, version
from tests.helpers.games import large_games
from tests.helpers.stores import MIB, manifest_of, publish, read_all


def lengths(folder):
    return sorted(path.stat().st_size for path in folder.iterdir())


def change(source, condition):
    with closing(sqlite3.connect(source, isolation_level=None)) as database:
        database.execute(f"UPDATE games SET body = randomblob(40000) WHERE {condition}")


def has_content_of(store, record, source):
    return read_all(store, record)[100:] == source.read_bytes()[100:]


@pytest.fixture
def source(tmp_path):
    return large_games(tmp_path / "games.db", 60)


def test_every_reader_finds_what_was_written_last(tmp_path):
    rng, chunks = random.Random(1), {}
    with open_fd(tmp_path / "file", os.O_RDWR | os.O_CREAT) as fd:
        writer, reader = DenseFile.create(fd, 16), DenseFile(fd, 16)
        for _ in range(1500):
            if rng.random() < 0.01:
                writer = DenseFile(fd, 16)
            index, data = 10**6 + rng.randrange(5000), rng.randbytes(32)
            write_at(writer, memoryview(data), 16 * index)
            chunks |= {index: data[:16], index + 1: data[16:]}
            assert read_bytes(reader, 20, 16 * index + 5) == data[5:25]
        reader = DenseFile(fd, 16)
        assert {index: read_bytes(reader, 16, 16 * index) for index in chunks} == chunks
        assert read_bytes(reader, 16, 0) == b""
        assert os.fstat(fd).st_size == 4 * 4096 + 16 * len(chunks)


def test_deltas_are_short_and_outlast_a_restart(dense, source, tmp_path):
    with Store.open(tmp_path / "data", changes_from=0) as store:
        last = publish(store, source, "games")
        for sequence in range(2, 6):
            change(source, f"game_id = {60 - 9 * sequence}")
            before, last = last, publish(store, source, "games", sequence=sequence)
            store.drop(before)
        assert lengths(store.data / "snapshots")[-2] < last.size / 2
    with Store.open(tmp_path / "data", changes_from=0, on_problem=pytest.fail) as store:
        assert store.is_intact(last) and has_content_of(store, last, source)
        change(source, "game_id > 10")
        whole = publish(store, source, "games", sequence=6)
        assert store.path_of(whole).read_bytes()[100:] == source.read_bytes()[100:]


def test_sparse_delta_of_an_earlier_release_is_served_but_not_recycled(source, tmp_path, request):
    with Store.open(tmp_path / "data", changes_from=0) as store:
        publish(store, source, "games")
        change(source, "game_id = 7")
        last = publish(store, source, "games", sequence=2)
    request.getfixturevalue("dense")
    with Store.open(tmp_path / "data", changes_from=0) as store:
        for sequence in 3, 4, 5:
            assert has_content_of(store, last, source)
            change(source, f"game_id = {9 * sequence}")
            before, last = last, publish(store, source, "games", sequence=sequence)
            store.drop(before)


@pytest.mark.parametrize("length", [0, 4100, 20_000])
def test_truncated_delta_is_not_served(dense, source, tmp_path, length):
    with Store.open(tmp_path / "data", changes_from=0) as store:
        publish(store, source, "games")
        change(source, "game_id = 7")
        record = publish(store, source, "games", sequence=2)
        os.truncate(*store.data.glob("snapshots/*.dense"), length)
        with pytest.raises(ChunkChanged):
            read_all(store, record)


@pytest.mark.parametrize("has_leases", [True, False])
def test_game_after_a_checkpoint_recycles_the_delta(both_formats, source, tmp_path, monkeypatch, has_leases):
    if not has_leases:
        monkeypatch.setattr(openers, "has_leases", lambda _: False)
    with Store.open(tmp_path / "data", changes_from=0) as store:
        publish(store, source, "games")
        change(source, "game_id < 15")
        publish(store, source, "games", sequence=2)
        os.utime(source, (1, 1))  # Like a checkpoint, this causes a snapshot with the same content.
        store.discard(store.prepare("games", source, source.name))
        change(source, "game_id = 50")
        third = publish(store, source, "games", sequence=3)
        written = store._holdings.table.version(third).verified
        assert written is not None and written.count < 6
        assert has_content_of(store, third, source)


@pytest.fixture
def in_place(dense, monkeypatch):
    monkeypatch.setattr(spares, "clone", lambda *_: False)
    monkeypatch.setattr(receiving, "IN_PLACE_FROM", 0)


@pytest.mark.linux
def test_redo_and_undo_files_are_short(in_place, tmp_path):
    with Store.open(tmp_path) as store:
        inode = store.finalise(download(store, 1)).stat().st_ino
        for sequence in 2, 3:
            record = download(store, sequence)
            assert lengths(tmp_path / "partial")[-1] < MIB
            assert store.finalise(record).stat().st_ino == inode
            assert read_all(store, version(1)) == DATA[1]
        assert replica(tmp_path).read_bytes() == DATA[3]


@pytest.mark.linux
def test_updates_in_place_go_on_after_a_redo_file_failed_to_close(in_place, tmp_path, monkeypatch):
    def close_over_quota(file):
        os.close(file._fd)
        raise OSError(errno.EDQUOT, "quota")

    with Store.open(tmp_path) as store:
        inode = store.finalise(download(store, 1)).stat().st_ino
        with monkeypatch.context() as full:
            full.setattr(DenseFile, "close", close_over_quota)
            store.abandon(download(store, 2).root, keep=False)
        assert store.finalise(download(store, 3)).stat().st_ino == inode


@pytest.mark.linux
@pytest.mark.parametrize("then", ["it resumes", "a later version comes", "the replica must stay"])
def test_interrupted_redo_file_leads_to_the_right_replica(in_place, tmp_path, then):
    with Store.open(tmp_path) as store:
        store.finalise(download(store, 1))
        record = download(store, 2)
    with Store.open(tmp_path) as store:
        if then == "it resumes":
            store.reserve(record)
            store.begin_partial(record, manifest_of(DATA[2], CHUNK))
        elif then == "a later version comes":
            record = download(store, 3)
        else:
            os.link(replica(tmp_path), tmp_path / "mine.db")
            download(store, 2)
        assert store.finalise(record).read_bytes() == DATA[record.sequence]
