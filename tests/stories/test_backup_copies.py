"""Backup copies in a cluster of one trainer and its players: who takes them, and when they go."""

import pytest

from ringgossip._base.disk_use import DiskUse
from ringgossip.content.extracts import SOURCE_ORIGIN, extract_name
from ringgossip.events import ArtifactEvicted
from ringgossip.filters import Filter
from ringgossip.protocol.core import Cause, RemoveCopy
from ringgossip.protocol.replicas.holdings.claims import Claim
from ringgossip.protocol.requests.answers import WaitRequest
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.specs import PeerSpec
from tests.helpers.cores import act, core, give_input, holders, publish_with, request, told, world_of

FLOOR = 2 * 2**30
SIZE = 100_000  # of what `publish_with` publishes
TRAINER, AUTHOR = 0, 1


def fleet(players, **rules):
    delivers_games = RuleSettings(want_filters=(Filter("games"),), **rules)  # as `--deliver games=DIR` does
    others = (PeerSpec(f"p{n}", rules=RuleSettings(**rules)) for n in range(1, players + 1))
    return world_of(PeerSpec("t", rules=delivers_games), *others)


def backups(world, record):
    """The indices of the players that hold any version of the author's file."""
    return {int(name[1:]) for name in holders(world, *record.key) - {"t", "p1"}}


def measure(world, index, free):
    give_input(world.nodes[index], core(world, index).disk_changed, DiskUse(10**9, free))


def offer(world, record, index):
    peer = core(world, index).me
    act(world, AUTHOR, lambda m, now: m.offering.offer_to(peer, record, insist=True))
    world.run(2.0)


def problem_codes(world, index):
    return {found.code for found in core(world, index).query.problems(world.nodes[index].clock())}


@pytest.mark.slow
def test_late_players_take_no_copy_of_what_has_enough():
    world = fleet(7)
    for index in range(4, 8):
        world.crash(index)
    world.run(90.0)
    records = [publish_with(world, AUTHOR, "games", f"{n}.db", games=20) for n in range(6)]
    for index in range(4, 8):
        world.restart(index)
    world.run(40.0)
    for record in records:
        publish_with(world, AUTHOR, "games", record.name, games=30)
    world.run(150.0)
    assert [holders(world, *record.key, 2) for record in records] == [{"t", "p1", "p2", "p3"}] * 6
    assert not any(told(world, index, ArtifactEvicted) for index in range(8))


def test_stopped_trainer_is_replaced_as_a_holder_only_after_the_grace_period():
    world = fleet(4, repair_after_seconds=0)
    record = publish_with(world, AUTHOR, "games", "g.db", games=20)
    world.leave(TRAINER)
    world.run(25.0)
    assert len(backups(world, record)) == 2
    world.run(15.0)
    assert len(backups(world, record)) == 3


def test_returning_holder_gives_up_its_outdated_copy():
    world = fleet(4, repair_after_seconds=0)
    record = publish_with(world, AUTHOR, "games", "g.db", games=20)
    absent = min(backups(world, record))
    world.crash(absent)
    world.run(90.0)
    publish_with(world, AUTHOR, "games", "g.db", games=30)
    world.restart(absent)
    world.run(60.0)
    assert backups(world, record) == {2, 3, 4} - {absent}


@pytest.mark.parametrize(("is_read", "left"), [(False, 2), (True, 3)])
def test_surplus_copy_goes_unless_a_user_has_waited_for_it(is_read, left):
    world = fleet(4)
    record = publish_with(world, AUTHOR, "games", "g.db", games=20)
    [extra] = {2, 3, 4} - backups(world, record)
    offer(world, record, extra)
    assert len(backups(world, record)) == 3
    if is_read:
        request(
            world, extra, WaitRequest(kind="games", name="g.db", origin="p1", newer_than=None, timeout=5.0)
        )
    world.run(60.0)
    assert len(backups(world, record)) == left


def test_surplus_copy_that_is_offered_again_stays():
    world = fleet(4)
    record = publish_with(world, AUTHOR, "games", "g.db", games=20)
    [extra] = {2, 3, 4} - backups(world, record)
    for _ in range(2):
        offer(world, record, extra)
        world.run(60.0)
    assert extra in backups(world, record) and len(told(world, extra, ArtifactEvicted)) == 1


def test_player_takes_only_the_copies_that_leave_its_disk_within_the_limits():
    world = fleet(2)
    measure(world, 2, FLOOR + 5 * SIZE // 2)
    records = [publish_with(world, AUTHOR, "games", f"{n}.db", games=20) for n in range(4)]
    offer(world, records[-1], 2)
    assert [backups(world, record) for record in records] == [{2}, {2}, set(), set()]
    measure(world, 2, 2 * FLOOR)
    world.run(5.0)
    assert all(backups(world, record) for record in records)


@pytest.mark.slow
def test_repair_passes_over_a_chosen_player_without_room():
    world = fleet(4)
    measure(world, 2, FLOOR + SIZE // 2)
    records = [publish_with(world, AUTHOR, "games", f"{n}.db", games=20) for n in range(12)]
    assert any(len(backups(world, record)) == 1 for record in records)
    world.run(300.0)
    assert all(backups(world, record) == {3, 4} for record in records)


def test_short_disk_gives_up_as_many_backup_copies_as_it_must():
    world = fleet(2)
    records = [publish_with(world, AUTHOR, "games", f"{n}.db", games=20) for n in range(4)]
    model = publish_with(world, TRAINER, "models", "best.pth")
    measure(world, 2, FLOOR - 3 * SIZE // 2)
    world.run(5.0)
    assert sum(len(backups(world, record)) for record in records) == 2
    assert "p2" in holders(world, *model.key)


def test_copy_that_a_user_claims_during_its_removal_stays():
    world = fleet(2)
    record = publish_with(world, AUTHOR, "games", "g.db", games=20)
    measure(world, 2, FLOOR - SIZE)
    act(world, 2, lambda m, now: m.fetching.mark_requested_if_backup(record))
    world.run(5.0)
    assert backups(world, record) == {2}


def test_wanted_model_that_found_no_room_displaces_a_backup_copy():
    world = fleet(2)
    record = publish_with(world, AUTHOR, "games", "g.db", games=20)
    model = publish_with(world, TRAINER, "models", "best.pth")
    act(world, 2, lambda m, now: m.transfer.backlog.backoff.park(model, now, "no room"))
    measure(world, 2, FLOOR + SIZE // 2)
    world.run(1.0)
    assert not backups(world, record)


def test_short_disk_keeps_and_reports_what_only_other_players_have():
    world = fleet(3)
    record = publish_with(world, AUTHOR, "games", "g.db", games=20)
    world.crash(TRAINER)
    for _ in range(2):  # First the trainer does not answer, and then it is known to be lost.
        measure(world, 2, FLOOR - SIZE)
        world.run(60.0)
    assert backups(world, record) == {2, 3} and "backups_blocked" in problem_codes(world, 2)


@pytest.mark.parametrize(
    ("free", "is_kept"), [(FLOOR - 1, False), (FLOOR + SIZE // 2, False), (2 * FLOOR, True)]
)
def test_copy_of_a_retired_node_goes_without_a_pledge_only_if_its_room_is_needed(free, is_kept):
    world = fleet(3)
    record = publish_with(world, AUTHOR, "games", "g.db", games=20)
    world.crash(AUTHOR)
    world.retire("p1", TRAINER)
    world.run(10.0)
    world.crash(TRAINER)
    measure(world, 2, free)
    publish_with(world, 3, "games", "g.db", games=20)
    world.run(60.0)
    measure(world, 2, free)
    world.run(5.0)
    assert (2 in backups(world, record)) == is_kept


def test_extract_of_a_retired_holder_stays_on_a_short_disk():
    world = fleet(3)
    source = publish_with(world, 3, "games", "g.db", games=20)
    extract = publish_with(world, AUTHOR, "games", extract_name(source), games=5)
    world.crash(AUTHOR)
    world.retire("p1", TRAINER)
    world.run(10.0)
    world.crash(TRAINER)
    measure(world, 2, FLOOR - 2 * SIZE)
    world.run(5.0)
    assert 2 in backups(world, extract)


def test_forced_gc_takes_a_retired_holders_extract_only_once_its_source_has_ended():
    world = fleet(3)
    source = publish_with(world, 3, "games", "g.db", games=20)
    extract = publish_with(
        world, AUTHOR, "games", extract_name(source), games=5, metadata={SOURCE_ORIGIN: "p3"}
    )
    for retired, obstacle in (("p1", Claim.OTHERS_GAMES), ("p3", None)):
        world.retire(retired, TRAINER)
        world.run(10.0)
        guard = core(world, TRAINER).machines.guard
        assert guard.obstacle(RemoveCopy(extract, Cause.FORCED_GC, ""), world.now) == obstacle


def test_copy_stays_until_the_local_collector_has_read_it():
    collector = PeerSpec("p2", rules=RuleSettings(collects=True))
    world = world_of(PeerSpec("t", role="training"), PeerSpec("p1"), collector)
    record = publish_with(world, AUTHOR, "games", "g.db", games=20)
    for read, left in (([], {2}), ([record], set())):
        core(world, 2).machines.guard.on_collector_read(read)
        measure(world, 2, FLOOR - SIZE)
        world.run(1.0)
        assert backups(world, record) == left


@pytest.mark.parametrize(("is_trainer_up", "left"), [(True, [2]), (False, [2, 1])])
def test_short_disk_of_an_author_gives_up_the_deleted_games_that_the_trainer_has(is_trainer_up, left):
    world = fleet(1)
    record = publish_with(world, AUTHOR, "games", "g.db", games=40)
    publish_with(world, AUTHOR, "games", "g.db", games=20)
    if not is_trainer_up:
        world.crash(TRAINER)
    measure(world, AUTHOR, FLOOR // 2)
    world.run(5.0)
    assert [
        held.sequence for held in core(world, AUTHOR).machines.versions.claimed_versions(record.key)
    ] == left


def test_changed_replica_is_not_the_last_copy_while_its_author_runs():
    world = fleet(1)
    record = publish_with(world, AUTHOR, "games", "g.db", games=20)
    core(world, TRAINER).machines.versions.on_copy_lost(record)
    assert core(world, TRAINER).query.is_held_elsewhere(record)
