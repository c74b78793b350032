"""A peer runs with whatever its host reports, and says at its stop whether the host will return."""

import os

import pytest

from ringgossip.config.settings import Termination
from ringgossip.node.opening import open_runtime_peer
from ringgossip.protocol.membership.node_metadata import DRAINED
from tests.helpers.peer_configs import config as config

pytestmark = pytest.mark.trio


@pytest.mark.linux
@pytest.mark.parametrize(
    ("total", "free", "has_room"),
    [
        (2**43, 2**43, True),
        (2**62, 2**61, True),
        (-1, -1, True),
        (10, 2**20, True),
        (2**20, -5, False),
        (0, 0, False),
    ],
)
async def test_peer_starts_with_any_count_of_blocks(config, monkeypatch, total, free, has_room) -> None:
    figures = os.statvfs_result((2**20, 2**20, total, free, free, 0, 0, 0, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda path: figures)
    async with open_runtime_peer(config("alice")) as peer:
        assert bool(peer.members()[0].facts.disk_free) == has_room
        assert peer.status()["healthy"] or not has_room


@pytest.mark.parametrize("key", ["drain_seconds", "ephemeral", "termination"])
async def test_drain_time_alone_makes_no_stop_a_farewell(config, tmp_path, key) -> None:
    values = {"drain_seconds": 45, "ephemeral": True, "termination": Termination(file=tmp_path / "going")}
    async with open_runtime_peer(config("alice", **{key: values[key]})) as peer:
        await peer.hand_over()
        assert (DRAINED in peer.members()[0].facts.abilities) == (key != "drain_seconds")
