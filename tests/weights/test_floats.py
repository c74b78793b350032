"""The codec for floats: round trips, its choices, and bounded cost for malformed frames."""

import random
import subprocess
import sys
import tracemalloc
from contextlib import suppress

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ringgossip.content import chunks
from ringgossip.errors import PeerMisbehaved
from ringgossip.weights import floats
from ringgossip.weights.floats import Layout, Mode
from tests.helpers.floats import around, mode_of, versions

LENGTH = 2**17
FORMS = st.sampled_from(
    [(Mode.ALONE, Layout(1, 0)), (Mode.FAST, Layout(1, 0))]
    + [(mode, Layout(width, skip)) for mode in Mode for width in (2, 4) for skip in range(width)]
)


def encoded(chunk: bytes, older: floats.Older | None = None, small_above: float = 1.0) -> bytes:
    """Return the frame of a chunk, after checking the round trip."""
    result = floats.encode(memoryview(chunk), older, small_above)
    assert result is not None
    assert bytes(floats.decode(memoryview(result.frame), len(chunk), older)) == chunk
    return result.frame


@st.composite
def pairs(draw: st.DrawFn) -> tuple[bytes, bytes]:
    """Any bytes, and the same with none, some or most of them changed."""
    pattern = draw(st.binary(min_size=1, max_size=40))
    length = draw(st.integers(4, 100) | st.integers(30_000, 70_000))
    noise = random.Random(draw(st.integers(0, 99)))
    old = draw(st.sampled_from([(pattern * length)[:length], noise.randbytes(length)]))
    new = bytearray(old)
    start = draw(st.integers(0, length))
    changed = range(start, length, draw(st.sampled_from([1, 3, 7, 301, 66_000])))
    new[start :: changed.step] = noise.randbytes(len(changed))
    return old, bytes(new)


@given(pairs(), FORMS)
@settings(max_examples=150)
def test_any_bytes_survive_in_every_form(pair: tuple[bytes, bytes], form: tuple[Mode, Layout]) -> None:
    old, new = pair
    frame = floats.pack(new, *form, old)
    assert bytes(floats.decode(memoryview(frame), len(new), around(old, len(old)))) == new


@given(pairs(), FORMS, st.data())
@settings(max_examples=150)
def test_damaged_planes_are_refused_or_give_a_whole_chunk(pair, form, data: st.DataObject) -> None:
    old, new = pair
    frame = floats.pack(new, *form, old)
    head = frame[: frame.index(bytes.fromhex("28b52ffd"), 14)]
    planes = bytearray(chunks.zstd.decompress(frame[len(head) :]))
    at = data.draw(st.integers(0, min(12, len(planes))) | st.integers(0, len(planes)))
    planes[at : at + data.draw(st.integers(0, 4))] = data.draw(st.binary(max_size=4))
    with suppress(PeerMisbehaved):
        damaged = memoryview(head + chunks.zstd.compress(planes))
        assert len(floats.decode(damaged, len(new), around(old, len(old)))) == len(new)


@pytest.mark.parametrize("length", [4096, 4097, 10_002, 70_003])
@pytest.mark.parametrize("width", [2, 4])
def test_round_trip_with_a_base_of_any_length(length: int, width: int) -> None:
    old, new = versions(2 * length, width)
    for kept in (0, 1, length // 2):
        encoded(new[:length], around(old[:kept], length))
    for kept in (length - 1, length, 2 * length):
        assert mode_of(encoded(new[:length], around(old[:kept], 2 * length))) is Mode.FAST


def test_stored_frames_stay_readable() -> None:
    def decoded(mode: int, planes: str, old: bytes) -> bytes:
        frame = b"RGF" + bytes([mode, 2, 1]) + bytes(8) + b"<" + chunks.zstd.compress(bytes.fromhex(planes))
        return bytes(floats.decode(memoryview(frame), len(old), around(old, len(old))))

    assert decoded(0, "02 0204 0002", bytes(5)) == b"<\x01\x00\x02\x01"
    assert decoded(1, "ffffffff 01 0201", b"-b0b0") == b"<c0a0"
    assert decoded(1, "02000000 01 0001 01 0201", b"-b0b0b0") == b"<c0b0a0"
    assert decoded(2, "01000000 00 01 02", b"-b1b0b2") == b"<b1c0b2"
    # Two groups, which begin with the numbers whose exponent is lower.
    two_groups = b"-" + b"b1" * 4096 + b"b0" * 4096
    changed = b"<" + b"a1" + b"b1" * 4095 + b"c0" + b"b0" * 4095
    assert decoded(2, "01000000 00 01 02 01000000 00 01 01", two_groups) == changed


@pytest.mark.parametrize("width", [2, 4])
def test_offset_of_a_tensor_does_not_change_the_size(width: int) -> None:
    old, new = versions(LENGTH, width)
    first = len(encoded(new))
    delta = len(encoded(new, around(old, LENGTH)))
    assert delta < 0.6 * first < 0.6 * 0.85 * LENGTH
    for offset in (1, 2, 3):
        assert len(encoded(new[offset:])) == pytest.approx(first, rel=0.02)
        assert len(encoded(new[offset:], around(old[offset:], LENGTH))) == pytest.approx(delta, rel=0.03)


@pytest.mark.parametrize("shift", [-LENGTH + 4, -192, -1, 3, 64, LENGTH // 2])
@pytest.mark.parametrize("width", [2, 4])
def test_shifted_numbers_cost_no_more(width: int, shift: int) -> None:
    old, new = versions(3 * LENGTH, width)
    older = around(old, LENGTH, index=1)
    unmoved = encoded(new[LENGTH : 2 * LENGTH], older)
    assert len(encoded(new[LENGTH + shift :][:LENGTH], older)) < 1.15 * len(unmoved)


def test_other_neighbour_is_not_taken_for_a_lie() -> None:
    old, new = versions(2 * LENGTH)
    frame = encoded(new[64:][:LENGTH], around(old, LENGTH))
    with pytest.raises(floats.OtherBase):
        floats.decode(memoryview(frame), LENGTH, around(old[:LENGTH] + new[LENGTH:], LENGTH))


def test_unrelated_base_is_not_used_and_rarely_searched() -> None:
    weights, _ = versions(2 * LENGTH, 2)
    search = floats.ShiftSearch()
    searched = []

    def older(distance: int) -> bytes:
        searched.append(distance == 1)
        return b"" if distance else weights[LENGTH:]

    for _ in range(40):
        assert mode_of(floats.encode(memoryview(weights[:LENGTH]), older, 1.0, search).frame) is Mode.ALONE
    assert 0 < sum(searched) < 8


def test_small_mode_is_used_only_above_its_share() -> None:
    old, new = versions(4 * LENGTH, 2, step=1e-4)
    older = around(old, len(old))
    fast = encoded(new, older)
    share = len(fast) / len(new)
    assert encoded(new, older, small_above=1.5 * share) == fast
    assert len(encoded(new, older, small_above=share / 1.5)) < 0.9 * len(fast)


def test_quantised_weights_are_subtracted_bytewise() -> None:
    draw = random.Random(0)
    old = draw.randbytes(LENGTH)
    new = bytes((byte + (noise < 50)) % 256 for byte, noise in zip(old, draw.randbytes(LENGTH), strict=True))
    assert len(encoded(new, around(old, LENGTH))) < LENGTH / 8


def test_malformed_frames_are_refused() -> None:
    old, new = versions(8192)
    older = around(old, len(old))
    frame = encoded(new, older)
    heads = [b"RGF" + bytes(fields) + frame[6:] for fields in ((4, 4, 0), (1, 3, 0), (1, 4, 4), (2, 1, 0))]
    for bad in (b"", frame[:3], frame[:14], frame[:-1], frame + b"\0", frame + frame[14:], *heads):
        with pytest.raises(PeerMisbehaved):
            floats.decode(memoryview(bad), len(new), older)
    with pytest.raises(PeerMisbehaved, match="no delta base"):
        floats.decode(memoryview(frame), len(new), None)


def test_oversized_frame_is_refused_before_it_is_inflated() -> None:
    frame = memoryview(b"RGF\0\4" + bytes(9) + chunks.zstd.compress(bytes(2**24)))
    tracemalloc.start()
    try:
        with pytest.raises(PeerMisbehaved, match="wrong length"):
            floats.decode(frame, 8192, None)
        assert tracemalloc.get_traced_memory()[1] < 2**20
    finally:
        tracemalloc.stop()


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="it counts threads in /proc")
def test_numpy_is_loaded_for_numbers_only_and_starts_no_threads() -> None:
    program = """
import os, random, struct, subprocess, sys
os.environ.pop("OPENBLAS_NUM_THREADS", None)
os.environ.pop("OMP_NUM_THREADS", None)
import ringgossip.node.opening
from ringgossip.weights.floats import encode
for other in random.randbytes(2**16), b"".join(b"line %d\\n" % line for line in range(9999)):
    assert encode(memoryview(other), None) is None
assert "numpy" not in sys.modules
assert encode(memoryview(struct.pack("<9999f", *(random.gauss(0, 1) for _ in range(9999)))), None)
assert len(os.listdir("/proc/self/task")) == 1
assert b"OPENBLAS_NUM_THREADS" not in subprocess.check_output(["env"])
"""
    subprocess.run([sys.executable, "-c", program], check=True)
