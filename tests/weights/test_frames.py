"""Frames that are reversed or added, and the files that keep them."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ringgossip.weights import floats, frame_files, frames
from ringgossip.weights.floats import Layout, Mode
from ringgossip.weights.frame_files import FrameFiles

LENGTH = 64
ROOT, BASE = b"r" * 32, b"b" * 32


def frame_of(new, old, mode=Mode.FAST, layout=(2, 0), shift=0):
    return floats.pack(new, mode, Layout(*layout), old, shift)


def applied(frame, base):
    return bytes(floats.decode(memoryview(frame), len(base), lambda _: base))


@settings(max_examples=60, derandomize=True)
@given(
    st.lists(st.binary(min_size=LENGTH, max_size=LENGTH), min_size=2, max_size=5), st.sampled_from([1, 2, 4])
)
def test_sum_of_frames_leads_from_the_first_save_to_the_last_and_back(saves, width):
    modes = (Mode.FAST, Mode.UNDO)
    steps = [frame_of(saves[at + 1], saves[at], modes[at % 2], (width, 0)) for at in range(len(saves) - 1)]
    total = frames.combine(steps, LENGTH)
    assert applied(total, saves[0]) == saves[-1]
    assert applied(frames.reverse(total), saves[-1]) == saves[0]


@pytest.mark.parametrize(
    "other",
    [{"mode": Mode.SMALL}, {"mode": Mode.ALONE}, {"layout": (2, 1)}, {"layout": (4, 0)}, {"shift": 2}],
)
def test_frames_that_depend_on_the_base_or_differ_in_width_are_not_added(other):
    new, old = bytes(range(LENGTH)), bytes(LENGTH)
    assert frames.combine([frame_of(new, old), frame_of(new, old, **other)], LENGTH) is None


def test_frame_of_a_chunk_that_ends_inside_a_number_is_not_reversible():
    assert not frames.is_reversible(frame_of(b"abc", b"abd"), 3)


@pytest.fixture
def files(tmp_path):
    return FrameFiles(tmp_path / "frames")


FRAME = frame_of(bytes(range(LENGTH)), bytes(LENGTH))


def test_frame_is_found_by_its_chunk_and_base_unless_it_is_damaged(files, tmp_path):
    files.put(ROOT, 1, BASE, FRAME, is_verified=False)
    assert [files.get(ROOT, 1, BASE), files.get(ROOT, 0, BASE), files.get(ROOT, 1, ROOT)] == [
        FRAME,
        None,
        None,
    ]
    assert files.get(ROOT, 1, BASE, only_verified=True) is None
    [file] = (tmp_path / "frames").iterdir()
    file.write_bytes(FRAME[:-1] + b"?")
    assert files.get(ROOT, 1, BASE) is None


def test_no_frame_is_kept_without_room_or_across_a_start(files, tmp_path):
    assert files.put(ROOT, 0, BASE, FRAME, is_verified=True)
    files = FrameFiles(tmp_path / "frames")
    files.has_room = lambda _: False
    assert not files.put(ROOT, 0, BASE, FRAME, is_verified=True)
    assert not (tmp_path / "frames").exists()


@pytest.mark.parametrize(
    ("mode", "is_stored", "seconds"),
    [(Mode.FAST, True, 86400), (Mode.SMALL, True, 600), (Mode.FAST, False, 30)],
)
def test_frames_stay_for_as_long_as_they_may_be_needed(files, monkeypatch, mode, is_stored, seconds):
    monkeypatch.setattr(frame_files, "monotonic", lambda: 0)
    files.put(ROOT, 0, BASE, frame_of(bytes(range(LENGTH)), bytes(LENGTH), mode), is_verified=True)
    for now, is_kept in (seconds - 1, True), (seconds, False):
        monkeypatch.setattr(frame_files, "monotonic", lambda now=now: now)
        files.expire(lambda _: is_stored)
        assert bool(files) == is_kept
