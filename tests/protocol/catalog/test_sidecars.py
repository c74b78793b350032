"""A bundle of sidecars shares the life cycle of its file, in simulated clusters."""

from dataclasses import replace

from ringgossip.config import RetentionRule
from ringgossip.config.settings import Keep
from ringgossip.content.record import ArtifactKey
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.world import PeerSpec
from tests.helpers.cores import KB, core, give_input, world_of

USUAL = RuleSettings(want=("models",), copies=1)


def cluster(author=USUAL, last=USUAL):
    return world_of(*[PeerSpec(f"n{index}", rules=one) for index, one in enumerate((author, USUAL, last))])


def publish(world, *names):
    for name in names:
        world.publish(0, "models", name, size=100 * KB)
        world.run(1.0)
        world.publish(0, "models", f"{name}.sidecars", size=KB, metadata={"sidecars_of": name})
        world.run(4.0)


def held(world, index=2):
    return sorted(key.name for key, _ in world.nodes[index].disk.holdings)


def test_bundles_do_not_count_toward_newest_and_expire_with_their_files():
    world = cluster(replace(USUAL, retention=(RetentionRule(kind="models", match="step-*", newest=2),)))
    publish(world, "step-1", "step-2", "step-3")
    world.run(60.0)
    assert held(world) == ["step-2", "step-2.sidecars", "step-3", "step-3.sidecars"]


def test_keep_counts_files_without_their_bundles():
    world = cluster(last=replace(USUAL, keep=(Keep(kind="models", newest=2),)))
    publish(world, "step-1", "step-2", "step-3")
    world.run(200.0)
    assert held(world) == ["step-2", "step-2.sidecars", "step-3", "step-3.sidecars"]


def test_pin_and_withdrawal_reach_the_bundle():
    world, key = cluster(), ArtifactKey("models", "n0", "best.pth")
    publish(world, key.name)
    catalog, bundle = core(world, 2).machines.catalog, key._replace(name="best.pth.sidecars")
    give_input(world.nodes[0], core(world, 0).pin, ticket=0, key=key, pinned=True)
    world.run(3.0)
    assert catalog.get(bundle).attrs.pinned
    world.withdraw(0, "models", key.name)
    world.run(3.0)
    assert catalog.unlisted(catalog.get(bundle)) == "withdrawn"
