"""A receive limit gives the configured rate, measured in virtual time."""

import pytest

from ringgossip.config.settings import Bandwidth
from ringgossip.events import PeerSuspected
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.specs import PeerSpec
from tests.helpers.cores import holders, told, world_of

MB = 1_000_000


def test_node_limited_to_five_megabytes_a_second_receives_five() -> None:
    limited = RuleSettings(bandwidth=Bandwidth(receive_bytes_per_second=5 * MB))
    world = world_of(PeerSpec("origin"), PeerSpec("free"), PeerSpec("thin", rules=limited))
    world.publish(0, "models", "big.pth", size=90 * MB, chunk_size=2**20)
    world.run(5.0)
    assert holders(world, "models", "origin", "big.pth") == {"origin", "free"}
    rest = world.run_until(lambda: "thin" in holders(world, "models", "origin", "big.pth"), 60.0)
    assert rest is not None and 90 / (5.0 + rest) == pytest.approx(5.0, rel=0.05)
    assert not any(told(world, index, PeerSuspected) for index in range(3))
