"""Certificate expiry excludes a node, without membership flapping when clocks differ."""

import pytest

from ringgossip.events import Event, PeerLost, PeerRecovered, PeerSuspected, StrangerRefused
from ringgossip.protocol.membership.member_states import LENIENT
from ringgossip.simulation import World
from ringgossip.simulation.specs import PeerSpec
from tests.helpers.facts import Saying

pytestmark = pytest.mark.slow

DAY = 86_400
LIFE = DAY + 300  # lifetime of peer-4's certificate


def a_world() -> World:
    """Five peers; the clock of peer-1 is a day fast, that of peer-2 a day slow."""
    specs = [PeerSpec(f"peer-{i}", certificate_life=LIFE if i == 4 else None) for i in range(5)]
    world = World(specs, wire="real")
    world.nodes[1].clock.wall_offset = DAY
    world.nodes[2].clock.wall_offset = -DAY
    world.start()
    return world


def states(world: World, name: str = "peer-4") -> list[str]:
    """Return the state of member `name` as each of the first four peers sees it."""
    found = []
    for node in world.nodes[:4]:
        assert node.core is not None
        found += [member.state for member in node.core.machines.membership.members() if member.name == name]
    return found


def told(world: World, kind: type[Event], since: float = 0.0) -> list[Event]:
    """Return the events of type `kind` that the first four peers emitted."""
    return [
        event
        for node in world.nodes[:4]
        for at, event in node.events
        if at >= since and isinstance(event, kind)
    ]


def set_clocks(world: World, wall: float) -> None:
    """Advance every wall clock by `wall` seconds."""
    for node in world.nodes:
        node.clock.wall_offset += wall


def test_expiry_by_one_clock_excludes_locally_without_flapping() -> None:
    world = a_world()
    world.run(200)
    world.publish(4, "models", "mine.pth", size=3_000_000)
    world.run(60)
    assert states(world) == ["alive"] * 4
    world.run(300)
    # Only peer-1, whose clock is a day ahead, sees the certificate as expired.
    assert states(world) == ["alive", "left", "alive", "alive"]
    began = world.now
    world.run(300)
    assert states(world) == ["alive", "left", "alive", "alive"]
    for kind in (PeerLost, PeerRecovered, PeerSuspected):
        assert told(world, kind, began) == []
    refused = [event.reason for _, event in world.nodes[1].events if isinstance(event, StrangerRefused)]
    assert Saying("'peer-4' has expired ... enroll") in refused
    assert len(refused) <= 60  # at most one event per 30 seconds for each refusal reason


def test_expiry_by_all_clocks_excludes_everywhere_and_keeps_records() -> None:
    world = a_world()
    world.run(30)
    ticket = world.publish(4, "models", "mine.pth", size=3_000_000)
    world.run(60)
    set_clocks(world, DAY)
    world.run(300)
    assert states(world) == ["left", "left", "alive", "left"]
    set_clocks(world, DAY)
    world.run(60)
    assert states(world) == ["left"] * 4
    assert told(world, PeerLost) == []
    began = world.now
    set_clocks(world, LENIENT)
    world.run(120)
    assert states(world) == ["left"] * 4
    assert told(world, PeerRecovered, began) == told(world, PeerLost, began) == []
    record = world.publications[ticket].record
    assert record is not None
    for node in world.nodes[:4]:
        assert node.core is not None
        assert node.core.machines.catalog.get(record.key) == record
        assert node.core.machines.catalog.certificate(world.nodes[4].certificate.peer_id) is not None


def test_corrected_clock_readmits_the_member() -> None:
    world = a_world()
    world.run(30)
    world.nodes[0].clock.wall_offset += 2 * DAY
    world.run(60)
    assert states(world)[0] == "left"
    world.nodes[0].clock.wall_offset -= 2 * DAY
    world.run(60)
    assert states(world) == ["alive", "alive", "alive", "alive"]
    assert [event.name for event in told(world, PeerRecovered)] == ["peer-4"]
