"""A machine that comes or goes costs what it holds, and what has ended leaves memory."""

import cProfile
import pstats
from dataclasses import replace
from functools import partial

import pytest

from ringgossip._base import passes
from ringgossip.config.settings import Keep, RetentionRule
from ringgossip.protocol.catalog import anti_entropy
from ringgossip.protocol.peer import on_records
from ringgossip.protocol.replicas.redundancy import repair
from ringgossip.protocol.replicas.removal import eviction
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.specs import PeerSpec
from ringgossip.wire.messages import Records
from tests.helpers.cores import core, long_world_of

pytestmark = pytest.mark.slow
RULES = RuleSettings(copies=1, repair_after_seconds=40)
TRAINER, PLAYER, VISITOR = 0, 2, 3


@pytest.fixture(autouse=True)
def _hundreds_are_many(monkeypatch):
    monkeypatch.setattr(passes, "MAX_PER_PASS", 20)
    monkeypatch.setattr(passes, "_REST", 100.0)
    monkeypatch.setattr(repair, "_SLICE", 2)
    monkeypatch.setattr(eviction, "_MAX_REJUDGED", 2)


def cluster(trainer=RULES, player=RULES):
    trainers = (PeerSpec(name, role="training", rules=trainer) for name in "ab")
    return long_world_of(*trainers, PeerSpec("player", rules=player), PeerSpec("visitor", rules=RULES))


def play(world, author, jobs):
    for job in jobs:
        world.publish(author, "games", f"{job}.db", size=100)
        world.run(0.02)


def calls(world, step, seconds):
    """Return how often the trainer touches an artifact's key during a step and the time after it."""
    peer, profile = core(world, TRAINER), cProfile.Profile()
    with pytest.MonkeyPatch.context() as patch:
        for name in "wake", "receive", "link_opened", "link_broken":
            patch.setattr(peer, name, partial(profile.runcall, getattr(peer, name)))
        step()
        world.run(seconds)
    counted = ("hash", "unlisted", "visible", "life", "in_memory")
    return sum(row[0] for (_, _, name), row in pstats.Stats(profile).stats.items() if name in counted)


def work_beside(files):
    world = cluster(replace(RULES, keep=(Keep(kind="games", newest=10),)))
    play(world, PLAYER, range(files))
    play(world, VISITOR, range(3))
    world.publish(1, "models", "best.pth", size=100)
    world.run(300.0)
    assert core(world, TRAINER).query.inventory_count() > files / 3
    return {
        "keep": calls(world, lambda: play(world, PLAYER, ["new"]), 120.0),
        "leave, and be awaited": calls(world, lambda: world.crash(VISITOR), 150.0),
        "join": calls(world, lambda: world.restart(VISITOR), 70.0),
        "retire": calls(world, lambda: world.retire("visitor", 1), 70.0),
    }


def test_work_does_not_grow_with_the_files_of_other_nodes():
    few, many = work_beside(60), work_beside(460)
    assert min(few.values()) > 0
    assert {name: (few[name], many[name]) for name in few if many[name] > few[name] + 150} == {}


def test_retirement_ends_its_artifacts_in_batches(monkeypatch):
    world, times, ended = cluster(), [], on_records.on_artifact_ended
    play(world, VISITOR, range(250))
    world.run(10.0)

    def note(m, record, now):
        times.extend([now] * (m.name == "a"))
        return ended(m, record, now)

    monkeypatch.setattr(on_records, "on_artifact_ended", note)
    world.retire("visitor", 1)
    world.run(20.0)
    assert len(times) == 250 and times.count(times[0]) <= 200


def test_expired_names_stay_only_in_the_archive():
    expiring = replace(RULES, retention=(RetentionRule(kind="games", seconds=30),))
    world = cluster(replace(RULES, keep=(Keep(kind="games", newest=100),)), expiring)
    play(world, PLAYER, range(80))
    world.run(400.0)
    for node in world.nodes:
        sizes = node.core.query.bounds.sizes()
        del sizes["serving._compression._gains"]  # a cache of at most 1,024
        assert len(node.core.machines.catalog.archive) == 80
        assert [path for path, size in sizes.items() if size >= 70 and "archive." not in path] == []


def test_holdings_are_forgotten_after_the_wait_and_learned_again():
    world = cluster()
    play(world, PLAYER, range(3))
    world.run(10.0)
    gone, replicas, known = core(world, 1).me, core(world, PLAYER).machines.replica_map, []
    for step, seconds in (world.crash, 45.0), (lambda _: None, 100.0), (world.restart, 20.0):
        step(1)
        world.run(seconds)
        known.append(len(replicas.entries_held_by(gone)))
    assert known == [3, 0, 3]


def test_lag_is_still_known_while_all_trainers_are_away():
    world = cluster()
    world.crash(0)
    world.crash(1)
    play(world, PLAYER, [1])
    world.run(300.0)
    assert len(list(core(world, PLAYER).query.missing_versions.all())) == 2


def test_newcomer_gets_the_records_of_models_before_those_of_games(monkeypatch):
    monkeypatch.setattr(anti_entropy, "_FAR_BEHIND", 16)
    world, sent = cluster(), []
    world.crash(VISITOR)
    world.publish(TRAINER, "models", "best.pth", size=100)
    play(world, PLAYER, range(60))
    world.run(60.0)
    world.checks.watch(Records, lambda node, send: sent.extend(send.message.records))
    world.restart(VISITOR)
    world.run(20.0)
    assert b"best.pth" in sent[0] and core(world, VISITOR).query.catalog_size() == 61


@pytest.mark.parametrize(
    ("limit", "is_in_use", "warns"), [(3, True, False), (2, True, True), (2, False, False)]
)
def test_token_in_use_warns_before_its_limit(limit, is_in_use, warns):
    world = long_world_of(PeerSpec("a"), PeerSpec("b", joined=True), PeerSpec("c", joined=True))
    core(world, 0).machines.token_admission._at_once = 1.2 * limit
    for index in () if is_in_use else (1, 2):
        world.crash(index)
    world.run(60.0)
    assert ("token_filling" in {found.code for found in core(world, 0).query.problems(world.now)}) == warns
