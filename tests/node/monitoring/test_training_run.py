"""`wait --after`, and which checkpoint each reader shows. Real peers in virtual time."""

from pathlib import Path

import pytest
import trio

from ringgossip.errors import TimedOut
from ringgossip.service.pages import pages_of
from tests.helpers.mirrors.mirror_run import Run, on_peers, write
from tests.helpers.mirrors.training import MIRROR, PLAYER
from tests.helpers.virtual.queues import TRAINER, WORKER, folder, put, take
from tests.helpers.virtual.scenarios import on, save, tree

pytestmark = [pytest.mark.slow, pytest.mark.linux]
SLOW = {"receive_bytes_per_second": 20_000}


async def after(run: Run, last: str, kind: str = "models") -> str:
    return (await run.b.peer.wait_for_checkpoint(kind, after=last, timeout=30)).path


@on_peers()
async def test_worker_gets_each_kind_of_checkpoint_once(run: Run) -> None:
    await run.save("config.json")
    with pytest.raises(TimedOut, match="none is published"):
        await after(run, "")
    for files, path in (
        (["step-1/model.pt", "step-1/optimizer.pt", "step-1/state.json"], "/step-1"),
        (["optimizer-2.pt", "model-2.pt", "last.pt"], "/model-2.pt"),
        (["a/model-00001-of-00002.bin", "a/model-00002-of-00002.bin", "a/model.bin.index.json"], "/a"),
    ):
        await run.save(*files)
        last = await after(run, "")
        assert last.endswith(path)
    await run.save("train.log")
    await run.a.peer.pin("models/a/model-2.pt")
    with pytest.raises(TimedOut, match="no newer one"):
        await after(run, last)


@on_peers("weights")
async def test_overwritten_file_of_a_custom_kind_gets_a_path_for_each_version(run: Run) -> None:
    run.folder.mkdir(parents=True, exist_ok=True)
    paths = [""]
    for number in range(3):
        await write(run, "policy.bin", b"\0weights %d" % number)
        paths.append(await after(run, paths[-1], "weights"))
    assert [Path(path).read_bytes() for path in paths[2:]] == [b"\0weights 1", b"\0weights 2"]
    await run.b.stop()
    await run.nursery.start(run.b.run)
    assert await after(run, "", "weights") == paths[-1]


@on_peers()
async def test_slow_reader_is_behind_by_the_saves_that_it_has_missed(run: Run) -> None:
    await run.save("step-1.pt", size=50_000)
    view = await run.a.peer.cluster()
    [newest], [reader] = view["checkpoints"], view["readers"]
    assert (newest["checkpoint"], newest["size"]) == ("step-1.pt", 50_007)
    assert 50_000 <= newest["cost_bytes"] < 51_000
    assert (reader["node"], reader["checkpoint"], reader["saves_behind"]) == ("b", "step-1.pt", 0)

    await run.b.stop()
    await run.save("step-2.pt", size=10_000_000)
    await run.save("step-3.pt", size=10_000_000)
    await run.a.peer.withdraw("models/a/step-2.pt")
    run.b.settings["bandwidth"] = SLOW
    await run.nursery.start(run.b.run)
    await trio.sleep(40)
    [reader] = (await run.a.peer.cluster())["readers"]
    assert (reader["checkpoint"], reader["saves_behind"]) == ("step-1.pt", 2)
    assert reader["seconds_behind"] >= 40 and reader["history"][-1] > reader["history"][-3] > 0
    assert run.b.peer.status()["readers"][0]["saves_behind"] == 2
    metrics = (await pages_of(run.a.peer)["/metrics"]({})).body.decode()
    assert f'reader_behind_saves{{folder="{reader["folder"]}",kind="models",reader="b"}} 2.0' in metrics


@on_peers()
async def test_reader_reports_the_earlier_step_once_the_diverged_ones_have_left_its_folder(run: Run) -> None:
    for step in (1, 2, 3):
        await run.save(f"step-{step}.pt")
    await run.save(delete="step-3.pt", rest=0)
    with trio.fail_after(90):
        while "step-3.pt" in run.delivered():
            await trio.sleep(0.1)
    await trio.sleep(1.5)
    [reader] = (await run.a.peer.cluster())["readers"]
    assert (reader["checkpoint"], reader["saves_behind"]) == ("step-2.pt", 0)


@on(a=MIRROR, b=PLAYER, c=MIRROR | PLAYER)
async def test_no_reader_is_behind_a_lost_trainers_step_that_a_rollback_has_ended(start, a, b, c):
    for step in (1, 2):
        await save(a, f"models/step-{step}.pt")
    await a.stop()
    await trio.sleep(60)
    await save(c, "models/step-2.pt")
    await c.peer.rollback("models", "step-1.pt", 1, save=True)
    await trio.sleep(30)
    assert tree(b) == ["models/step-1.pt"]
    view = await c.peer.cluster()
    assert [row["checkpoint"] for row in view["checkpoints"]] == ["step-1.pt"]
    assert {(row["checkpoint"], row["saves_behind"]) for row in view["readers"]} == {("step-1.pt", 0)}


@pytest.mark.release
@on(fast=WORKER, slow=WORKER, t=TRAINER)
async def test_queue_shows_its_rate_by_worker_and_has_no_checkpoints(start, fast, slow, t):
    for worker in (fast, slow):
        folder(worker).mkdir()
    for number in range(20):
        for worker in (fast, slow)[: 2 - number % 2]:
            put(worker, f"{number}.bin")
        await trio.sleep(5)
    take(t, "slow/0.bin")
    await trio.sleep(3)
    view = await t.peer.cluster()
    [queue] = view["queues"]
    assert [(row["node"], row["waiting"]) for row in queue["workers"]] == [("fast", 20), ("slow", 9)]
    assert [60 * row["items_per_second"] for row in queue["workers"]] == pytest.approx([12, 6], abs=1.5)
    assert queue["oldest_seconds"] > 90 and view["checkpoints"] == view["readers"] == []
