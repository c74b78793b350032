"""Fallback to the newest surviving version, lost artifacts, and keeping archives off spot nodes."""

from dataclasses import replace

import pytest

from ringgossip.content.record import ArtifactKey
from ringgossip.events import ArtifactLost, CopiesMissing, PeerLost, VersionLost
from ringgossip.protocol.core import NEVER
from ringgossip.protocol.settings import RuleSettings
from ringgossip.protocol.status.views import ArtifactView
from ringgossip.simulation.world import PeerSpec, World
from tests.helpers.cores import KB, core, drain, give_input, holders, long_world_of, rows, sync, told

KEY = ArtifactKey("games", "worker", "games.db")
TAKER = RuleSettings(want=("games",), copies=0)
IDLE = RuleSettings(want=(), copies=0)
WORKER, KEEPER, LATE = range(3)


def view(world: World, index: int) -> ArtifactView:
    [found] = core(world, index).query.artifacts("games")
    return found


def publish(world: World, size: int = 100 * KB) -> None:
    world.publish(WORKER, "games", "games.db", size=size)
    world.run(2.0)


def died_in_transfer(
    late: RuleSettings = TAKER, keeper: RuleSettings = TAKER, withdraw: bool = False
) -> World:
    """Return a world where only the keeper has version 1 and the worker died uploading a newer one."""
    slow = replace(IDLE, bandwidth=replace(IDLE.bandwidth, send_bytes_per_second=1e6))
    world = long_world_of(
        PeerSpec("worker", rules=slow), PeerSpec("keeper", rules=keeper), PeerSpec("late", rules=late)
    )
    world.crash(LATE)
    world.run(30.0)
    publish(world)
    if withdraw:
        give_input(world.nodes[WORKER], core(world, WORKER).withdraw, ticket=99, key=KEY)
        world.run(2.0)
    publish(world, 30_000 * KB)
    world.crash(WORKER)
    return world


@pytest.mark.slow
def test_late_node_gets_the_surviving_version_and_the_newer_one_takes_over_later() -> None:
    world = died_in_transfer()
    world.restart(LATE)
    assert (
        world.run_until(lambda: core(world, LATE).machines.transfer.progress.missing() == 1, 5.0) is not None
    )
    assert world.run_until(lambda: "worker" in [one.name for one in told(world, KEEPER, PeerLost)], 60.0)
    assert world.run_until(lambda: "late" in holders(world, *KEY), 20.0) is not None
    world.run(300.0)
    for index in (KEEPER, LATE):
        assert core(world, index).machines.transfer.progress.missing() == 0
        assert (view(world, index).fallback, view(world, index).lost) == (1, False)
    assert told(world, KEEPER, VersionLost) == [VersionLost(KEY.text, 2, 1)]
    world.restart(WORKER)
    assert world.run_until(lambda: len(holders(world, *KEY, 2)) == 3, 120.0) is not None
    assert view(world, LATE).fallback == 0


def test_surviving_version_is_repaired() -> None:
    world = died_in_transfer(late=IDLE, keeper=replace(TAKER, copies=2))
    world.restart(LATE)
    assert world.run_until(lambda: "late" in holders(world, *KEY), 400.0) is not None


def test_sync_brings_the_surviving_version() -> None:
    world = died_in_transfer(late=IDLE)
    world.restart(LATE)
    world.run(60.0)
    assert sync(world, KEEPER, data_type="games", targets=("late",)).success
    assert "late" in holders(world, *KEY)


def test_fallback_stops_at_a_withdrawal() -> None:
    world = died_in_transfer(withdraw=True)
    world.restart(LATE)
    world.run(120.0)
    assert "keeper" in holders(world, *KEY) and "late" not in holders(world, *KEY)
    assert view(world, LATE).lost


@pytest.mark.slow
def test_lost_artifact_is_reported_once_stays_listed_and_returns_with_its_holder() -> None:
    world = died_in_transfer()
    world.restart(LATE)
    world.run(0.01)
    world.crash(LATE)
    world.run(60.0)
    spec = core(world, KEEPER)
    assert view(world, KEEPER).holders == ()  # of version 2, which only the dead worker has
    held = spec.machines.versions.visible(KEY)
    world.nodes[KEEPER].disk.holdings.clear()
    give_input(world.nodes[KEEPER], spec.copy_lost, held, "deleted")
    world.run(20.0)
    assert view(world, KEEPER).lost
    world.restart(LATE)
    world.run(300.0)
    assert told(world, KEEPER, ArtifactLost) == [ArtifactLost(KEY.text, 2)]
    assert view(world, LATE).lost and not told(world, LATE, ArtifactLost), "it did not witness the loss"
    for index in (KEEPER, LATE):
        assert core(world, index).machines.transfer.progress.missing() == 0
        assert core(world, index).machines.lost_versions.next_wakeup() == NEVER
    world.restart(WORKER)
    assert world.run_until(lambda: len(holders(world, *KEY, 2)) == 3, 120.0) is not None
    assert not view(world, KEEPER).lost


def test_gone_ephemeral_node_is_no_holder_and_leaves_the_verdicts_after_an_hour() -> None:
    world = long_world_of(
        PeerSpec("worker", rules=IDLE),
        PeerSpec("keeper", rules=TAKER),
        PeerSpec("spot", ephemeral=True, rules=TAKER),
    )
    publish(world)
    assert view(world, KEEPER).holders == ("keeper", "spot", "worker")
    world.crash(WORKER)
    world.crash(2)

    def recent() -> list[str]:
        return sorted(
            one.name
            for one in core(world, KEEPER).machines.lost_versions.recent_members(world.nodes[1].clock())
        )

    world.run(3500.0)
    assert view(world, KEEPER).holders == ("keeper",)
    assert recent() == ["keeper", "spot", "worker"]
    world.run(200.0)
    assert recent() == ["keeper", "worker"]


def archive() -> World:
    """Return a world where the worker is gone, a persistent node has its games, and two spots joined."""
    rules = RuleSettings(want=(), copies=3)
    world = long_world_of(
        PeerSpec("worker", ephemeral=True, rules=rules),
        PeerSpec("keeper", rules=rules),
        *(PeerSpec(f"spot{number}", ephemeral=True, rules=rules) for number in (1, 2)),
    )
    world.crash(2)
    world.crash(3)
    world.run(90.0)
    publish(world)
    world.run(5.0)
    world.crash(WORKER, machine=True)
    world.restart(2)
    world.restart(3)
    world.run(600.0)
    return world


@pytest.mark.slow
def test_spots_do_not_inherit_games_that_a_persistent_node_holds() -> None:
    world = archive()
    assert holders(world, *KEY) - {"worker"} == {"keeper"}
    assert not told(world, KEEPER, CopiesMissing)
    report = sync(world, KEEPER, data_type="games", targets=("spot1",))
    assert report.success, rows(report)
    world.crash(KEEPER, machine=True)
    assert world.run_until(lambda: "spot2" in holders(world, *KEY), 120.0) is not None


@pytest.mark.slow
def test_drain_of_the_only_persistent_holder_still_uses_spots() -> None:
    world = archive()
    assert drain(world, KEEPER, seconds=20.0).copied == 1
    assert holders(world, *KEY) & {"spot1", "spot2"}


def test_explicit_copies_still_reach_as_many_spots_as_are_needed() -> None:
    rules = RuleSettings(want=(), copies=3)
    spots = [PeerSpec(f"spot{number}", ephemeral=True, rules=rules) for number in (1, 2)]
    world = long_world_of(PeerSpec("worker", rules=rules), PeerSpec("keeper", rules=rules), *spots)
    publish(world)
    world.run(200.0)
    assert holders(world, *KEY) == {"worker", "keeper"}
    author, tried = core(world, WORKER), {}
    for _ in range(3):
        give_input(
            world.nodes[WORKER], author.need_copies, author.machines.catalog.get(KEY), copies=2, tried=tried
        )
        world.run(2.0)
    assert len(holders(world, *KEY)) == 3
