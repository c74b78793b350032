"""`wait --after`: which checkpoint a worker gets, and that its path stays. Real peers in virtual time."""

import json
import shutil
from pathlib import Path
from random import Random
from unittest.mock import patch

import pytest
import trio

from ringgossip.errors import TimedOut, UsageError
from ringgossip.storage.layout import Space
from tests.helpers.mirrors.mirror_run import Run, on_peers
from tests.helpers.mirrors.training import MIRROR, PLAYER
from tests.helpers.virtual import virtual_time
from tests.helpers.virtual.quiet import until_quiet
from tests.helpers.virtual.scenarios import on

pytestmark = [pytest.mark.slow, pytest.mark.linux]


def tensors(tag, size=100_000):
    tensor = {"dtype": "U8", "shape": [size], "data_offsets": [0, size]}
    head = json.dumps({"__metadata__": {"tag": str(tag)}, "w": tensor}).encode()
    return len(head).to_bytes(8, "little") + head + Random(str(tag)).randbytes(size)


def pretrained(folder, tag, shards=1):
    """Return the files that `save_pretrained` writes."""
    above = f"{folder}/" if folder else ""
    files = {f"{above}config.json": b'{"model_type": "gpt2"}'}
    if shards == 1:
        return files | {f"{above}model.safetensors": tensors(tag)}
    names = [f"model-{number:05}-of-{shards:05}.safetensors" for number in range(1, shards + 1)]
    files |= {above + name: tensors(f"{tag} {name}") for name in names}
    index = json.dumps({"weight_map": {name: name for name in names}}).encode()
    return files | {f"{above}model.safetensors.index.json": index}


async def put(top, files):
    for name, content in files.items():
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_bytes(content)
        virtual_time.touch(top / name)
    await trio.sleep(7)
    await until_quiet(18)


def read(folder, below=""):
    return {below + str(path.relative_to(folder)): path.read_bytes() for path in Path(folder).rglob("*.*")}


class Worker:
    """Loops on `wait --after`."""

    def __init__(self, machine, name=""):
        self.machine = machine
        self.name = name
        self.last = ""

    async def next(self, timeout=30):
        peer = self.machine.peer
        self.found = await peer.wait_for_checkpoint("models", self.name, after=self.last, timeout=timeout)
        self.last = self.found.path
        return self.last.removeprefix(f"{self.machine.inbox}/models/")

    async def gets_nothing(self, match="no newer one"):
        with pytest.raises(TimedOut, match=match):
            await self.next(timeout=3)

    def versions(self):
        return list((self.machine.data / "versions/models").glob("*/"))


# --- what it prints -------------------------------------------------------------------------------


@on_peers()
async def test_overwritten_model_keeps_its_path_until_two_more_were_fetched(run: Run):
    worker, paths = Worker(run.b), []
    for save, shards in enumerate((2, 2, 3, 1)):
        for old in run.folder.glob("policy/model*"):
            old.unlink()
        await put(run.folder, pretrained("policy", save, shards))
        if paths:
            assert read(paths[-1][0], "policy/") == paths[-1][1]
        await worker.next(timeout=100)
        paths.append((worker.last, pretrained("policy", save, shards)))
        for path, files in paths[-2:]:
            assert read(path, "policy/") == files
        assert not any(Path(path).exists() for path, _ in paths[:-2])
        await worker.gets_nothing()


@on_peers()
async def test_kept_version_is_no_copy_and_outside_the_delivered_folder(run: Run):
    await put(run.folder, {"model.pt": b"\0" + tensors(1), "config.yaml": b"a: 1\n", "step.json": b"{}"})
    await put(
        run.folder, {"optimizer.pt": b"\0" + tensors(2), "train.log": b"loss\n", "other.pt": b"\0other"}
    )
    worker = Worker(run.b, "model")
    await worker.next()
    path = Path(worker.last)
    assert path.samefile(run.b.data / "replicas/models/a/model.pt")
    assert sorted(read(path.parent)) == ["config.yaml", "model.pt", "step.json"]
    assert len(list(run.b.inbox.rglob("model.pt"))) == 1


@on_peers()
async def test_onnx_gets_its_graph_and_a_copy_of_its_data(run: Run):
    graph = b"\x08\x09\x3a\x00\x42\x02\x10\x11"
    await put(run.folder, {"model.onnx": graph, "model.onnx.data": b"\0" + tensors(1)})
    path = Path(await Worker(run.b).next())
    assert path.name == "model.onnx" and path.with_name("model.onnx.data").stat().st_nlink == 1


@on_peers()
async def test_path_changes_with_the_configuration_and_a_rollback_but_not_with_other_files(run: Run):
    worker = Worker(run.b)
    await put(run.folder, pretrained("", 1))
    first = await worker.next()
    await put(run.folder, {"step.json": b'{"step": 2}'})
    await run.a.peer.pin("models/a/model.safetensors")
    await worker.gets_nothing()
    await put(run.folder, pretrained("", 2))
    second = await worker.next()
    await run.b.stop()
    await run.nursery.start(run.b.run)
    await worker.gets_nothing()
    await run.a.peer.rollback("models", "model.safetensors", 2)
    assert await worker.next() == first != second
    await put(run.folder, {"config.json": b'{"model_type": "llama"}'})
    assert await worker.next() not in (first, second)


@on_peers()
async def test_step_that_is_saved_again_gets_another_path(run: Run):
    worker = Worker(run.b)
    await put(run.folder, pretrained("step-6", "collapsed"))
    assert await worker.next() == "step-6"
    identity = worker.found.identity
    await run.b.stop()
    await run.nursery.start(run.b.run)
    await put(run.folder, pretrained("step-6", "good"))
    await worker.next()
    assert (worker.found.step, read(worker.last, "step-6/")) == (6, pretrained("step-6", "good"))
    assert worker.found.identity != identity
    await put(run.folder, pretrained("step-7", 7))
    assert await worker.next() == "step-7"


@on_peers()
async def test_score_that_is_added_to_a_whole_folder_makes_no_new_checkpoint(run: Run):
    worker = Worker(run.b)
    files = pretrained("checkpoint-5", 5) | {"checkpoint-5/trainer_state.json": b"{}"}
    await put(run.folder, files | {"checkpoint-5/model.safetensors": tensors(5, 9_000_000)})
    assert await worker.next() == "checkpoint-5"
    await put(run.folder, {"checkpoint-5/a_score.json": b'{"reward": 1}'})
    assert (run.b.inbox / "models/checkpoint-5/a_score.json").exists()
    await worker.gets_nothing()
    await put(run.folder, files)
    await worker.next()
    assert read(worker.last, "checkpoint-5/").items() >= files.items()
    assert Path(worker.last, "model.safetensors").stat().st_nlink == 2


@on_peers()
async def test_numbered_folder_is_printed_as_a_folder(run: Run):
    worker = Worker(run.b)
    for number in 1, 2:
        await put(run.folder, {f"sync_{number}/adapter_model.safetensors": tensors(number)})
        path = await worker.next()
        assert path.endswith(f"sync_{number}") and list(read(worker.last)) == ["adapter_model.safetensors"]
    assert (path, worker.found.step) == ("sync_2", 2)


@on(a=MIRROR | PLAYER)
async def test_worker_beside_its_trainer_gets_a_version_that_a_save_in_place_leaves_alone(start, a):
    worker = Worker(a)
    await put(a.work / "models", pretrained("policy", 1))
    first = await worker.next()
    await put(a.work / "models", pretrained("policy", 2))
    second = await worker.next()
    await put(a.work / "models", pretrained("policy", 3))
    assert [read(path, "policy/") for path in (first, second)] == [pretrained("policy", n) for n in (1, 2)]


@on_peers()
async def test_tight_disk_keeps_only_the_last_version_and_a_deleted_model_none(run: Run):
    worker = Worker(run.b)
    for save in 1, 2:
        await put(run.folder, {"model.safetensors": tensors(save)})
        await worker.next()
    assert len(worker.versions()) == 2
    with patch.object(Space, "allows_reserve", return_value=False):
        await run.b.stop()
        await run.nursery.start(run.b.run)
        await trio.sleep(15)
    assert worker.versions() == [Path(worker.last).parent]
    await run.save(delete="model.safetensors")
    await run.a.peer.expire(run.folder)
    await trio.sleep(60)
    assert worker.versions() == []


# --- which model it follows -----------------------------------------------------------------------


async def ppo_step(run, step):
    for model in "actor", "critic":
        await put(run.folder, pretrained(f"{model}/step-{step}", f"{model} {step}"))


@on_peers()
async def test_worker_stays_with_the_actor_and_a_new_one_has_to_choose(run: Run):
    worker = Worker(run.b)
    await put(run.folder, pretrained("actor/step-1", 1))
    assert await worker.next() == "actor/step-1"
    await put(run.folder, pretrained("critic/step-1", "critic"))
    await worker.gets_nothing(match=r"of actor/step-\*: no newer .* as NAME: critic/step-\*")
    for _ in range(2):
        with pytest.raises(UsageError, match=r"actor/step-\* and critic/step-\*"):
            await Worker(run.b).next()
        await ppo_step(run, 2)
    assert await worker.next() == "actor/step-2"
    assert await Worker(run.b, "actor").next() == "actor/step-2"
    assert await Worker(run.b, "critic/step-*").next() == "critic/step-2"


@on_peers()
async def test_name_chooses_a_model_inside_a_step(run: Run):
    worker = Worker(run.b, "actor")
    for step in 1, 2:
        top = f"global_step_{step}"
        await put(run.folder, pretrained(f"{top}/actor", step) | pretrained(f"{top}/critic", -step))
        assert await worker.next() == f"{top}/actor"
        worker.name = ""  # The path alone keeps it there.


@on_peers()
async def test_link_to_a_first_save_without_weights_is_no_checkpoint(run: Run):
    await put(run.folder, {"step-1/config.json": b"{}"})
    (run.folder / "latest").symlink_to("step-1")
    await trio.sleep(20)
    worker = Worker(run.b)
    await worker.gets_nothing(match="no checkpoint")
    await put(run.folder, {"step-1/ppo.cleanrl_model": b"\0weights"})
    assert await worker.next() == "step-1"


@on_peers()
async def test_rest_of_a_pruned_step_is_no_new_checkpoint(run: Run):
    worker = Worker(run.b)
    for step in 1, 2:
        top = f"global_step_{step}"
        await put(run.folder, pretrained(f"{top}/actor", step) | {f"{top}/data.pt": b"\0data"})
    assert await worker.next() == "global_step_2"
    await run.save(delete="global_step_1/actor", rest=60)
    assert not (run.b.inbox / "models/global_step_1/actor").exists()
    await worker.gets_nothing()
    await run.save(delete="global_step_2", rest=0)
    await run.a.peer.expire(run.folder)
    await trio.sleep(30)
    await worker.gets_nothing(match="none is published")


@on_peers()
async def test_worker_takes_the_final_model_and_later_steps_but_no_copy_or_best_model(run: Run):
    worker = Worker(run.b)
    for step in 1, 2:
        await put(run.folder, pretrained(f"step-{step}", step))
    shutil.copytree(run.folder / "step-1", run.folder / "archive/step-1", copy_function=shutil.copy)
    await put(run.folder, pretrained("best", "best"))
    assert await worker.next() == "step-2"
    await put(run.folder, pretrained("best", "better"))
    await worker.gets_nothing()
    await put(run.folder, pretrained("final", "final"))
    await worker.next()
    assert read(worker.last, "final/") == pretrained("final", "final")
    await put(run.folder, pretrained("step-3", 3))
    assert await worker.next() == "step-3"


@on_peers()
async def test_worker_moves_on_once_its_series_has_no_files(run: Run):
    worker = Worker(run.b)
    await put(run.folder, pretrained("first/step-9", 1))
    await worker.next()
    await put(run.folder, pretrained("second/step-1", 2))
    await worker.gets_nothing()
    assert await Worker(run.b).next() == "second/step-1"
    await run.save(delete="first")
    await run.a.peer.expire(run.folder)
    assert await worker.next() == "second/step-1"


@on_peers()
async def test_path_from_a_lost_data_folder_still_names_its_series(run: Run):
    for step in 1, 2:
        await ppo_step(run, step)
    worker = Worker(run.b)
    worker.last = f"{run.b.inbox}/models/actor/step-1/"
    assert await worker.next() == "actor/step-2"
    worker.last = f"{run.b.inbox}/models/critic/step-2"
    await worker.gets_nothing()
