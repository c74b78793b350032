"""The simulator's search on fixed seeds, and the stories that are known to fail."""

from pathlib import Path

import pytest

from ringgossip.simulation.explore.search import EXPLORATION, fault_of
from ringgossip.simulation.stories.schema import story_of
from ringgossip.simulation.sweep import Here, run_seed, sweep
from tests.helpers.known_failures import KnownFailure, expected_to_fail, known_failures

pytestmark = pytest.mark.slow

KNOWN = known_failures(Path(__file__).with_name("known"))
# Seeds, and how many saves the mirrors without commits group wrongly in them. A count may fall, but not rise.
GATE = {"1..45": 5}
# Keepers that are lost in turn, replaced players, and a busy disk. No seed below 200 draws those.
GATE_OF_KEEPERS = {"211 228 257 264 334 409": 0}
RELEASE = {
    "46..110": 2,
    "111..180": 6,
    "240 269 286 356 385 443 450 518 525 566 595 605 634 653": 0,
    "700000..700074": 0,
    "700075..700149": 2,
    "700150..700224": 6,
    "700225..700299": 2,
    "91015 91142 91180 91257 91567 91796 670315": 9,
}


def seeds_of(text: str) -> list[int]:
    """Return the seeds, without those that a known failure was shrunk from."""
    ranges = (word.split("..") for word in text.split())
    seeds = {seed for ends in ranges for seed in range(int(ends[0]), int(ends[-1]) + 1)}
    return sorted(seeds - {known.seed for known in KNOWN})


@pytest.mark.parametrize(
    "seeds", [*GATE, *GATE_OF_KEEPERS, *(pytest.param(seeds, marks=pytest.mark.release) for seeds in RELEASE)]
)
def test_fixed_seeds_keep_every_guarantee(seeds: str) -> None:
    batch = sweep(EXPLORATION, seeds_of(seeds), Here())
    assert batch.passed, [*((outcome.seed, outcome.detail) for outcome in batch.failed), batch.differing]
    wrong = {seed: outcome.measures.get("wrong_groupings", 0) for seed, outcome in batch.outcomes.items()}
    assert sum(wrong.values()) <= (GATE | GATE_OF_KEEPERS | RELEASE)[seeds], {
        seed: count for seed, count in wrong.items() if count
    }
    if seeds in GATE:
        seen = {name for outcome in batch.outcomes.values() for name in outcome.seen}
        assert (
            batch.twice and {"ArtifactExpired", "ArtifactEvicted", "ArtifactShrank", "AuthorChanged"} <= seen
        )


@pytest.mark.parametrize("known", [*map(expected_to_fail, KNOWN)])
def test_known_failure(known: KnownFailure) -> None:
    known.judge({fault_of(run_seed(story_of(known.story), known.seed))} - {""})
