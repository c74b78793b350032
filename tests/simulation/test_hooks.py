"""Story hooks (partners, promises and measures) work with public names only.

`test_library.py` covers custom faults. The manual has an example of each, which `test_readme.py` runs.
"""

import pickle
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random

import pytest

from ringgossip.errors import UsageError
from ringgossip.simulation import World, read_story, run_story
from ringgossip.simulation.stories.story import Story
from ringgossip.simulation.sweep import sweep
from ringgossip.wire.messages import News
from tests.helpers.facts import says

STORY = """
peers: 12
acquainted: true
network: {latency: 0.1}
settings: {anti_entropy.interval: 3600}
workload: [{publish: {by: 0, kind: models, name: x, size: 1 KB, at: 1}}]
safety: 4
"""


@pytest.fixture
def story(tmp_path: Path) -> Story:
    path = tmp_path / "story.yaml"
    path.write_text(STORY)
    return read_story(path)


def next_one(me: str, others: Sequence[str], count: int, random: Random) -> Sequence[str]:
    ring = sorted([me, *others])
    return [ring[(ring.index(me) + 1) % len(ring)]]


def news(world: World) -> Callable[[], float]:
    sent: list[str] = []
    world.checks.watch(News, lambda node, effect: sent.append(node.name))
    return lambda: len(sent)


def few_files(world: World) -> Sequence[str]:
    """Nobody has more than its share."""
    return [node.name for node in world.nodes if len(node.disk.holdings) > 1]


def everywhere(world: World) -> Sequence[str]:
    return [node.name for node in world.nodes if not node.disk.holdings]


@pytest.mark.slow
def test_partners_hook_chooses_gossip_targets(story: Story) -> None:
    usual = run_story(story.using(measures={"news": news}), 1)
    ring = run_story(story.using(measures={"news": news}, partners=next_one), 1)
    # The record travels hop by hop around the ring, until probes reveal that catalogs differ.
    assert usual.measures["record_seconds_all"] < 0.2 < 0.5 < ring.measures["record_seconds_all"]
    known = sorted((copy.at, copy.peer) for copy in ring.history.records)
    assert [peer for _, peer in known[:2]] == [0, 1], "the publisher told the next one"
    assert 0 < ring.measures["news"] != usual.measures["news"]
    assert usual.hash == run_story(story, 1).hash, "who measures changes nothing"
    assert ring.hash == run_story(story.using(partners=next_one), 1).hash != usual.hash


def test_unknown_partner_is_refused(story: Story) -> None:
    run = run_story(story.using(partners=lambda *_: ["nobody"]), 1)
    assert run.crash is not None and says(run.crash, "partners: 'nobody' ... not a member")


def test_custom_always_promise_can_fail_a_run(story: Story) -> None:
    kept = run_story(story.using(always={"few_files": few_files}), 1)
    [promise] = [each for each in kept.promises if each.name == "few_files"]
    assert promise.passed and promise.sentence == "Nobody has more than its share"
    greedy = run_story(story.using(always={"no_files": everywhere}), 1)
    assert not greedy.passed and greedy.failure == "no_files"
    assert greedy.promises[-3].detail.startswith("no_files is broken at 0.5")


@pytest.mark.slow
def test_custom_eventually_promise_reports_its_time(story: Story) -> None:
    own = story.using(eventually={"everywhere": (everywhere, 20.0)})
    late = run_story(read_story(Path(story.file), {"workload.publish.at": 3.95}).using(
        eventually={"everywhere": (everywhere, 20.0)}), 1)  # fmt: skip
    for run, low, high in ((run_story(own, 1), 0.0, 0.0), (late, 0.1, 2.0)):
        [promise] = [each for each in run.promises if each.name == "everywhere"]
        assert promise.passed and promise.seconds is not None and low <= promise.seconds <= high
        assert promise.seconds * 4 % 1 or not low, "and not when somebody looked"
    broken = run_story(story.using(eventually={"never": (lambda world: ["no"], 1.0)}), 1)
    assert broken.failure == "never" and "1 left, for example: no" in broken.promises[-1].detail


@pytest.mark.slow
def test_hooks_survive_pickling_to_workers(story: Story) -> None:
    own = story.using(partners=next_one, measures={"news": news})
    again: Story = pickle.loads(pickle.dumps(own))
    assert again.hooks == own.hooks and again.scaled(5).hooks == own.hooks
    with ThreadPoolExecutor(2) as workers:
        batch = sweep(again, range(3), workers, jobs=2)
    assert all(outcome.measures["news"] > 0 for outcome in batch.outcomes.values())


def test_duplicate_hook_names_are_refused(story: Story) -> None:
    for hooks in ({"always": {"S1": few_files}}, {"measures": {"copies": news}}):
        with pytest.raises(UsageError, match=r"promise or measure '.*' already"):
            story.using(**hooks)
