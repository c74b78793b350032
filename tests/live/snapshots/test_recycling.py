"""A snapshot that reuses an older snapshot's file equals a fresh one and disturbs no reader."""

import os
import random
import sqlite3
from contextlib import closing

import pytest

from ringgossip.errors import ArtifactRefused
from ringgossip.live.snapshots.helper import SnapshotHelper
from ringgossip.runtime.store import Store
from ringgossip.storage.files.disk import ChunkChanged
from ringgossip.storage.files.openers import has_leases
from ringgossip.storage.layout import Space
from tests.helpers.games import RandomWriter, large_games
from tests.helpers.stores import flip, publish, read_all

pytestmark = [pytest.mark.slow, pytest.mark.linux]

MORE_SEEDS = range(1, int(os.environ.get("RINGGOSSIP_SEEDS", 4)))


@pytest.fixture(autouse=True)
def _a_disk_that_allows_it(tmp_path, monkeypatch):
    monkeypatch.setattr(Space, "is_plenty", lambda _: True)
    with (tmp_path / "probe").open("w") as file:
        if not has_leases(file.fileno()):
            pytest.skip("this file system does not know who reads a file")


class Helper(SnapshotHelper):
    """Counts recycled files. With `large`, skips the integrity check, as for a large database."""

    def __init__(self, large=False):
        super().__init__()
        self.more, self.recycled = {"check_up_to": 0} if large else {}, 0

    def snapshot(self, source, destination, **options):
        self.recycled += bool(options["there"])
        return super().snapshot(source, destination, **options, **self.more)


class Author:
    """Publishes successive versions and drops each predecessor, as the protocol does."""

    def __init__(self, store, source):
        self.store, self.source, self.newest = store, source, None

    def publish(self, recycle=True):
        before = self.newest
        sequence = before.sequence + 1 if before else 1
        self.newest = publish(self.store, self.source, "games", sequence=sequence, recycle=recycle)
        if before and not self.store.drop(before, superseded=True):
            self.store.drop(before, evicted=True)  # It had more games, so it was a kept predecessor.
        return self.store.path_of(self.newest)

    def commit_and_publish(self, game, **how):
        with closing(sqlite3.connect(self.source)) as database, database:
            database.execute("UPDATE games SET body = randomblob(40000) WHERE game_id = ?", (game,))
        return self.publish(**how)


@pytest.mark.parametrize(("large", "whole"), [(False, False), (True, False), (True, True)])
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.release) for seed in MORE_SEEDS)])
def test_a_recycled_snapshot_is_byte_for_byte_a_fresh_one(tmp_path, seed, large, whole):
    rng, helper = random.Random(seed), Helper(large)
    writer = RandomWriter(tmp_path / "games.db", rng)
    writer.play(300)
    store = Store.open(
        tmp_path / "data", changes_from=0 if large else 2**40, whole=whole, helper=lambda: helper
    )
    with closing(writer.database), store, SnapshotHelper() as other:
        author, fresh = Author(store, writer.path), tmp_path / "fresh.db"
        for _ in range(14):
            author.publish(recycle=rng.random() < 0.9)
            taken = other.snapshot(writer.path, fresh, chunk_size=author.newest.chunk_size)
            assert store._holdings.manifests.get(author.newest.root).hashes == taken.hashes
            assert read_all(store, author.newest) == fresh.read_bytes()
            fresh.unlink()
            for _ in range(rng.choice((1, 1, 3))):
                writer.change()
        assert len(list((store.data / "snapshots").iterdir())) <= 4
    assert helper.recycled >= 3


@pytest.fixture
def author(tmp_path):
    with Store.open(tmp_path / "data", helper=Helper) as store:
        yield Author(store, large_games(tmp_path / "games.db", 30))


@pytest.mark.parametrize("who", ["nobody", "a reader", "a hard link", "a writer", "a puller"])
def test_only_an_unused_file_is_recycled(author, tmp_path, who):
    first = author.publish()
    content = first.read_bytes()
    author.commit_and_publish(1)
    if who == "a hard link":
        os.link(first, tmp_path / "mine.db")
    if who == "a writer":
        first.write_bytes(bytes(len(content)))
    with (first if who == "a reader" else tmp_path / "probe").open("rb") as reader:
        third = author.commit_and_publish(2, recycle=who != "a puller")
        assert who != "a reader" or reader.read() == content
    assert who != "a hard link" or (tmp_path / "mine.db").read_bytes() == content
    assert author.store.snapshots.recycled == (who == "nobody")
    assert third.read_bytes()[100:] == author.source.read_bytes()[100:]


def test_disk_corruption_is_neither_served_nor_inherited_forever(author):
    flip(author.publish(), 900_000)
    author.commit_and_publish(1)
    author.commit_and_publish(2)
    with pytest.raises(ChunkChanged):
        read_all(author.store, author.newest)
    for game in (3, 4, 5):
        assert author.commit_and_publish(game).read_bytes()[100:] == author.source.read_bytes()[100:]


def test_damage_is_found_in_a_recycled_snapshot_too(author):
    author.publish()
    good = author.commit_and_publish(1).read_bytes()
    with author.source.open("r+b") as file:
        file.seek(4096 * 5)  # the next-page pointer of an overflow page
        file.write(b"\xff" * 4)
    with pytest.raises(ArtifactRefused, match="damaged"):
        author.publish()
    assert author.store.snapshots.recycled == 1
    assert read_all(author.store, author.newest) == good


def test_snapshot_without_a_change_leaves_its_file_for_the_next(tmp_path):
    helper, source = Helper(), tmp_path / "games.db"
    with closing(sqlite3.connect(source)) as database, database:
        database.execute("CREATE TABLE games(game_id INTEGER PRIMARY KEY, body)")
        database.executemany("INSERT INTO games VALUES(?, randomblob(40000))", zip(range(20)))
    with Store.open(tmp_path / "data", helper=lambda: helper) as store:
        author = Author(store, source)
        for game in range(3):
            author.commit_and_publish(game)
        os.utime(source, (1, 1))
        store.discard(store.prepare("games", source, source.name, recycle=True))
        recycled = helper.recycled
        assert author.commit_and_publish(5).read_bytes()[100:] == source.read_bytes()[100:]
        assert helper.recycled == recycled + 1
