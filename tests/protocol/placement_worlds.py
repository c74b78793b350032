"""Simulated clusters for tests of where artifacts end up."""

from ringgossip.content.record import ArtifactKey
from ringgossip.protocol.peer import PeerCore
from ringgossip.simulation.world import PeerSpec, World

MB = 1_000_000


def core(world: World, name: str) -> PeerCore:
    running = world.checks.node_named(name).core
    assert running is not None
    return running


def together(*specs: PeerSpec, seed: int = 1) -> World:
    world = World(specs, seed=seed)
    world.start()
    assert world.run_until(lambda: not world.problems(), 20.0) is not None
    world.run(5.0)
    return world


def placed(world: World, key: ArtifactKey, sequence: int = 1) -> list[str]:
    return [node.name for node in world.nodes if node.disk.holds(key, sequence)]


def published(world: World, index: int, kind: str, name: str = "a", size: int = MB) -> ArtifactKey:
    ticket = world.publish(index, kind, name, size=size)
    assert world.settle(30.0) is not None, world.problems()
    world.run(3.0)
    assert not world.problems()
    return world.publications[ticket].key
