"""No member can use up, prolong or push out the history that others rely on."""

from dataclasses import replace

import pytest

from ringgossip.content.record import Record, VersionAttributes
from ringgossip.protocol.replicas.holdings.inventory import LEASE_SECONDS
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.world import PeerSpec, World
from ringgossip.wire.messages import HistoryWanted
from tests.helpers.cores import KB, act, core, publish_with, world_of

pytestmark = pytest.mark.slow

TRAINER, HOLDER, PLAYER = range(3)


def cluster(**player) -> World:
    """The holder's history has room for two versions."""
    rules = RuleSettings()
    rules = replace(rules, disk=replace(rules.disk, history_bytes=250 * KB))
    return world_of(
        PeerSpec("trainer"),
        PeerSpec("holder", role="training", rules=rules),
        PeerSpec("player", may=("games", "npz"), **player),
    )


def save(world: World, times: int, author: int = TRAINER, kind: str = "models") -> list[Record]:
    return [
        publish_with(world, author, kind, "best", attrs=VersionAttributes(history_from=1))
        for _ in range(times)
    ]


def recall(world: World, requester: int, record: Record) -> None:
    query = HistoryWanted(1, record.kind, "", record.name.encode(), record.sequence, 0)
    act(
        world, HOLDER, lambda m, now: m.trash_queries.on_history_wanted(query, core(world, requester).me, now)
    )


def trash(world: World) -> list[Record]:
    return core(world, HOLDER).query.trash_records()


@pytest.mark.parametrize(("reads", "is_recalled"), [(("games",), False), (("models",), True)])
def test_recall_needs_the_right_to_read(reads, is_recalled) -> None:
    world = cluster(reads=reads)
    save(world, 3)
    recall(world, PLAYER, old := trash(world)[0])
    assert core(world, HOLDER).query.holds(old) is is_recalled


def test_member_that_queries_nonstop_blocks_only_itself() -> None:
    world = cluster()
    save(world, 3)
    answer, now = core(world, HOLDER).machines.trash_queries.on_history_wanted, world.nodes[HOLDER].clock()
    query = HistoryWanted(1, "models", "", b"", 0, 0)
    assert not all(answer(query, core(world, PLAYER).me, now) for _ in range(200_000))
    assert answer(query, core(world, TRAINER).me, now)


def test_repeated_recalls_keep_nothing_beyond_the_budget() -> None:
    world = cluster()
    save(world, 3)
    recall(world, PLAYER, old := trash(world)[0])
    save(world, 5)
    assert old not in trash(world) and world.nodes[HOLDER].disk.holds(old.key, old.sequence)
    for _ in range(int((LEASE_SECONDS + 60) / 0.25)):
        recall(world, PLAYER, old)
        world.run(0.25)
    assert not core(world, HOLDER).query.holds(old) and old not in trash(world)


def test_second_requester_hears_at_once_of_a_recalled_version() -> None:
    world = cluster()
    save(world, 3)
    old = trash(world)[0]
    for requester in PLAYER, TRAINER:
        recall(world, requester, old)
    world.run(0.1)
    assert core(world, TRAINER).machines.replica_map.has_copy(core(world, HOLDER).me, old)


def test_player_cannot_push_models_out_of_the_history() -> None:
    world = cluster()
    save(world, 2)
    [model] = trash(world)
    world.run(100.0)
    save(world, 6, PLAYER, "npz")
    assert [record.kind for record in trash(world)] == ["models", "npz"] and model in trash(world)
