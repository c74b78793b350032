"""`disk: {size_bytes}`, and quotas."""

import os

import pytest

from ringgossip._base import disks, volumes
from ringgossip._base.disks import Usage
from ringgossip._base.volumes import Volume

MIB = 2**20
POOL = Usage(10**15, 10**14, 9 * 10**14)


@pytest.fixture
def data(tmp_path, monkeypatch):
    """A folder with 1 MiB, while the clock stands still."""
    monkeypatch.setattr(volumes, "monotonic", lambda: 0.0)
    (tmp_path / "data").mkdir()
    (tmp_path / "data/file").write_bytes(os.urandom(MIB))
    return tmp_path / "data"


def test_links_and_nested_folders_count_once(data):
    (data / "inner").mkdir()
    (data / "inner/again").hardlink_to(data / "file")
    (data / "inner/link").symlink_to("../file")
    assert Volume([data, data / "inner"], 10 * MIB).limit(data, POOL) == (10 * MIB, MIB, 9 * MIB)


def test_disk_with_less_room_is_believed(data):
    assert Volume([data], 10 * MIB).limit(data, POOL._replace(free=5)).free == 5


def test_folder_of_another_peer_is_not_limited(data):
    assert Volume([data], 10 * MIB).limit(data.parent, POOL) == POOL


def test_large_write_of_our_own_is_measured_at_once(data):
    volume = Volume([data], 10 * MIB)
    volume.limit(data, POOL)
    (data / "more").write_bytes(os.urandom(MIB))
    assert volume.limit(data, POOL).used == MIB
    disks.note_change(100 * MIB)
    assert volume.limit(data, POOL).used == 2 * MIB


def test_exceeded_quota_is_a_full_disk_for_a_while(data, monkeypatch):
    volume = Volume([data], None)
    assert volume.limit(data, POOL) == POOL
    volume.quota_exceeded()
    assert volume.limit(data, POOL) == (MIB, MIB, 0)
    monkeypatch.setattr(volumes, "monotonic", lambda: volumes.QUOTA_SECONDS)
    assert volume.limit(data, POOL) == POOL
