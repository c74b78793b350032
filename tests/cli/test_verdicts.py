"""The verdict of `ringgossip status` on real peers says what is wrong and what to do."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from ringgossip.client import Client
from ringgossip.identity.authority import enroll
from tests.helpers.peers import PeerProcess, make_cluster, write_config
from tests.helpers.waiting import until

Start = Callable[..., PeerProcess]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    make_cluster(tmp_path, "alice", "bob")
    running: list[PeerProcess] = []

    def begin(name: str, **more: Any) -> PeerProcess:
        peer = PeerProcess(write_config(tmp_path, name, **more))
        running.append(peer)
        return peer.ready()

    yield begin
    for peer in running:
        peer.kill()


def degraded_by(client: Client, code: str) -> dict[str, str]:
    """Wait until the peer's worst problem has this code, and return that problem."""
    until(lambda: [one["code"] for one in client.status()["problems"][:1]] == [code], code)
    status = client.status()
    assert (status["status"], status["healthy"]) == ("degraded", True)
    assert status["problems"][0]["remedy"] in status["verdict"]
    return status["problems"][0]


def test_unreachable_seeds_are_reported(start: Start) -> None:
    peer = start("alice", seeds=["127.0.0.1:9"], interval_seconds=0.5)
    alone = degraded_by(peer.client, "alone")
    assert "seed" in alone["text"]
    assert "TCP" in alone["remedy"] and "UDP" not in alone["remedy"]  # as in the README


def test_disk_below_its_floor_is_reported(start: Start) -> None:
    peer = start("alice", disk={"floor_bytes": 2**60})
    assert "`disk:`" in degraded_by(peer.client, "disk_limit")["remedy"]


def test_expiring_certificate_is_reported_with_renewal_advice(start: Start, tmp_path: Path) -> None:
    enroll(tmp_path / "authority", "alice", tmp_path / "alice", validity=8 * 86400)
    peer = start("alice")
    found = degraded_by(peer.client, "certificate_expires")
    assert "8 days" in found["text"] and "ringgossip enroll" in found["remedy"]
    [line] = until(lambda: peer.err.read_text().splitlines())
    assert found["text"] in line
