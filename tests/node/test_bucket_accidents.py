"""A trainer's accidents beside a bucket in a folder, on real peers in virtual time."""

import shutil
from pathlib import Path
from unittest.mock import patch

import pytest
import trio

from ringgossip.bucket.backend import BucketError
from ringgossip.bucket.folder import FolderBackend
from ringgossip.bucket.index import Index
from ringgossip.errors import TimedOut
from tests.node.test_accidents import MIRROR, problems
from tests.search.machine import Machine
from tests.search.test_delivering import Start, everything, on, rest, save

pytestmark = pytest.mark.linux


async def add_bucket(start: Start, machine: Machine, prune: bool = False) -> Path:
    await machine.stop()
    (nas := machine.disk.with_name("bucket")).mkdir()
    machine.settings["bucket"] = {"url": nas.as_uri(), "prune": prune}
    await start(machine)
    return nas


def restore(machine: Machine) -> None:
    shutil.rmtree(machine.data)
    (machine.data / "authority").mkdir(parents=True)
    (machine.data / "join.token").touch()


@on(a=MIRROR)
async def test_restored_node_waits_for_its_bucket_to_be_mounted(start: Start, a) -> None:
    nas = await add_bucket(start, a)
    await save(a, "models/best")
    await a.stop()
    restore(a)
    (a.work / "models/best").unlink()
    unmounted = nas.rename(nas.with_name("unmounted"))
    nas.mkdir()
    for _ in range(2):
        await start(a)
        with pytest.raises(TimedOut):
            await everything(a)
        assert "was restored" in problems(a)["bucket_failing"]
        await a.stop()
    unmounted.replace(nas)
    await start(a)
    assert await everything(a) == ["best"]


@on(a=MIRROR, b={})
async def test_restored_node_adopts_an_empty_bucket_once_it_has_met_a_member(start: Start, a, b) -> None:
    nas = await add_bucket(start, a)
    await rest()
    await a.stop()
    restore(a)
    shutil.rmtree(nas)
    nas.mkdir()
    await start(a)
    await save(a, "models/best")
    await trio.sleep(60)
    assert any(nas.rglob("best"))


@on(a=MIRROR)
async def test_restart_without_the_bucket_is_reported(start: Start, a) -> None:
    await add_bucket(start, a)
    await rest()
    await a.stop()
    del a.settings["bucket"]
    await start(a)
    assert "bucket_dropped" in problems(a)
    await a.stop()
    shutil.rmtree(a.data / "bucket")
    await start(a)
    assert "bucket_dropped" not in problems(a)


@on(a=MIRROR)
async def test_rotated_checkpoint_is_rolled_back_from_the_bucket(start: Start, a) -> None:
    await add_bucket(start, a)
    await save(a, "models/step-1", text="good")
    for step in (1, 2):
        (a.work / f"models/step-{step}").unlink()
        await save(a, f"models/step-{step + 1}")
    assert [version.holders for version in await a.peer.versions("models", "step-1")] == [("(bucket)",)]
    assert await everything(a) == ["step-3"]
    await a.peer.rollback("models", "step-1", 1)
    assert Path((await a.peer.wait_for("models", "step-1")).path).read_text() == "good"


@on(a=MIRROR)
async def test_deleted_model_is_fetched_from_the_bucket(start: Start, a) -> None:
    await add_bucket(start, a)
    await save(a, "models/best", text="good")
    (a.work / "models/best").unlink()
    assert Path((await a.peer.wait_for("models", "best")).path).read_text() == "good"


@on(a=MIRROR)
async def test_files_of_an_interrupted_upload_are_pruned(start: Start, a) -> None:
    nas = await add_bucket(start, a, prune=True)
    with patch.object(Index, "write", side_effect=BucketError("it is down")):
        await save(a, "models/best", text="1")
        assert len(list(nas.rglob("best"))) == 1
        await save(a, "models/best", text="2")
    await save(a, "models/best", text="3")
    await trio.sleep(240)
    assert {path.read_text() for path in nas.rglob("best")} - {"2"} == {"3"}


@on(a=MIRROR)
async def test_failure_to_prune_is_reported_until_a_retry_works(start: Start, a) -> None:
    await add_bucket(start, a, prune=True)
    with patch.object(FolderBackend, "delete", side_effect=BucketError("it is down")):
        for text in "123":
            await save(a, "models/best", text=text)
        assert "cannot be pruned" in problems(a)["bucket_failing"]
    await trio.sleep(180)
    assert "bucket_failing" not in problems(a)


@on(a=MIRROR)
async def test_restored_trainer_can_move_its_link_to_the_last_checkpoint(start: Start, a) -> None:
    nas, last = await add_bucket(start, a), a.work / "models/last"
    last.symlink_to("checkpoint-1")
    await save(a, "models/checkpoint-1/weights", "models/checkpoint-1/trainer_state.json", text="1")
    await a.stop()
    restore(a)
    last.unlink()
    shutil.rmtree(a.work / "models/checkpoint-1")
    await start(a)
    await everything(a)
    assert {file.read_text() for file in last.iterdir()} == {"1"}
    await save(a, "models/checkpoint-2/weights", "models/checkpoint-2/trainer_state.json", text="2")
    last.unlink()
    last.symlink_to("checkpoint-2")
    await rest()
    assert {file.read_text() for file in nas.glob("files/models/a/last@*2/*/*")} == {"2"}


@on(a=MIRROR, b=MIRROR)
async def test_second_trainer_follows_a_link_and_then_moves_it(start: Start, a, b) -> None:
    for step, trainer in enumerate((a, a, b)):
        folder, last = f"checkpoint-{step}", trainer.work / "models/last"
        last.unlink(missing_ok=True)
        last.symlink_to(folder)
        await save(trainer, f"models/{folder}/weights", f"models/{folder}/trainer_state.json", text=str(step))
        assert (b.work / "models/last/weights").read_text() == str(step)
