"""Weighted partner selection without starvation, and the push targets of each sync strategy."""

from collections import Counter
from random import Random

import pytest

from ringgossip.identity import PeerId
from ringgossip.protocol.policy.push_plans import is_pushed, plan_for, push_targets
from ringgossip.protocol.policy.receiving_rules import Candidate
from ringgossip.protocol.policy.weighted_sampling import FairSampler, max_missed_draws, sample
from ringgossip.strategies import NEVER, PLANS, Plan
from tests.helpers.candidates import peer
from tests.helpers.release_cases import at_release

WEIGHTS = {"light": 1.0, "double": 2.0, "heavy": 5.0}


def share(counts: Counter[str], name: str) -> float:
    return counts[name] / counts.total()


def test_probability_is_proportional_to_weight() -> None:
    rng = Random(1)
    counts = Counter(sample(WEIGHTS, 1, rng)[0] for _ in range(20_000))
    for name, weight in WEIGHTS.items():
        # 0.012 is four standard errors of the largest share.
        assert share(counts, name) == pytest.approx(weight / 8, abs=0.014)


def test_taking_turns_keeps_the_shares() -> None:
    rng, turns = Random(2), FairSampler[str]()
    counts = Counter(turns.draw(WEIGHTS, 1, rng)[0] for _ in range(20_000))
    for name, weight in WEIGHTS.items():
        assert share(counts, name) == pytest.approx(weight / 8, abs=0.014)


def test_sampling_is_without_replacement() -> None:
    rng = Random(3)
    for _ in range(200):
        drawn = sample(WEIGHTS, 2, rng)
        assert len(set(drawn)) == 2
    assert sorted(sample(WEIGHTS, 9, rng)) == sorted(WEIGHTS)
    assert sample({}, 3, rng) == sample(WEIGHTS, 0, rng) == []


def test_the_second_of_two_is_drawn_from_the_rest_by_weight() -> None:
    # Without replacement: P(light among 2) = 1/8 + 2/8 * 1/6 + 5/8 * 1/3.
    rng = Random(4)
    counts = Counter(name for _ in range(20_000) for name in sample(WEIGHTS, 2, rng))
    assert counts["light"] / 20_000 == pytest.approx(1 / 8 + 2 / 48 + 5 / 24, abs=0.014)


def test_zero_weight_is_never_drawn() -> None:
    rng = Random(5)
    assert all(sample({"a": 0.0, "b": 1.0}, 2, rng) == ["b"] for _ in range(100))


class Unlucky(Random):
    """Always returns a near-maximal value, so the heaviest candidate always wins."""

    def random(self) -> float:
        return 0.999


@pytest.mark.slow
@pytest.mark.parametrize(("others", "count"), [(1, 1), (10, 1), (12, 3), *at_release((40, 3))])
def test_wait_is_bounded_with_worst_case_randomness(others: int, count: int) -> None:
    weights = {"light": 1.0, **{f"heavy-{index}": 120.0 for index in range(others)}}
    turns, rng = FairSampler[str](), Unlucky()
    bound = max_missed_draws(1.0, sum(weights.values()), count) + len(weights) // count + 1
    waited = longest = 0
    for _ in range(3 * bound):
        waited = 0 if "light" in turns.draw(weights, count, rng) else waited + 1
        longest = max(longest, waited)
    assert 0 < longest <= bound


def test_absent_candidate_accumulates_no_credit() -> None:
    turns, rng = FairSampler[str](), Unlucky()
    for _ in range(1000):
        turns.draw({"heavy": 100.0, "light": 1.0}, 1, rng)
        turns.draw({"heavy": 100.0}, 1, rng)
    assert turns.draw({"heavy": 100.0, "light": 1.0}, 1, rng) == ["heavy"]


# --- pushing -------------------------------------------------------------------------


def targets(plan: str, *candidates: Candidate, seed: int = 0) -> list[str]:
    chosen = push_targets(PLANS[plan], candidates, lambda _: 1.0, FairSampler[PeerId](), Random(seed))
    return [candidate.name for candidate in chosen]


PEERS = [peer(f"gpu-{index}") for index in range(6)]


def test_hybrid_pushes_to_three_broadcast_to_all_skip_to_none() -> None:
    names = {each.name for each in PEERS}
    assert len(set(targets("hybrid", *PEERS)) & names) == 3
    assert set(targets("broadcast", *PEERS)) == names
    assert targets("skip", *PEERS) == []


def test_ephemeral_pushes_to_persistent_peers_first() -> None:
    vast = [peer(f"vast-{index}", ephemeral=True) for index in range(6)]
    for seed in range(50):
        told = targets("ephemeral", *vast, *PEERS[:2], seed=seed)
        assert set(told[:2]) == {"gpu-0", "gpu-1"}
        assert told[2].startswith("vast-")


def test_one_push_per_storage_group() -> None:
    sharing = [peer(f"nfs-{index}", storage_group="nfs") for index in range(4)]
    for seed in range(20):
        told = targets("broadcast", *sharing, *PEERS, seed=seed)
        assert len(told) == len(PEERS) + 1


def test_heavier_peers_are_chosen_more_often() -> None:
    rng, turns = Random(6), FairSampler[PeerId]()
    counts = Counter(
        each.name
        for _ in range(4000)
        for each in push_targets(
            PLANS["hybrid"], PEERS, lambda each: 3.0 if each.name == "gpu-0" else 1.0, turns, rng
        )
    )
    assert counts["gpu-0"] > 1.5 * max(counts[f"gpu-{index}"] for index in range(1, 6))
    assert min(counts.values()) > 1000


# --- strategy selection ---------------------------------------------------------------------------

# The strategy that `auto` must select for each (node type, kind).
TABLE = {
    ("ephemeral", "games"): "ephemeral",
    ("ephemeral", "models"): "broadcast",
    ("ephemeral", "npz"): "ephemeral",
    ("training", "games"): "hybrid",
    ("training", "models"): "broadcast",
    ("training", "npz"): "hybrid",
    ("coordinator", "games"): "skip",
    ("coordinator", "models"): "skip",
    ("coordinator", "npz"): "skip",
    ("other", "games"): "hybrid",
    ("other", "models"): "broadcast",
    ("other", "npz"): "hybrid",
}
FACTS = {
    "ephemeral": {"role": "selfplay", "ephemeral": True},
    "training": {"role": "training"},
    "coordinator": {"role": "coordinator"},
    "other": {"role": "selfplay"},
}


@pytest.mark.parametrize(("node", "kind"), TABLE)
def test_auto_selects_strategy_by_node_type_and_kind(node: str, kind: str) -> None:
    assert plan_for("auto", kind, **FACTS[node]).name == TABLE[node, kind]  # type: ignore[arg-type]


@pytest.mark.parametrize("name", ["hybrid", "ephemeral", "broadcast"])
@pytest.mark.parametrize("node", FACTS)
def test_explicit_strategy_applies_to_every_node_and_kind(name: str, node: str) -> None:
    for kind in ("games", "models", "npz"):
        assert plan_for(name, kind, **FACTS[node]) == PLANS[name]  # type: ignore[arg-type]


def test_ephemeral_training_node_uses_ephemeral_strategy() -> None:
    assert plan_for("auto", "games", "training", ephemeral=True) == PLANS["ephemeral"]


def test_receive_on_a_coordinator_overrides_skip_for_those_kinds_only() -> None:
    plans = [plan_for("auto", kind, "coordinator", receive=("games",)).name for kind in ("games", "npz")]
    assert plans == ["hybrid", "skip"]


def test_strategy_plans_have_expected_parameters() -> None:
    assert PLANS["hybrid"].fanout == 3
    assert (PLANS["ephemeral"].interval, PLANS["ephemeral"].persistent_first) == (30, True)
    assert PLANS["ephemeral"].copies > 0  # write-through
    assert PLANS["broadcast"].everyone
    assert PLANS["skip"] == Plan("skip", 0, NEVER, 0, False, False)


def test_interval_comes_from_settings_and_ephemeral_is_never_longer() -> None:
    def interval(strategy: str, main: float, short: float) -> float:
        return plan_for(strategy, "games", "selfplay", interval=main, ephemeral_interval=short).interval

    assert interval("hybrid", main=300, short=30) == 300
    assert interval("ephemeral", main=300, short=20) == 20
    assert interval("ephemeral", main=10, short=30) == 10


@pytest.mark.parametrize(
    ("kind", "games", "pushed"),
    [
        ("games", 9, False),
        ("games", 10, True),
        ("games", None, True),
        ("models", 0, True),
        ("npz", None, True),
    ],
)
def test_a_database_with_too_few_games_is_not_pushed(kind: str, games: int | None, pushed: bool) -> None:
    assert is_pushed(kind, games, min_games=10) is pushed
