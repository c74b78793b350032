"""What an author counts as being on its way to other nodes."""

from dataclasses import replace

import pytest

from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.world import PeerSpec
from tests.helpers.cores import KB, core, quiet, world_of


@pytest.mark.parametrize("copies", [0, 1])
def test_only_versions_that_a_node_will_take_are_under_way(copies: int) -> None:
    world = world_of(*quiet(2, copies=copies))
    core(world, 0).machines.serving.receive = lambda *_: []
    for number in range(6):
        world.publish(0, "games", f"{number}.db", size=100 * KB)
    world.run(2.0)
    assert core(world, 0).query.has_more_under_way(5) is bool(copies)
    assert not core(world, 0).query.has_more_under_way(6)


@pytest.mark.parametrize("limit", [400 * KB, 2000 * KB])
def test_sender_shows_the_rate_that_its_receiver_allows(limit: int) -> None:
    rules = RuleSettings()
    rules = replace(rules, bandwidth=replace(rules.bandwidth, receive_bytes_per_second=limit))
    world = world_of(PeerSpec("trainer"), PeerSpec("player", rules=rules))
    world.publish(0, "models", "best", size=60 * limit)

    def rates_after(seconds: float) -> list[float]:
        world.run(seconds)
        return [rate for _, _, rate in core(world, 0).machines.serving.uploads(world.nodes[0].clock())]

    world.run(25.0)
    for _ in range(20):
        assert rates_after(0.7) == [pytest.approx(limit, rel=0.5)]
    assert rates_after(25.0) == []
