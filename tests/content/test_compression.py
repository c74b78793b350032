"""Chunk compression: round trips, deltas, and bounded cost for malformed frames."""

import platform
import random
import subprocess
import sys

import numpy
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ringgossip.content import chunks
from ringgossip.content.chunks import compress, decompress, zstd
from ringgossip.errors import PeerMisbehaved

KIB = 1024


def words(length: int, seed: int = 0) -> bytes:
    """Return moderately compressible text, like that in a database."""
    draw = random.Random(seed)
    return b" ".join(b"%d" % draw.getrandbits(40) for _ in range(length // 8))[:length]


def changed(chunk: bytes, changes: int, seed: int = 1) -> bytes:
    draw, new = random.Random(seed), bytearray(chunk)
    for _ in range(changes):
        at = draw.randrange(len(new))
        new[at : at + 8] = draw.randbytes(8)[: len(new) - at]
    return bytes(new)


@given(
    st.randoms(use_true_random=False),
    st.integers(1, 300_000),
    st.integers(0, 300_000),
    st.integers(0, 200),
)
def test_chunk_round_trips_with_any_delta_base(
    draw: random.Random, length: int, base_length: int, changes: int
) -> None:
    before = words(max(length, base_length) + 8, draw.getrandbits(16))
    chunk, base = changed(before[:length], changes, draw.getrandbits(16)), memoryview(before[:base_length])
    for known in (None, base):
        frame = compress(memoryview(chunk), known)
        if frame is not None:
            assert len(frame) < length
            assert decompress(memoryview(frame), length, known) == chunk


@pytest.mark.parametrize("length", [64 * KIB, 1024 * KIB, 4096 * KIB])
def test_delta_is_little_larger_than_the_changed_bytes(length: int) -> None:
    before = random.Random(3).randbytes(length)
    new = changed(before, 100)
    assert compress(memoryview(new)) is None
    frame = compress(memoryview(new), memoryview(before))
    assert frame is not None
    assert 800 < len(frame) < 3000


def test_plain_frame_also_decompresses_with_a_delta_base() -> None:
    chunk = words(64 * KIB)
    frame = compress(memoryview(chunk))
    assert frame is not None
    assert decompress(memoryview(frame), len(chunk), memoryview(words(64 * KIB, seed=5))) == chunk


@pytest.mark.parametrize("length", [64 * KIB, 1024 * KIB])
def test_weights_are_compressed_only_if_a_small_gain_will_do(length: int) -> None:
    fp32 = numpy.random.default_rng(0).normal(0, 0.02, length // 2).astype("<f4")
    bf16 = memoryview(fp32.view("<u2")[1::2].tobytes())
    assert compress(bf16) is not None
    assert compress(bf16, least_gain=1 / 3) is None
    assert compress(memoryview(changed(bytes(bf16), 100)), bf16, least_gain=1 / 3) is not None
    assert compress(memoryview(words(length)), least_gain=1 / 3) is not None


def test_sampling_skips_weights_that_compress_poorly(monkeypatch) -> None:
    fp32 = memoryview(numpy.random.default_rng(0).normal(0, 0.02, 256 * KIB).astype("<f4").tobytes())
    assert compress(fp32) is not None
    monkeypatch.setattr(chunks, "_prefix", lambda _: pytest.fail("all of the chunk is compressed"))
    assert compress(fp32, least_gain=1 / 3) is None


def test_what_hardly_shrinks_is_left_as_it_is() -> None:
    assert compress(memoryview(random.Random(0).randbytes(64 * KIB))) is None
    assert compress(memoryview(b"")) is None
    mixed = random.Random(0).randbytes(62 * KIB) + bytes(2 * KIB)
    assert compress(memoryview(mixed)) is None


def frame_without_size(chunk: bytes) -> bytes:
    compressor = zstd.ZstdCompressor()
    return compressor.compress(chunk) + compressor.flush()


BOMB = zstd.compress(bytes(2**28))
GOOD = zstd.compress(words(64 * KIB))


@pytest.mark.parametrize(
    ("frame", "complaint"),
    [
        (BOMB, "268435456 bytes.*65536"),
        (zstd.compress(words(64 * KIB - 1)), "frame of 65535 bytes"),
        (frame_without_size(words(64 * KIB)), "frame of None bytes"),
        (GOOD[:-10], "wrong length"),
        (GOOD + b"more", "wrong length"),
        (GOOD + GOOD, "wrong length"),
        (GOOD[:20] + bytes(20) + GOOD[40:], "cannot be decompressed"),
        (b"", "cannot be decompressed"),
        (random.Random(0).randbytes(100), "cannot be decompressed"),
    ],
)
def test_malformed_frame_is_refused(frame: bytes, complaint: str) -> None:
    with pytest.raises(PeerMisbehaved, match=complaint):
        decompress(memoryview(frame), 64 * KIB)


def test_a_frame_that_demands_a_large_window_is_refused() -> None:
    options = {zstd.CompressionParameter.window_log: 27, zstd.CompressionParameter.content_size_flag: 1}
    compressor = zstd.ZstdCompressor(options=options)
    compressor.set_pledged_input_size(2**27)
    frame = compressor.compress(bytes(2**27), compressor.FLUSH_FRAME)
    with pytest.raises(PeerMisbehaved, match="cannot be decompressed"):
        decompress(memoryview(frame), 2**27)


@given(st.randoms(use_true_random=False), st.integers(1, 30))
def test_damage_never_yields_more_than_the_chunk(draw: random.Random, changes: int) -> None:
    frame = bytearray(GOOD)
    for _ in range(changes):
        frame[draw.randrange(len(frame))] = draw.getrandbits(8)
    try:
        assert len(decompress(memoryview(frame), 64 * KIB)) == 64 * KIB
    except PeerMisbehaved:
        pass


def test_random_data_is_skipped_and_partly_empty_data_is_compressed(monkeypatch):
    from random import Random

    from ringgossip.content import chunks

    noise = Random(1).randbytes(2**20)
    assert len(compress(memoryview(noise[: 7 * 2**17] + bytes(2**17)))) < 0.9 * 2**20
    monkeypatch.setattr(chunks, "_prefix", None)  # fails if the whole chunk is tried
    assert compress(memoryview(noise)) is None


OPEN_PATCHES = """
import resource, sys
from ringgossip.content.chunks import decompress
before, frame = (memoryview(open(path, "rb").read()) for path in sys.argv[1:])
for count in (3, 20):
    faults = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    for _ in range(count):
        decompress(frame, len(before), memoryview(bytes(before)))
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - faults)
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="about the allocator of glibc")
def test_decoding_large_deltas_reuses_memory(tmp_path) -> None:
    before = random.Random(3).randbytes(1024 * KIB)
    (tmp_path / "before").write_bytes(before)
    (tmp_path / "frame").write_bytes(compress(memoryview(changed(before, 100)), memoryview(before)))
    command = [sys.executable, "-c", OPEN_PATCHES, tmp_path / "before", tmp_path / "frame"]
    assert int(subprocess.run(command, capture_output=True, check=True).stdout) < 1000, "page faults"
