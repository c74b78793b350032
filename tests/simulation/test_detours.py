"""Detours: when one route after another is cut, a simulated peer continues over the next."""

import pytest

from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.faults.plans import build
from ringgossip.simulation.specs import PeerSpec
from ringgossip.simulation.world import World

NAMES = ["giver", "taker", "third"]


def cluster() -> World:
    """Return two peers without datagrams, and a third that takes nothing."""
    pair = [PeerSpec(name, udp_blocked=True) for name in NAMES[:2]]
    world = World([*pair, PeerSpec(NAMES[2], rules=RuleSettings(want=(), receive=()))], seed=1)
    world.start()
    world.run(5.0)
    return world


def cut(world: World, word: str, **keys: object) -> None:
    world.plan([build(word, {"at": world.now, "group": [0], "others": [1], **keys}, NAMES)])


def arrives(world: World, name: str, within: float) -> float | None:
    """Publish on the giver; return the seconds until the taker has it, or None on timeout."""
    if name not in [record.name for record in world.nodes[0].core.machines.inventory.versions()]:
        world.publish(0, "models", name, size=2_000_000)
    held = world.nodes[1].core.machines.inventory.versions
    return world.run_until(lambda: name in [record.name for record in held()], within)


def test_data_takes_the_open_route() -> None:
    world = cluster()
    assert arrives(world, "plain", 10.0) is not None
    cut(world, "partition", seconds=1000.0)
    for number, delay in enumerate((0.01, 0.05, 0.03)):
        cut(world, "detour", delay=delay, seconds=60.0)
        assert arrives(world, f"around-{number}", 45.0) is not None
        world.run(61.0)
    assert not world.problems()


@pytest.mark.slow
@pytest.mark.parametrize("outage", [120.0, 250.0, 450.0])
def test_transfer_resumes_within_a_minute_after_any_outage(outage: float) -> None:
    world = cluster()
    cut(world, "partition", seconds=2000.0)
    world.run(30.0)
    assert arrives(world, "waits", outage) is None
    [waiting] = world.nodes[1].core.query.first_waiting_downloads(10, world.now)
    assert waiting.artifact == "models/giver/waits" and "giver cannot be reached" in waiting.reason
    assert waiting.seconds is not None and waiting.seconds <= 60.0
    cut(world, "detour", delay=0.01, seconds=900.0)
    took = arrives(world, "waits", 900.0)
    assert took is not None and took < 60.0
