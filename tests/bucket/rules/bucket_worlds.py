"""Simulated clusters that have a bucket."""

from typing import Any

from ringgossip.config.bucket import Bucket
from ringgossip.content.record import Record
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.bucket import SimulatedBucket
from ringgossip.simulation.specs import PeerSpec
from ringgossip.simulation.world import World
from tests.helpers.cores import RARE_PROBES

KEYS = Bucket(url="s3://bucket")
MB = 1_000_000


def spec(
    name: str, bucket: Bucket | None = None, want: tuple[str, ...] = ("games", "models"), **more: Any
) -> PeerSpec:
    return PeerSpec(name, rules=RuleSettings(bucket=bucket, want=want, copies=more.pop("copies", 0)), **more)


def started(*specs: PeerSpec, first: int | None = None, seeds: tuple[int, ...] = (0,)) -> World:
    """Start the `first` peers, or all."""
    world = World(specs, seed=3, wire="real", seeds=seeds, settings=RARE_PROBES)
    world.start(*range(first or len(specs)))
    world.run(15.0)
    return world


def bucket_of(world: World) -> SimulatedBucket:
    return world.nodes[0].shared.bucket


def uploads(world: World) -> list[tuple[str, str, int]]:
    return [(node, record.name, record.sequence) for node, record in bucket_of(world).uploads]


def publish(world: World, index: int, kind: str, name: str, wait: float = 5.0, **more: Any) -> Record:
    ticket = world.publish(index, kind, name, **more)
    world.run(wait)
    record = world.publications[ticket].record
    assert record is not None
    return record


def give_back(world: World, *indices: int) -> None:
    for index in indices:
        world.crash(index, machine=True)
        world.wipe(index)
        world.gone[index] = None
