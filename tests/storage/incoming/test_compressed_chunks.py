"""Receiving compressed and delta chunks, and keeping older versions as delta bases."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from ringgossip.content import chunks
from ringgossip.content.chunks import hash_bytes
from ringgossip.runtime.store import Store
from ringgossip.weights import floats
from tests.helpers.floats import around, versions
from tests.helpers.stores import MIB, content, manifest_of, publish, read_all, receive, record_of

OLD = content(2 * MIB + 1000)
NEW = OLD[:100] + b"new bytes" + OLD[109 : 2 * MIB + 900] + bytes(MIB)


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    with Store.open(tmp_path / "data") as opened:
        yield opened


def compressed(data: bytes, base: bytes | None = None) -> memoryview:
    made = chunks.compress(memoryview(data), None if base is None else memoryview(base))
    assert made is not None
    return memoryview(made)


def test_chunks_arrive_as_deltas_against_the_local_version(store: Store) -> None:
    old, _ = receive(store, OLD)
    manifest = manifest_of(NEW)
    record = record_of(manifest, sequence=2)
    assert store.reserve(record) is None
    older = store.older(record)
    assert older is not None
    assert older.root == old.root
    store.begin_partial(record, manifest, older.root)
    first = compressed(NEW[:MIB], OLD[:MIB])
    assert len(first) < 2000
    assert store.verify_and_write(record.root, 0, first, None)
    assert store.verify_and_write(record.root, 0, first[:-3], None) is False
    assert store.verify_and_write(record.root, 1, memoryview(NEW[MIB : 2 * MIB]), None), "as it is"
    # The base's chunk at this index is shorter, and it is the base's last chunk.
    assert store.verify_and_write(record.root, 2, compressed(NEW[2 * MIB : 3 * MIB], OLD[2 * MIB :]), None)
    assert store.verify_and_write(record.root, 3, compressed(NEW[3 * MIB :]), None)
    assert store.finalise(record).read_bytes() == NEW


def test_delta_against_a_dropped_base_does_not_blame_the_sender(store: Store) -> None:
    old, _ = receive(store, OLD)
    manifest = manifest_of(NEW)
    record = record_of(manifest, sequence=2)
    store.reserve(record)
    store.begin_partial(record, manifest, old.root)
    patch = compressed(NEW[:MIB], OLD[:MIB])
    store.drop(old)
    assert store.verify_and_write(record.root, 0, patch, None) is None
    assert store.verify_and_write(record.root, 2, compressed(NEW[2 * MIB : 3 * MIB]), None), "no delta"
    assert store.verify_and_write(record.root, 0, memoryview(NEW[:MIB]), None)


def test_publisher_keeps_only_the_previous_version(store: Store, tmp_path: Path) -> None:
    path = tmp_path / "model.pth"
    bodies = [content(2 * MIB, seed=number) for number in range(4)]
    records = []
    for number, body in enumerate(bodies):
        path.write_bytes(body)  # overwrites in place, as `torch.save` does
        records.append(publish(store, path, sequence=number + 1))
        store.keep_copies()
        if number:
            store.drop(records[number - 1], superseded=True)
        found = [store.find_chunk(hash_bytes(one[:MIB])) is not None for one in bodies[: number + 1]]
        assert found == [False] * (number - 1) + [True] * min(2, number + 1)
    assert store.find_chunk(hash_bytes(bodies[2][:MIB]), records[-1].root, 0) == bodies[2][:MIB]
    assert read_all(store, records[-1]) == bodies[-1]
    copies = list((store.data / "published").iterdir())
    assert len(copies) == 2
    store._holdings.copies.forget_all_previous(0.0)
    assert [copy.read_bytes() for copy in (store.data / "published").iterdir()] == [bodies[-1]]
    assert store.find_chunk(hash_bytes(bodies[2][:MIB])) is None
    store.drop(records[-1])
    assert list((store.data / "published").iterdir()) == []
    assert path.read_bytes() == bodies[-1]


def test_a_file_that_is_replaced_needs_no_copy(store: Store, tmp_path: Path) -> None:
    path = tmp_path / "model.pth"
    records = []
    for number in (1, 2):
        fresh = tmp_path / "fresh"
        fresh.write_bytes(content(MIB, seed=number))
        fresh.rename(path)
        records.append(publish(store, path, sequence=number))
    store.drop(records[0], superseded=True)
    store.keep_copies()
    assert list((store.data / "published").iterdir()) == []
    assert store.find_chunk(hash_bytes(content(MIB, seed=1))) == content(MIB, seed=1)


@pytest.mark.parametrize("as_patches", [True, False])
def test_receiver_of_deltas_keeps_the_base_to_serve_deltas(store, monkeypatch, as_patches):
    monkeypatch.setattr("ringgossip.storage.layout.Space.is_plenty", lambda _: True)
    before = [content(MIB, seed=number) for number in range(5)]
    after = [b"new" + chunk[3:] for chunk in before]  # no chunk stays the same, as with weights
    old, _ = receive(store, b"".join(before))
    manifest = manifest_of(b"".join(after))
    record = record_of(manifest, sequence=2)
    store.reserve(record)
    store.begin_partial(record, manifest, old.root)
    for index, chunk in enumerate(after):
        body = compressed(chunk, before[index]) if as_patches else memoryview(chunk)
        assert store.verify_and_write(record.root, index, body, None)
    store.finalise(record)
    store.drop(old, superseded=True)
    assert store.find_chunk(hash_bytes(before[3]), record.root, 3) == (before[3] if as_patches else None)
    assert store.find_chunk(hash_bytes(before[3]), record.root, 2) is None


def test_base_of_a_dense_update_is_kept_to_serve_the_delta(store: Store) -> None:
    old, new = versions(4 * MIB)
    first, _ = receive(store, old)
    manifest = manifest_of(new)
    record = record_of(manifest, sequence=2)
    assert store.reserve(record) is None
    assert store.older(record) is not None
    store.begin_partial(record, manifest, first.root)
    for index in range(4):
        body = floats.encode(memoryview(new)[index * MIB :][:MIB], around(old, MIB, index)).frame
        assert len(body) > MIB / 4
        assert store.verify_and_write(record.root, index, memoryview(body[:-1]), None) is False
        assert store.verify_and_write(record.root, index, memoryview(body), None)
    assert store.finalise(record).read_bytes() == new
    store.drop(first)
    assert store.find_chunk(hash_bytes(old[:MIB]), record.root, 0, True) == old[:MIB]


def test_shifted_delta_needs_the_same_neighbour(store: Store) -> None:
    old, new = versions(3 * MIB)
    first, _ = receive(store, old)
    new = new[192:]
    manifest = manifest_of(new)
    record = record_of(manifest, sequence=2)
    store.reserve(record)
    store.begin_partial(record, manifest, first.root)
    for senders, verdict in ((old[:MIB] + old[::-1], None), (old, True)):
        frame = floats.encode(memoryview(new)[:MIB], around(senders, MIB)).frame
        assert len(frame) < MIB / 2
        assert store.verify_and_write(record.root, 0, memoryview(frame), None) is verdict
    assert store.find_neighbour(hash_bytes(old[:MIB]), record.root, 0, -1) is None
