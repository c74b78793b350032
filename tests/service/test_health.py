"""The problems that a peer's events reveal, and the verdict on them."""

from dataclasses import replace
from typing import Any

import pytest

from ringgossip.node.monitoring.health import Facts, health_of, problems_in, summary_of
from ringgossip.problems import Problem, problem
from ringgossip.protocol.status.explaining import Stall

WELL = Facts(
    node="gpu-1",
    now=1000.0,
    started=0.0,
    interval=60.0,
    members_alive=5,
    members_lost=(),
    seeds=2,
    missing=0,
    moving=False,
    last_completed=990.0,
    succeeded=10,
    failed=0,
    verified=10,
    rejected=0,
    worst_server="",
    stalled=None,
    storage=None,
    refused=(),
    keys_refused="",
    seed_refused=None,
    deferred=None,
)


def found(**changes: Any) -> dict[str, Problem]:
    return {one.code: one for one in problems_in(replace(WELL, **changes))}


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"members_alive": 1, "seeds": 0},
        {"members_alive": 1, "started": 980.0},
        {"members_lost": ("a", "b")},
        {"seed_refused": ("10.0.0.1:7946", "another cluster")},
        {"keys_refused": "gpu-9"},
        {"missing": 3, "last_completed": 821.0},
        {"missing": 3, "last_completed": 0.0, "moving": True},
        {"last_completed": 0.0, "failed": 50},
        {"missing": 1, "failed": 5},
        {"rejected": 1},
        {"storage": ("full", 100.0)},
        {"deferred": ("locked", 900.0)},
    ],
    ids=str,
)
def test_no_problem(changes: dict[str, Any]) -> None:
    assert found(**changes) == {}


@pytest.mark.parametrize(
    ("changes", "code", "facts"),
    [
        ({"members_alive": 1}, "alone", ["2 seeds"]),
        ({"members_alive": 1, "seeds_from_bucket": True}, "alone", ["bucket"]),
        ({"members_alive": 1, "seeds": 0, "members_lost": ("a", "b", "c")}, "alone", ["3 members"]),
        ({"members_alive": 1, "seed_refused": ("h:1", "why")}, "seed_refused", ["h:1", "why"]),
        ({"members_alive": 1, "keys_refused": "gpu-2"}, "gossip_key_refused", ["gpu-2", "gossip.keys"]),
        ({"missing": 3, "last_completed": 819.0}, "nothing_arrives", ["181", "3"]),
        (
            {"missing": 1, "last_completed": None, "stalled": ("m/b/m", "why", Stall.NO_HOLDER)},
            "nothing_arrives",
            ["m/b/m", "why"],
        ),
        ({"missing": 1, "last_completed": None, "disk_wait": 4.5}, "nothing_arrives", ["disk", "4.50 s"]),
        ({"missing": 1, "failed": 6}, "transfers_fail", ["6", "16"]),
        ({"rejected": 2, "worst_server": "vast-3"}, "bad_chunks", ["vast-3"]),
        ({"storage": ("/data", 990.0), "missing": 2}, "disk_failed", ["/data"]),
        ({"storage": ("/data", 990.0), "missing": 2, "moving": True}, "disk_error", ["/data"]),
        ({"refused": ("games", "npz")}, "disk_limit", ["games", "npz", "`disk:`"]),
        ({"deferred": ("games.db", 800.0)}, "snapshot_deferred", ["200", "games.db"]),
    ],
)
def test_problem_names_its_facts_and_a_remedy(changes: dict[str, Any], code: str, facts: list[str]) -> None:
    [one] = found(**changes).values()
    assert one.code == code and one.remedy
    assert [fact for fact in facts if fact not in one.message] == []


@pytest.mark.parametrize("cause", Stall)
def test_only_a_stall_on_budgets_advises_raising_them(cause: Stall) -> None:
    one = found(missing=1, last_completed=None, stalled=("m/b/m", "why", cause))["nothing_arrives"]
    assert ("`budget:`" in one.remedy) == (cause is Stall.BUDGET)


def test_all_problems_are_listed_and_the_worst_is_the_message() -> None:
    problems = [problem("not_published", "a", "b"), *found(refused=("npz",), members_alive=1).values()]
    health = health_of(problems, "well", {})
    assert [one["code"] for one in health.problems] == ["alone", "disk_limit", "not_published"]
    assert (health.status, health.healthy, health.message) == ("degraded", True, problems[1].message)
    health = health_of([*problems, problem("stopped", "c", "d")], "well", {})
    assert (health.status, health.healthy, health.message) == ("unhealthy", False, "c; d")
    assert health_of(problems[:1], "well", {}).message == "well"


def test_summary_counts_members_and_artifacts() -> None:
    summary = summary_of(replace(WELL, members_lost=("lost-1",)), 12, 3)
    assert all(fact in summary for fact in ("gpu-1", "5 members", "lost-1", "3 of 12"))
    stalled = replace(WELL, missing=1, stalled=("games/a/b", "why", Stall.BUDGET))
    assert all(fact in summary_of(stalled, 12, 11) for fact in ("games/a/b", "why"))
