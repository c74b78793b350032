"""Manifests in the index: retention, delta bases, chunk lookup and caching."""

import random
import sqlite3
import tracemalloc
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from ringgossip.content.chunks import hash_bytes
from ringgossip.content.manifest import Manifest
from ringgossip.runtime.store import Store
from ringgossip.storage.files.disk import NoRoom, Signature
from ringgossip.storage.index import manifest_cache, manifests, tables
from ringgossip.storage.index.tables import ChangesRow
from tests.helpers import stores
from tests.helpers.artifacts import manifest_of
from tests.helpers.games import large_games
from tests.helpers.release_cases import seed_cases

BASE, OTHER, NEWER = (manifest_of(5, name) for name in ("base", "other", "newer"))


def leans(on: bytes) -> ChangesRow:
    return ChangesRow(NEWER.root, b"\x01", on, "/data/whole", Signature(1, 2, 3, 4))


def test_manifest_of_a_delta_base_is_kept_while_the_delta_exists(tmp_path: Path) -> None:
    def work(database: sqlite3.Connection) -> None:
        manifests.put(database, BASE)
        tables.put_changes(database, leans(BASE.root))
        manifests.drop(database, BASE.root)
        assert manifests.get(database, BASE.root) == BASE
        manifests.drop_unused(database)
        assert manifests.get(database, BASE.root) == BASE
        database.execute("DELETE FROM changes")
        manifests.drop_unused(database)
        assert not manifests.has(database, BASE.root)

    with Store.open(tmp_path) as store:
        store.index.ask(work)


def test_only_the_latest_delta_base_of_a_content_is_stored(tmp_path: Path) -> None:
    def work(database: sqlite3.Connection) -> None:
        tables.put_changes(database, leans(OTHER.root))
        tables.put_changes(database, leans(BASE.root))
        assert tables.changes(database) == {NEWER.root: leans(BASE.root)}
        assert database.execute("SELECT count(*) FROM changes").fetchone() == (1,)

    with Store.open(tmp_path) as store:
        store.index.ask(work)


@pytest.mark.slow
def test_chunks_are_found_whatever_versions_come_and_go(tmp_path: Path) -> None:
    rng = random.Random(5)

    def work(database: sqlite3.Connection) -> None:
        hashes = [rng.randbytes(32) for _ in range(2500)]
        held: dict[bytes, Manifest] = {}
        rows: list[int] = []
        for _ in range(60):
            for position in rng.sample(range(len(hashes)), rng.choice((0, 3, 40, 1300))):
                hashes[position] = rng.choice(hashes) if rng.random() < 0.2 else rng.randbytes(32)
            del hashes[rng.randrange(1900, 2500) :]
            hashes += [rng.randbytes(32) for _ in range(2500 - len(hashes))]
            manifest = Manifest(2500 * 4096, 4096, b"".join(hashes))
            held[manifest.root] = manifest
            for page in manifests.put(database, manifest):
                manifests.put_chunks(database, page)
            while len(held) > rng.choice((1, 2, 4)):
                gone = rng.choice(list(held))
                del held[gone]
                manifests.drop(database, gone)
            asked = [one.chunk_hash(rng.randrange(2500)) for one in held.values() for _ in range(20)]
            for hash_, positions in manifests.find_chunks(database, asked, b"").items():
                assert all(held[root].chunk_hash(index) == hash_ for root, index in positions)
                asked = [other for other in asked if other != hash_]
            assert asked == []
            rows.append(database.execute("SELECT count(*) FROM chunk_pages").fetchone()[0])
        for root in held:
            manifests.drop(database, root)
        for table in ("pages", "chunk_pages", "page_families", "content_pages"):
            assert database.execute(f"SELECT count(*) FROM {table}").fetchone() == (0,)

    with Store.open(tmp_path) as store:
        store.index.ask(work)


def test_a_version_with_one_new_chunk_adds_one_row(tmp_path: Path) -> None:
    hashes = random.Random(1).randbytes(32 * 3000)

    def rows(database: sqlite3.Connection, manifest: Manifest) -> int:
        for page in manifests.put(database, manifest):
            manifests.put_chunks(database, page)
        return int(database.execute("SELECT count(*) FROM chunk_pages").fetchone()[0])

    with Store.open(tmp_path) as store:
        first = Manifest(3000 * 4096, 4096, hashes)
        assert store.index.ask(lambda database: rows(database, first)) == 3000
        second = Manifest(3000 * 4096, 4096, hashes[: 32 * 1500] + bytes(32) + hashes[32 * 1501 :])
        assert store.index.ask(lambda database: rows(database, second)) == 3001


def test_small_manifests_stay_within_the_cache_size(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ringgossip.storage.index.manifest_cache._CACHE_BYTES", 2**18)
    monkeypatch.setattr("ringgossip.storage.index.manifest_cache._MIN_CACHED", 1)
    with Store.open(tmp_path) as store:
        cache = store._holdings.manifests
        tracemalloc.start()
        for number in range(4000):
            cache.put(Manifest(1, 2**16, hash_bytes(number.to_bytes(8, "big"))))
        used, _ = tracemalloc.get_traced_memory()
        tracemalloc.stop()
    assert used < 3 * 2**18


def test_manifests_that_do_not_fit_the_cache_are_not_read_whole_for_a_chunk(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("ringgossip.storage.index.manifest_cache._CACHE_BYTES", 1)
    monkeypatch.setattr("ringgossip.storage.index.manifest_cache._MIN_CACHED", 1)
    chunks = [memoryview(number.to_bytes(8, "big")) for number in range(2500)]
    with Store.open(tmp_path) as store:
        holdings = store._holdings
        large = Manifest(2500 * 4096, 4096, b"".join(map(hash_bytes, chunks)))
        root = large.root
        store.index.ask(partial(manifests.put, manifest=large))
        holdings.manifests.put(large)
        holdings.manifests.put(OTHER)
        assert holdings.manifests.cached(root) is large, "it is in memory anyway"
        del large
        assert all(holdings.reader.matches(root, index, chunks[index]) for index in (0, 1023, 1024, 2499))
        assert holdings.manifests.cached(root) is None
        assert not holdings.reader.matches(root, 1024, chunks[0])


def test_small_stored_manifest_is_loaded_once_for_all_its_chunks(tmp_path) -> None:
    with Store.open(tmp_path) as store:
        cache = store._holdings.manifests
        store.index.ask(partial(manifests.put, manifest=BASE))
        assert cache.has_chunk(BASE.root, 1, BASE.chunk_hash(1))
        assert cache.cached(BASE.root) == BASE
        assert not cache.has_chunk(OTHER.root, 1, OTHER.chunk_hash(1))


def test_spans_of_a_large_content_are_found_by_a_sample_of_its_hashes(tmp_path) -> None:
    rng, count = random.Random(2), manifests.SPARSE_FROM + 1
    hashes = [rng.randbytes(32) for _ in range(count)]
    first = Manifest(count * 4096, 4096, b"".join(hashes))
    for position in rng.sample(range(count - 1), 300):
        hashes[position] = rng.randbytes(32)
    second = Manifest(count * 4096, 4096, b"".join(hashes))

    def rows(database) -> int:
        names = ("chunk_pages", "sampled_chunks")
        return sum(database.execute(f"SELECT count(*) FROM {name}").fetchone()[0] for name in names)

    def work(database) -> None:
        manifests.drop(database, first.root)
        assert rows(database) < count / 50
        positions = range(4500, 9000)
        span = [hashes[position] for position in positions]
        unknown = [rng.randbytes(32) for _ in range(100_000)]
        assert manifests.worth_searching(database, span[:1000] + unknown)
        assert not manifests.worth_searching(database, unknown)
        assert manifests.find_chunks(database, span, b"") == {
            hashes[at]: [(second.root, at)] for at in positions
        }
        assert manifests.find_chunks(database, span, second.root) == {}
        manifests.drop(database, second.root)
        assert rows(database) == 0

    with Store.open(tmp_path) as store:
        store._holdings.manifests.store(first)
        store._holdings.manifests.store(second, first.root)
        store.index.ask(work)


def test_fully_indexed_large_content_is_still_found_and_dropped(tmp_path, monkeypatch) -> None:
    old = Manifest(3000 * 4096, 4096, random.Random(3).randbytes(32 * 3000))

    def work(database) -> None:
        for page in manifests.put(database, old):
            manifests.put_chunks(database, page)
        monkeypatch.setattr(manifests, "SPARSE_FROM", 1000)
        assert manifests.find_chunks(database, [old.chunk_hash(7)], b"") == {
            old.chunk_hash(7): [(old.root, 7)]
        }
        manifests.drop(database, old.root)
        assert database.execute("SELECT count(*) FROM chunk_pages").fetchone() == (0,)

    with Store.open(tmp_path) as store:
        store.index.ask(work)


def test_a_manifest_with_the_same_page_twice_can_be_dropped(tmp_path) -> None:
    zeros = Manifest(2048 * 4096, 4096, hash_bytes(bytes(4096)) * 2048)
    with Store.open(tmp_path) as store:
        store._holdings.manifests.store(zeros)
        store.index.ask(partial(manifests.drop, root=zeros.root))
        assert not store.index.ask(partial(manifests.has, root=zeros.root))


@pytest.mark.parametrize("seed", seed_cases(4, in_gate=2))
def test_delta_chains_restore_every_version_under_random_drops(tmp_path, monkeypatch, seed) -> None:
    monkeypatch.setattr(manifests, "SPARSE_FROM", 3000)
    rng = random.Random(seed)

    def work(database) -> None:
        held = [Manifest(3100 * 4096, 4096, rng.randbytes(32 * 3100))]
        manifests.put(database, held[0])
        for _ in range(80):
            older = held[-1] if rng.random() < 0.8 else rng.choice(held)
            count = older.chunk_count + rng.choice((0, 1, 20, -20, -50, 50))
            hashes = bytearray((older.hashes + rng.randbytes(32 * 50))[: 32 * count])
            for position in rng.sample(range(count), rng.choice((1, 9, 9, 40) * 8 + (900,))):
                hashes[32 * position : 32 * position + 32] = rng.randbytes(32)
            held.append(Manifest(count * 4096, 4096, hashes))
            for page in manifests.put(database, held[-1], older):
                manifests.put_chunks(database, page)
            while len(held) > rng.choice((1, 3, 4)):
                manifests.drop(database, held.pop(rng.randrange(len(held))).root)
            for one in held:
                assert manifests.get(database, one.root) == one
                assert manifests.page_of(database, one.root, 0, 1) == one.page(0, 1)
                assert [*manifests.find_pages(database, [one.identity(0, 0)]).values()] == [one.page(0, 0)]
        for one in held:
            manifests.drop(database, one.root)
        for table in ("pages", "page_chains", "sampled_chunks", "chunk_pages", "page_families"):
            assert database.execute(f"SELECT count(*) FROM {table}").fetchone() == (0,)

    with Store.open(tmp_path) as store:
        store.index.ask(work)


def test_large_manifest_is_stored_as_a_delta_and_sets_format_2(tmp_path) -> None:
    count = manifests.SPARSE_FROM
    hashes = bytearray(random.Random(4).randbytes(32 * count))
    first = Manifest(count * 4096, 4096, hashes)
    hashes[::8192] = bytes(len(hashes) // 8192)
    second = Manifest(count * 4096, 4096, hashes)

    def ask(query):
        return store.index.ask(lambda database: database.execute(query).fetchall())

    with Store.open(tmp_path) as store:
        store._holdings.manifests.store(first)
        store._holdings.manifests.store(second, first.root)
        assert ask("SELECT sum(length(data)) FROM pages")[0][0] < 1.02 * len(hashes)
        ask("UPDATE page_chains SET base = page WHERE base = 1")
        assert store.index.ask(partial(manifests.get, root=second.root)).root != second.root
    with Store.open(tmp_path) as store:
        assert not store.index.born


def test_storing_a_large_manifest_on_a_full_disk_raises_no_room(tmp_path) -> None:
    count = manifests.SPARSE_FROM
    with Store.open(tmp_path) as store:
        store.index.ask(lambda database: database.execute("PRAGMA max_page_count=100").fetchall())
        with pytest.raises(NoRoom):
            store._holdings.manifests.store(
                Manifest(count * 4096, 4096, random.Random(6).randbytes(32 * count))
            )


@pytest.mark.slow
def test_author_and_receiver_store_the_next_version_of_a_database_as_deltas(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(manifests, "SPARSE_FROM", 1)
    monkeypatch.setattr(manifest_cache, "_AT_ONCE", 0)
    games = large_games(tmp_path / "games.db", 300)

    def deltas(store):
        query = "SELECT count(*) FROM page_chains WHERE base IS NOT NULL"
        return store.index.ask(lambda database: database.execute(query).fetchone()[0])

    with Store.open(tmp_path / "author") as author, Store.open(tmp_path / "receiver") as receiver:
        base = b""
        for sequence in (1, 2):
            record = stores.publish(author, games, "games", sequence=sequence)
            data = stores.read_all(author, record)
            receiver.reserve(record)
            receiver.begin_partial(record, stores.manifest_of(data, record.chunk_size), base)
            assert deltas(author) == deltas(receiver) == sequence - 1
            base = record.root
            with closing(sqlite3.connect(games)) as database, database:
                database.execute("DELETE FROM games WHERE rowid = (SELECT max(rowid) FROM games)")
