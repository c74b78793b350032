"""Readers follow the deletions inside a checkpoint, once a later whole save is safe. In virtual time."""

import shutil
from pathlib import Path
from random import Random

import pytest
import trio

from tests.helpers.mirrors.companion_files import always
from tests.helpers.mirrors.mirror_run import Run, files, on_peers, restart, write
from tests.helpers.mirrors.rank_files import write as write_on
from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.quiet import until_quiet
from tests.helpers.virtual.scenarios import MODELS, Start, everything, on, problems, tree

pytestmark = [pytest.mark.slow, pytest.mark.linux]
LONG = 70  # seconds, after which no deletion is still undecided
TRAINER = {"share": [MODELS | {"mirror": True}]}
READER = {"deliver": [MODELS]}


def step(number: int) -> tuple[str, str]:
    return f"global_step_{number}/actor/weights", f"global_step_{number}/data"


def on_disk(run: Run) -> set[str]:
    return {str(path.relative_to(run.folder)) for path in run.folder.rglob("*") if path.is_file()}


async def save_and_prune(trainer: Machine, number: int, weights: bytes = b"") -> None:
    write_on(trainer, step(number)[0], weights)
    write_on(trainer, step(number)[1])
    shutil.rmtree(trainer.work / f"models/global_step_{number - 1}/actor", ignore_errors=True)
    await trio.sleep(20)


@pytest.mark.parametrize("has_trash", [True, False])
def test_pruned_weights_leave_the_reader_and_stay_only_within_the_limits_of_its_history(tmp_path, has_trash):
    @on_peers(has_trash=has_trash)
    async def story(run: Run) -> None:
        for number in (1, 2, 3):
            await save_and_prune(run.a, number)
        await run.a.stop(cleanly=True)
        await restart(run)
        assert files(run) == on_disk(run) and problems(run.a).keys() <= {"cluster_too_small"}
        assert {artifact.sequence for artifact in run.a.peer.artifacts()} == {1, 2}
        assert len(await run.a.peer.versions("models", "global_step_1")) == 1 + has_trash
        if has_trash:
            await run.a.peer.rollback("models", "global_step_1", to=1)
            await save_and_prune(run.a, 4)
            assert files(run) == on_disk(run) | {*step(1)}

    story(tmp_path)


@on_peers()
async def test_last_checkpoint_stays_whole_until_a_later_one_has_all_its_files(run: Run) -> None:
    await run.save(*step(1))
    await run.save(step(2)[1], delete="global_step_1/actor", rest=LONG)
    assert files(run) >= {*step(1)} and "global_step_1/" in run.problem()
    await run.save(*step(3), rest=20)
    assert files(run) == on_disk(run) and not run.problem()


@on_peers()
async def test_part_that_was_deleted_while_the_peer_was_down_goes_with_the_next_save(run: Run) -> None:
    for number in (1, 2):
        await run.save(*step(number))
    await run.a.stop(cleanly=True)
    await run.save(delete="global_step_1/actor", rest=0)
    await restart(run)
    assert files(run) >= {*step(1)}
    await run.save(*step(3), rest=20)
    assert files(run) == on_disk(run)


@pytest.mark.parametrize("protection", ["pin", "latest", "link"])
def test_pinned_or_named_checkpoint_stays_whole(tmp_path, protection):
    @on_peers()
    async def story(run: Run) -> None:
        await run.save(*step(1))
        if protection == "pin":
            await run.a.peer.pin("models/a/global_step_1/")
        elif protection == "link":
            (run.folder / "best").symlink_to("global_step_1")
            await until_quiet()
        else:
            await write(run, "latest", b"global_step_1")
        await run.save(*step(2), delete="global_step_1/actor", rest=30)
        assert files(run) >= {*step(1), *step(2)}

    story(tmp_path)


@on_peers()
async def test_checkpoint_ends_if_only_an_index_without_shards_is_left(run: Run) -> None:
    shard = "model-00001-of-00001.bin"
    for folder in ("global_step1", "global_step2"):
        await run.save(f"{folder}/{shard}", rest=0)
        await write(run, f"{folder}/model.bin.index.json", b'{"weight_map": {"w": "%s"}}' % shard.encode())
    await run.save(delete=f"global_step1/{shard}", rest=20)
    assert run.delivered() == {"global_step2"}


@on(a=TRAINER, holder={}, b=READER | {"bandwidth": {"receive_bytes_per_second": 100_000}})
async def test_slow_reader_keeps_its_weights_until_it_has_later_ones(start: Start, a, holder, b) -> None:
    await save_and_prune(a, 1)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(save_and_prune, a, 2, Random(0).randbytes(4_000_000))
        await always(lambda: any(path.endswith("weights") for path in tree(b)), 60)
    assert tree(b) == tree(a)


@on(a=TRAINER, holder={}, b={"deliver": [MODELS | {"once": True}]})
async def test_inbox_gets_each_checkpoint_whole_and_once(start: Start, a, holder, b) -> None:
    for number in (1, 2, 3):
        await save_and_prune(a, number)
    shutil.rmtree(b.work / "models/global_step_1")
    await trio.sleep(10)
    await b.stop(cleanly=True)
    for number in (4, 5):
        await save_and_prune(a, number)
    shutil.rmtree(a.work / "models/global_step_1")
    await start(b)
    await trio.sleep(40)
    assert {*tree(b)} == {f"models/{path}" for number in (2, 3, 4, 5) for path in step(number)}
    assert "global_step_5" in await everything(b) and not problems(b)
    found = await b.peer.wait_for("models", "global_step_2", delivered=True, timeout=5)
    assert Path(found.path, "actor/weights").exists()


@on_peers()
async def test_model_replaces_its_earlier_saves_whatever_their_shards(run: Run) -> None:
    for size, count in enumerate((3, 2, 1, 2, 1), 100):
        names = [f"policy/model-{number:05}-of-{count:05}.bin" for number in range(1, count + 1)]
        for old in run.folder.glob("policy/model*"):
            old.unlink()
        await run.save("policy/config", *(names if count > 1 else ["policy/model.bin"]), size=size, rest=0)
        if count > 1:
            await write(run, "policy/model.bin.index.json", b'{"shards": %d}' % count)
        await trio.sleep(45)
        assert files(run) == on_disk(run)


@pytest.mark.parametrize("extra", ["export.onnx", "results"])
def test_file_that_later_steps_never_have_goes_with_the_next_one(tmp_path, extra):
    @on_peers()
    async def story(run: Run) -> None:
        await run.save("step-1/model.bin")
        await run.save(f"step-1/{extra}", rest=LONG)
        await run.save(delete=f"step-1/{extra}", rest=10)
        assert f"step-1/{extra}" in files(run)
        await run.save("step-2/model.bin", rest=20)
        assert files(run) == on_disk(run)

    story(tmp_path)


@on_peers()
async def test_file_that_a_model_is_no_longer_saved_with_goes_once_that_is_usual(run: Run) -> None:
    await run.save("policy/model.bin", "policy/optimizer.bin")
    await run.save("policy/model.bin", delete="policy/optimizer.bin", size=101, rest=20)
    assert "policy/optimizer.bin" in files(run)  # That save may have been killed.
    await run.save("policy/model.bin", size=102)
    await until_quiet()
    assert files(run) == on_disk(run)
