"""Verdicts and metrics about nodes and artifacts that are gone, or stuck."""

from dataclasses import replace

from ringgossip.events import CopyConfirmed
from ringgossip.protocol.reports import NodeView, troubles
from ringgossip.service.health import DEGRADED, HEALTHY, Tally, judge

from .test_health import WELL


def test_lost_artifacts_are_counted_but_raise_no_alarm() -> None:
    judgement = judge(replace(WELL, lost=2, here=10))
    assert judgement.status == HEALTHY and "2 artifacts are lost" in judgement.message


def test_blocked_queue_and_artifacts_without_a_copy_degrade_the_verdict() -> None:
    for facts, cause in (
        (replace(WELL, blocked="3 queued behind 52 stalled"), "3 queued behind 52 stalled"),
        (
            replace(WELL, only_here=(2, "games/a/b.db", 660.0)),
            "games/a/b.db and 1 more have had no other copy",
        ),
    ):
        judgement = judge(facts)
        assert judgement.status == DEGRADED and cause in judgement.message


def test_retire_is_advised_only_if_it_would_hide_nothing() -> None:
    advice = dict(troubles([NodeView("empty", "dead"), NodeView("author", "dead", has_listed=True)]))
    assert "retire" in advice["empty"] and "retire" not in advice["author"]


def test_labels_of_gone_nodes_are_dropped_after_an_hour() -> None:
    now = 0.0
    tally = Tally(lambda: now)
    for holder in ("spot", "keeper"):
        tally.hear(CopyConfirmed("games/a/b.db", 1, holder))
    for now, left in ((3500.0, {"spot", "keeper"}), (3700.0, {"keeper"})):  # noqa: B007 - the clock reads it
        tally.forget_all_but({"keeper"})
        assert {labels[1] for labels in (*tally.operations, *tally.bytes)} == left
