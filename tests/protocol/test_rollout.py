"""Is what only newer versions can do asked of all once all can, and never of somebody who comes back?"""

from ringgossip.protocol.core import Remember
from ringgossip.simulation.net.links import DIALECTS
from ringgossip.simulation.specs import PeerSpec
from ringgossip.simulation.world import World


def strict(world: World) -> list[bool | None]:
    """Return who hides its names from whoever does not know the cluster; None: it does not run."""
    for node in world.nodes:
        node.follow_calendar()
    world.run(0.1)
    return [None if node.core is None else node.core.hides_names() for node in world.nodes]


def world_with(version: str) -> World:
    specs = [PeerSpec(f"peer-{number}", version=version if number == 2 else "current") for number in range(3)]
    world = World(specs, seed=1)
    world.start()
    world.run(10)
    return world


def test_all_that_can_are_asked_soon_and_also_after_a_restart_where_they_are_gone() -> None:
    world = world_with("current")
    assert strict(world) == [True] * 3
    for index in range(3):
        world.crash(index)
    world.restart(0)
    assert strict(world) == [True, None, None]


def test_who_is_alone_asks_nobody() -> None:
    world = World([PeerSpec("peer-0")], seed=1)
    world.start()
    assert strict(world) == [False]


def test_a_member_of_an_older_version_is_let_in_however_long_it_is_away() -> None:
    world = world_with("older")
    assert strict(world) == [False] * 3
    world.crash(2)
    for index in range(2):
        world.crash(index)
    # Who starts again knows nobody but from its disk.
    for index in range(2):
        world.restart(index)
    world.run(10)
    assert [core and core.membership.peer_named("peer-2") for core in [world.nodes[0].core]] == [None]
    assert strict(world) == [False, False, None]
    # Upgraded, it counts like all others.
    world.nodes[2].dialect = DIALECTS["current"]
    world.restart(2)
    world.run(60)
    assert strict(world) == [True] * 3


def test_a_member_that_goes_back_to_an_older_version_ends_it() -> None:
    world = world_with("current")
    assert strict(world) == [True] * 3
    world.crash(2)
    world.nodes[2].dialect = DIALECTS["older"]
    world.restart(2)
    world.run(60)
    assert strict(world) == [False] * 3


def test_who_was_seen_is_written_down_once_and_who_is_no_member_any_more_is_forgotten_once() -> None:
    world = world_with("current")
    assert strict(world) == [True] * 3
    node = world.nodes[0]
    assert node.core is not None
    assert node.core._showing.look(node.clock.wall()) == []
    world.retire("peer-2", by=0)
    world.run(5)
    peer = node.core.membership.peer_named("peer-2")
    assert peer is not None  # it is still in the list
    [forgotten] = node.core._showing.look(node.clock.wall())
    assert isinstance(forgotten, Remember) and forgotten.sequence == 0
    assert node.core._showing.look(node.clock.wall()) == []
    assert node.core.hides_names()
