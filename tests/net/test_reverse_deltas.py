"""A requester whose version the store no longer has still gets deltas."""

import random
from dataclasses import replace
from itertools import pairwise
from types import SimpleNamespace

import pytest

from ringgossip.content.chunks import decompress, hash_bytes
from ringgossip.net import reverse_deltas
from ringgossip.net.compressed_chunks import CompressedChunks
from ringgossip.protocol.core import SendChunk


def versions(count: int) -> list[bytes]:
    """Return an incompressible chunk that changes and grows a little each time."""
    rng = random.Random(1)
    chunk, found = bytearray(rng.randbytes(60_000)), []
    for _ in range(count):
        at = rng.randrange(len(chunk))
        chunk[at : at + 20] = rng.randbytes(30)
        found.append(bytes(chunk))
    return found


def send(cache: CompressedChunks, base: bytes, new: bytes, stored: bytes, **fields) -> bytes | None:
    """Encode `new` for a requester that has `base`, while the store has only `stored`."""
    store = SimpleNamespace(
        find_chunk=lambda hash_, *_: memoryview(stored) if hash_ == hash_bytes(stored) else None,
        keep_delta=lambda *_: False,
    )
    chunk = replace(SendChunk(bytes(16), 1, hash_bytes(new), 0, len(new), True, hash_bytes(base)), **fields)
    return cache.get(chunk) or cache.make(chunk, memoryview(new), store)


def followed(chunks: list[bytes]) -> CompressedChunks:
    """Return the cache of an author whose trainer has fetched each of these versions."""
    cache = CompressedChunks()
    for old, new in pairwise(chunks):
        send(cache, old, new, old, keep_base=True)
    return cache


@pytest.mark.parametrize("fetched", [30, 29], ids=["after the trainer", "before the trainer"])
def test_backup_that_skipped_versions_gets_a_delta(fetched: int) -> None:
    chunks = versions(30)
    frame = send(followed(chunks[:fetched]), chunks[0], chunks[-1], chunks[-2])
    assert len(frame) < 2000
    assert decompress(memoryview(frame), len(chunks[-1]), memoryview(chunks[0])) == chunks[-1]


def test_broken_chain_gives_no_delta() -> None:
    chunks = versions(30)
    assert send(followed(chunks[:20]), chunks[0], chunks[-1], chunks[-2]) is None


def test_chunk_that_returned_to_an_earlier_content_ends_the_search() -> None:
    first, second, third, fourth = versions(4)
    assert send(followed([first, second, first]), first, fourth, third) is None


def test_restricted_reader_gets_no_delta_against_a_rebuilt_chunk() -> None:
    chunks = versions(5)
    cache = followed(chunks)
    assert send(cache, chunks[0], chunks[-1], chunks[-2])
    assert send(cache, chunks[0], chunks[-1], chunks[-2], related_only=True) is None


def test_oldest_chunks_are_forgotten(monkeypatch) -> None:
    monkeypatch.setattr(reverse_deltas, "_MAX_BYTES", 4000)
    chunks = versions(30)
    cache = followed(chunks)
    assert send(cache, chunks[0], chunks[-1], chunks[-2]) is None
    assert send(cache, chunks[-5], chunks[-1], chunks[-2])


def test_manifest_page_is_rebuilt_by_its_identity() -> None:
    pages, overwritten = versions(10), reverse_deltas.OverwrittenPages()
    for number, (old, new) in enumerate(pairwise(pages)):
        overwritten.bases([bytes([number])], [new], {bytes([number]): old})
    assert overwritten.bases([b"\2", b"unknown", b""], [pages[-1]] * 3, {}) == {b"\2": pages[2]}
