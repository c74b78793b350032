"""Seeds and remembered members: a cluster outlives the addresses in its configuration."""

from dataclasses import replace
from random import Random

from ringgossip.events import GossipKeysRefused
from ringgossip.identity import Address
from ringgossip.protocol.core import Dial, Emit
from ringgossip.protocol.membership import remembered
from ringgossip.protocol.membership.seeds import Seeds
from ringgossip.protocol.settings import MembershipSettings
from ringgossip.simulation.world import World
from tests.helpers.cores import give_input

DAY = 86_400


def formed(peers: int) -> World:
    world = World(peers, seed=1, seeds=(0,))
    world.start()
    world.run(10)
    return world


def stored(world: World, index: int) -> set[str]:
    """Return the names of the members on a node's disk."""
    names = {node.certificate.peer_id.hex(): node.name for node in world.nodes}
    return {names[key.origin] for key, flag in world.nodes[index].disk.flags if flag == "member"}


def alive(world: World, index: int) -> int:
    return len(world.nodes[index].core.query.alive())


def later(world: World, index: int, days: int) -> None:
    core, node = world.nodes[index].core, world.nodes[index]
    give_input(node, core.clock_read, node.clock.wall() + days * DAY)


def test_killed_peers_meet_again_without_their_seed() -> None:
    world = formed(4)
    for index in range(4):
        world.crash(index, machine=True)
    world.restart(1)
    world.run(300)  # Its first tries fail.
    world.move(3)  # No other node knows this address.
    world.run(20)
    assert alive(world, 1) == alive(world, 3) == 2


def test_member_that_starts_before_its_network_keeps_its_remembered_address() -> None:
    world = formed(2)
    node, real = world.nodes[1], world.metadata_of(1).addresses
    offline = replace(world.metadata_of(1), addresses=(Address("127.0.0.1", 7946),))
    give_input(node, node.core.change_metadata, offline)
    world.run(10)
    later(world, 0, days=1)  # The list is stored at least once a day.
    world.run(2)
    assert world.nodes[0].core.query.member(node.certificate.peer_id).facts.addresses == offline.addresses
    rows = [key for key, flag in world.nodes[0].disk.flags if flag == "member"]
    assert [str(real[0]) in key.name for key in rows] == [True]


def test_list_is_bounded_and_prefers_live_members(monkeypatch) -> None:
    monkeypatch.setattr(remembered, "MAX_MEMBERS", 2)
    world = formed(6)
    first = stored(world, 0)
    assert len(first) == 2
    for node in world.nodes:
        if node.name in first:
            world.leave(node.index)
    world.run(10)
    assert len(stored(world, 0)) == 2
    assert not stored(world, 0) & first


def test_revoked_and_long_gone_members_are_forgotten_but_not_while_alone() -> None:
    world = formed(4)
    names = [node.name for node in world.nodes]
    world.retire(names[3], 0)
    world.leave(2)
    world.run(10)
    assert stored(world, 0) == {names[1], names[2]}
    for index in (0, 1):
        later(world, index, days=8)
    world.run(10)
    assert stored(world, 0) == {names[1]}
    world.leave(1)
    world.run(5)
    later(world, 0, days=40)
    world.run(200)
    assert stored(world, 0) == {names[1]}


def test_another_cluster_at_a_remembered_address_is_no_fault() -> None:
    world = formed(3)
    for index in range(3):
        world.crash(index)
    world.restart(1)
    core, seed, member = world.nodes[1].core, str(world.nodes[0].home), str(world.nodes[2].home)
    now = world.kernel.now
    assert core.keys_refused(member, member, "it belongs to another cluster", now) == []
    [told] = core.keys_refused(seed, seed, "it belongs to another cluster", now)
    assert isinstance(told, Emit) and isinstance(told.event, GossipKeysRefused)


def test_each_source_replaces_only_its_own_seeds() -> None:
    one, two, own = (Address(f"10.0.0.{number}", 7946) for number in (1, 2, 3))
    seeds = Seeds((own,), MembershipSettings(), Random(1))
    seeds.replace("config", [one, own], 0.0)
    assert seeds.wake(0.0) == [Dial(one, None), Dial(own, None)]
    assert len(seeds) == 1
    seeds.drop(own)
    seeds.replace("bucket", [one, two], 1.0)
    assert seeds.wake(1.0) == [Dial(two, None)]
    seeds.replace("config", [own], 2.0)
    assert seeds.wake(100.0) == [Dial(one, None), Dial(two, None)]
    seeds.replace("bucket", [], 101.0)
    assert seeds.wake(1000.0) == []


def test_long_list_of_seeds_is_dialled_in_batches() -> None:
    addresses = [Address(f"10.0.0.{number}", 7946) for number in range(20)]
    seeds = Seeds((), MembershipSettings(), Random(1))
    seeds.replace("dns", addresses, 0.0)
    batches = [seeds.wake(now) for now in (0.0, 0.5, 1.0)]
    assert [len(batch) for batch in batches] == [8, 8, 4]
    assert {dial.address for batch in batches for dial in batch} == set(addresses)


def test_groups_that_formed_separately_after_a_restart_merge() -> None:
    world = formed(4)
    for index in range(4):
        world.crash(index, machine=True)
    world.move(0)
    for index in (1, 2, 3):
        world.restart(index)
    for index, other in ((1, 0), (3, 2)):
        node = world.nodes[index]
        give_input(node, node.core.set_seeds, "config", [world.network.addresses[other]])
    world.run(0.9)
    assert [alive(world, index) for index in range(4)] == [2, 2, 2, 2]
    world.run(30)
    assert [alive(world, index) for index in range(4)] == [4, 4, 4, 4]
