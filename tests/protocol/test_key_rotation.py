"""Gossip key rotation reaches every member, including absent ones, without any being declared dead."""

from ringgossip.events import PeerLost
from ringgossip.simulation.faults.builtin import Partition
from ringgossip.simulation.kernel import VERB
from ringgossip.simulation.world import PeerSpec, World
from tests.helpers.cores import core, world_of


def rotate_keys(world: World) -> None:
    """Submit an order for a new gossip key to the first node."""
    order = world.authority.order_key(world.new_number())
    world.nodes[0].give(VERB, 0, core(world, 0).new_gossip_key, order.packed)


def keys(world: World) -> list[tuple[int, bool]]:
    """Return, per node, the number of decryption keys and whether it encrypts with the newest."""
    newest = world.authority.read_key_order(world.nodes[0].disk.keys[0]).key.hex()
    return [(len(node.keys), node.keys[0] == newest) for node in world.nodes]


def everybody_is_there(world: World) -> bool:
    return all(
        len(core(world, node.index).machines.membership.alive()) == len(world.nodes) for node in world.nodes
    )


def test_all_members_rotate_keys_without_losing_a_peer() -> None:
    world = world_of(*[PeerSpec(f"n{index}") for index in range(8)])
    world.run(10.0)
    rotate_keys(world)
    world.run(5.0)
    assert keys(world) == [(2, False)] * 8, "all open packets with it before anybody seals so"
    world.run(15.0)
    assert keys(world) == [(2, True)] * 8
    world.run(70.0)
    assert keys(world) == [(1, True)] * 8
    assert everybody_is_there(world)
    assert not [event for node in world.nodes for _, event in node.events if isinstance(event, PeerLost)]


def test_crashed_or_partitioned_node_learns_the_key_on_return() -> None:
    world = world_of(*[PeerSpec(f"n{index}") for index in range(6)])
    world.run(10.0)
    world.crash(5)
    world.plan([Partition(at=world.now, group=(3, 4), seconds=100.0)])
    world.run(0.1)
    rotate_keys(world)
    world.run(100.0)
    assert world.nodes[3].keys == world.nodes[4].keys == [world.authority.cluster]
    world.restart(5)
    world.run(150.0)
    assert everybody_is_there(world)
    assert keys(world) == [(1, True)] * 6
    world.crash(0)
    world.restart(0)
    world.run(10.0)
    assert core(world, 0).machines.key_rotation.next_wakeup() == float("inf"), "its disk remembers"
