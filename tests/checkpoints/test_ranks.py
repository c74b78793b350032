"""Jobs with several ranks, on real peers in virtual time. `test_several_machines.py` has rule 7."""

import shutil

import pytest
import trio

from tests.helpers.mirrors.distributed_checkpoints import METADATA, SHARDS, sizes
from tests.helpers.mirrors.mirror_run import Run, files, full, on_peers
from tests.helpers.mirrors.rank_files import listed, write
from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.quiet import until_quiet
from tests.helpers.virtual.scenarios import MIRROR, Start, on, problems, tree

pytestmark = [pytest.mark.slow, pytest.mark.linux]


@on(a=MIRROR, b=MIRROR)
async def test_shards_in_a_checkpoint_folder_merge(start: Start, a, b) -> None:
    write(a, f"checkpoint-1/model/{SHARDS[0]}")
    write(b, f"checkpoint-1/model/{SHARDS[1]}")
    write(a, "checkpoint-1/model/.metadata", METADATA)
    await trio.sleep(40)
    assert tree(a) == tree(b) == [f"models/checkpoint-1/model/{file}" for file in (".metadata", *SHARDS)]


async def prune_like_verl(trainer: Machine) -> None:
    for step in (1, 2):
        write(trainer, f"global_step_{step}/actor/weights")
        write(trainer, f"global_step_{step}/data")
        shutil.rmtree(trainer.work / f"models/global_step_{step - 1}/actor", ignore_errors=True)
        await until_quiet()


@on(a=MIRROR, b={"deliver": [{"kind": "models"}]})
async def test_reader_follows_a_partly_deleted_checkpoint_until_the_rest_goes(start: Start, a, b) -> None:
    await prune_like_verl(a)
    await until_quiet()
    assert "mirror_holds_back" not in problems(a) and tree(b) == tree(a)
    shutil.rmtree(a.work / "models/global_step_1")
    await until_quiet()
    assert "mirror_holds_back" not in problems(a) and tree(b) == tree(a)


@on(a={"share": [{"kind": "models", "mirror": True, "folders": False}]}, b={"deliver": [{"kind": "models"}]})
async def test_mirror_of_single_files_follows_a_partial_deletion(start: Start, a, b) -> None:
    await prune_like_verl(a)
    assert tree(b) == tree(a)


@on_peers()
async def test_sharded_lightning_checkpoints_rotate_and_are_linked(run: Run) -> None:
    await run.save(*full("loss=0.9.ckpt"), *full("epoch=1.ckpt"))
    (run.folder / "last.ckpt").symlink_to("epoch=1.ckpt")
    await run.save(*full("loss=0.8.ckpt"), delete="loss=0.9.ckpt")
    assert files(run) == {*full("loss=0.8.ckpt"), *full("epoch=1.ckpt"), *full("last.ckpt")}


@on(a=MIRROR, b=MIRROR)
async def test_steps_rotate_in_a_folder_with_a_number(start: Start, a, b) -> None:
    for step in (1, 2):
        for rank, machine in enumerate((a, b)):
            write(machine, f"gpt2/model_{step}_rank{rank}")
            (machine.work / f"models/gpt2/model_{step - 1}_rank{rank}").unlink(missing_ok=True)
        await until_quiet()
    assert listed(a) == ["gpt2/model_2_rank0", "gpt2/model_2_rank1"]


@on_peers()
async def test_other_network_does_not_stand_in_for_a_truncated_save(run: Run) -> None:
    await run.save("net0_step1", "net1_step1")
    write(run.a, "net0_step2", bytes(200))
    await run.save("net1_step2", delete="net0_step1 net1_step1")
    assert files(run) == {"net0_step1", "net1_step1"}
    await run.save("net0_step3", "net1_step3")
    assert files(run) == {"net0_step3", "net1_step3"}


@on_peers()
async def test_truncated_shard_keeps_all_shards_of_the_step_before(run: Run) -> None:
    first, second, third, fourth = ([f"step{step}_shard{shard}.pt" for shard in "01"] for step in "0123")
    await run.save(*first)
    await run.save(second[0], size=100, rest=0)
    await run.save(second[1], size=200, delete=" ".join(first))
    write(run.a, third[1], bytes(100))
    await run.save(third[0], size=200, delete=" ".join(second))
    assert files(run) == {*second}
    await run.save(*fourth, delete=" ".join(third))
    assert files(run) == {*fourth}


def test_truncated_rank_holds_back_later_saves_in_the_folders_of_other_ranks(tmp_path):
    layout = "last/rank{}/model"

    @on_peers()
    async def story(run: Run) -> None:
        other_job = "other/" + layout.format(0)
        await run.save(layout.format(0), layout.format(1))
        await run.save(other_job)
        write(run.a, layout.format(1), bytes(200))
        await trio.sleep(10)
        await run.save(layout.format(0), other_job, size=200, rest=1)
        write(run.a, layout.format(1), bytes(201))  # The job is restarted, and killed again.
        await until_quiet()
        assert sizes(run, layout.format("?")) == [100, 100]
        assert sizes(run, other_job) == [200]
        await run.save(layout.format(0), layout.format(1), size=300)
        assert sizes(run, layout.format("?")) == [300, 300]

    story(tmp_path)
