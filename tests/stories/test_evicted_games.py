"""`keep:` beside clean-ups and growing files: what is evicted keeps its copies, and what grows stays."""

from dataclasses import replace

import pytest

from ringgossip.config.settings import DiskRules, Keep
from ringgossip.content.record import ArtifactKey
from ringgossip.protocol.replicas.holdings.replica_map import entry_of
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.specs import PeerSpec
from ringgossip.wire.messages import Holding
from tests.helpers.cores import KB, core, holders, long_world_of, publish_with

pytestmark = pytest.mark.slow
RULES = RuleSettings(copies=2, repair_after_seconds=30, disk=DiskRules(floor_bytes=0))
LIMITED = replace(RULES, keep=(Keep(kind="games", newest=1),))


def cluster(rules=LIMITED, trainers=4):
    specs = (PeerSpec(f"t{n}", role="training", rules=rules) for n in range(trainers))
    return long_world_of(PeerSpec("player", rules=RULES), *specs)


def clean_up(world, **second):
    """Publish a database, its next version with fewer games, and a later job. Then let `keep:` evict."""
    publish_with(world, 0, "games", "old.db", games=50)
    publish_with(world, 0, "games", "old.db", games=10, **second)
    publish_with(world, 0, "games", "new.db", games=5)
    world.run(200.0)


def keepers(world):
    """Return the running trainers that have the state from before the clean-up."""
    state = ArtifactKey("games", "player", "old.db"), 1
    return [node.name for node in world.nodes[1:] if node.running and state in node.disk.holdings]


def lose(world, name):
    world.crash(world.checks.node_named(name).index, machine=True)


def short_of_copies(world):
    running = (node for node in world.nodes if node.running)
    return [short.artifact for node in running for short in node.core.query.under_replicated(node.clock())]


def test_deleted_games_outlive_one_keeper_after_another():
    world = cluster()
    clean_up(world)
    for _ in range(2):
        assert len(keepers(world)) == 2
        lose(world, keepers(world)[0])
        world.run(200.0)
    assert len(keepers(world)) == 2


def test_status_counts_the_missing_copy_of_deleted_games():
    world = cluster(trainers=3)
    clean_up(world)
    assert "games/player/old.db@1" not in short_of_copies(world)
    for name in {"t0", "t1", "t2"} - {keepers(world)[0]}:
        lose(world, name)
    world.run(200.0)
    assert "games/player/old.db@1" in short_of_copies(world)


def test_cluster_without_keep_makes_no_copy_of_deleted_games():
    world = cluster(RULES, trainers=3)
    world.crash(3)
    clean_up(world)
    world.restart(3)
    lose(world, "t0")
    world.run(200.0)
    assert keepers(world) == ["t1"]


def test_keeper_of_a_predecessor_is_not_late_for_the_file_that_it_has_evicted():
    world = cluster(trainers=2)
    clean_up(world, recreated=True)
    player, trainer = core(world, 0), core(world, 1)
    newest = player.query.latest("games", "old.db")
    removal = Holding(b"", entry_of(newest))  # as after its eviction
    player.machines.replica_map.apply_announcement(removal, trainer.me)
    assert player.machines.replica_map.latest_sequences(newest.key.hash)[trainer.me] == 1
    assert player.query.missing_versions.of(newest.key, trainer.me) is None


def test_lasting_author_does_not_let_the_last_lasting_replica_go():
    spots = [PeerSpec(f"s{n}", role="training", ephemeral=True, rules=RULES) for n in range(2)]
    world = long_world_of(
        PeerSpec("player", rules=RULES), PeerSpec("t", role="training", rules=LIMITED), *spots
    )
    for name in "old.db", "new.db":
        world.publish(0, "games", name, size=10 * KB)
        world.run(5.0)
    world.run(200.0)
    assert "t" in holders(world, "games", "player", "old.db")
    [blocked] = (found for found in core(world, 1).query.problems(world.now) if found.code == "keep_blocked")
    assert "games/player/old.db" in blocked.text and "ephemeral" in blocked.text
