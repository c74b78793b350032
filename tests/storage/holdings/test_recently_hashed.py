"""A file that was just published is sent without hashing, unless it may have changed."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from ringgossip.content.chunks import decompress, hash_bytes
from ringgossip.net.buffers import BufferPool
from ringgossip.net.compressed_chunks import CompressedChunks
from ringgossip.net.outbox import Body, Outbox
from ringgossip.protocol.core import SendChunk
from ringgossip.runtime.store import Store
from ringgossip.storage.files.disk import ChunkChanged, Signature
from ringgossip.storage.holdings import reader, recently_hashed, weight_deltas
from ringgossip.storage.published import files
from ringgossip.storage.published.reading import Reading, Unfinished
from tests.helpers.stores import MIB, content, flip, publish

DATA = content(2 * MIB)


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Store]:
    monkeypatch.setattr(files, "clone", lambda *_: False)
    monkeypatch.setattr(files, "has_writer", lambda _: False)
    monkeypatch.setattr(Signature, "is_settled", lambda *_: True)
    monkeypatch.setattr(recently_hashed, "monotonic", lambda: 0.0)
    with Store.open(tmp_path / "data") as opened:
        yield opened


@pytest.fixture
def model(tmp_path: Path) -> Path:
    (tmp_path / "net.bin").write_bytes(DATA)
    return tmp_path / "net.bin"


@pytest.fixture
def rotten(store: Store, model: Path, monkeypatch: pytest.MonkeyPatch) -> bytes:
    """Return the root of a fresh file whose damage does not show in its signature."""
    of = Signature.of
    monkeypatch.setattr(Signature, "of", lambda found: of(found).without_ctime())
    root = publish(store, model).root
    flip(model, MIB)
    return root


def sent(store: Store, root: bytes, compress: bool = False) -> bytes | None:
    """Return the second chunk as a peer would get it; None if it is refused."""
    body = Body(SendChunk(bytes(16), 1, root, 1, MIB, compress=compress), MIB)
    outbox = Outbox(store, None, BufferPool(MIB), lambda: None, CompressedChunks())
    data = outbox.read(body, memoryview(bytearray(MIB)))
    return None if body.problem else bytes(data)


def test_fresh_file_is_sent_without_hashing(store: Store, model: Path, monkeypatch) -> None:
    root = publish(store, model).root
    monkeypatch.setattr(reader, "hash_bytes", None)
    assert sent(store, root) == DATA[MIB:]


def test_write_that_restores_the_mtime_is_found_at_once(store: Store, model: Path) -> None:
    root = publish(store, model).root
    flip(model, MIB)
    assert sent(store, root) is None


def test_silent_damage_is_found_after_a_minute(store: Store, rotten: bytes, monkeypatch) -> None:
    assert sent(store, rotten) is not None
    monkeypatch.setattr(recently_hashed, "monotonic", lambda: recently_hashed.FRESH_SECONDS)
    assert sent(store, rotten) is None


def test_silent_damage_is_not_compressed_into_the_cache(store: Store, rotten: bytes) -> None:
    assert sent(store, rotten, compress=True) is None


def test_silent_damage_reaches_no_other_reader(store: Store, rotten: bytes) -> None:
    with pytest.raises(ChunkChanged):
        store.read_chunk(rotten, 1)


@pytest.mark.parametrize(("has_writer", "is_settled"), [(True, True), (None, True), (False, False)])
def test_file_that_can_change_unseen_is_not_fresh(
    store: Store, model: Path, monkeypatch, has_writer: bool | None, is_settled: bool
) -> None:
    monkeypatch.setattr(files, "has_writer", lambda _: has_writer)
    monkeypatch.setattr(Signature, "is_settled", lambda *_: is_settled)
    assert not store.read_fresh(publish(store, model).root, 0, memoryview(bytearray(MIB)))


def test_save_that_began_after_the_scan_is_not_published(store: Store, model: Path, monkeypatch) -> None:
    monkeypatch.setattr(files, "has_writer", lambda _: True)
    modified = model.stat().st_mtime_ns
    with pytest.raises(Unfinished):
        store.prepare("models", model, model.name, reading=Reading(finished=(len(DATA), modified - 1)))
    assert store.prepare("models", model, model.name, reading=Reading(finished=(len(DATA), modified))).size


# --- deltas ---------------------------------------------------------------------------------------

NEXT = DATA[:-4] + b"step"


def next_step(store: Store, path: Path) -> bytes:
    """Rename the next version to `path`, publish it under the model's name, and return its root."""
    path.with_name("next").write_bytes(NEXT)
    return publish(store, path.with_name("next").replace(path), name="net.bin", sequence=2).root


def received(store: Store, root: bytes, cache: CompressedChunks, peer: bytes = b"b") -> tuple[bytes, bool]:
    """Return the second chunk as a holder of `DATA` decodes it, and whether it was a delta."""
    base = hash_bytes(DATA[MIB:])
    body = Body(SendChunk(peer, 1, root, 1, MIB, compress=True, base=base, tries_floats=True), MIB)
    data = Outbox(store, None, BufferPool(MIB), lambda: None, cache).read(body, memoryview(bytearray(MIB)))
    is_delta = 0 < len(data) < MIB
    return decompress(data, MIB, memoryview(DATA[MIB:])) if is_delta else bytes(data), is_delta


def test_delta_of_a_fresh_file_is_made_once_and_without_hashing(store, model, monkeypatch) -> None:
    publish(store, model)
    root, cache = next_step(store, model), CompressedChunks()
    monkeypatch.setattr(reader, "hash_bytes", None)
    assert received(store, root, cache) == (NEXT[MIB:], True)
    monkeypatch.setattr(weight_deltas, "read_at", None)
    assert received(store, root, cache, peer=b"c") == (NEXT[MIB:], True)


def test_base_that_was_written_to_is_not_used(store: Store, model: Path) -> None:
    publish(store, model)
    root = next_step(store, model.with_name("other.bin"))
    flip(model, MIB)
    assert received(store, root, CompressedChunks()) == (NEXT[MIB:], False)


def test_delta_of_silent_damage_is_not_served_to_the_same_peer_again(store, model, rotten) -> None:
    root, cache = next_step(store, model), CompressedChunks()
    flip(model, MIB + 100)
    assert received(store, root, cache)[0] not in (b"", NEXT[MIB:])
    assert received(store, root, cache) == (b"", False)
