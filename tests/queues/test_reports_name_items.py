"""What a peer reports about a queue names items, and not their batches. Real peers in virtual time."""

from unittest.mock import patch

import pytest
import trio

from tests.helpers.virtual.queues import TRAINER, WORKER, folder, put, take
from tests.helpers.virtual.scenarios import on

pytestmark = [pytest.mark.slow, pytest.mark.linux]
pair = on(w=WORKER, t=TRAINER)
SOON = 15  # seconds, which include the first contact


async def strand(worker, trainer, *names: str) -> list[str]:
    """Write items that cannot leave, because the trainer is down; return their paths."""
    await trio.sleep(SOON)
    await trainer.stop()
    for name in names:
        put(worker, name)
    await trio.sleep(SOON)
    return [str(folder(worker) / name) for name in names]


async def stop(machine) -> tuple[list[str], str]:
    """Return what a stop leaves behind, and its log."""
    lines = []
    left_behind = await machine.peer.hand_over(lambda text, level: lines.append(text))
    return left_behind, "\n".join(lines)


@pair
async def test_drain_lists_the_paths_of_items_without_a_copy(start, w, t):
    paths = await strand(w, t, "a.bin", "run/b.bin")
    result = await w.peer.drain(5)
    assert not result.complete
    assert sorted((short["artifact"], short["copies"]) for short in result.below) == [
        (path, 0) for path in paths
    ]


@pair
async def test_stop_of_a_worker_lists_and_logs_the_paths_of_its_items(start, w, t):
    paths = await strand(w, t, "a.bin", "b.bin")
    left_behind, log = await stop(w)
    assert left_behind == paths
    assert paths[0] in log and "outbox.ringgossip" not in log


@pair
async def test_stop_of_the_last_trainer_lists_only_untaken_items(start, w, t):
    put(w, "a.bin")
    put(w, "b.bin")
    await trio.sleep(SOON)
    await w.stop(cleanly=True)
    take(t, "w/a.bin")
    await trio.sleep(SOON)
    left_behind, log = await stop(t)
    assert left_behind == [str(folder(t) / "w/b.bin")]
    assert "outbox.ringgossip" not in log


@pair
async def test_batch_with_unknown_items_still_fails_a_drain_and_a_stop(start, w, t):
    await strand(w, t, "a.bin")
    [outbox] = w.peer.monitor._shares.outboxes
    with patch.object(outbox, "untaken", return_value=[]):
        result = await w.peer.drain(5)
        left_behind, _ = await stop(w)
    assert [short["artifact"] for short in result.below] == [w.peer.artifacts("rollouts")[0].text]
    assert left_behind == ["a batch of rollouts from w"]


@pair
async def test_problem_names_the_item_that_cannot_leave(start, w, t):
    [path] = await strand(w, t, "a.bin")
    await trio.sleep(120)
    problems = w.peer.status()["problems"]
    assert any(path in problem["text"] for problem in problems)
    assert "outbox.ringgossip" not in str([problems, w.peer.health_check(), await w.peer.cluster()])


@pair
async def test_sync_and_explain_keep_the_key_only_in_their_fields(start, w, t):
    await strand(w, t, "a.bin")
    [batch] = w.peer.artifacts("rollouts")
    explanation = w.peer.explain(batch.text, "t")
    result = await w.peer.sync("rollouts", ["t"], timeout=5)
    assert explanation.artifact == result.details["items"][0]["artifact"] == batch.text
    assert "a batch of rollouts from w" in result.errors[0]
    assert "outbox.ringgossip" not in str([explanation.sentence, result.errors, result.details["message"]])
