"""A mirror follows the layouts of training programs without settings, on real peers in virtual time."""

import os
from pathlib import Path
from random import Random
from unittest.mock import patch

import pytest
import trio

from ringgossip.errors import OperationFailed
from ringgossip.folders.sharing.scanning import Findings
from tests.helpers.mirrors.distributed_checkpoints import METADATA, SHARDS, save_shards, sizes
from tests.helpers.mirrors.mirror_run import REST, Run, files, full, on_peers, restart, write
from tests.helpers.virtual import virtual_time
from tests.helpers.virtual.quiet import until_quiet
from tests.helpers.virtual.scenarios import MIRROR, MODELS, Start, on, save, tree

pytestmark = [pytest.mark.slow, pytest.mark.linux]


@on_peers()
async def test_shards_of_two_distributed_saves_never_mix(run: Run) -> None:
    await save_shards(run)
    await run.save(f"last/{SHARDS[0]}", size=200)
    await run.a.stop()
    await restart(run)
    assert sizes(run, "last/*.distcp") == [100, 100]
    await save_shards(run, size=300)
    assert sizes(run, "last/*.distcp") == [300, 300]


@on_peers()
async def test_distributed_saves_arrive_although_their_folder_never_settles(run: Run) -> None:
    seen = set()
    for size in range(100, 125):
        await run.save(*(f"last/{shard}" for shard in SHARDS), size=size, rest=0.5)
        (run.folder / "last/.metadata").write_bytes(METADATA)
        virtual_time.touch(run.folder / "last/.metadata")
        await trio.sleep(2)
        delivered = set(sizes(run, "last/*.distcp"))
        assert len(delivered) <= 1
        seen |= delivered
    assert len(seen) >= 3


@on_peers()
async def test_shards_of_a_job_on_several_machines_travel_singly(run: Run) -> None:
    await save_shards(run, SHARDS[:1])
    assert run.listed() == {"last/.metadata", f"last/{SHARDS[0]}"}


@on_peers()
async def test_shards_beside_a_published_file_travel_singly(run: Run) -> None:
    await run.save("last/config", rest=8)
    await save_shards(run)
    assert sizes(run, "last/*.distcp") == [100, 100] and not run.problem("not_published")


@on_peers()
async def test_run_with_a_log_is_not_one_checkpoint(run: Run) -> None:
    await run.save("checkpoint_20250101_1/epoch-1", rest=0)
    for size in range(16):
        await run.save("checkpoint_20250101_1/train.log", size=size, rest=3)
    assert "checkpoint_20250101_1/epoch-1" in files(run)


@on_peers()
async def test_pointer_ends_with_the_folder_that_contains_it(run: Run) -> None:
    for epoch in (1, 2):
        await run.save(f"epoch_{epoch}/global_step{epoch}/weights", rest=1)
        await write(run, f"epoch_{epoch}/latest", b"global_step%d" % epoch)
    await run.save(delete="epoch_1")
    assert files(run) == {"epoch_2/global_step2/weights", "epoch_2/latest"}


@on_peers()
async def test_deleted_pointer_does_not_freeze_its_target(run: Run) -> None:
    await run.save("model", rest=1)
    await write(run, "latest", b"model")
    await run.save("model", delete="latest", size=200, rest=40)
    assert sizes(run, "*") == [200]


@on_peers()
async def test_folders_that_are_named_after_a_score_rotate(run: Run) -> None:
    await run.save(*full("best-0.9"))
    await run.save(*full("best-0.8"), delete="best-0.9")
    assert files(run) == {*full("best-0.8")}


@on_peers()
async def test_wait_finds_a_file_inside_a_folder_that_is_one_artifact(run: Run) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(run.save, "best-0.9/model")
        found = await run.b.peer.wait_for("models", "best-0.9/model")
    assert found.name == "best-0.9/" and Path(found.path).read_bytes().startswith(b"weights")
    delivered = await run.b.peer.wait_for("models", "best-0.9/model", delivered=True)
    assert delivered.path == str(run.b.inbox / "models/best-0.9/model")
    with pytest.raises(OperationFailed, match="has no other"):
        await run.b.peer.wait_for("models", "best-0.9/other")


@on_peers()
async def test_link_to_a_step_arrives_and_may_become_a_folder(run: Run) -> None:
    for step in (1, 2):
        await run.save(f"step_{step}/weights", size=step, rest=1)
        (run.folder / "last").symlink_to(f"step_{step}")
        await until_quiet(REST)
        assert sizes(run, "last/weights") == [step]
        (run.folder / "last").unlink()
    await run.a.stop()
    await run.save("last/weights", size=3, rest=0)
    await restart(run)
    assert sizes(run, "last/weights") == [3]


@on_peers()
async def test_temporary_file_of_safetensors_is_no_model_and_no_part(run: Run) -> None:
    await run.save(".tmpNe7NLl", "checkpoint_1/.tmpNe7NLl", "checkpoint_1/weights")
    await run.save("checkpoint_2/weights", delete="checkpoint_1")
    assert run.listed() == {"checkpoint_2/"}


@on_peers()
async def test_empty_marker_arrives_but_an_empty_model_is_named_by_a_drain(run: Run) -> None:
    await write(run, "DONE", b"")
    assert files(run) == {"DONE"}
    await write(run, "model.pth", b"")
    assert list((await run.a.peer.drain()).unpublished) == [str(run.folder / "model.pth")]


@on_peers()
async def test_link_moves_on_from_an_exported_step_to_any_folder(run: Run) -> None:
    await run.save("step_1/exported", rest=0)
    for size, target in enumerate(("step_1", "final"), 100_000):
        await run.save(f"{target}/weights", size=size, rest=1)
        (run.folder / "last").symlink_to(target)
        await until_quiet(REST)
        assert sizes(run, "last/weights") == [size]
        (run.folder / "last").unlink()


@on(a=MIRROR, b=MIRROR, c={"deliver": [MODELS]})
async def test_next_trainer_publishes_its_link_in_the_place_of_a_delivery(start: Start, a, b, c) -> None:
    await save(a, "models/last")
    await save(b, "models/step-2", text="resumed")
    (b.work / "models/last").unlink()
    (b.work / "models/last").symlink_to("step-2")
    await until_quiet()
    assert (c.work / "models/last").read_text() == "resumed"


@on_peers()
async def test_finished_save_of_an_adapter_replaces_that_of_a_full_run(run: Run) -> None:
    state = "checkpoint-5/trainer_state.json"
    await run.save("checkpoint-5/weights", state, size=10_000)
    await run.save("checkpoint-5/adapter", state, delete="checkpoint-5/weights")
    assert files(run) == {"checkpoint-5/adapter", state}


@on_peers()
async def test_folder_with_only_a_temporary_file_replaces_nothing(run: Run) -> None:
    await run.save("checkpoint_1/weights")
    await run.save("checkpoint_2/.tmpNe7NLl", delete="checkpoint_1")
    assert run.listed() == {"checkpoint_1/"} and run.delivered() == {"checkpoint_1"}


@on_peers()
async def test_truncated_text_holds_a_folder_back_unless_it_was_added_after_the_save(run: Run) -> None:
    for folder, pause in (("checkpoint_1", 8), ("checkpoint_2", 0)):
        await run.save(f"{folder}/weights", rest=pause)
        await write(run, f"{folder}/some.json", b'{"loss": ')
    assert run.listed() == {"checkpoint_1/"} and "checkpoint_1/some.json" in files(run)


@pytest.mark.parametrize(
    "names",
    [
        "G_# D_#",
        "step#_rank0 step#_rank1",
        "step#_shard0 step#_shard1",
        "global_step#/rank0 global_step#/rank1",
    ],
)
def test_step_stays_whole_until_each_of_its_files_is_replaced(tmp_path, names):
    first, second, third = (names.replace("#", step).split() for step in "123")

    def tops(paths: list[str]) -> str:
        return " ".join({path.partition("/")[0] for path in paths})

    @on_peers()
    async def story(run: Run) -> None:
        await run.save(*first)
        await run.save(second[0], delete=tops(first))
        assert files(run) == {*first, second[0]}
        await run.save(*third, delete=tops(second[:1]))
        assert files(run) == {*third}

    story(tmp_path)


@on_peers()
async def test_model_in_shards_and_in_one_file_replace_each_other(run: Run) -> None:
    sharded = ["model-00001-of-00002.bin", "model-00002-of-00002.bin", "model.bin.index.json"]
    await run.save("model.bin")
    await run.save(*sharded, delete="model.bin")
    assert files(run) == {*sharded}
    await run.save("model.bin", delete=" ".join(sharded), size=400)
    assert files(run) == {"model.bin"}


@on_peers()
async def test_marker_and_log_do_not_freeze_a_pointer(run: Run) -> None:
    await run.save("last/weights", rest=1)
    await write(run, "latest", b"last")
    (run.folder / "last/DONE").touch()
    await run.save("last/weights", size=200, rest=0)
    for size in range(6):
        await run.save("last/train.log", size=size, rest=3)
    assert sizes(run, "last/weights") == [200]


@pytest.mark.parametrize(("delay", "delivered"), [(1, 200), (-1, 100)])
def test_link_leaves_a_large_export_behind_if_it_moves_after_the_save(tmp_path, delay, delivered):
    @on_peers()
    async def story(run: Run) -> None:
        link = run.folder / "last"
        link.symlink_to("step_1")
        await run.save("step_1/exported", size=500_000, rest=0)
        await run.save("step_1/weights")
        await run.save("step_2/weights", size=200, rest=0)
        link.unlink()
        link.symlink_to("step_2")
        moved_at = (link / "weights").stat().st_mtime + delay
        os.utime(link, (moved_at, moved_at), follow_symlinks=False)
        await until_quiet(REST)
        assert sizes(run, "last/weights") == [delivered]

    story(tmp_path)


@on_peers()
async def test_folder_of_a_step_has_the_time_of_its_save(run: Run) -> None:
    await run.save("run/step_1/model/weights")
    saved_at = (run.folder / "run/step_1/model/weights").stat().st_mtime_ns
    assert (run.b.inbox / "models/run/step_1").stat().st_mtime_ns == saved_at


@pytest.mark.parametrize("order", ["rank0! rank1", "model optimizer!"])
def test_truncated_file_holds_back_the_rest_of_its_save(tmp_path, order):
    names = order.replace("!", "").split()

    @on_peers()
    async def story(run: Run) -> None:
        await run.save(*names)
        for name in order.split():
            path = run.folder / name.removesuffix("!")
            path.write_bytes(bytes(200) if name.endswith("!") else b"later")
            virtual_time.touch(path)
            await trio.sleep(1)
        await until_quiet(REST)
        assert sizes(run, "*") == [100, 100]
        await run.save(*names, size=300)
        assert sizes(run, "*") == [300, 300]

    story(tmp_path)


@on_peers()
async def test_distributed_save_that_lacks_a_file_waits_for_one_publish(run: Run) -> None:
    await save_shards(run)
    await run.save("last/export_or_state", size=500_000)
    await run.save(delete="last", rest=0)
    await save_shards(run, size=200)
    assert sizes(run, "last/*.distcp") == [100, 100]
    await run.a.peer.publish("models", run.folder / "last", name="last/")
    await run.save(delete="last", rest=0)
    await save_shards(run, size=300)
    assert sizes(run, "last/*.distcp") == [300, 300]


@on_peers()
async def test_link_follows_once_a_growing_log_has_left_its_target(run: Run) -> None:
    link = run.folder / "last"
    link.symlink_to("step_1")
    await run.save("step_1/weights")
    await run.save("step_2/weights", size=200, rest=0)
    link.unlink()
    link.symlink_to("step_2")
    for size in range(16):
        await run.save("step_2/eval.log", size=size, rest=3)
    assert "out of this folder" in str(run.a.peer.status())
    (link / "eval.log").rename(run.folder / "eval.log")
    await until_quiet(REST)
    assert sizes(run, "last/weights") == [200]


@on_peers()
async def test_link_replaces_a_folder_once_its_single_files_are_withdrawn(run: Run) -> None:
    await run.save("best/weights")
    await run.save("step_1/weights", size=200, delete="best", rest=0)
    (run.folder / "best").symlink_to("step_1")
    await until_quiet(REST)
    assert sizes(run, "best/weights") == [100]
    assert "ringgossip withdraw models/a/best/weights" in str(run.a.peer.status())
    await run.a.peer.withdraw("models/a/best/weights")
    await until_quiet(REST)
    assert sizes(run, "best/weights") == [200]


@on(a=MIRROR, b={"deliver": [MODELS | {"match": "*.pt"}]})
async def test_pattern_for_files_delivers_a_folder_that_is_named_after_a_score(start: Start, a, b) -> None:
    await save(a, "models/best-0.9/model.pt", "models/checkpoint-1/optimizer.pt")
    assert tree(b) == ["models/best-0.9/model.pt"]


@on(a=MIRROR, b={"deliver": [MODELS | {"match": "*.pt"}], "want": []})
async def test_wait_for_all_fetches_scored_folders_to_see_which_match(start: Start, a, b) -> None:
    await b.stop()
    await save(a, "models/best-0.9/model.pt", "models/best-0.8/model.onnx")
    await start(b)
    assert [found.name for found in await b.peer.wait_for_all("models")] == ["best-0.9/"]


@on_peers(retention=[MODELS | {"match": "step-*", "newest": 1}])
async def test_latest_keeps_its_checkpoint_and_its_version_across_a_restart(run: Run) -> None:
    await run.save("step-1", rest=0)
    await write(run, "latest", b"./step-1\n")
    await run.a.stop()
    await restart(run)
    await run.save("step-2")
    await run.save("step-3")
    assert files(run) == {"latest", "step-1", "step-3"}
    assert (await run.b.peer.wait_for("models", "latest")).sequence == 1


@pytest.mark.parametrize("has_after", [False, True])
@pytest.mark.parametrize(("glob", "taken"), [("*.pt", ["models/best-0.9/model.pt"]), ("*.onnx", [])])
def test_pointer_waits_until_a_scored_folder_shows_whether_it_matches(tmp_path, glob, taken, has_after):
    apart = [
        MODELS | {"mirror": True, "exclude": ["latest"]},
        MODELS | {"match": "latest", "after": "best-*"},
    ]
    trainer = {
        "share": apart if has_after else MIRROR["share"],
        "bandwidth": {"send_bytes_per_second": 100_000},
    }

    @on(a=trainer, b={"deliver": [MODELS | {"match": [glob, "latest"]}]})
    async def story(start: Start, a, b) -> None:
        await save(a, "models/same", text="best-0.9")  # So `latest` need not queue behind the model.
        (a.work / "models/best-0.9").mkdir()
        (a.work / "models/best-0.9/model.pt").write_bytes(Random(0).randbytes(3_000_000))
        (a.work / "models/latest").write_text("best-0.9")
        with trio.fail_after(90):
            while "models/latest" not in tree(b):
                await trio.sleep(0.1)
        assert tree(b) == [*taken, "models/latest"]

    story(tmp_path)


@on_peers()
async def test_large_mirror_examines_only_what_changes(run: Run) -> None:
    with patch("ringgossip.folders.sharing.watcher.MANY_FILES", 20):
        await run.save(*(f"old/{number}.txt" for number in range(30)), *full("checkpoint-1"))
    with patch.object(Findings, "examine", autospec=True, side_effect=Findings.examine) as examine:
        await run.save(*full("checkpoint-2"), "latest", delete="checkpoint-1")
    assert {call.args[1] for call in examine.call_args_list} == {"latest"}
    assert {path for path in files(run) if not path.startswith("old/")} == {*full("checkpoint-2"), "latest"}
