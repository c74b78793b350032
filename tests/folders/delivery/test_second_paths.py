"""The names of second paths."""

from types import SimpleNamespace

import pytest

from ringgossip.folders.delivery.replaced import first_path, second_path

RECORD = SimpleNamespace(store=bytes.fromhex("3fa9c2d41b070000"))


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("b/selfplay.db", "b/selfplay.earlier-3fa9c2d4.db"),
        ("v1.2/games.jsonl.1", "v1.2/games.earlier-3fa9c2d4.jsonl.1"),
        ("games", "games.earlier-3fa9c2d4"),
        (".hidden.db", ".hidden.earlier-3fa9c2d4.db"),
        ("a.earlier-00000000.db", "a.earlier-3fa9c2d4.earlier-00000000.db"),
    ],
)
def test_second_path_keeps_the_folder_and_the_suffixes(first, second):
    assert second_path(first, RECORD) == second
    assert first_path(second) == first


@pytest.mark.parametrize("path", ["selfplay.db", "a.earlier-3fa9c2d4/b.db", "a.earlier-run.db"])
def test_other_paths_are_no_second_ones(path):
    assert first_path(path) is None
