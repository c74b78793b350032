"""Rollout of name hiding: enabled once all known members support it, including absent ones."""

from ringgossip.protocol.core import Remember
from ringgossip.simulation.net.links import DIALECTS
from ringgossip.simulation.specs import PeerSpec
from ringgossip.simulation.world import World


def strict(world: World) -> list[bool | None]:
    """Return whether each node hides its names from unauthenticated peers; None if it is not running."""
    for node in world.nodes:
        node.follow_calendar()
    world.run(0.1)
    return [None if node.core is None else node.core.query.hides_names() for node in world.nodes]


def world_with(version: str) -> World:
    specs = [PeerSpec(f"peer-{number}", version=version if number == 2 else "current") for number in range(3)]
    world = World(specs, seed=1)
    world.start()
    world.run(10)
    return world


def test_hiding_starts_when_all_support_it_and_survives_restart() -> None:
    world = world_with("current")
    assert strict(world) == [True] * 3
    for index in range(3):
        world.crash(index)
    world.restart(0)
    assert strict(world) == [True, None, None]


def test_lone_node_does_not_hide_names() -> None:
    world = World([PeerSpec("peer-0")], seed=1)
    world.start()
    assert strict(world) == [False]


def test_absent_older_member_keeps_hiding_off() -> None:
    world = world_with("older")
    assert strict(world) == [False] * 3
    world.crash(2)
    for index in range(2):
        world.crash(index)
    # A restarted node knows other members only from its disk.
    for index in range(2):
        world.restart(index)
    world.run(10)
    assert [core and core.machines.membership.peer_named("peer-2") for core in [world.nodes[0].core]] == [
        None
    ]
    assert strict(world) == [False, False, None]
    # Once the member is upgraded, hiding starts.
    world.nodes[2].dialect = DIALECTS["current"]
    world.restart(2)
    world.run(60)
    assert strict(world) == [True] * 3


def test_downgraded_member_turns_hiding_off() -> None:
    world = world_with("current")
    assert strict(world) == [True] * 3
    world.crash(2)
    world.nodes[2].dialect = DIALECTS["older"]
    world.restart(2)
    world.run(60)
    assert strict(world) == [False] * 3


def test_members_are_persisted_once_and_removed_once_when_retired() -> None:
    world = world_with("current")
    assert strict(world) == [True] * 3
    node = world.nodes[0]
    assert node.core is not None
    assert node.core.machines.name_hiding.recheck(node.clock.wall()) == []
    world.retire("peer-2", by=0)
    world.run(5)
    peer = node.core.machines.membership.peer_named("peer-2")
    assert peer is not None  # still in the member list
    [forgotten] = node.core.machines.name_hiding.recheck(node.clock.wall())
    assert isinstance(forgotten, Remember) and forgotten.sequence == 0
    assert node.core.machines.name_hiding.recheck(node.clock.wall()) == []
    assert node.core.query.hides_names()
