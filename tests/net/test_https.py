"""Peers link through the HTTPS port when the peer port is unreachable."""

import os
from pathlib import Path

import pytest

from ringgossip.config import PeerConfig
from ringgossip.config.settings import Forward
from ringgossip.identity import Address
from ringgossip.node.opening import open_runtime_peer
from ringgossip.node.peer import Peer
from ringgossip.protocol.membership.node_metadata import https_port, our_abilities
from tests.helpers.peers import CLUSTER
from tests.helpers.recording import open_node
from tests.helpers.waiting import until_async

pytestmark = pytest.mark.trio

ANY = Address("127.0.0.1", 0)
ALONE = Forward(enabled=False)  # otherwise carol would relay between the two


async def test_node_metadata_carries_the_https_port() -> None:
    assert https_port(our_abilities(https=8770)) == 8770
    assert https_port(our_abilities()) is None
    assert [https_port([f"https:{said}"]) for said in ("", "0", "65536", "-1", "x", "٣")] == [None] * 6


@pytest.fixture
def config(nodes, tmp_path: Path):
    def make(name: str, *seeds: Address, **more: object) -> PeerConfig:
        return PeerConfig(
            cluster=CLUSTER,
            node=name,
            data=tmp_path / name,
            credentials=getattr(nodes, name),
            listen=ANY,
            seeds=seeds,
            **more,  # type: ignore[arg-type]
        )

    return make


def port_of(peer: Peer) -> Address:
    return Address.parse(peer.status()["https"])


async def test_a_seed_may_be_an_https_port_and_data_flows_through_it(config, tmp_path: Path) -> None:
    closed = (Address("127.77.0.1", 9),)
    async with (
        open_runtime_peer(config("bob", chunks=ANY, advertise=closed)) as bob,
        open_runtime_peer(config("alice", port_of(bob), advertise=closed)) as alice,
    ):
        file = tmp_path / "model.pth"
        file.write_bytes(os.urandom(5 << 20))
        receipt = await alice.publish("models", file, copies=1, timeout=60)
        assert receipt.holders == ("bob",)
        assert bob.status()["counters"]["strangers_refused"] == 0


async def test_https_port_is_the_next_route_when_the_peer_port_is_closed(config) -> None:
    # Their advertised peer ports are closed; they learn of each other through carol.
    closed = (Address("127.0.0.1", 9),)
    async with (
        open_runtime_peer(config("carol", forward=ALONE)) as carol,
        open_runtime_peer(config("bob", carol.address, chunks=ANY, advertise=closed)) as bob,
        open_runtime_peer(config("alice", carol.address, advertise=closed)) as alice,
    ):
        await until_async(lambda: "bob" in [link["peer"] for link in alice.status()["links"]])
        [link] = [link for link in alice.status()["links"] if link["peer"] == "bob"]
        assert (link["route"], link["failed"]) == ("https", {"direct": "connection refused"})
        assert bob.status()["counters"]["strangers_refused"] == 0


async def test_next_route_is_tried_when_another_cluster_has_the_peer_port(config, nodes) -> None:
    async with open_node(nodes.mallory) as other:
        there = (other.address,)
        async with (
            open_runtime_peer(config("carol", forward=ALONE)) as carol,
            open_runtime_peer(config("bob", carol.address, chunks=ANY, advertise=there)),
            open_runtime_peer(config("alice", carol.address, advertise=there)) as alice,
        ):
            await until_async(lambda: "bob" in [link["peer"] for link in alice.status()["links"]])
            [link] = [link for link in alice.status()["links"] if link["peer"] == "bob"]
            assert link["route"] == "https" and "another cluster" in link["failed"]["direct"]
