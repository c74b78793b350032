"""Repair waits for an absent holder while the data is safe, and for no other purpose."""

from dataclasses import replace

import pytest

from ringgossip.content.record import ArtifactKey
from ringgossip.events import ArtifactCompleted, CopiesMissing, TransferStarted
from ringgossip.identity import PeerId
from ringgossip.protocol.core import Draft
from ringgossip.protocol.replicas.holdings.absent_holders import max_awaited
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.world import PeerSpec, World
from ringgossip.wire.messages import ABSENT_KEY_BYTES, AbsentHolder
from tests.helpers.cores import KB, act, core, drain, give_input, holders, long_world_of, told

pytestmark = pytest.mark.slow

TRAINER, AUTHOR = 0, 1
OTHERS = range(2, 6)
KEY = ArtifactKey("games", "p1", "games.db")
WAIT = 200.0


def empty_fleet(wait: float = WAIT, **trainer) -> World:
    rules = RuleSettings(repair_after_seconds=wait)
    players = [PeerSpec(f"p{index}", rules=rules) for index in (AUTHOR, *OTHERS)]
    return long_world_of(
        PeerSpec("trainer", role="training", rules=rules, **trainer), *players, carrier="pieces"
    )


def fleet(wait: float = WAIT, size: int = 200 * KB, **trainer) -> World:
    """Return a trainer and five players. One database is on its author, the trainer and two backups."""
    world = empty_fleet(wait, **trainer)
    play(world, 20.0, size)
    assert len(backups(world)) == 2
    return world


def add_game(world: World, size: int = 200 * KB) -> None:
    manifest = world.next_content(AUTHOR, "games", KEY.name, size, changed=0.3)
    content = (manifest.size, manifest.chunk_size, manifest.root, {})
    draft = Draft(world.new_number(), "games", KEY.name, *content, revive=False, scanned=True)
    world.submit(AUTHOR, draft, manifest)


def play(world: World, seconds: float, size: int = 200 * KB) -> None:
    for _ in range(int(seconds / 10)):
        add_game(world, size)
        world.run(10.0)


def backups(world: World) -> list[int]:
    """Return the players that have ever begun a copy."""
    return [index for index in OTHERS if told(world, index, TransferStarted)]


def bystanders(world: World) -> list[int]:
    return [index for index in OTHERS if index not in backups(world)]


@pytest.mark.parametrize(
    ("living", "absent", "awaited"), [(0, 2, 0), (1, 1, 0), (2, 1, 1), (2, 2, 1), (3, 1, 1), (3, 4, 4)]
)
def test_more_holders_are_awaited_the_more_disks_live(living, absent, awaited) -> None:
    assert max_awaited(living, absent) == awaited


@pytest.mark.parametrize("how", [World.leave, World.crash])
@pytest.mark.parametrize("who", ["trainer", "backup"])
def test_absent_holder_is_replaced_only_after_the_wait(who, how) -> None:
    world = fleet()
    how(world, TRAINER if who == "trainer" else backups(world)[0])
    play(world, WAIT - 10)
    assert len(backups(world)) == 2 and not told(world, AUTHOR, CopiesMissing)
    play(world, 50.0)
    assert len(backups(world)) == 3


def test_trainer_that_stops_just_after_its_first_copy_is_awaited() -> None:
    world = empty_fleet()
    world.run(10.0)
    add_game(world)
    while not told(world, TRAINER, ArtifactCompleted):
        world.run(0.05)
    world.leave(TRAINER)
    play(world, WAIT - 10)
    assert len(backups(world)) == 2


def test_with_the_key_at_zero_a_stopped_player_is_replaced_at_once() -> None:
    world = fleet(wait=0)
    world.leave(backups(world)[0])
    world.run(5.0)
    assert len(backups(world)) == 3


def test_two_absent_holders_cause_one_copy() -> None:
    world = fleet()
    for index in backups(world):
        world.leave(index)
    play(world, 150.0)
    assert len(backups(world)) == 3


def test_gone_author_is_no_absent_holder() -> None:
    world = fleet()
    world.leave(AUTHOR)
    world.run(10.0)
    world.leave(TRAINER)
    world.run(150.0)
    assert len(backups(world)) == 2


def test_backup_that_has_long_stopped_following_is_no_safety(monkeypatch) -> None:
    world = fleet()
    for index in OTHERS:
        monkeypatch.setattr(core(world, index).machines.transfer, "want", lambda *_, **__: [])
    play(world, 320.0)
    world.leave(TRAINER)
    world.run(2.0)
    author = core(world, AUTHOR)
    assert not author.machines.wants.awaited_holders(author.query.record(KEY))


@pytest.mark.parametrize("why", ["ephemeral", "drained", "retired"])
def test_holder_that_will_not_return_is_not_awaited(why) -> None:
    world = fleet(ephemeral=why == "ephemeral")
    if why == "drained":
        drain(world, TRAINER, seconds=10.0)
    world.leave(TRAINER)
    world.run(40.0)
    if why == "retired":
        assert len(backups(world)) == 2
        world.retire("trainer", AUTHOR)
        world.run(5.0)
    assert len(backups(world)) == 3


def test_nodes_that_start_during_an_absence_wait_too() -> None:
    world = fleet()
    absent = backups(world)[0]
    world.leave(absent)
    for index in bystanders(world):
        world.run(10.0)
        world.crash(index)
        world.restart(index)
    play(world, 60.0)
    world.restart(absent)
    play(world, 20.0)
    assert len(backups(world)) == 2


def test_needless_copy_is_cancelled_and_deleted() -> None:
    world = fleet(wait=20.0, size=4000 * KB)
    absent, successors = backups(world)[0], bystanders(world)
    for index in successors:
        world.limit(index, None, 50 * KB)
    world.leave(absent)
    world.run(35.0)
    assert any(world.nodes[index].disk.partials for index in successors)
    world.restart(absent)
    world.run(15.0)
    assert not any(world.nodes[index].disk.partials for index in successors)
    assert len(holders(world, *KEY)) == 4


def test_drain_does_not_count_an_awaited_copy() -> None:
    world = fleet()
    world.leave(backups(world)[0])
    world.run(5.0)
    assert not drain(world, AUTHOR, seconds=20.0).below
    assert len(backups(world)) == 3


def test_caller_that_waits_for_copies_gets_a_successor_at_once() -> None:
    world = fleet()
    world.leave(backups(world)[0])
    world.run(5.0)
    author = core(world, AUTHOR)
    give_input(world.nodes[AUTHOR], author.need_copies, author.query.record(KEY), copies=3, tried={})
    world.run(5.0)
    assert len(backups(world)) == 3


def test_lowering_the_key_ends_a_wait() -> None:
    world = fleet()
    world.leave(backups(world)[0])
    world.run(20.0)
    for node in (node for node in world.nodes if node.running):
        give_input(node, node.core.change_rules, replace(world.specs[0].rules, repair_after_seconds=10))
    world.run(5.0)
    assert len(backups(world)) == 3


def test_status_and_explain_name_the_awaited_holder() -> None:
    world = fleet()
    world.leave(TRAINER)
    world.run(70.0)
    query, now = core(world, AUTHOR).query, world.nodes[AUTHOR].clock()
    [note] = [found for found in query.problems(now) if found.code == "holders_awaited"]
    assert "trainer until" in note.message and "trainer until" in str(query.explain(KEY, "p1", now))
    assert not query.shortage_ages(now)
    assert query.count_under_replicated() == len(query.under_replicated(now)) > 0


@pytest.mark.parametrize(("is_last", "copies"), [(False, 2), (True, 3)])
def test_stop_with_a_full_drain_is_awaited_unless_it_is_the_last(is_last, copies) -> None:
    world = fleet()
    give_input(
        world.nodes[TRAINER],
        core(world, TRAINER).drain,
        ticket=1,
        seconds=45.0,
        is_stop=True,
        is_last=is_last,
    )
    world.run(5.0)
    world.leave(TRAINER)
    play(world, 60.0)
    assert len(backups(world)) == copies


# --- false reports --------------------------------------------------------------------------------


def report(world: World, sender: int, absent: PeerId) -> list[PeerId]:
    """Report to the author that a node holds its database; return whom it awaits then."""
    author, message = core(world, AUTHOR), AbsentHolder(absent, 0, KEY.hash[:ABSENT_KEY_BYTES])
    act(world, sender, lambda m, now: m.context.unsent.say(author.me, message))
    world.run(0.1)
    return author.machines.absent_holders.awaited_holders(author.query.record(KEY))


def fleet_after_a_restart() -> tuple[World, PeerId]:
    """Also return a node that left before the author's restart, so that its holdings are unknown."""
    world = fleet()
    absent = core(world, bystanders(world)[0]).me
    world.leave(bystanders(world)[0])
    world.crash(AUTHOR)
    world.run(2.0)
    world.restart(AUTHOR)
    world.run(20.0)
    return world, absent


def test_unknown_node_is_not_awaited() -> None:
    assert report(fleet(), TRAINER, PeerId(bytes(16))) == []


def test_repeated_reports_do_not_prolong_the_wait() -> None:
    world, absent = fleet_after_a_restart()
    assert report(world, TRAINER, absent) == [absent]
    world.run(WAIT + 1)
    assert report(world, TRAINER, absent) == []


def test_flood_of_reports_does_not_crowd_out_those_of_another_member() -> None:
    world, absent = fleet_after_a_restart()
    for number in range(300):
        report(world, backups(world)[0], PeerId(number.to_bytes(16, "big")))
    assert absent not in report(world, backups(world)[0], absent)
    assert absent in report(world, TRAINER, absent)
