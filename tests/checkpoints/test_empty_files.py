"""Which empty files a mirror takes for the remains of a killed save."""

from contextlib import nullcontext

import pytest

from ringgossip.checkpoints.truncated_models import TruncatedSave, check_save
from ringgossip.folders.publishing.save_checks import Expectation
from tests.helpers.artifacts import Origin, manifest_of


@pytest.mark.parametrize(
    ("name", "size_before", "was_empty_before", "is_truncated"),
    [
        ("failed.txt", 5000, False, True),
        ("failed.txt", 5000, True, False),
        ("failed.tsv", 5000, True, False),
        ("failed", 50, True, False),
        ("weights", 5000, True, True),
        ("latest.txt", 50, True, True),
    ],
)
def test_only_a_report_that_was_empty_before_may_be_empty(
    tmp_path, name, size_before, was_empty_before, is_truncated
):
    (tmp_path / name).touch()
    before = Origin().record(manifest_of(1, size=size_before), name, "models")
    with pytest.raises(TruncatedSave) if is_truncated else nullcontext():
        check_save(tmp_path / name, Expectation(name, before, True, was_empty_before=was_empty_before))
