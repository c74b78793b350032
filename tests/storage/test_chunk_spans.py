"""Reading and writing several adjacent chunks at once."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from ringgossip.content.chunk_spans import SpanDamaged
from ringgossip.errors import StoreError
from ringgossip.runtime.store import Store
from tests.helpers.stores import content, fill, flip, manifest_of, receive, record_of

CHUNK = 4096
DATA = content(5 * CHUNK + 100)
MANIFEST = manifest_of(DATA, CHUNK)
RECORD = record_of(MANIFEST)


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    with Store.open(tmp_path / "data") as opened:
        yield opened


def read_from(store: Store, first: int) -> bytes:
    into = bytearray(len(DATA) - first * CHUNK)
    store.read_span(RECORD.root, first, memoryview(into))
    return bytes(into)


@pytest.mark.parametrize("present", [[0], [0, 3]])
def test_span_is_written_and_served_before_and_after_completion(store: Store, present: list[int]) -> None:
    fill(store, RECORD, MANIFEST, DATA, only=present)
    assert store.verify_and_write(RECORD.root, 1, memoryview(DATA[CHUNK:]), MANIFEST.hashes[32:])
    assert read_from(store, 2) == DATA[2 * CHUNK :]
    assert store.finalise(RECORD).read_bytes() == DATA
    assert read_from(store, 2) == DATA[2 * CHUNK :]


def test_only_the_damaged_chunk_of_a_span_is_left_out(store: Store) -> None:
    fill(store, RECORD, MANIFEST, DATA, only=[])
    damaged = bytearray(DATA)
    damaged[2 * CHUNK] ^= 1
    with pytest.raises(SpanDamaged) as raised:
        store.verify_and_write(RECORD.root, 0, memoryview(damaged), None)
    assert raised.value.wrong == (2,)
    with pytest.raises(StoreError):
        read_from(store, 0)
    assert store.verify_and_write(RECORD.root, 2, memoryview(DATA[2 * CHUNK : 3 * CHUNK]), None)
    assert store.finalise(RECORD).read_bytes() == DATA


def test_changed_replica_is_found_inside_a_span(store: Store) -> None:
    _, path = receive(store, DATA, chunk_size=CHUNK)
    path.chmod(0o600)
    flip(path, 3 * CHUNK)
    os.utime(path, (1, 1))
    with pytest.raises(StoreError):
        read_from(store, 1)
