"""The rule that suits a disk, and the reserve of inodes."""

import os

import pytest

from ringgossip._base.disk_use import DiskUse, Inodes
from ringgossip.config.settings import DiskRules
from ringgossip.protocol.policy.keep_advice import keep_line, room_for_replicas
from ringgossip.protocol.policy.receiving_rules import disk_stops
from ringgossip.storage.files.disk import inodes_of

GB = 10**9


@pytest.mark.parametrize(
    ("size", "other", "games", "limit"),
    [(300, 30, 0, "50 GB"), (300, 30, 265, "50 GB"), (8000, 100, 0, "2.5 TB"), (300, 200, 50, "")],
)
def test_limit_is_a_third_of_the_room_however_full_of_games_the_disk_is(size, other, games, limit):
    disk = DiskUse((other + games) * GB, (size - other - games) * GB)
    line = keep_line("games", room_for_replicas(disk, DiskRules(), games * GB))
    assert line == (limit and f"keep: [{{kind: games, bytes: {limit}}}]")


@pytest.mark.parametrize(
    ("free", "was_stopped", "stops"),
    [(49, False, True), (51, False, False), (99, True, True), (101, True, False)],
)
def test_receiving_stops_at_the_reserve_of_inodes(free, was_stopped, stops):
    disk = DiskUse(GB, 1000 * GB, inodes=Inodes(1_000_000, 1000 * free)).without(10).grown(10)
    assert disk_stops(was_stopped, disk, DiskRules()) == stops


@pytest.mark.parametrize(("total", "free"), [(0, 0), (999, 10**6), (5000, -1)])
def test_incredible_counts_of_inodes_are_ignored(total, free, monkeypatch, tmp_path):
    monkeypatch.setattr(
        os, "statvfs", lambda _: os.statvfs_result((1, 1, 9, 9, 9, total, free, free, 0, 255))
    )
    assert inodes_of(tmp_path) is None
