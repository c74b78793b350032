"""Unsent versions: their age, and how long a stop waits for them."""

import pytest

from ringgossip.protocol.requests.answers import DrainReport
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.world import PeerSpec, World
from tests.helpers.cores import KB, core, give_input, holders, quiet, world_of

TICKET = 10**6


def lag(world: World, index: int) -> float:
    now = world.nodes[index].clock()
    return now - min(core(world, index).query.unsent_since().values(), default=now)


def begin_stop(world: World, index: int) -> None:
    give_input(world.nodes[index], core(world, index).drain, TICKET, seconds=8.0, is_stop=True, is_brief=True)


def stopped(world: World, index: int) -> DrainReport:
    assert world.run_until(lambda: TICKET in world.nodes[index].answers, 9.0, 0.05) is not None
    return world.nodes[index].answers[TICKET]


def test_lag_of_a_steady_writer_counts_from_its_first_unsent_version() -> None:
    world = world_of(*quiet(2, copies=1))
    world.crash(1)
    for _ in range(100):
        world.publish(0, "games", "games.db", size=30 * KB)
        world.run(1.0)
    assert lag(world, 0) == pytest.approx(100, abs=2)
    world.restart(1)
    assert world.run_until(lambda: not lag(world, 0), 90.0) is not None


@pytest.mark.slow
def test_lag_stays_small_while_the_receiver_is_always_a_little_behind() -> None:
    world = world_of(*quiet(2, copies=1), carrier="pieces")
    world.limit(0, 200 * KB, None)
    for _ in range(60):
        world.publish(0, "games", "games.db", size=300 * KB)
        world.run(0.5)
        assert 0 < lag(world, 0) < 10


def test_version_is_still_unsent_after_a_restart_until_it_is_withdrawn() -> None:
    world = world_of(*quiet(2, copies=1))
    world.crash(1)
    world.publish(0, "models", "m.pth", size=30 * KB)
    world.run(1.0)
    world.restart(0)
    world.run(20.0)
    assert lag(world, 0) > 15
    world.withdraw(0, "models", "m.pth")
    world.run(20.0)
    assert lag(world, 0) == 0


def test_stop_waits_for_a_member_that_returns() -> None:
    world = world_of(*quiet(2, copies=1))
    world.crash(1)
    assert world.run_until(lambda: len(core(world, 0).query.alive()) == 1, 60.0) is not None
    world.publish(0, "games", "games.db", size=30 * KB)
    world.run(1.0)
    begin_stop(world, 0)
    world.run(2.0)
    world.restart(1)
    assert stopped(world, 0).below == ()
    assert holders(world, "games", "n0", "games.db") == {"n0", "n1"}


def test_nodes_that_stop_together_do_not_rely_on_each_other() -> None:
    players = [PeerSpec(name, rules=RuleSettings(copies=1)) for name in ("n0", "n1")]
    world = world_of(*players, PeerSpec("stays", rules=RuleSettings(copies=0)))
    world.publish(0, "games", "games.db", size=30 * KB)
    world.run(1.0)
    assert holders(world, "games", "n0", "games.db") == {"n0", "n1"}
    begin_stop(world, 0), begin_stop(world, 1)
    assert stopped(world, 0).below == ()
    assert "stays" in holders(world, "games", "n0", "games.db")


@pytest.mark.parametrize("at_once", [True, False])
def test_whole_cluster_stops_without_waiting(at_once: bool) -> None:
    world = world_of(*quiet(3, copies=2))
    for index in range(3):
        world.publish(index, "games", "games.db", size=30 * KB)
    world.run(2.0)
    began = world.now
    for group in [(0, 1, 2)] if at_once else [(0,), (1,), (2,)]:
        for index in group:
            begin_stop(world, index)
        for index in group:
            stopped(world, index)
            world.leave(index)
    assert world.now - began < 1.5
