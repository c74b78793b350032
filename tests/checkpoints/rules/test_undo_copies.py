"""Holders keep one step of a shared model's past, for a week and while they have room."""

from dataclasses import replace
from unittest.mock import patch

import pytest

from ringgossip._base import passes
from ringgossip._base.disk_use import DiskUse
from ringgossip.checkpoints.rules.copies.undo_copies import UndoCopies
from ringgossip.config.settings import Keep, Quota, RetentionRule
from ringgossip.content.order import mirror_series
from ringgossip.content.record import VersionAttributes
from ringgossip.protocol.replicas.history.limits import WEEK
from ringgossip.protocol.replicas.history.trash import Trash
from ringgossip.protocol.requests.answers import GcRequest, RollbackRequest, WaitRequest
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.world import PeerSpec
from tests.helpers.cores import KB, core, drain, give_input, long_world_of, publish_with, request

TAKES = RuleSettings(want=("models",), copies=1)
TRAINER, PLAYER, OTHER = 0, 1, 2
WITHOUT_UNDO = ["best@2", "step-2@1"]
WITH_UNDO = ["best@1", "best@2", "step-1@1", "step-2@1"]


def cluster(*retention, players=1, **rules):
    trainer = PeerSpec("t", rules=replace(TAKES, retention=retention))
    return long_world_of(trainer, *(PeerSpec(f"p{n}", rules=replace(TAKES, **rules)) for n in range(players)))


def save(world, name, **terms):
    attrs = VersionAttributes(undoable=True, series=mirror_series("models", name))._replace(**terms)
    return publish_with(world, TRAINER, "models", name, attrs=attrs)


def rotate(world, *records):
    for record in records:
        expiry = VersionAttributes(expired=True, series=record.series)
        give_input(world.nodes[TRAINER], core(world, TRAINER).expire, record, expiry)
    world.run(5.0)


def take_both_steps(world, **terms):
    first, *_ = (save(world, name, **terms) for name in ("step-1", "step-2", "best", "best"))
    rotate(world, first)
    return world


def held(world, index=PLAYER):
    return sorted(
        f"{record.name}@{record.sequence}" for record in core(world, index).query.inventory_versions()
    )


def let_pass(world, seconds, *nodes):
    for node in nodes or world.nodes:
        node.clock.wall_offset += seconds
        give_input(node, node.core.clock_read, node.clock.wall())
    world.crash(PLAYER)
    world.restart(PLAYER)
    world.run(130.0)


def test_holder_keeps_only_the_last_step_and_the_author_none():
    world = take_both_steps(cluster())
    save(world, "best")
    save(world, "step-3")
    rotate(world, core(world, TRAINER).query.latest("models", "step-2"))
    assert held(world) == ["best@2", "best@3", "step-2@1", "step-3@1"]
    assert held(world, TRAINER) == ["best@3", "step-3@1"]


def run_job(world, saves=2):
    for _ in range(saves):
        publish_with(world, TRAINER, "models", "best", attrs=VersionAttributes(undoable=True), has_runs=True)


def restart_job(world, times=1):
    run_job(world)
    for _ in range(times):
        world.crash(TRAINER)
        world.restart(TRAINER)
        world.run(20.0)
        run_job(world)
    return world


def test_holder_keeps_the_last_version_of_three_earlier_runs():
    assert set(held(restart_job(cluster(), times=4))) == {f"best@{number}" for number in (4, 6, 8, 9, 10)}


def test_end_of_a_run_goes_after_a_week_although_saves_go_on():
    world = restart_job(cluster())
    let_pass(world, WEEK - 1000)
    run_job(world, saves=1)
    assert held(world) == ["best@2", "best@4", "best@5"]
    let_pass(world, 1000)
    run_job(world, saves=1)
    assert held(world) == ["best@5", "best@6"]


def test_end_of_a_run_does_not_take_the_room_of_the_previous_version():
    world = restart_job(cluster(keep=(Keep(kind="models", bytes=250 * KB),)))
    assert held(world) == ["best@3", "best@4"]


@pytest.mark.slow
@pytest.mark.parametrize(("machine", "step"), [(UndoCopies, "_displaced_copies"), (Trash, "_gather_files")])
def test_large_history_is_not_checked_after_each_file_of_a_save(monkeypatch, machine, step):
    monkeypatch.setattr(passes, "MAX_PER_PASS", 0)
    monkeypatch.setattr(passes, "_REST", 10.0)
    world, names = cluster(), "abcdef"
    for name in 3 * names:
        save(world, name, history_from=1)
    with patch.object(machine, step, autospec=True, side_effect=getattr(machine, step)) as check:
        checked_after = []
        for name in names:
            check.reset_mock()
            save(world, name, history_from=1)
            if core(world, PLAYER).me in {call.args[0]._context.rules.me for call in check.call_args_list}:
                checked_after.append(name)
    assert len(checked_after) <= 2


def test_amendment_is_no_step():
    world = cluster()
    key = save(world, "best").key
    save(world, "best")
    give_input(world.nodes[TRAINER], core(world, TRAINER).pin, ticket=0, key=key, pinned=True)
    world.run(5.0)
    assert held(world) == ["best@1", "best@3"]


def test_older_checkpoint_that_was_deleted_last_is_the_one_that_stays():
    world = cluster()
    best, second, _ = (save(world, f"step-{step}") for step in (1, 2, 3))
    rotate(world, second)
    rotate(world, best)
    assert held(world) == ["step-1@1", "step-3@1"]


@pytest.mark.parametrize("name", ["v0/{0}/rank-{1}", "rank{1}_step{0}.pt"])
def test_all_shards_of_the_newest_deleted_checkpoint_stay(name):
    world = cluster()
    shards = []
    for step in (1, 2, 3):
        shards += [save(world, name.format(step, rank)) for rank in (0, 1)]
        world.run(30.0)
    rotate(world, *shards[:4])
    assert held(world) == sorted(f"{shard.name}@1" for shard in shards[2:])


@pytest.mark.parametrize("name", ["best", "step-1"])
@pytest.mark.parametrize("node", [TRAINER, PLAYER])
def test_rollback_brings_it_back(name, node):
    world = take_both_steps(cluster())
    restored = request(world, node, RollbackRequest("models", name, 1)).record
    world.run(10.0)
    assert core(world, TRAINER).query.holds(restored) and core(world, PLAYER).query.holds(restored)


@pytest.mark.parametrize("name", ["best", "step-1"])
def test_author_can_fetch_it_and_keeps_it_only_for_the_lease(name):
    world = take_both_steps(cluster())
    request(world, TRAINER, WaitRequest("models", name, version=1))
    world.run(500.0)
    assert f"{name}@1" in held(world, TRAINER)
    world.run(150.0)
    assert held(world, TRAINER) == WITHOUT_UNDO


def test_copies_go_after_a_week_whatever_the_restarts():
    world = take_both_steps(cluster())
    let_pass(world, WEEK - 1000)
    assert held(world) == WITH_UNDO
    let_pass(world, 1000)
    assert held(world) == WITHOUT_UNDO


def test_wrong_clock_of_the_holder_removes_nothing():
    world = take_both_steps(cluster())
    let_pass(world, 2 * WEEK, world.nodes[PLAYER])
    assert held(world) == WITH_UNDO


def test_lifetime_ends_them_too():
    world = take_both_steps(cluster(), lifetime=60)
    world.run(100.0)
    assert held(world) == []


@pytest.mark.parametrize(
    ("free", "expected"),
    [
        pytest.param(10**9, WITHOUT_UNDO, id="below the floor"),
        pytest.param(10**10, WITH_UNDO, id="refuses games anyway"),
        pytest.param(10**11 * 3 // 7 + KB, WITHOUT_UNDO, id="about to refuse games"),
        pytest.param(10**12, WITH_UNDO, id="roomy"),
    ],
)
def test_copies_go_when_the_disk_is_short(free, expected):
    world = take_both_steps(cluster())
    give_input(world.nodes[PLAYER], core(world, PLAYER).disk_changed, DiskUse(10**11, free))
    world.run(1.0 if free == 10**9 else 31.0)
    assert held(world) == expected


@pytest.mark.parametrize(
    "limit", [{"keep": (Keep(kind="models", newest=2),)}, {"quota": Quota(bytes_per_origin=350 * KB)}]
)
def test_copies_give_way_to_a_limit_of_the_holder(limit):
    assert held(take_both_steps(cluster(**limit))) == WITHOUT_UNDO


def rotate_pairs(world):
    files = [save(world, f"step-{step}/{name}.pt") for step in (1, 2) for name in ("model", "optimizer")]
    rotate(world, *files[:2])
    return world


@pytest.mark.parametrize(
    "limit", [{"keep": (Keep(kind="models", bytes=350 * KB),)}, {"quota": Quota(bytes_per_origin=550 * KB)}]
)
def test_checkpoint_goes_whole_if_a_limit_has_room_for_a_part(limit):
    assert held(rotate_pairs(cluster(**limit))) == ["step-2/model.pt@1", "step-2/optimizer.pt@1"]


def test_checkpoint_goes_whole_if_the_disk_has_room_for_a_part():
    world = rotate_pairs(cluster())
    assert len(held(world)) == 4
    floor = core(world, PLAYER).query.rule_settings().disk.floor_bytes
    give_input(world.nodes[PLAYER], core(world, PLAYER).disk_changed, DiskUse(10**11, floor + 150 * KB))
    world.run(31.0)
    assert held(world) == ["step-2/model.pt@1", "step-2/optimizer.pt@1"]


def test_config_takes_no_room_of_a_checkpoint():
    world = cluster(keep=(Keep(kind="models", newest=2),))
    _, first, _ = (save(world, name) for name in ("config.json", "step-1.pt", "step-2.pt"))
    rotate(world, first)
    assert held(world) == ["config.json@1", "step-1.pt@1", "step-2.pt@1"]


def test_one_version_by_rule_keeps_nothing():
    assert held(take_both_steps(cluster(RetentionRule(kind="models", versions=1)))) == WITHOUT_UNDO


def test_one_version_by_the_publisher_keeps_nothing():
    assert held(take_both_steps(cluster(), one_version=True)) == WITHOUT_UNDO


def test_newest_keeps_nothing():
    world = cluster(RetentionRule(kind="models", newest=1))
    save(world, "step-1")
    save(world, "step-2")
    assert held(world) == ["step-2@1"]


def test_forced_gc_removes_the_ended_checkpoint():
    world = take_both_steps(cluster())
    request(world, PLAYER, GcRequest(force=True))
    assert "step-1@1" not in held(world)


def test_copies_are_neither_repaired_nor_handed_over_and_fail_no_drain():
    world = cluster(players=2, copies=2)
    world.crash(OTHER)
    take_both_steps(world)
    world.restart(OTHER)
    world.run(120.0)
    assert drain(world, PLAYER, seconds=30.0).below == ()
    assert held(world) == WITH_UNDO and held(world, OTHER) == WITHOUT_UNDO


def test_slow_backup_holder_keeps_its_last_checkpoint_until_it_has_a_newer_one():
    rules = RuleSettings(copies=2, retention=(RetentionRule(kind="models", newest=1),))
    backup = PeerSpec("backup", role="backbone", rules=RuleSettings(copies=2), down=200 * KB)
    world = long_world_of(PeerSpec("t", rules=rules), backup, PeerSpec("fast", rules=TAKES))
    first = publish_with(world, TRAINER, "models", "step-1")
    world.run(60.0)
    assert not core(world, PLAYER).machines.rules.takes(first)
    world.publish(TRAINER, "models", "step-2", size=4000 * KB)
    world.run(10.0)
    assert core(world, PLAYER).query.is_unlisted(first.key) and held(world) == ["step-1@1"]
    world.run(60.0)
    assert held(world) == ["step-2@1"]
