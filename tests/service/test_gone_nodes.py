"""Verdicts and metrics about nodes and artifacts that are gone."""

from ringgossip.events import CopyConfirmed
from ringgossip.node.monitoring.tally import Tally
from ringgossip.protocol.status.overview import node_lost


def test_retire_is_advised_only_after_an_hour_and_if_it_would_hide_nothing() -> None:
    assert "retire" in node_lost(has_listed=False, is_long_gone=True).remedy
    assert "retire" not in node_lost(has_listed=False).remedy
    assert "retire" not in node_lost(has_listed=True, is_long_gone=True).remedy


def test_labels_of_gone_nodes_are_dropped_after_an_hour() -> None:
    now = 0.0
    tally = Tally(lambda: now)
    for holder in ("spot", "keeper"):
        tally.hear(CopyConfirmed("games/a/b.db", 1, holder))
    for now, left in ((3500.0, {"spot", "keeper"}), (3700.0, {"keeper"})):  # noqa: B007 - the clock reads it
        tally.forget_all_but({"keeper"})
        assert {labels[1] for labels in (*tally.operations, *tally.bytes)} == left
