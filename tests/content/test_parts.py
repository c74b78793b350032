"""Comparing the files of two checkpoints."""

from itertools import product

import pytest

from ringgossip.content.parts import lacks_parts, parts_of, without_notes

FULL = {"rank-0.pt": True, "rank-1.pt": True, "state.json": True, "DONE": False}


@pytest.mark.parametrize(
    ("files", "lacks"),
    [
        (FULL | {"eval.json": True, "DONE": True}, False),
        ({"rank-7.pt": True, "rank-8.pt": True, "state.json": True, "DONE": False}, False),
        ({"rank-0.pt": True, "state.json": True, "DONE": False}, True),
        (FULL | {"rank-1.pt": False}, True),
        (FULL | {"rank-2.pt": True}, False),
        ({"rank-0.pt": True, "state.json": True}, True),
        (FULL | {"state.json": False}, True),
    ],
)
def test_save_needs_each_file_and_its_data_but_not_its_numbers(files, lacks):
    assert lacks_parts(parts_of(files), of=parts_of(FULL)) == lacks


def test_parts_that_do_not_fit_a_record_are_not_missing():
    many = parts_of(FULL | {"".join(name): True for name in product("uvwxyz", repeat=3)})
    assert len(many) < 100
    assert not lacks_parts(many, of=parts_of(FULL)) and lacks_parts(parts_of(FULL), of=many)


SECOND = 10**9


@pytest.mark.parametrize(
    ("times", "last_file", "notes"),
    [
        ({"w.pt": 0, "anything.json": 1}, "", []),
        ({"w.pt": 0, "anything.json": 6 * SECOND}, "", ["anything.json"]),
        ({"w.pt": 0, "config.json": 9 * SECOND, "o.pt": 20 * SECOND}, "", []),
        ({"w.pt": 0, "state.json": 9 * SECOND, "a.csv": 9 * SECOND + 1}, "state.json", ["a.csv"]),
        ({"state.json": 0, "config.json": 1, "rank-1.pt": 2}, "state.json", []),
        ({"w.pt": 0, "samples/0.png": 0}, "", ["samples/0.png"]),
        ({"a.json": 0, "b.json": 9 * SECOND}, "", []),
    ],
)
def test_text_that_is_added_after_a_save_is_a_note_whatever_its_name(times, last_file, notes):
    assert sorted(times.keys() - without_notes(times, last_file)) == notes
