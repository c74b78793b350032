"""Other peers detect restarts, crashes and graceful leaves, and a busy peer exits on a signal."""

import signal
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from ringgossip.cli.demo.data import write_checkpoint
from tests.helpers.cluster import Cluster, Node, each, everywhere, free_port, probe_rounds
from tests.helpers.remains import read_index
from tests.helpers.waiting import TIMEOUT, until


@pytest.fixture(scope="module")
def nodes(shared_cluster: Cluster) -> Iterator[list[Node]]:
    yield shared_cluster.start(5)


@pytest.fixture(autouse=True)
def everybody_is_back(nodes: list[Node], shared_cluster: Cluster) -> None:
    for node in nodes:
        if not node.alive:
            node.start(wait=False)
    for node in nodes:
        node.ready()
    shared_cluster.meet(*nodes)


def told(nodes: list[Node], kind: str, name: str) -> list[int]:
    """Return how many events of this kind about `name` each node has emitted."""
    return [len(node.events(kind, name=name)) for node in nodes]


def has_heard(kind: str, fields: dict[str, str], node: Node) -> bool:
    return bool(node.events(kind, **fields))


def test_a_restart_at_another_port_is_seen(nodes: list[Node], shared_cluster: Cluster) -> None:
    *others, moved = nodes
    for start in range(3):
        moved.kill()
        address = f"{shared_cluster.host}:{free_port(shared_cluster.host)}"
        moved.start(listen=address)
        heard = partial(has_heard, "PeerRestarted", {"name": moved.name, "address": address})
        each(others, heard, f"to hear of restart {start}")
        for node in others:
            [member] = [member for member in node.client.members() if member["name"] == moved.name]
            assert member["state"] == "alive"
            assert member["addresses"][0] == address
            assert len(node.client.members()) == len(nodes)
    # A slow restart may be taken for a death, but nothing after it may.
    lost = told(others, "PeerLost", moved.name)
    probe_rounds(others, 4)
    assert told(others, "PeerLost", moved.name) == lost


def test_replication_continues_after_an_address_change(
    nodes: list[Node], shared_cluster: Cluster, tmp_path: Path
) -> None:
    moved = nodes[3]
    moved.kill()
    moved.start(listen=f"{shared_cluster.host}:{free_port(shared_cluster.host)}")
    write_checkpoint(tmp_path / "after-the-move.pth", 2**20)
    receipt = nodes[0].client.publish("models", tmp_path / "after-the-move.pth", copies=4, timeout=TIMEOUT)
    assert receipt.fulfilled, receipt
    write_checkpoint(tmp_path / "from-the-new-place.pth", 2**20)
    receipt = moved.client.publish("models", tmp_path / "from-the-new-place.pth", copies=4, timeout=TIMEOUT)
    assert receipt.fulfilled, receipt


def test_graceful_leave_raises_no_suspicion(nodes: list[Node]) -> None:
    *others, leaving = nodes
    before = [told(others, kind, leaving.name) for kind in ("PeerLost", "PeerSuspected")]
    leaving.stop()
    each(others, lambda node: node.states()[leaving.name] == "left", "to hear the goodbye")
    assert all(node.event("PeerLeft", name=leaving.name) for node in others)
    # Long enough for a failed probe to raise a suspicion.
    probe_rounds(others, 3)
    assert [told(others, kind, leaving.name) for kind in ("PeerLost", "PeerSuspected")] == before


def test_a_crash_is_noticed_and_a_return_heals_it(nodes: list[Node]) -> None:
    *others, crashed = nodes
    crashed.kill()
    each(others, lambda node: node.states()[crashed.name] == "dead", "to notice the crash")
    crashed.start()
    each(others, lambda node: node.states()[crashed.name] == "alive", "to see the return")


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_signal_stops_a_peer_in_mid_transfer(
    nodes: list[Node], tmp_path: Path, number: signal.Signals
) -> None:
    leaving = nodes[2]
    leaving.kill()
    leaving.start(bandwidth={"receive_bytes_per_second": 100_000})  # four minutes for the file
    write_checkpoint(tmp_path / f"big-{number.name}.pth", 24 * 2**20)
    artifact = nodes[0].client.publish("models", tmp_path / f"big-{number.name}.pth").artifact
    until(lambda: any(transfer["done"] for transfer in leaving.client.transfers()), "the transfer to begin")
    leaving.stop(number)
    assert artifact.text not in read_index(leaving.data).held
    leaving.start(bandwidth={})
    everywhere([leaving], artifact)
