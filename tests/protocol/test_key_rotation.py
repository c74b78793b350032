"""Does everybody get a new gossip key, also who was away, and does nobody get lost on the way?"""

from cores import core, world_of

from ringgossip.events import PeerLost
from ringgossip.simulation.faults.builtin import Partition
from ringgossip.simulation.world import PeerSpec, World


def keys(world: World) -> list[tuple[int, bool]]:
    """Return how many keys open packets at each node, and whether it seals with the newest."""
    newest = world.authority.read_key_order(world.nodes[0].disk.keys[0]).key.hex()
    return [(len(node.keys), node.keys[0] == newest) for node in world.nodes]


def everybody_is_there(world: World) -> bool:
    return all(len(core(world, node.index).membership.alive()) == len(world.nodes) for node in world.nodes)


def test_all_members_change_together_and_nobody_is_lost() -> None:
    world = world_of(*[PeerSpec(f"n{index}") for index in range(8)])
    world.run(10.0)
    world.rotate_keys(by=0)
    world.run(5.0)
    assert keys(world) == [(2, False)] * 8, "all open packets with it before anybody seals so"
    world.run(15.0)
    assert keys(world) == [(2, True)] * 8
    world.run(70.0)
    assert keys(world) == [(1, True)] * 8
    assert everybody_is_there(world)
    assert not [event for node in world.nodes for _, event in node.told if isinstance(event, PeerLost)]


def test_who_was_away_or_behind_a_wall_learns_the_key_when_it_is_back() -> None:
    world = world_of(*[PeerSpec(f"n{index}") for index in range(6)])
    world.run(10.0)
    world.crash(5)
    world.plan([Partition(at=world.now, group=(3, 4), seconds=100.0)])
    world.run(0.1)
    world.rotate_keys(by=0)
    world.run(100.0)
    assert world.nodes[3].keys == world.nodes[4].keys == [world.authority.cluster]
    world.restart(5)
    world.run(150.0)
    assert everybody_is_there(world)
    assert keys(world) == [(1, True)] * 6
    world.crash(0)
    world.restart(0)
    world.run(10.0)
    assert core(world, 0).key_rotation.next_wakeup() == float("inf"), "its disk remembers"


def test_nobody_seals_with_it_while_an_older_version_is_there() -> None:
    world = world_of(*[PeerSpec(f"n{index}") for index in range(3)], PeerSpec("old", version="older"))
    world.rotate_keys(by=0)
    world.run(100.0)
    assert keys(world)[:3] == [(2, False)] * 3
    assert core(world, 0).new_gossip_key(world.nodes[0].disk.keys[0], 0.0)[0] == ["old"]
    world.leave(3)
    world.run(100.0)
    assert keys(world)[:3] == [(1, True)] * 3
