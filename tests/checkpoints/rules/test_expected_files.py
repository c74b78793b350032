"""What a mirror learns from the shapes of its saves."""

import pytest

from ringgossip.checkpoints.rules.mirror.expected_files import ExpectedFiles, last_part, shape_of

FULL = "step-1/rank0 step-1/rank1 latest"
THIN = "step-2/rank0"


def taught(*saves: str) -> ExpectedFiles:
    usual = ExpectedFiles()
    for save in saves:
        usual.learn(shape_of(save.split()))
    return usual


@pytest.mark.parametrize(
    ("saves", "current", "doubt"),
    [
        ([], FULL, 1),
        ([FULL], "step-7/rank0 step-7/rank1 latest", 0),
        ([FULL], "step-7/rank0 latest", 1),
        ([FULL] * 5, THIN, 5),
        ([FULL] * 20, THIN, 12),
        ([FULL], f"{FULL} best", 1),
        ([FULL, "other"], "other", 0),
        ([FULL, FULL, THIN], THIN, 3),
        ([FULL, FULL, THIN, THIN], THIN, 0),
    ],
)
def test_doubt_counts_the_saves_that_had_more(saves, current, doubt):
    assert taught(*saves).doubt(shape_of(current.split())) == doubt


def test_occasional_file_is_not_usual_but_has_usual_partners():
    usual = taught("last", "last best", "last", "last best")
    assert usual.expected_with(["last"]) == shape_of(["last"])
    assert usual.expected_with(["best"]) == shape_of(["last", "best"])


@pytest.mark.parametrize(
    ("written", "part"),
    [
        ("a1 b1 c", ""),
        ("a1 b1 c a2", "a2"),
        ("a1 b1 a2 b2", "a2 b2"),  # The next save has overwritten `c`.
        ("a1 notes b1", "a1 b1"),
        ("", ""),
    ],
)
def test_last_part_is_what_follows_the_last_whole_save(written: str, part: str) -> None:
    files = {name: shape_of([name]) for name in written.split()}
    assert last_part(files, shape_of(["a0", "b0", "c"])) == set(part.split())
