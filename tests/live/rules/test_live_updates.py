"""Routine versions: who hears of them when, and the pace of backup copies."""

from collections import Counter

import pytest

from ringgossip.content.record import ArtifactKey, Record, VersionAttributes
from ringgossip.events import (
    ArtifactCompleted,
    ArtifactLost,
    CopiesMissing,
    DataSyncFailed,
    TransferStalled,
    VersionLost,
)
from ringgossip.protocol.core import Draft
from ringgossip.protocol.peer import dispatch
from ringgossip.protocol.requests.answers import WaitRequest
from ringgossip.protocol.settings import RuleSettings
from ringgossip.protocol.upload.serving import Serving
from ringgossip.simulation.world import PeerSpec, World
from ringgossip.wire.messages import Batch, DigestStep, Holding, HoldingsList, News
from tests.helpers.cores import (
    KB,
    act,
    ask,
    core,
    drain,
    give_input,
    holders,
    long_world_of,
    publish_with,
    request,
    start,
    sync,
    told,
)
from tests.helpers.release_cases import at_release

pytestmark = pytest.mark.slow

TRAINER, AUTHOR = 0, 1
PLAYERS = range(1, 8)
KEY = ArtifactKey("games", "p1", "games.db")


def fleet(*more: PeerSpec, joined: bool = False, **trainer) -> World:
    """Return a trainer and seven players, with the first version of each database in place."""
    players = [PeerSpec(f"p{index}", joined=joined) for index in PLAYERS]
    world = long_world_of(PeerSpec("trainer", **{"role": "training", **trainer}), *players, *more)
    play(world, *PLAYERS, seconds=10.0)
    return world


def play(world: World, *players: int, seconds: float = 1.0, size: int = 200 * KB) -> None:
    """Have the players' shared folders find a longer database."""
    for index in players:
        manifest = world.next_content(index, "games", KEY.name, size, changed=1.0)
        content = (manifest.size, manifest.chunk_size, manifest.root, {})
        draft = Draft(world.new_number(), "games", KEY.name, *content, revive=False, scanned=True)
        world.submit(index, draft, manifest)
    world.run(seconds)


def newest(world: World, index: int = AUTHOR) -> Record:
    return core(world, index).query.record(KEY)


def informed(world: World, sequence: int) -> set[int]:
    return {
        node.index for node in world.nodes if node.running and newest(world, node.index).sequence >= sequence
    }


def copies(world: World, sequence: int) -> int:
    return len(holders(world, *KEY, sequence) - {"p1"})


def backups(world: World) -> list[int]:
    return [index for index in PLAYERS[1:] if core(world, index).query.visible(KEY)]


def bystander(world: World) -> int:
    return next(index for index in PLAYERS[1:] if index not in backups(world))


def get_ahead(world: World) -> int:
    """Publish a version that only the trainer has heard of; return its sequence."""
    for _ in range(100):
        play(world, AUTHOR)
        next_batch = min(
            core(world, i).machines.batches.next_wakeup() - world.nodes[i].clock() for i in PLAYERS[1:]
        )
        if (
            informed(world, newest(world).sequence) == {TRAINER, AUTHOR}
            and next_batch > 8
            and newest(world).sequence > 30
        ):
            return newest(world).sequence
    raise AssertionError("every version reached a player at once")


@pytest.fixture
def world() -> World:
    return fleet()


@pytest.fixture
def received(monkeypatch) -> Counter:
    """Count the messages that peers receive, by type."""
    counts, receive = Counter(), dispatch.receive

    def counting(machines, message, *rest):
        counts[type(message)] += 1
        return receive(machines, message, *rest)

    monkeypatch.setattr(dispatch, "receive", counting)
    return counts


def lose(monkeypatch, name: str, *kinds: type) -> None:
    receive = dispatch.receive

    def lossy(machines, message, *rest):
        return (
            [] if machines.name == name and isinstance(message, kinds) else receive(machines, message, *rest)
        )

    monkeypatch.setattr(dispatch, "receive", lossy)


def test_trainer_gets_a_version_at_once_and_the_others_within_a_minute(world) -> None:
    sequence = get_ahead(world)
    assert holders(world, *KEY, sequence) == {"trainer", "p1"}
    world.run(62.0)
    assert informed(world, sequence) == {TRAINER, *PLAYERS}
    assert copies(world, sequence) == 3


def test_backups_do_not_wait_for_a_version_of_which_they_lack_most(world) -> None:
    sequence = get_ahead(world)
    play(world, AUTHOR, size=2000 * KB, seconds=3.0)
    assert copies(world, sequence + 1) == 3


@pytest.mark.parametrize("joined", [True, *at_release(False)])
def test_busy_fleet_neither_gossips_nor_walks(received, joined) -> None:
    world = fleet(joined=joined)
    for _ in range(15):
        play(world, *PLAYERS, seconds=5.0)
    received.clear()
    for _ in range(36):
        play(world, *PLAYERS, seconds=5.0)
    versions = 36 * len(PLAYERS)
    assert not received[DigestStep]
    assert received[News] == versions
    assert received[Batch] == 3 * len(PLAYERS)
    assert received[Holding] < 7 * versions  # Four holders that each notify seven peers would send 28.
    assert not received[HoldingsList]


def test_backups_follow_once_a_minute_and_nothing_is_reported_as_missing(world) -> None:
    for _ in range(200):
        play(world, AUTHOR, seconds=2.0)
        for node in world.nodes:
            assert not node.core.query.shortage_ages(node.clock())
            assert not node.core.machines.placement.fallbacks
    assert len(backups(world)) == 2
    for index in backups(world):
        assert 7 <= sum(event.artifact == KEY.text for event in told(world, index, ArtifactCompleted)) <= 12
    for node in world.nodes:
        assert not told(
            world, node.index, (ArtifactLost, VersionLost, CopiesMissing, DataSyncFailed, TransferStalled)
        )


def test_backup_that_stops_following_is_repaired(world, monkeypatch) -> None:
    index = backups(world)[0]
    lose(monkeypatch, f"p{index}", Batch)
    for _ in range(24):
        play(world, AUTHOR, seconds=10.0)
    assert core(world, index).query.visible(KEY).sequence > 12


@pytest.mark.parametrize("trouble", ["behind", "ephemeral"])
def test_backups_follow_every_15_seconds_without_a_current_lasting_trainer(trouble, monkeypatch) -> None:
    world = fleet(ephemeral=trouble == "ephemeral")
    if trouble == "behind":
        monkeypatch.setattr(core(world, TRAINER).machines.transfer, "want", lambda *_, **__: [])
    for sequence in range(2, 62):
        play(world, AUTHOR)
        assert all(
            core(world, index).query.visible(KEY).sequence >= sequence - 16 for index in backups(world)
        )
    for index in backups(world):
        assert sum(event.artifact == KEY.text for event in told(world, index, ArtifactCompleted)) <= 7


def test_backups_of_an_ephemeral_author_follow_at_once_without_a_trainer() -> None:
    world = long_world_of(*(PeerSpec(f"p{index}", ephemeral=index == AUTHOR) for index in range(6)))
    play(world, AUTHOR, seconds=10.0)
    for sequence in range(2, 8):
        play(world, AUTHOR)
        assert newest(world).is_routine and copies(world, sequence) == 3


@pytest.mark.parametrize("who", ["author", "trainer", "backup"])
def test_all_learn_at_once_when_the_author_or_a_holder_leaves(world, who) -> None:
    sequence = get_ahead(world)
    index = {"author": AUTHOR, "trainer": TRAINER, "backup": backups(world)[0]}[who]
    world.leave(index)
    world.run(3.0)
    assert informed(world, sequence) == {TRAINER, *PLAYERS} - {index}
    assert copies(world, sequence) >= 3 - (who == "backup")  # Its return is awaited.


@pytest.mark.parametrize(
    "fields",
    [
        {"scanned": False},
        {"recreated": True},
        {"attrs": VersionAttributes(versions=3)},
        {"attrs": VersionAttributes(offloaded=True)},
    ],
    ids=["explicit", "new epoch", "new terms", "offloaded"],
)
def test_other_versions_reach_all_at_once(world, fields) -> None:
    get_ahead(world)
    record = publish_with(world, AUTHOR, "games", KEY.name, **{"scanned": True, **fields})
    assert not record.is_routine
    assert informed(world, record.sequence) == {TRAINER, *PLAYERS}


def test_version_with_fewer_games_is_not_routine(world) -> None:
    marks = [
        publish_with(world, AUTHOR, "games", KEY.name, games, scanned=True).is_routine for games in (5, 6, 4)
    ]
    assert marks == [True, True, False]


@pytest.mark.parametrize(("lifetime", "is_routine"), [(600, False), (86_400, True)])
def test_version_is_not_routine_if_the_one_before_expires_soon(world, lifetime, is_routine) -> None:
    for _ in range(2):
        record = publish_with(
            world, AUTHOR, "games", KEY.name, scanned=True, attrs=VersionAttributes(lifetime=lifetime)
        )
    assert record.is_routine == is_routine


def test_probes_still_reveal_a_missed_explicit_version(world, monkeypatch) -> None:
    get_ahead(world)
    index = bystander(world)
    lose(monkeypatch, f"p{index}", News)
    assert publish_with(world, AUTHOR, "games", KEY.name) == newest(world, index)


def test_catalogs_converge_even_if_batches_are_lost(world, monkeypatch) -> None:
    index = bystander(world)
    lose(monkeypatch, f"p{index}", Batch)
    play(world, AUTHOR, seconds=120.0)
    assert newest(world, index).sequence == 2


def test_wait_on_a_backup_returns_the_newest_version(world) -> None:
    sequence = get_ahead(world)
    asked = WaitRequest(kind="games", name=KEY.name, origin="p1", timeout=30.0)
    assert request(world, backups(world)[0], asked, within=1.0).record.sequence == sequence


def test_long_wait_gets_the_next_version_at_once(world) -> None:
    sequence, index = get_ahead(world), bystander(world)
    ticket = start(
        world, index, WaitRequest(kind="games", name=KEY.name, origin="p1", timeout=90.0, newer_than=sequence)
    )
    world.run(60.0)
    play(world, AUTHOR)
    assert world.nodes[index].answers[ticket].record.sequence == sequence + 1


def test_sync_from_a_bystander_moves_the_newest_version(world) -> None:
    sequence, target = get_ahead(world), f"p{backups(world)[0]}"
    assert sync(world, bystander(world), within=3.0, data_type="games", targets=(target,)).success
    assert target in holders(world, *KEY, sequence)


def test_caller_that_waits_for_copies_is_served_at_once(world) -> None:
    sequence = get_ahead(world)
    give_input(world.nodes[AUTHOR], core(world, AUTHOR).need_copies, newest(world), copies=3, tried={})
    world.run(1.0)
    assert copies(world, sequence) == 3


def test_drain_is_served_at_once(world) -> None:
    sequence = get_ahead(world)
    drain(world, AUTHOR, seconds=3.0)
    world.run(1.0)
    assert copies(world, sequence) >= 3
    assert informed(world, sequence) == {TRAINER, *PLAYERS}


def test_node_that_begins_to_want_games_gets_the_newest_at_once(world) -> None:
    sequence, index = get_ahead(world), bystander(world)
    give_input(world.nodes[index], core(world, index).change_rules, RuleSettings(want=("games",)))
    world.run(4.0)
    assert f"p{index}" in holders(world, *KEY, sequence)


def test_download_of_a_replaced_version_goes_on_with_the_newest(world) -> None:
    sequence, index = get_ahead(world), bystander(world)
    for backup in backups(world):
        ask(world, backup, newest(world))
    world.run(1.0)
    ask(world, index, newest(world, index))
    world.run(6.0)
    assert f"p{index}" in holders(world, *KEY, sequence)


def test_backup_that_is_behind_leaves_repair_to_the_author(world, monkeypatch) -> None:
    """Its author's holdings may arrive before the record, which must not look like a deleted file."""
    play(world, AUTHOR)
    for index in backups(world):
        machines, held = core(world, index).machines, core(world, index).query.visible(KEY)
        act(world, AUTHOR, lambda m, _: m.replica_map.send_all_deferred())
        world.run(0.2)
        assert newest(world, index) == held and held.sequence == 1
        monkeypatch.setattr(machines.placement, "_me", bytes(16))  # the holder that would take over
        monkeypatch.setattr(machines.copy_counts, "wanted", lambda _: 9)
        machines.repair.on_new_current_version(held, world.nodes[index].clock())
        assert KEY.text not in [short.artifact for short in machines.repair.under_replicated(0.0)]


def test_backup_is_updated_from_the_author_which_keeps_its_bases(world, monkeypatch) -> None:
    granted, send_chunk = [], Serving._send_chunk

    def noting(serving, *arguments):
        out = send_chunk(serving, *arguments)
        granted.append((serving, out[0]))
        return out

    monkeypatch.setattr(Serving, "_send_chunk", noting)
    play(world, AUTHOR, seconds=62.0)
    assert copies(world, 2) == 3
    assert {serving for serving, _ in granted} == {core(world, AUTHOR).machines.serving}
    assert granted[0][1].keep_base
