"""A cluster whose machines are replaced all year does not remember each of them."""

from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.specs import PeerSpec
from tests.helpers.cores import core, long_world_of, publish_with


def test_target_selection_forgets_the_refusals_of_forgotten_members():
    takes = RuleSettings(want=("games",))
    world = long_world_of(PeerSpec("author"), PeerSpec("first", rules=takes), PeerSpec("second", rules=takes))
    publish_with(world, 0, "games", "g.db", games=100)
    machines = core(world, 0).machines
    first, second = (core(world, index).me for index in (1, 2))
    assert {peer for peer, _ in machines.target_selection._reported_refusals} == {first, second}
    world.crash(1)
    while machines.membership.member(first) is not None:
        world.run(600.0)
    world.crash(2)
    world.run(600.0)
    assert {peer for peer, _ in machines.target_selection._reported_refusals} == {second}
