"""Comparing the files of two checkpoints."""

from itertools import product

import pytest

from ringgossip.content.parts import lacks_parts, parts_of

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


def test_results_are_no_parts_but_make_no_checkpoint_either():
    results = {"eval_results.json": True, "samples/0.png": True}
    assert not lacks_parts(parts_of(FULL), of=parts_of(FULL | results))
    assert lacks_parts(parts_of(results), of=parts_of(FULL))
