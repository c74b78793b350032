"""The problems that the state machines return, and why a download has stalled."""

from dataclasses import replace

import pytest

from ringgossip.config.settings import Budget, RetentionRule
from ringgossip.content.record import ArtifactKey
from ringgossip.protocol.settings import RuleSettings
from ringgossip.protocol.status.explaining import Stall
from ringgossip.simulation.specs import PeerSpec
from tests.helpers.cores import core, world_of

KEY = ArtifactKey("models", "giver", "a.pth")
TAKER = RuleSettings(want=("models",), copies=1)


def test_stall_is_put_down_to_a_spent_budget_and_then_to_the_lost_holder() -> None:
    giver = RuleSettings(budget=Budget(send_bytes_per_day=100_000))
    world = world_of(PeerSpec("giver", rules=giver), PeerSpec("taker", rules=TAKER))
    world.publish(0, "models", KEY.name, size=20_000_000)
    world.run(30.0)
    assert core(world, 1).query.stall_cause(KEY) is Stall.BUDGET
    world.crash(0)
    world.run(120.0)
    assert core(world, 1).query.stall_cause(KEY) is Stall.NO_HOLDER


def test_artifact_that_reaches_no_other_node_is_an_error_after_ten_minutes() -> None:
    slow = replace(TAKER, bandwidth=replace(TAKER.bandwidth, receive_bytes_per_second=1000.0))
    world = world_of(PeerSpec("giver", rules=TAKER), PeerSpec("taker", rules=slow))
    world.publish(0, "models", KEY.name, size=50_000_000)
    world.run(700.0)
    [found] = [one for one in core(world, 0).query.problems(world.nodes[0].clock()) if one.degrades]
    assert found.code == "no_other_copy" and KEY.text in found.text
    assert core(world, 1).query.stall_cause(KEY) is Stall.FAILURE


def codes(world, index: int) -> list[str]:
    return [one.code for one in core(world, index).query.problems(world.nodes[index].clock())]


@pytest.mark.slow
def test_count_that_cannot_expire_for_lack_of_copies_is_reported() -> None:
    giver = replace(TAKER, retention=(RetentionRule(kind="models", match="*.pth", newest=1),))
    slow = replace(TAKER, bandwidth=replace(TAKER.bandwidth, receive_bytes_per_second=1000.0))
    world = world_of(PeerSpec("giver", rules=giver), PeerSpec("taker", rules=slow))
    for name in ("a.pth", "b.pth"):
        world.publish(0, "models", name, size=50_000_000)
        world.run(5.0)
    assert "newest_blocked" not in codes(world, 0)
    world.run(700.0)
    assert "newest_blocked" in codes(world, 0)
    remedies = {one.code: one.remedy for one in core(world, 0).query.problems(world.nodes[0].clock())}
    assert "restart drained peers" in remedies["newest_blocked"]


def test_lifetime_that_passes_without_a_confirmed_clock_is_reported() -> None:
    giver = replace(TAKER, retention=(RetentionRule(kind="models", match="*.pth", seconds=60),))
    world = world_of(PeerSpec("giver", rules=giver), PeerSpec("taker", rules=TAKER))
    world.publish(0, "models", KEY.name, size=1000)
    world.run(5.0)
    world.crash(1)
    world.run(30.0)
    assert "expiry_blocked" not in codes(world, 0)
    world.run(700.0)
    assert "expiry_blocked" in codes(world, 0)
