"""`exclude:` inside checkpoint folders, on real peers."""

from pathlib import Path

import pytest
import trio

from ringgossip.errors import OperationFailed
from tests.helpers.mirrors.mirror_run import Run, files, on_peers, restart

pytestmark = pytest.mark.slow

PATTERN = "checkpoint-*/optimizer.pt"
SENT = ("model.bin", "trainer_state.json")
ALL = (*SENT, "optimizer.pt")


def mirror(*exclude: str) -> list[dict]:
    return [{"kind": "models", "mirror": True, "exclude": list(exclude)}]


def paths(*steps: int, names=SENT) -> set[str]:
    return {f"checkpoint-{step}/{name}" for step in steps for name in names}


async def save(run: Run, step: int, delete: str = "", above: str = "") -> None:
    """Save as the Hugging Face Trainer does. The optimizer state has twice the size of the weights."""
    folder = f"{above}checkpoint-{step}"
    await run.save(f"{folder}/model.bin", size=1000, rest=0)
    await run.save(f"{folder}/optimizer.pt", size=2000, rest=0)
    (run.folder / folder / "trainer_state.json").write_text(f'{{"global_step": {step}}}')
    await run.save(delete=delete)


async def restart_with(run: Run, *exclude: str) -> None:
    await run.a.stop()
    run.a.settings["share"] = mirror(*exclude)
    await restart(run)


@pytest.mark.essential
@on_peers(share=mirror(PATTERN))
async def test_readers_get_rotating_checkpoints_without_the_optimizer(run: Run) -> None:
    await save(run, 1)
    assert files(run) == paths(1)
    await save(run, 2, delete="checkpoint-1")
    assert files(run) == paths(2)
    assert run.listed() == {"checkpoint-2/"}
    assert (run.folder / "checkpoint-2/optimizer.pt").exists()


@on_peers(share=mirror(PATTERN))
async def test_killed_save_does_not_replace_the_checkpoint_before(run: Run) -> None:
    await save(run, 1)
    await run.save("checkpoint-2/model.bin", "checkpoint-2/optimizer.pt", delete="checkpoint-1", rest=90)
    assert files(run) >= paths(1)
    assert not files(run) & paths(2)


@on_peers(share=mirror("optimizer.pt", "wandb"))
async def test_names_are_excluded_at_any_depth_with_the_symlinks_to_them(run: Run) -> None:
    (run.folder / "checkpoint-1/wandb").mkdir(parents=True)
    (run.folder / "checkpoint-1/wandb/debug.log").symlink_to("/nowhere")
    (run.folder / "checkpoint-1/state.pt").symlink_to("optimizer.pt")
    await save(run, 1)
    stored = {path.name for path in run.b.data.rglob("*")}
    assert files(run) == paths(1)
    assert not stored & {"optimizer.pt", "state.pt", "wandb"}


@on_peers()
async def test_published_folder_keeps_its_version_when_a_pattern_is_added(run: Run) -> None:
    await save(run, 1)
    await restart_with(run, PATTERN)
    await save(run, 2)
    await restart_with(run, PATTERN)
    assert [artifact.sequence for artifact in run.a.peer.artifacts()] == [1, 1]
    assert files(run) == paths(1, names=ALL) | paths(2)
    assert not run.problem("not_published")
    assert (await run.a.peer.drain()).complete


@on_peers(share=mirror(PATTERN))
async def test_drain_names_the_excluded_file(run: Run) -> None:
    await save(run, 1)
    result = await run.a.peer.drain()
    assert result.complete
    assert str(run.folder / "checkpoint-1/optimizer.pt") in result.not_covered


@on_peers(share=mirror(PATTERN))
async def test_publish_command_leaves_the_file_out_too(run: Run) -> None:
    await run.save("checkpoint-1/model.bin", "checkpoint-1/optimizer.pt", rest=0)
    await run.a.peer.publish("models", run.folder / "checkpoint-1")
    found = await run.b.peer.wait_for("models", "checkpoint-1")
    assert [path.name for path in Path(found.path).iterdir()] == ["model.bin"]


@on_peers(share=mirror(PATTERN))
async def test_removed_pattern_sends_the_file(run: Run) -> None:
    await save(run, 1)
    await restart_with(run)
    assert files(run) == paths(1, names=ALL)


@on_peers(share=[mirror(PATTERN)[0] | {"folders": False}])
async def test_rotation_ends_checkpoints_whose_files_were_published_singly(run: Run) -> None:
    await save(run, 1)
    await restart_with(run, PATTERN)
    assert run.listed() == paths(1)
    await save(run, 2, delete="checkpoint-1")
    await trio.sleep(70)
    assert run.listed() == {"checkpoint-2/"}
    assert files(run) == paths(2)


@on_peers(share=mirror(PATTERN))
async def test_symlink_to_a_checkpoint_arrives_without_the_excluded_file(run: Run) -> None:
    await save(run, 1)
    (run.folder / "best").symlink_to("checkpoint-1")
    await run.save()
    assert files(run) == paths(1) | {f"best/{name}" for name in SENT}


@on_peers(share=mirror("trainer_state.json"))
async def test_excluded_last_file_still_completes_a_checkpoint(run: Run) -> None:
    await save(run, 1)
    await run.save("checkpoint-2/model.bin", "checkpoint-2/optimizer.pt", rest=70)
    assert run.listed() == {"checkpoint-1/"}
    await save(run, 2)
    assert files(run) == paths(1, 2, names=("model.bin", "optimizer.pt"))


@on_peers(share=mirror(PATTERN))
async def test_checkpoint_waits_while_its_excluded_file_grows(run: Run) -> None:
    await run.save("checkpoint-1/model.bin", rest=1)
    for size in range(1, 8):
        (run.folder / "checkpoint-1/optimizer.pt").write_bytes(b"PK\3\4" + bytes(100 * size))
        await trio.sleep(2)
    assert run.listed() == set()


@on_peers(share=mirror("events.*"))
async def test_checkpoint_does_not_wait_for_an_excluded_log(run: Run) -> None:
    await run.save("checkpoint-1/model.bin", rest=1)
    for size in range(1, 8):
        await run.save("checkpoint-1/events.out", size=size, rest=2)
    assert run.listed() == {"checkpoint-1/"}


@on_peers(share=mirror(PATTERN))
async def test_deleting_an_excluded_file_changes_nothing(run: Run) -> None:
    await save(run, 1)
    await run.save(delete="checkpoint-1/optimizer.pt", rest=70)
    assert [artifact.sequence for artifact in run.a.peer.artifacts()] == [1]
    assert not run.problem("not_published")


@on_peers(share=[mirror(PATTERN)[0] | {"commits": True, "folders": "checkpoint-*"}])
async def test_commit_leaves_the_file_out_of_a_whole_folder(run: Run) -> None:
    await save(run, 1)
    await run.a.peer.commit(run.folder)
    await run.save()
    assert run.listed() == {"checkpoint-1/"}
    assert files(run) == paths(1)


@on_peers(share=mirror("**/" + PATTERN))
async def test_offload_deletes_no_excluded_file(run: Run) -> None:
    await save(run, 1, above="run/")
    for path in ("run", "run/checkpoint-1", "run/checkpoint-1/optimizer.pt"):
        with pytest.raises(OperationFailed, match=r"optimizer\.pt is excluded"):
            await run.a.peer.offload("models", run.folder / path, copies=1, name="archive", timeout=20)
    assert {file.name for file in (run.folder / "run/checkpoint-1").iterdir()} == set(ALL)


@on_peers()
async def test_rotation_ends_the_folders_that_were_published_whole(run: Run) -> None:
    for step in (1, 2, 3):
        await save(run, step)
    await restart_with(run, PATTERN)
    for step in (4, 5, 6):
        await save(run, step, delete=f"checkpoint-{step - 3}")
        assert files(run) >= paths(step) and not run.problem("save_in_doubt")
    await trio.sleep(20)
    assert files(run) == paths(4, 5, 6)


@on_peers(share=mirror(PATTERN))
async def test_rotation_works_if_the_optimizer_takes_longer_than_the_settle_time(run: Run) -> None:
    for step in (1, 2, 3):
        await run.save(f"checkpoint-{step}/model.bin", f"checkpoint-{step}/optimizer.pt", rest=20)
        (run.folder / f"checkpoint-{step}/trainer_state.json").write_text(f'{{"global_step": {step}}}')
        await run.save(delete=f"checkpoint-{step - 1}" if step > 1 else "", rest=70)
        assert files(run) == paths(step)
