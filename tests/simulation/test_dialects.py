"""Simulated peers of other releases, and packets that fail to decrypt."""

from typing import Any

import pytest

from ringgossip.simulation.net.links import DIALECTS
from ringgossip.simulation.net.network import Constant, Weather
from ringgossip.simulation.node import Node
from ringgossip.simulation.specs import PeerSpec
from ringgossip.simulation.world import World
from ringgossip.wire.codec import decode, encode
from ringgossip.wire.messages import HaveMore, Message


def opened(monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, str, type[Message]]]:
    """Return a list that collects (receiver, sender, message type) for every decoded message."""
    heard: list[tuple[str, str, type[Message]]] = []
    open_ = Node._open

    def note(node: Node, carried: Any, sender: Any) -> Message | None:
        message = open_(node, carried, sender)
        if message is not None:
            by = next(other.name for other in NODES if other.certificate.peer_id == sender)
            heard.append((node.name, by, type(message)))
        return message

    monkeypatch.setattr(Node, "_open", note)
    return heard


NODES: list[Node] = []


def told(specs: list[PeerSpec], weather: Weather | None = None) -> World:
    world = World(specs, seed=1, weather=weather or Weather(latency=Constant(0.01)), carrier="pieces")
    NODES[:] = world.nodes
    for index in range(len(specs)):
        world.limit(index, up=2e6, down=None)
    world.start()
    world.run(3.0)
    return world


def test_older_release_converges_without_newer_messages(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    heard = opened(monkeypatch)
    specs = [PeerSpec(f"peer-{i}", version="older" if i == 1 else "current") for i in range(4)]
    world = told(specs)
    world.publish(0, "models", "best.pth", size=6_000_000)
    assert world.settle(60.0) is not None and len(world.nodes[1].disk.holdings) == 1
    lacks = DIALECTS["older"].lacks
    assert [kind for to, by, kind in heard if "peer-1" in (to, by) and kind in lacks] == []
    assert any(kind is HaveMore for to, by, kind in heard if "peer-1" not in (to, by))


def test_folders_are_hidden_from_older_release_only() -> None:
    specs = [PeerSpec(f"peer-{i}", version="older" if i == 1 else "current") for i in range(5)]
    world = told(specs)
    for index in (0, 2):
        world.publish(index, "models", "checkpoint-1/", size=6_000_000)
    world.publish(1, "models", "best.pth", size=1_000_000)
    world.run(5.0)
    world.crash(3)
    world.publish(0, "models", "checkpoint-1/", size=6_000_000)
    world.run(20.0)
    world.restart(3)
    assert world.settle(90.0) is not None and not world.problems()
    held = [sorted(key.name for key, _ in node.disk.holdings) for node in world.nodes]
    assert held[1] == ["best.pth"]
    assert all(names == ["best.pth", "checkpoint-1/", "checkpoint-1/"] for names in held[:1] + held[2:])
    core = world.nodes[1].core
    assert core is not None and [record.name for record in core.machines.catalog.records()] == ["best.pth"]
    assert "protocol_errors" not in core.counters


def test_extra_fields_of_newer_release_are_accepted() -> None:
    world = told([PeerSpec("peer-0"), PeerSpec("peer-1", version="newer")])
    old, new = (node.shared.wire.frame(HaveMore(bytes(32), (1,)), node.dialect)[0] for node in world.nodes)
    assert type(new) is bytes and decode(new) == HaveMore(bytes(32), (1,)) == old
    assert len(new) > len(encode(HaveMore(bytes(32), (1,)))) and not world.problems()


def test_damaged_packet_is_refused_and_counted() -> None:
    world = World(2, seed=1)
    world.start()
    world.run(3.0)
    core = world.nodes[1].core
    assert core is not None and core.counters.get("strangers_refused", 0) == 0
    world.network.weather = Weather(corruption=1.0)
    heard = core.counters.get("strangers_refused", 0)
    world.run(5.0)
    assert core.counters["strangers_refused"] >= heard + 3
