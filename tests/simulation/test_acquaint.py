"""`acquaint` starts a simulated cluster in its steady state."""

from ringgossip.simulation import World
from ringgossip.simulation.world import acquaint
from ringgossip.wire.messages import DigestStep


def test_acquainted_peers_share_a_catalog_and_start_no_walks() -> None:
    world = World(6, seed=3, seeds=())
    steps = []
    world.checks.watch(DigestStep, lambda node, send: steps.append(send))
    world.start()
    acquaint(world.nodes)
    world.run(5.0)
    cores = [node.core for node in world.nodes if node.core is not None]
    assert len({core.machines.catalog.root for core in cores}) == 1
    assert [len(core.machines.membership.alive()) for core in cores] == [6] * 6
    assert steps == []
