"""The series in which a deleted name ends. Nodes keep the last deleted checkpoint of each series."""

import pytest

from ringgossip.checkpoints.rules.tombstones import Replaced, tombstone_attrs
from tests.helpers.artifacts import Origin, manifest_of


def series(deleted, successor):
    old, new = (Origin("a").record(manifest_of(1), name, "models") for name in (deleted, successor))
    return tombstone_attrs(old, Replaced.BY_OTHER_NAMES, [new]).series


@pytest.mark.parametrize("suffix", [".pt", "/"])
def test_checkpoints_with_unrelated_names_have_one_series_for_each_folder(suffix):
    first = series(f"hex/otter{suffix}", f"hex/heron{suffix}")
    assert first == series(f"hex/heron{suffix}", f"hex/lynx{suffix}")
    assert first != series(f"square/otter{suffix}", f"square/heron{suffix}")
