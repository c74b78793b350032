"""Only a disk that ignores case refuses names that differ in nothing else."""

import os
from pathlib import Path

import pytest

from ringgossip.content.folders import Entry, Listing
from ringgossip.storage.files import letter_case


@pytest.mark.linux
@pytest.mark.parametrize(
    ("entries", "collide"),
    [
        ([Entry("a.png"), Entry("A.png")], True),
        ([Entry("A", target="b"), Entry("a/x")], True),
        ([Entry("A/x"), Entry("a/y")], False),
    ],
)
def test_folder_with_twins_is_refused_only_where_case_is_ignored(tmp_path, monkeypatch, entries, collide):
    listing = Listing(entries, 4096)
    letter_case.require_distinct_entries(tmp_path, listing)
    assert not list(tmp_path.iterdir())
    monkeypatch.setattr(letter_case, "ignores_case", lambda folder: True)
    if collide:
        with pytest.raises(OSError, match="one file on this disk"):
            letter_case.require_distinct_entries(tmp_path, listing)
    else:
        letter_case.require_distinct_entries(tmp_path, listing)


def test_path_that_leads_to_another_spelling_is_recognised(tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "a.png").touch()
    monkeypatch.setattr(os.path, "lexists", lambda path: path.with_name(path.name.lower()).exists())
    found = [
        letter_case.is_spelled_differently(tmp_path, tmp_path / name) for name in ("a.png", "A.png", "b")
    ]
    assert found == [False, True, False]
