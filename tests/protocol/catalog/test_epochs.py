"""A database that is recreated under its old name does not supersede the earlier one."""

from dataclasses import replace

import pytest

from ringgossip.config.settings import Keep, RetentionRule
from ringgossip.content.record import EPOCH, ArtifactKey
from ringgossip.errors import OperationFailed
from ringgossip.filters import Filter
from ringgossip.protocol.requests.answers import OffloadRequest
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.world import PeerSpec
from tests.helpers.cores import core, drain, give_input, holders, long_world_of, publish_with, request

KEY = ArtifactKey("games", "n0", "g.db")
TAKES = RuleSettings(want=("games",), copies=1)


def cluster(*rules, ephemeral=()):
    return long_world_of(
        *(PeerSpec(f"n{i}", rules=one, ephemeral=i in ephemeral) for i, one in enumerate(rules))
    )


def batch(world, games=100, **fields):
    return publish_with(world, 0, "games", "g.db", games, **fields)


def held_by(world, record):
    return {node.name for node in world.nodes if node.core and node.core.query.holds(record)}


def test_version_after_an_offload_starts_an_epoch_also_after_a_restart():
    world = cluster(TAKES, TAKES)
    first = batch(world)
    assert request(world, 0, OffloadRequest(first, first.root, copies=1)) == ["n1"]
    world.run(10.0)
    world.crash(0)
    world.restart(0)
    world.run(10.0)
    second, third = batch(world, 101), batch(world, 102)
    assert EPOCH not in first.metadata and second.metadata[EPOCH] == third.metadata[EPOCH] == second.sequence
    assert "n1" in held_by(world, first) and not held_by(world, second)


def test_new_data_folder_starts_an_epoch_also_after_it_has_amended_the_old_version():
    world = cluster(TAKES, TAKES)
    first = batch(world)
    world.crash(0)
    world.wipe(0)
    world.restart(0)
    world.run(20.0)
    give_input(world.nodes[0], core(world, 0).pin, ticket=0, key=KEY, pinned=True)
    world.run(5.0)
    assert EPOCH in batch(world, 200).metadata
    assert first.root in {record.root for record in core(world, 1).machines.versions.predecessors()}


def test_offload_refuses_a_file_that_is_not_the_published_version():
    world = cluster(TAKES, TAKES)
    with pytest.raises(OperationFailed, match="no node would verify this file"):
        request(world, 0, OffloadRequest(batch(world), bytes(32), copies=1))


@pytest.mark.slow
@pytest.mark.parametrize("wanting", [{}, {"want": (), "want_filters": (Filter("games", "*"),)}])
def test_earlier_epoch_is_copied_up_to_copies_and_to_a_late_collector_only(wanting):
    twice = replace(TAKES, copies=2)
    world = cluster(twice, twice, twice, twice, replace(twice, collects=True, **wanting))
    for late in (2, 3, 4):
        world.crash(late)
    world.run(90.0)
    first = batch(world)
    batch(world, 200, recreated=True)
    world.restart(2)
    assert world.run_until(lambda: "n2" in held_by(world, first), 120.0) is not None
    world.run(5.0)
    world.restart(3), world.restart(4)
    world.run(120.0)
    assert held_by(world, first) == {"n1", "n2", "n4"}, "the author's snapshot goes once others have it"
    world.crash(4)
    world.restart(4)
    world.run(30.0)
    assert first in core(world, 4).machines.versions.predecessors()


def test_earlier_epoch_ends_seconds_after_its_own_last_version():
    world = cluster(replace(TAKES, retention=(RetentionRule(kind="games", seconds=300),)), TAKES)
    world.checks.removals_are_judged = True  # S2 knows no lifetimes of epochs.
    first = batch(world)
    world.run(200.0)
    second = batch(world, 200, recreated=True)
    world.run(50.0)
    assert "n1" in held_by(world, first)
    world.run(100.0)
    assert not held_by(world, first) and "n1" in held_by(world, second)


@pytest.mark.parametrize("has_receiver", [True, False])
def test_drain_covers_a_predecessor_that_only_this_node_has(has_receiver):
    world = cluster(TAKES, TAKES, TAKES if has_receiver else replace(TAKES, receive=(), want=()))
    world.crash(2)
    first = batch(world, 300)
    batch(world, 5)
    world.crash(0, machine=True)
    world.restart(2)
    world.run(90.0)
    assert held_by(world, first) == {"n1"}
    below = [short.artifact for short in drain(world, 1, seconds=30.0).below]
    assert ("n2" in held_by(world, first)) == has_receiver == (f"{KEY.text}@1" not in below)


def test_short_drain_moves_many_epochs_and_counts_them():
    world = cluster(TAKES, TAKES)
    world.crash(1)
    for _ in range(12):
        batch(world, recreated=True)
    assert len(core(world, 0).query.under_replicated(world.now)) >= 11
    world.restart(1)
    world.run(1.0)
    report = drain(world, 0, seconds=5.0)
    assert not report.below and report.copied >= 10 and len(core(world, 1).query.inventory_versions()) == 12


@pytest.mark.slow
def test_later_epoch_is_no_pledge_for_an_earlier_one():
    hoarder = replace(TAKES, keep=(Keep(kind="games", seconds=60),))
    world = cluster(TAKES, hoarder, RuleSettings(copies=1, receive=()), TAKES)
    world.crash(3)
    first = batch(world)
    world.crash(1)
    batch(world, 200, recreated=True)
    world.restart(3)
    world.run(100.0)
    world.restart(1)
    for _ in range(60):
        world.run(5.0)
        assert held_by(world, first) - {"n0"}


def test_new_data_folder_with_the_same_sequence_overwrites_nothing():
    for seed in range(1, 5):  # Either record may win the tie.
        world = long_world_of(PeerSpec("n0", rules=TAKES), PeerSpec("n1", rules=TAKES), seed=seed)
        first = batch(world)
        world.crash(1), world.crash(0)
        world.wipe(0)
        world.restart(0)
        world.run(20.0)
        second = batch(world, 200)
        assert second.sequence == first.sequence
        world.restart(1)
        world.run(120.0)
        assert {first.root, second.root} <= {
            record.root for record in core(world, 1).query.inventory_versions()
        }


def test_lasting_node_does_not_evict_on_the_pledges_of_ephemeral_ones_and_says_so():
    lasting = replace(TAKES, keep=(Keep(kind="games", seconds=10),))
    world = cluster(TAKES, lasting, TAKES, TAKES, ephemeral=(0, 2, 3))
    batch(world)
    world.run(300.0)
    assert "n1" in holders(world, *KEY)
    [line] = [one.text for one in core(world, 1).query.problems(world.now) if one.code == "keep_blocked"]
    assert "ephemeral" in line and KEY.text in line
