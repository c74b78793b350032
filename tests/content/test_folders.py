"""A listing maps each byte of a folder artifact to a file and allows no path outside the folder."""

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ringgossip.content.folders import (
    MAX_FILES,
    TRAILER_BYTES,
    Entry,
    Listing,
    listing_start,
    read_listing,
)
from ringgossip.errors import ArtifactRefused

CHUNK = 4096


def listed(*rows: object) -> bytes:
    """Pack arbitrary rows as an untrusted peer might."""
    packed: bytes = msgpack.packb(rows)
    return packed + len(packed).to_bytes(8, "big") + b"RGfolder"


@given(
    st.lists(st.integers(0, 5 * CHUNK), min_size=1, max_size=30),
    st.integers(0, 200_000),
    st.integers(0, 20_000),
)
def test_every_byte_is_mapped_once_and_whole_chunks_are_aligned(
    sizes: list[int], offset: int, length: int
) -> None:
    listing = Listing([Entry(f"f{number}", size) for number, size in enumerate(sizes)], CHUNK)
    assert listing.size == sum(sizes) + len(listing.packed)
    everything = list(listing.parts(0, listing.size))
    for number, entry in enumerate(listing.entries):
        mine = sorted((part.offset, part.length) for part in everything if part.file == number)
        assert sum(length for _, length in mine) == entry.size
        assert [at for at, _ in mine] == [0, entry.size - entry.size % CHUNK][: len(mine)]
    for file, first, count in listing.whole_chunks():
        assert list(listing.parts(first * CHUNK, count * CHUNK)) == [(file, 0, count * CHUNK)]
        assert count == listing.entries[file].size // CHUNK
    found = sum(part.length for part in listing.parts(offset, length))
    assert found == max(0, min(length, listing.size - offset))


def test_a_listing_is_read_back_from_the_end() -> None:
    entries = (
        Entry("a", 10 * CHUNK + 5, True),
        Entry("b/c/d", 7),
        Entry("b/empty"),
        Entry("logs", is_folder=True),
        Entry("b/link", target="../a"),
    )
    listing = Listing(reversed(entries), CHUNK)
    start = listing_start(listing.packed[-TRAILER_BYTES:], listing.size)
    assert start == listing.size - len(listing.packed)
    assert read_listing(listing.packed, listing.size, CHUNK) == listing
    assert sorted(entries) == list(listing.entries)


def test_large_checkpoints_are_within_the_limits() -> None:
    shards = [Entry(f"layer-{number:05}/weights.safetensors", 200 * 2**20) for number in range(10_000)]
    listing = Listing(shards, 2**20)
    assert listing.size > 2 * 10**12 and len(listing.packed) < 2**20


@pytest.mark.parametrize(
    ("rows", "reason"),
    [
        ([["../x", 1, False]], "component '..'"),
        ([["a/../../x", 1, False]], "component '..'"),
        ([["/etc/x", 1, False]], "absolute"),
        ([["", 1, False]], "empty"),
        ([["a//b", 1, False]], "component ''"),
        ([["./a", 1, False]], "component '.'"),
        ([["a\0b", 1, False]], "zero byte"),
        ([["a" * 256, 1, False]], "component of more than 255 bytes"),
        ([["/".join(["a" * 200] * 6), 1, False]], "longer than 1024 bytes"),
        ([["/".join("a" * 40), 1, False]], "levels deep"),
        ([["a", 1, False], ["a", 1, False]], "listed twice"),
        ([["a", 1, False], ["a/b", 1, False]], "conflicts with the entry"),
        ([["a", "b"], ["a/x", 1, False], ["b"]], "conflicts with the entry"),
        ([["a", "/etc"], ["x", 1, False]], "leads out"),
        ([["a", "../x"], ["x", 1, False]], "leads out"),
        ([["a/b", "../../x"], ["x", 1, False]], "leads out"),
        ([["a", "b/../../x"], ["x", 1, False]], "write its target"),
        ([["a", ".."], ["x", 1, False]], "leads out"),
        ([["a/b", ".."], ["x", 1, False]], "write its target"),
        ([["x", 1, False], ["a", 1, False]], "canonical form"),
        ([["x", 1, False]], "bytes, not 100"),
        ([["x", -1, False]], "an invalid entry"),
        ([["x", True, False]], "an invalid entry"),
        ([["x", 1.5, False]], "an invalid entry"),
        ([["x", 1, 1]], "an invalid entry"),
        ([["x", ""]], "an invalid entry"),
        ([[b"x", 1, False]], "an invalid entry"),
        ([7], "an invalid entry"),
        ([["logs"]], "no file in it"),
        ([], "no file in it"),
    ],
)
def test_unsafe_or_invalid_listing_is_refused(rows: list[object], reason: str) -> None:
    with pytest.raises(ArtifactRefused, match=reason):
        read_listing(listed(*rows), 100, CHUNK)


def test_invalid_trailer_or_too_many_files_is_refused() -> None:
    for trailer, size in (
        (b"x" * TRAILER_BYTES, 100),
        (b"", 0),
        ((101).to_bytes(8, "big") + b"RGfolder", 100),
    ):
        with pytest.raises(ArtifactRefused):
            listing_start(trailer, size)
    too_many = msgpack.packb([0] * (MAX_FILES + 1))
    with pytest.raises(ArtifactRefused, match="cannot be read"):
        read_listing(too_many + bytes(TRAILER_BYTES), 100, CHUNK)
