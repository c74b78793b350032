"""A trainer goes away while its newest model is on the way: that version is awaited, and not yet lost."""

import os

import pytest
import trio

from ringgossip.errors import TimedOut
from tests.helpers.virtual.scenarios import MIRROR, MODELS, on, save
from tests.helpers.virtual.virtual_time import touch
from tests.helpers.waiting import until_async

pytestmark = pytest.mark.slow

WAIT = {"repair_after_seconds": 200}
TRAINER = MIRROR | WAIT | {"bandwidth": {"send_bytes_per_second": "100 KB/s"}, "drain_seconds": 1}
WORKER = {"deliver": [MODELS]} | WAIT


async def leave_with_unsent(trainer, worker, name="best.bin", *, first="best.bin", cleanly=False):
    await save(trainer, f"models/{first}")
    await worker.peer.wait_for("models", first, delivered=True)
    await trio.sleep(10)
    (trainer.work / "models" / name).write_bytes(os.urandom(8_000_000))
    await until_async(lambda: any(found.size > 10**6 for found in worker.peer.artifacts("models")))
    await trainer.stop(cleanly=cleanly)
    await trio.sleep(40)


async def both_waits_fail(worker):
    with pytest.raises(TimedOut, match="is only on a"):
        await worker.peer.wait_for("models", "best.bin", timeout=5, delivered=True)
    with pytest.raises(TimedOut, match="--set-aside"):
        await worker.peer.wait_for_all("models", timeout=5)


@on(a=TRAINER, b=WORKER)
async def test_wait_returns_the_newest_model_once_its_trainer_is_back(start, a, b):
    await leave_with_unsent(a, b)
    await both_waits_fail(b)
    del a.settings["bandwidth"]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(start, a)
        [found] = await b.peer.wait_for_all("models", timeout=100)
    assert found.sequence == 2 and not found.warning


@on(a=TRAINER, b=WORKER)
async def test_wait_returns_the_older_model_once_the_trainer_is_overdue(start, a, b):
    await leave_with_unsent(a, b)
    began = trio.current_time()
    found = await b.peer.wait_for("models", "best.bin", timeout=600, delivered=True)
    assert found.sequence == 1 and found.warning
    assert 150 < trio.current_time() - began < 200
    assert [found.sequence for found in await b.peer.wait_for_all("models", timeout=5)] == [1]


@on(a=TRAINER, b=WORKER)
async def test_set_aside_resumes_from_the_step_before_a_lost_single_file(start, a, b):
    await leave_with_unsent(a, b, "step-2.bin", first="step-1.bin")
    [found] = await b.peer.wait_for_all("models", timeout=5, set_aside=True)
    assert found.name == "step-1.bin" and "step-2.bin" in found.warning


@on(a=TRAINER, b=WORKER)
async def test_set_aside_gives_the_version_up_for_later_calls_too(start, a, b):
    await leave_with_unsent(a, b)
    [found] = await b.peer.wait_for_all("models", timeout=5, set_aside=True)
    assert found.sequence == 1 and found.warning
    assert (await b.peer.wait_for("models", "best.bin", timeout=5)).sequence == 1


@pytest.mark.parametrize("names", [("best.bin",) * 3, ("step-1.bin", "step-2.bin", "step-3.bin")])
def test_later_save_of_another_trainer_ends_the_wait(tmp_path, names):
    @on(a=TRAINER, b=WORKER, c=MIRROR | WAIT)
    async def story(start, a, b, c):
        first, unsent, later = names
        await leave_with_unsent(a, b, unsent, first=first)
        with pytest.raises(TimedOut):
            await b.peer.wait_for_all("models", timeout=5)
        (c.work / "models" / later).write_bytes(os.urandom(8_000_000))
        touch(c.work / "models" / later)
        await trio.sleep(20)
        assert (await b.peer.wait_for_all("models", timeout=20))[-1].origin == "c"

    story(tmp_path)


@on(a=TRAINER, b=WORKER, c=WORKER)
async def test_worker_that_restarts_during_the_absence_waits_no_longer_than_the_others(start, a, b, c):
    await leave_with_unsent(a, b)
    await b.stop(cleanly=True)
    await start(b)
    await trio.sleep(40)
    await both_waits_fail(b)
    await trio.sleep(130)
    assert (await b.peer.wait_for("models", "best.bin", timeout=5)).sequence == 1


@on(a=TRAINER | {"ephemeral": True}, b=WORKER)
async def test_ephemeral_trainer_is_not_awaited(start, a, b):
    await leave_with_unsent(a, b)
    assert (await b.peer.wait_for("models", "best.bin", timeout=5)).sequence == 1


@on(a=TRAINER, b=WORKER, c=WORKER)
async def test_overview_is_never_green_after_the_trainer_has_stopped(start, a, b, c):
    async def watch():
        while not b.peer.status()["members"]["left"]:
            await trio.sleep(0.1)
        while True:
            moods.append((await b.peer.cluster())["mood"])
            await trio.sleep(1)

    moods = []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch)
        await leave_with_unsent(a, b, cleanly=True)
        await trio.sleep(300)
        nursery.cancel_scope.cancel()
    assert "good" not in moods and moods[-1] == "trouble"
