"""Byte planes: round trips, the choice of the mode, and bounded cost for malformed bodies."""

import random
import subprocess
import sys
import tracemalloc

import pytest

from ringgossip.content import chunks, planes
from ringgossip.errors import PeerMisbehaved
from tests.helpers.floats import versions

LENGTH = 2**18


def encoded(chunk: bytes, base: bytes | None = None) -> bytes:
    """Return the encoded chunk, after checking the round trip."""
    older = None if base is None else memoryview(base)
    body = planes.encode(memoryview(chunk), older, len(chunk))
    assert body is not None
    assert planes.decode(memoryview(body), len(chunk), older) == chunk
    return body


@pytest.mark.parametrize("length", [4096, 4097, 10_002, 70_003])
@pytest.mark.parametrize("width", [2, 4])
def test_round_trip_with_a_base_of_any_length(length: int, width: int) -> None:
    old, new = versions(2 * length, width)
    for kept in (0, 1, length // 2):
        encoded(new[:length], old[:kept])
    for kept in (length - 1, length, 2 * length):
        assert planes.is_xor(encoded(new[:length], old[:kept]))


def test_format_is_stable() -> None:
    frame = chunks.zstd.compress(b"aebfcd")
    assert planes.decode(memoryview(b"RGP\x04" + frame), 6) == b"abcdef"
    assert planes.decode(memoryview(b"RGP\x02" + frame), 6) == b"afecbd"
    assert planes.decode(memoryview(b"RGP\x84" + frame), 6, memoryview(b" \0 ")) == b"AbCdef"


@pytest.mark.parametrize("width", [2, 4])
def test_offset_of_a_tensor_does_not_change_the_size(width: int) -> None:
    old, new = versions(LENGTH, width)
    first, delta = len(encoded(new)), len(encoded(new, old))
    assert delta < 0.6 * first < 0.6 * 0.85 * LENGTH
    for offset in (1, 2, 3):
        assert len(encoded(new[offset:])) == pytest.approx(first, rel=0.02)
        assert len(encoded(new[offset:], old[offset:])) == pytest.approx(delta, rel=0.02)


def test_base_at_another_offset_is_not_used() -> None:
    old, new = versions(LENGTH)
    assert encoded(new, bytes(8) + old) == encoded(new)


def test_body_is_always_below_the_limit() -> None:
    chunk = memoryview(versions(LENGTH)[0])
    assert planes.encode(chunk, None, len(encoded(bytes(chunk)))) is None
    noise = bytearray(random.Random(0).randbytes(LENGTH))
    for at in range(0, LENGTH, LENGTH // 16):
        noise[at : at + 512] = bytes(512)  # The sample sees only these.
    assert planes.encode(memoryview(noise), None, LENGTH / 2) is None


def test_malformed_bodies_are_refused() -> None:
    old, new = versions(8192)
    body, base = encoded(new, old), memoryview(old)
    modes = [b"RGP" + bytes([mode]) + body[4:] for mode in (0, 1, 3, 8, 128, 255)]
    for bad in (b"", body[:3], body[:4], body[:-1], body + b"\0", body + body[4:], *modes):
        with pytest.raises(PeerMisbehaved):
            planes.decode(memoryview(bad), len(new), base)
    with pytest.raises(PeerMisbehaved, match="no delta base"):
        planes.decode(memoryview(body), len(new))


def test_oversized_frame_is_refused_before_it_is_inflated() -> None:
    body = memoryview(b"RGP\x04" + chunks.zstd.compress(bytes(2**24)))
    tracemalloc.start()
    try:
        with pytest.raises(PeerMisbehaved, match="frame of 16777216 bytes"):
            planes.decode(body, 8192)
        assert tracemalloc.get_traced_memory()[1] < 2**20
    finally:
        tracemalloc.stop()


def test_numpy_is_not_needed() -> None:
    program = """
import sys
sys.modules["numpy"] = None
from ringgossip.content.planes import decode, encode
chunk = memoryview(bytes(range(256)) * 64)
assert decode(memoryview(encode(chunk, chunk, 9999)), len(chunk), chunk) == chunk
"""
    subprocess.run([sys.executable, "-c", program], check=True)
