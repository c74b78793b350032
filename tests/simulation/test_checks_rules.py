"""Each rule's story fails when that rule is disabled."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from ringgossip.protocol.links.rate_limits import TokenBucket
from ringgossip.protocol.policy import census, receiving_rules, rules
from ringgossip.protocol.policy.members import Members
from ringgossip.protocol.policy.receiving_rules import YES, Refusal
from ringgossip.protocol.replicas.assignment import local_demand
from ringgossip.protocol.replicas.assignment.offering import Offering
from ringgossip.protocol.upload.budget import Account
from ringgossip.simulation import read_story, run_story

pytestmark = pytest.mark.slow

FOLDER = Path(__file__).parents[2] / "simulations"
Patch = pytest.MonkeyPatch


def failure(name: str, seeds: int = 2) -> str:
    """Return the first promise broken in the first `seeds` seeds, or an empty string."""
    story = read_story(FOLDER / f"rule_{name}.yaml")
    runs = (run_story(story, seed) for seed in range(seeds))
    return next((run.failure for run in runs if run.failure), "")


def without(code: str) -> Callable[..., Any]:
    """Return a `may_receive` that ignores the rule with reason `code`."""
    judge = receiving_rules.may_receive

    def forgetful(*arguments: Any) -> Any:
        verdict = judge(*arguments)
        return YES if isinstance(verdict, Refusal) and verdict.code == code else verdict

    return forgetful


@pytest.mark.parametrize(
    ("story", "code"),
    [("coordinator", "coordinator"), ("excluded", "excluded"), ("status", "status"), ("disk", "disk")],
)
def test_ignored_eligibility_rule_is_detected(story: str, code: str, monkeypatch: Patch) -> None:
    for room in (rules, local_demand, census, receiving_rules):
        monkeypatch.setattr(room, "may_receive", without(code))
    monkeypatch.setattr(Members, "reader_of", lambda *_: None)  # Senders enforce `exclude:` too.
    assert failure(story) == "S4"


def test_ignored_receive_setting_is_detected(monkeypatch: Patch) -> None:
    for room in (rules, local_demand, census, receiving_rules):
        monkeypatch.setattr(room, "may_receive", without("kind"))
    monkeypatch.setattr(census, "wanted_kinds", lambda peer: ("games", "models", "npz"))
    assert failure("subscriptions") == "S4"


def test_disk_resuming_too_early_is_detected(monkeypatch: Patch) -> None:
    stops = receiving_rules.disk_stops
    monkeypatch.setattr(rules, "disk_stops", lambda stopped, disk, rules: stops(False, disk, rules))
    assert failure("disk") == "S4"


def test_missing_repair_is_detected(monkeypatch: Patch) -> None:
    # Disable both mechanisms, since either is enough: chosen holders download, and the origin offers.
    monkeypatch.setattr(census.Census, "backups_needed", lambda census, origin: 0)
    monkeypatch.setattr(Offering, "offer", lambda *_, **__: [])
    assert failure("copies", seeds=1) == "target"


def test_ignored_budget_is_detected(monkeypatch: Patch) -> None:
    monkeypatch.setattr(Account, "left", lambda account: None)
    assert failure("budget") == "S5"


def test_ignored_rate_limit_is_detected(monkeypatch: Patch) -> None:
    monkeypatch.setattr(TokenBucket, "may_take", lambda bucket, now: True)
    assert failure("limits") == "S5"
