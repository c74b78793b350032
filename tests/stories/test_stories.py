"""Every story in `simulations/`, scaled down, keeps its promises and reaches its target events.

The gate runs one seed of each, except the three longest. A release runs about 200 in total, on two
processes, and one seed of each story twice to check determinism.
"""

from collections.abc import Iterator
from concurrent.futures import Executor
from itertools import count
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings

from ringgossip.simulation import World, fault_plans, read_story, run_story
from ringgossip.simulation.faults import Fault
from ringgossip.simulation.sweep import engine, is_run_twice, run_seed, sweep

pytestmark = pytest.mark.slow

FOLDER = Path(__file__).parents[2] / "simulations"
STORIES = sorted(FOLDER.glob("*.yaml"))
LONG_STORIES = ("hard_day", "month_of_spots", "outgrown_disks")
SHORT_STORIES = [path for path in STORIES if path.stem not in LONG_STORIES]
# The last seed is the first one that a sweep runs twice.
SEEDS = (*range(-(-200 // len(STORIES)) - 1), next(filter(is_run_twice, count())))
JOBS = 2


@pytest.fixture(scope="module")
def workers() -> Iterator[Executor]:
    with engine(jobs=JOBS) as executor:
        yield executor


def small(path: Path):
    story = read_story(path)
    return story if story.quick is None else story.scaled(story.quick)


@pytest.mark.parametrize("path", SHORT_STORIES, ids=lambda path: path.stem)
def test_a_small_story_keeps_its_promises(path: Path) -> None:
    outcome = run_seed(small(path), 0)
    assert outcome.passed, outcome.detail


@pytest.mark.release
@pytest.mark.timeout(1800)  # A seed of `hard_day` takes a minute, and other tests share the cores.
@pytest.mark.parametrize("path", STORIES, ids=lambda path: path.stem)
def test_several_seeds_pass_and_reach_the_target_events(path: Path, workers: Executor) -> None:
    batch = sweep(small(path), SEEDS, workers, jobs=JOBS)
    assert batch.passed, [*batch.failed, batch.differing, batch.never]
    assert batch.twice == 1


@pytest.mark.release
def test_timeline_does_not_change_the_run() -> None:
    story = read_story(FOLDER / "anything.yaml")
    assert run_story(story, 3).hash == run_story(story, 3, timeline=True).hash != run_story(story, 4).hash


@settings(max_examples=5, deadline=None, suppress_health_check=list(HealthCheck))
@given(plan=fault_plans(peers=4, end=15.0, most=6))
def test_four_peers_converge_after_any_fault_plan(plan: list[Fault]) -> None:
    world = World(4, seed=1)
    world.plan(plan)
    world.start()
    world.run(4.0)
    if world.nodes[0].running:
        world.publish(0, "models", "best.pth", size=2_000_000)
    world.run(16.0)
    assert world.settle(within=240.0) is not None, [*plan, *world.problems()]
