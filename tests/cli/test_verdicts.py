"""The verdict of `ringgossip status` on real peers says what is wrong and what to do."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from peers import PeerProcess, make_cluster, write_config
from waiting import until

from ringgossip.client import Client
from ringgossip.identity.authority import enroll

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


def verdict(client: Client, words: str) -> dict[str, Any]:
    """Wait until the verdict has these words and return the whole status."""
    status: dict[str, Any] = {}

    def says_so() -> bool:
        status.update(client.status())
        return words in status["verdict"]

    until(says_so)
    return status


def test_unreachable_seeds_are_reported(start: Start) -> None:
    peer = start("alice", seeds=["127.0.0.1:9"], interval_seconds=0.5)
    status = verdict(peer.client, "alone: the seed does not answer; check that it runs")
    assert (status["status"], status["healthy"]) == ("degraded", True)


def test_disk_below_its_floor_is_reported(start: Start) -> None:
    peer = start("alice", disk={"floor_bytes": 2**60})
    status = verdict(peer.client, "the disk is too full to receive")
    assert "free space, or change `disk:` in node.yaml" in status["verdict"]
    assert status["status"] == "degraded"


def test_expiring_certificate_is_reported_with_renewal_advice(start: Start, tmp_path: Path) -> None:
    enroll(tmp_path / "authority", "alice", tmp_path / "alice", validity=8 * 86400)
    peer = start("alice")
    status = verdict(peer.client, "the certificate of alice expires in 8 days; run `ringgossip enroll DIR")
    assert status["status"] == "degraded"
    [line] = until(lambda: peer.err.read_text().splitlines())
    assert "the certificate of alice expires in 8 days" in line
