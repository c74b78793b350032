"""Shared fixtures for the storage tests."""

from collections.abc import Iterator

import pytest

from ringgossip.storage.snapshots.helper import SnapshotHelper


@pytest.fixture(scope="module")
def helper() -> Iterator[SnapshotHelper]:
    with SnapshotHelper() as one:
        yield one
