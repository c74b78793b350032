"""Simulated peers of other releases, and packets that fail to decrypt."""

from ringgossip.simulation.net.network import Constant, Weather
from ringgossip.simulation.specs import PeerSpec
from ringgossip.simulation.world import World
from ringgossip.wire.codec import decode, encode
from ringgossip.wire.messages import HaveMore


def told(specs: list[PeerSpec], weather: Weather | None = None) -> World:
    world = World(specs, seed=1, weather=weather or Weather(latency=Constant(0.01)), carrier="pieces")
    for index in range(len(specs)):
        world.limit(index, up=2e6, down=None)
    world.start()
    world.run(3.0)
    return world


def test_extra_fields_of_newer_release_are_accepted() -> None:
    world = told([PeerSpec("peer-0"), PeerSpec("peer-1", version="newer")])
    old, new = (
        node.shared.wire.frame(HaveMore(bytes(32), (1,)), node.adds_fields)[0] for node in world.nodes
    )
    assert type(new) is bytes and decode(new) == HaveMore(bytes(32), (1,)) == old
    assert len(new) > len(encode(HaveMore(bytes(32), (1,)))) and not world.problems()


def test_damaged_packet_is_refused_and_counted() -> None:
    world = World(2, seed=1)
    world.start()
    world.run(3.0)
    core = world.nodes[1].core
    assert core is not None and core.counters.get("strangers_refused", 0) == 0
    world.network.weather = Weather(corruption=1.0)
    heard = core.counters.get("strangers_refused", 0)
    world.run(5.0)
    assert core.counters["strangers_refused"] >= heard + 3
