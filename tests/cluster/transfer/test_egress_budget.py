"""The daily egress budget of a real peer is enforced, also across a restart."""

import os
from pathlib import Path

from tests.helpers.cluster import Cluster
from tests.helpers.waiting import until

MB = 1_000_000


def test_send_budget_is_enforced_across_a_restart(cluster: Cluster, tmp_path: Path) -> None:
    # A peer that waits at its end sends its only copies also beyond the budget.
    giver = cluster.node("giver", budget={"send_bytes_per_day": 3 * MB}, drain_seconds=0)
    taker = cluster.node("taker")
    for node in (giver, taker):
        node.start(wait=False)
    for node in (giver, taker):
        node.ready()
    cluster.meet(giver, taker)
    file = tmp_path / "best.pth"
    file.write_bytes(os.urandom(8 * MB))
    artifact = giver.client.publish("models", file).artifact
    (spent,) = until(lambda: giver.events("BudgetSpent"), "the budget to be used up")
    received = spent["bytes"]
    assert 0 < received < 3 * MB + 2**20, "the chunk that was begun goes to its end"
    until(lambda: taker.counter("chunk_bytes_received") == received, "what has left to arrive")
    assert not taker.holds(artifact)
    # The spent budget is persisted, and both peers report it once they reconnect.
    giver.stop()
    giver.start()
    cluster.meet(giver, taker)
    until(lambda: giver.events("BudgetSpent"), "the budget to be told of again")
    told = until(lambda: taker.events("TransferStalled"), "the taker to hear why nothing comes")
    assert told[-1]["reason"].startswith("giver: byte budget spent until 2")
    spent = giver.client.status()["sync"]["budget"]
    assert spent == told[-1]["reason"].removeprefix("giver: ")
    assert giver.client.status()["problems"][0]["code"] == "budget_spent"
    assert spent in giver.client.explain(artifact.text, "taker")["sentence"]
    # While the two reconnect, the download can be without a source for a moment.
    until(lambda: spent in taker.client.status()["verdict"], "the budget in the verdict")
    until(lambda: spent in taker.client.explain(artifact.text, "taker")["sentence"], "the budget in explain")
    assert taker.counter("chunk_bytes_received") == received
    assert not taker.holds(artifact)
