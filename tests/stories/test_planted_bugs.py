"""The simulator's oracle catches a planted bug for each of its guarantees."""

from pathlib import Path

import pytest

from ringgossip.simulation.explore.search import fault_of
from ringgossip.simulation.oracle import GUARANTEES
from ringgossip.simulation.sweep import run_seed
from tests.helpers.lifecycle_bugs import BUGS
from tests.helpers.lifecycle_stories import short_story

STORIES = Path(__file__).with_name("planted")
SEEDS = range(1, 11)  # A bug that needs a race is still caught after a change of timing.


@pytest.mark.slow
@pytest.mark.parametrize("name", BUGS)
def test_planted_bug_is_caught(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    story, bug = short_story((STORIES / f"{name}.yaml").read_text()), BUGS[name]
    with monkeypatch.context() as patch:
        bug.plant(patch)
        seed = next((seed for seed in SEEDS if fault_of(run_seed(story, seed)) == bug.fault), None)
        assert seed is not None, run_seed(story, SEEDS[0]).detail or "the story passes"
    assert run_seed(story, seed).detail == ""


def test_each_guarantee_has_a_planted_bug() -> None:
    assert {bug.fault.partition(":")[0] for bug in BUGS.values()} >= set(GUARANTEES)


def test_each_story_has_its_bug() -> None:
    assert {path.stem for path in STORIES.iterdir()} == BUGS.keys()
