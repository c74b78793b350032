"""The games outgrow one disk: trainers with `keep:` divide the old ones."""

from collections import Counter
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from ringgossip._base.disk_use import DiskUse
from ringgossip.config.settings import DiskRules, Keep
from ringgossip.events import ArtifactCompleted
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation import read_story
from ringgossip.simulation.specs import PeerSpec
from ringgossip.simulation.stories.running import Runner
from tests.helpers.cores import KB, core, give_input, long_world_of, told
from tests.helpers.release_cases import at_release, seed_cases

pytestmark = pytest.mark.slow
RULES = RuleSettings(copies=2, repair_after_seconds=30, disk=DiskRules(floor_bytes=0))
JOB = 10 * KB


def limited(**limit):
    return replace(RULES, keep=(Keep(kind="games", **limit),) if limit else ())


def trainers(count, name="t", joined=False, **limit):
    return [
        PeerSpec(f"{name}{n}", role="training", joined=joined, rules=limited(**limit)) for n in range(count)
    ]


def cluster(*others, player=RULES):
    return long_world_of(PeerSpec("player", rules=player), *others)


def play(world, jobs, rest=100.0):
    for job in jobs:
        world.publish(0, "games", f"{job}.db", size=JOB)
        world.run(0.5)
    world.run(rest)


def held(node):
    return {int(key.name.removesuffix(".db")) for key, _ in node.disk.holdings}


def copies(world, jobs):
    counts = Counter(job for node in world.nodes[1:] if node.running for job in held(node))
    return {counts[job] for job in jobs}


def downloads(world):
    return sum(len(told(world, node.index, ArtifactCompleted)) for node in world.nodes)


@pytest.mark.parametrize("limit", [{"newest": 4}, {"seconds": 5}, *at_release({"bytes": 4 * JOB})])
def test_one_scan_spreads_old_games_evenly_and_only_their_keepers_pledge(limit):
    world = cluster(*trainers(6, **limit))
    play(world, range(40))
    assert copies(world, range(36)) == {2}
    assert copies(world, range(36, 40)) == ({2} if "seconds" in limit else {6})
    assert max(len(held(node)) for node in world.nodes[1:]) <= 24
    assert sum(len(node.core.machines.guard._pledges) for node in world.nodes) <= 2 * 40
    assert downloads(world) == 6 * 40


def test_status_counts_the_games_without_a_warning():
    world = cluster(*trainers(4, newest=2))
    play(world, range(12), rest=200.0)
    for node in world.nodes[1:]:
        [note] = node.core.query.problems(node.clock())
        assert (note.code, note.severity) == ("keep_reached", "note")
        assert f"leaves {12 - len(held(node))} " in note.text and f"keeps {len(held(node)) - 2} " in note.text


def test_larger_limits_do_not_attract_all_old_games():
    world = cluster(*trainers(3, newest=2), *trainers(2, "large", newest=6))
    play(world, range(8))
    for first in 8, 12, 16:
        play(world, range(first, first + 4))
    assert copies(world, range(14)) == {2} and all(len(held(node)) < 17 for node in world.nodes[1:])


@pytest.mark.parametrize(("limits", "max_beyond_limit"), [((2, 13), 3), ((2, 2, 2, 2), 8)])
def test_models_are_left_to_a_holder_whose_own_limit_covers_them(limits, max_beyond_limit):
    rules = [replace(RULES, copies=1, keep=(Keep(kind="models", newest=newest),)) for newest in limits]
    holders = (PeerSpec(f"h{n}", rules=one) for n, one in enumerate(rules))
    world = cluster(*holders, player=replace(RULES, copies=1))
    for step in range(16):
        world.publish(0, "models", f"{step}.db", size=JOB)
        world.run(1.0)
    world.run(100.0)
    assert copies(world, range(16 - max(limits))) == {1}
    assert len(held(world.nodes[1])) <= 2 + max_beyond_limit


@pytest.mark.parametrize("limit", [{}, {"newest": 100}])
def test_holders_that_want_all_games_count_first(limit):
    world = cluster(*trainers(3, newest=1), *trainers(2, "archive", **limit))
    play(world, range(8))
    assert list(map(held, world.nodes[1:4])) == [{7}] * 3


@pytest.mark.parametrize(("enrolled", "keepers"), [(3, 1), (1, 0)])
def test_one_keeper_is_enrolled_if_several_could_be(enrolled, keepers):
    world = cluster(*trainers(enrolled, newest=1), *trainers(2, "rented", joined=True))
    play(world, range(8), rest=800.0)  # All pledges have ended by then.
    assert {sum(job in held(node) for node in world.nodes[1:-2]) for job in range(7)} == {keepers}


def test_token_nodes_cannot_answer_in_place_of_the_enrolled_keeper():
    world = cluster(*trainers(1, newest=1), *trainers(1, "silent"), *trainers(2, "rented", joined=True))
    core(world, 2).machines.eviction._answer = lambda *_: []
    play(world, range(3), rest=300.0)
    assert held(world.nodes[1]) == {0, 1, 2}


def test_silent_keeper_is_passed_over():
    world = cluster(*trainers(1, newest=1), *trainers(3, "archive"))
    core(world, 2).machines.eviction._answer = lambda *_: []
    play(world, range(8), rest=200.0)
    assert held(world.nodes[1]) == {7}


@pytest.mark.parametrize("is_author_gone", [False, True])
def test_each_copy_of_a_lost_keeper_is_made_once(is_author_gone):
    world = cluster(*trainers(5, newest=2))
    play(world, range(16))
    before, beyond_limit = downloads(world), len(held(world.nodes[3])) - 2
    for index in (3, 0) if is_author_gone else (3,):
        world.crash(index)
    world.run(400.0)
    assert copies(world, range(14)) == {2} and downloads(world) - before == beyond_limit > 0


def test_author_that_wants_more_copies_causes_no_loop():
    world = cluster(*trainers(4, newest=1), player=replace(RULES, copies=3))
    play(world, range(4), rest=1500.0)
    before = downloads(world)
    world.run(800.0)
    assert downloads(world) == before and copies(world, range(3)) == {3}


@pytest.mark.parametrize("pause", [0.0, 4.0])
def test_reloads_within_half_a_minute_bind_only_the_keepers(pause):
    world = cluster(*trainers(6))
    play(world, range(30))  # The first scan is overdue by now, as on any peer that has run without `keep:`.
    for node in world.nodes[1:]:
        give_input(node, node.core.change_rules, limited(newest=2))
        give_input(node, node.core.disk_changed, DiskUse(30 * JOB, 10 * JOB))
        world.run(pause)
    world.run(40.0)
    assert copies(world, range(28)) == {2}
    assert max(len(held(node)) for node in world.nodes[1:]) <= 20


@pytest.mark.parametrize("pause", [0, 60])
def test_rule_frees_full_disks_whether_it_is_set_at_once_or_in_turn(pause):
    def run(seconds):
        for _ in range(seconds // 10):
            for node in world.nodes[1:]:
                give_input(node, node.core.disk_changed, DiskUse(node.disk.used, 40 * JOB - node.disk.used))
            world.run(10.0)

    world = cluster(*trainers(5))
    play(world, range(30), rest=5.0)
    run(10)
    assert all(node.core.query.facts().refuses for node in world.nodes[1:])
    for node in world.nodes[1:]:
        give_input(node, node.core.change_rules, limited(bytes=8 * JOB))
        run(pause)
    run(700 if pause else 60)  # The last two have pledged their copies to the first three.
    play(world, [30], rest=5.0)
    assert copies(world, [30]) == {5} and min(copies(world, range(30))) == 2
    before = downloads(world)
    run(200)
    assert downloads(world) == before


@pytest.mark.parametrize("seed", seed_cases(30, in_gate=1))
def test_random_limits_disks_and_restarts_lose_no_copy_and_come_to_rest(seed):
    rng = Random(seed)

    def any_limit():
        return rng.choice([{"newest": 1}, {"newest": 3}, {"bytes": 2 * JOB}, {"seconds": 40}])

    def report_disk(node, used):
        give_input(node, node.core.disk_changed, DiskUse(used * JOB, (100 - used) * JOB))

    world = cluster(*trainers(3, **any_limit()), *trainers(2, "rented", rng.random() < 0.5, **any_limit()))
    play(world, range(12), rest=2.0)
    for _ in range(20):
        node = rng.choice(world.nodes[1:])
        if not node.running:
            world.restart(node.index)
        elif (draw := rng.random()) < 0.3:
            world.crash(node.index)
        elif draw < 0.6:
            give_input(node, node.core.change_rules, limited(**any_limit()))
        else:
            report_disk(node, rng.choice([10, 65, 90]))
        world.run(rng.choice([0.1, 5.0, 60.0]))
        assert all(sum(job in held(node) for node in world.nodes[1:]) >= 2 for job in range(12))
    for node in world.nodes[1:]:
        if not node.running:
            world.restart(node.index)
    world.run(1400.0)
    before = downloads(world)
    world.run(300.0)
    assert downloads(world) == before and max(copies(world, range(9))) <= 3


@pytest.mark.release
@pytest.mark.timeout(1800)
def test_new_games_reach_fifteen_trainers_until_they_are_twice_one_disk():
    runner = Runner(read_story(Path(__file__).parents[2] / "simulations/outgrown_disks.yaml"), 0, [])
    run = runner.play()
    assert run.passed, [promise.detail for promise in run.promises if promise.broken]
    records = [publication.record for publication in runner.world.publications.values()]
    games = [record for record in records if record and record.kind == "games"]
    disks = [node.disk for node in runner.world.nodes if node.running and "trainer" in node.name]
    assert len(disks) == 15 and sum(record.size for record in games) >= 2 * disks[0].times.capacity
    assert all(disk.holds(record.key, 1) for disk in disks for record in games[-15:])
    assert all(disk.used < 0.8 * disk.times.capacity for disk in disks)
