"""An earlier file of a database is repaired by the rules of the newest, zones included."""

from random import Random

import pytest

from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.specs import PeerSpec
from tests.helpers.cores import long_world_of, publish_with

SETTLED = 400.0  # seconds


def peer(name, zone="", copies=1, **fields):
    want = ("games",) if name.startswith("trainer") else ()
    return PeerSpec(name, zone=zone, rules=RuleSettings(want=want, copies=copies), **fields)


def running(world):
    return [node for node in world.nodes if node.core]


def holders(world, record):
    return {node.name for node in running(world) if node.core.query.holds(record)}


def gauge(world):
    return sum(node.core.query.count_repairable_older_versions() for node in running(world))


def index_of(world, name):
    return [node.name for node in world.nodes].index(name)


def earlier_file(*specs, offline=()):
    """Return a world whose first peer has begun its database again, and the version from before that."""
    world = long_world_of(*specs)
    for name in offline:
        world.crash(index_of(world, name))
    world.run(90.0)
    first = publish_with(world, 0, "games", "g.db", games=100)
    world.run(SETTLED)
    publish_with(world, 0, "games", "g.db", games=200, recreated=True)
    world.run(SETTLED)
    return world, first


def two_zones(copies=1, **far2):
    specs = [peer("author", "a", copies), peer("trainer", "a", copies), peer("far", "b", copies)]
    return earlier_file(*specs, peer("far2", "b", copies, **far2), offline=["far2"])


def replace_far(world):
    world.crash(index_of(world, "far"))
    world.restart(index_of(world, "far2"))
    world.run(4 * SETTLED)


def test_lost_copy_outside_the_zone_is_replaced():
    world, first = two_zones()
    assert holders(world, first) == {"trainer", "far"}
    replace_far(world)
    assert holders(world, first) == {"trainer", "far2"}
    assert gauge(world) == 0


def test_ephemeral_node_gets_no_copy_for_the_zone():
    world, first = two_zones(ephemeral=True)
    replace_far(world)
    assert holders(world, first) == {"trainer"}
    assert gauge(world) == 0


@pytest.mark.parametrize("restarted", ["trainer", "far", "author"])
def test_restart_makes_no_second_copy_outside(restarted):
    world, first = two_zones()
    world.restart(index_of(world, "far2"))
    world.run(SETTLED)
    world.crash(index_of(world, restarted))
    world.run(20.0)
    world.restart(index_of(world, restarted))
    world.run(SETTLED)
    assert holders(world, first) == {"trainer", "far"}


def test_missing_copy_goes_outside_the_zone_first():
    near = [peer(f"near{number}", "a", 2) for number in range(4)]
    specs = [
        peer("author", "a", 2),
        peer("trainer", "a", 2),
        *near,
        peer("far", "b", 2),
        peer("far2", "b", 2),
    ]
    world, first = earlier_file(*specs, offline=["far2"])
    assert holders(world, first) == {"trainer", "far"}
    replace_far(world)
    assert holders(world, first) == {"trainer", "far2"}


def test_gauge_counts_a_copy_whose_only_possible_holder_is_offline():
    world, _ = earlier_file(peer("author", copies=2), peer("trainer", copies=2), peer("backup", copies=2))
    assert gauge(world) == 0
    world.crash(2)
    world.run(SETTLED)
    assert gauge(world) == 1
    world.restart(2)
    world.run(SETTLED)
    assert gauge(world) == 0


def test_gauge_counts_the_missing_copy_outside_until_it_arrives():
    world, _ = two_zones()
    world.crash(index_of(world, "far"))
    world.run(4 * SETTLED)
    world.restart(index_of(world, "far2"))
    world.run(40.0)
    assert gauge(world) == 1
    world.run(SETTLED)
    assert gauge(world) == 0


@pytest.mark.parametrize("third", [[], [peer("spot", copies=3, ephemeral=True)]], ids=["none", "spot"])
def test_gauge_leaves_out_copies_for_which_the_cluster_has_no_node(third):
    world, _ = earlier_file(peer("author", copies=3), peer("trainer", copies=3), *third)
    assert any(node.core.machines.older_version_repair.under_replicated() for node in running(world))
    assert gauge(world) == 0


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_random_losses_leave_enough_copies_and_one_outside(seed):
    random = Random(seed)
    copies = random.randint(1, 3)
    names = ["trainer", *(f"node{number}" for number in range(random.randint(4, 6)))]
    zones = {name: random.choice("aab") for name in names}
    world, first = earlier_file(
        peer("author", "a", copies), *(peer(name, zones[name], copies) for name in names)
    )
    for _ in range(2):
        before = holders(world, first) - {"author"}
        if len(before) < 2:
            break
        world.crash(index_of(world, random.choice(sorted(before))))
        world.run(4 * SETTLED)
        living = {node.name for node in running(world)} - {"author"}
        replicas = holders(world, first) - {"author"}
        assert min(copies, len(living)) <= len(replicas) <= max(len(before), copies + 1)
        assert any(zones[name] == "b" for name in replicas) == any(zones[name] == "b" for name in living)
