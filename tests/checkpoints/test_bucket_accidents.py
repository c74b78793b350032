"""A trainer's accidents beside a bucket in a folder, on real peers in virtual time."""

import json
import shutil
from pathlib import Path
from unittest.mock import patch

import pytest
import trio

from ringgossip.bucket import index
from ringgossip.bucket.backend import BucketError, Refused
from ringgossip.bucket.folder import FolderBackend
from ringgossip.bucket.index import Index
from ringgossip.bucket.rules.access import Access
from ringgossip.bucket.rules.slots import UploadSlots
from ringgossip.content.record import ArtifactKey
from ringgossip.errors import TimedOut
from tests.helpers.release_cases import at_release
from tests.helpers.virtual.bucket_restores import add_bucket, restore
from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.quiet import until_quiet
from tests.helpers.virtual.scenarios import MIRROR, Start, everything, on, problems, save

pytestmark = [pytest.mark.slow, pytest.mark.linux, pytest.mark.release]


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
    await until_quiet()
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
    await until_quiet()
    await a.stop()
    del a.settings["bucket"]
    await start(a)
    assert "bucket_dropped" in problems(a)
    await a.stop()
    shutil.rmtree(a.data / "bucket")
    await start(a)
    assert "bucket_dropped" not in problems(a)


@pytest.mark.essential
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
async def test_model_that_an_older_file_replaced_is_not_pruned(start: Start, a) -> None:
    nas = await add_bucket(start, a, prune=True)
    with patch("ringgossip.bucket.index._MAX_HISTORY", 1):
        for text in "1213":
            await save(a, "models/best", text=text * 2000)
        assert len(list(nas.rglob("best"))) == 3
        await a.peer.rollback("models", "best", 2)
    assert Path((await a.peer.wait_for("models", "best")).path).read_text() == "2" * 2000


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
    await until_quiet()
    assert {file.read_text() for file in nas.glob("files/models/a/last@*2/*/*")} == {"2"}


@on(a=MIRROR, b=MIRROR)
async def test_second_trainer_follows_a_link_and_then_moves_it(start: Start, a, b) -> None:
    for step, trainer in enumerate((a, a, b)):
        folder, last = f"checkpoint-{step}", trainer.work / "models/last"
        last.unlink(missing_ok=True)
        last.symlink_to(folder)
        await save(trainer, f"models/{folder}/weights", f"models/{folder}/trainer_state.json", text=str(step))
        assert (b.work / "models/last/weights").read_text() == str(step)


SHARDS = ["model-00001-of-00002.bin", "model-00002-of-00002.bin"]
LAYOUTS = {
    "steps": lambda step: [f"model_{step}.pt", f"optimizer_{step}.pt"],
    "ranks": lambda step: [f"step_{step}_rank0.pt", f"step_{step}_rank1.pt"],
    "folders": lambda step: [f"v{step}/model.pt", f"v{step}/optimizer.pt"],
    "fixed pair": lambda step: ["model.pt", "optimizer.pt"],
    "fixed shards": lambda step: SHARDS,
    "resharded": lambda step: SHARDS if step > 1 else ["model.bin"],
}


async def rotate(trainer: Machine, names: list[str], step: int) -> None:
    """Save these files, and delete all others."""
    folder = trainer.work / "models"
    for name in names:
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(f"step {step} of {name}")
    if names == SHARDS:
        (folder / "model.bin.index.json").write_text(json.dumps({"weight_map": dict(enumerate(names))}))
    for path in folder.rglob("*"):
        if path.suffix in (".pt", ".bin") and str(path.relative_to(folder)) not in names:
            path.unlink()
    await until_quiet()


@pytest.mark.parametrize("layout", LAYOUTS)
def test_save_is_pruned_only_once_the_bucket_has_a_whole_later_one(layout: str, tmp_path: Path) -> None:
    names_at = LAYOUTS[layout]
    put = FolderBackend.put

    def put_all_but_the_last_file(backend: FolderBackend, key: str, *content) -> None:
        if any(f"/{names_at(step)[-1]}@" in key for step in (2, 3)):
            raise Refused("it takes too long")
        put(backend, key, *content)

    @on(a=MIRROR, b={"deliver": [{"kind": "models"}]})
    async def story(start: Start, a, b) -> None:
        nas = await add_bucket(start, a, prune=True)

        def first_save() -> list[str]:
            texts = (file.read_text() for file in nas.glob("files/**/*") if file.is_file())
            return sorted(text.split()[-1] for text in texts if text.startswith("step 1"))

        await rotate(a, names_at(1), 1)
        with patch.object(FolderBackend, "put", put_all_but_the_last_file):
            await rotate(a, names_at(2), 2)
            await rotate(a, names_at(3), 3)
            await a.stop()  # A start scans the bucket, which finds what has expired.
            await start(a)
            await until_quiet()
            assert first_save() == names_at(1)
            assert not any(any(nas.glob(f"records/{hash_of(name)}/*.withdrawn")) for name in names_at(1))
            await a.stop()  # This ends the backoff.
        await start(a)
        await until_quiet()
        await rotate(a, names_at(4), 4)
        await a.stop()
        await start(a)
        await until_quiet()
        assert first_save() == []

    story(tmp_path)


def hash_of(name: str) -> str:
    return ArtifactKey("models", "a", name).hash.hex()


@on(a=MIRROR)
async def test_wait_warns_of_a_step_without_its_optimizer(start: Start, a) -> None:
    await save(a, "models/model_1.pt", "models/optimizer_1.pt", "models/model_2.pt")
    assert [model.name for model in await a.peer.wait_for_all("models") if model.warning] == ["model_2.pt"]


@on(a=MIRROR)
async def test_restored_model_waits_for_its_own_checksum(start: Start, a) -> None:
    nas = await add_bucket(start, a)
    for text in "12":
        await save(a, "models/best", "models/best.sha256", text=text)
    await a.stop()
    restore(a)
    newest = min(nas.glob(f"records/{hash_of('best')}/*"))
    for lost in (newest, *a.work.glob("models/best*")):
        lost.unlink()
    with patch("ringgossip.folders.delivery.destination._OLDER_SECONDS", 20.0):  # a slow search
        await start(a)
        await a.peer.wait_for_all("models")
    assert (a.work / "models/best.sha256").read_text() == "1"


@on(a=MIRROR)
async def test_wait_warns_of_half_a_step_folder(start: Start, a) -> None:
    full = [f"models/step{step}/{file}.pt" for step in (8, 9) for file in ("net", "optimizer")]
    await save(a, *full, "models/step8/eval.txt", "models/step10/net.pt")
    assert [model.name for model in await a.peer.wait_for_all("models") if model.warning] == ["step10/net.pt"]


@on(a={"share": [{"kind": "games"}], "deliver": [{"kind": "games"}]})
async def test_restored_node_that_is_alone_gets_its_own_games(start: Start, a) -> None:
    await add_bucket(start, a)
    await save(a, "games/own.jsonl", text="{}\n")
    await a.stop()
    restore(a)
    (a.work / "games/own.jsonl").unlink()
    await start(a)
    [games] = await a.peer.wait_for_all("games")
    assert Path(games.path) == a.work / "games/a/own.jsonl" and Path(games.path).read_text() == "{}\n"


@on(a=MIRROR, b={})
async def test_shards_that_make_no_stored_save_are_reported(start: Start, a, b) -> None:
    put = FolderBackend.put

    def put_all_but_one_shard(backend: FolderBackend, key: str, *content) -> None:
        if key.endswith(SHARDS[1]):
            raise Refused("it takes too long")
        put(backend, key, *content)

    await add_bucket(start, a)
    await b.stop()
    b.settings["bucket"] = a.settings["bucket"]  # A second writer must not silence the report.
    await start(b)
    with patch.object(Access, "fault", autospec=True, side_effect=Access.fault) as fault:
        with patch.object(FolderBackend, "put", put_all_but_one_shard):
            for step in (1, 2, 3):
                await rotate(a, SHARDS, step)
        assert sum("no recent whole save" in call.args[2] for call in fault.call_args_list) == 1
    await trio.sleep(620)
    assert "bucket_failing" not in problems(a)


async def restored_steps(start: Start, trainer: Machine, names: list[str]) -> set[int]:
    """Replace a stopped trainer by an empty machine; return the steps of the files that it gets back."""
    restore(trainer)
    shutil.rmtree(trainer.work / "models")
    (trainer.work / "models").mkdir()
    await start(trainer)
    await everything(trainer)
    return {int((trainer.work / "models" / name).read_text().split()[1]) for name in names}


@pytest.mark.parametrize("layout", ["fixed shards", *at_release("fixed pair")])
def test_bucket_that_is_slower_than_the_trainer_gets_whole_saves(layout: str, tmp_path: Path) -> None:
    names = LAYOUTS[layout](1)

    @on(a=MIRROR)
    async def story(start: Start, a) -> None:
        await add_bucket(start, a)
        await rotate(a, names, 1)
        permits: list[int] = []
        with (
            patch.object(UploadSlots, "is_free", lambda *_: bool(permits and permits.pop())),
            patch.object(UploadSlots, "next_release", lambda _, now: now + 5),
        ):
            for step in range(2, 8):
                await rotate(a, names, step)
                permits.append(step)  # One file goes up for each save.
                await until_quiet()
            await a.stop()
        [step] = await restored_steps(start, a, names)
        assert step >= 4

    story(tmp_path)


@on(a=MIRROR, b={"deliver": [{"kind": "models"}]})
async def test_step_that_was_deleted_during_its_upload_is_restored(start: Start, a, b) -> None:
    names_at = LAYOUTS["ranks"]
    await add_bucket(start, a, prune=True)
    permits = [True]
    with (
        patch.object(UploadSlots, "is_free", lambda *_: bool(permits and permits.pop())),
        patch.object(UploadSlots, "next_release", lambda _, now: now + 5),
    ):
        for step in (1, 2):
            await rotate(a, names_at(step), step)
        assert sorted(model.name for model in a.peer.artifacts()) == names_at(2)
        permits.append(True)
        await until_quiet()
        await a.stop()
    await b.stop()
    assert await restored_steps(start, a, names_at(1)) == {1}


@pytest.mark.parametrize("layout", ["fixed shards", *at_release("fixed pair")])
def test_restore_finds_a_whole_save_behind_a_long_history(layout: str, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(index, "_MAX_HISTORY", 1)
    monkeypatch.setattr(index, "_NEARBY", 1)
    names = LAYOUTS[layout](1)
    put = FolderBackend.put

    def put_all_but_the_last_file(backend: FolderBackend, key: str, *content) -> None:
        if key.endswith(names[-1]):
            raise Refused("it takes too long")
        put(backend, key, *content)

    @on(a=MIRROR)
    async def story(start: Start, a) -> None:
        await add_bucket(start, a)
        for step in (1, 2):
            await rotate(a, names, step)
        with patch.object(FolderBackend, "put", put_all_but_the_last_file):
            for step in range(3, 7):
                await rotate(a, names, step)
            await a.stop()
        assert await restored_steps(start, a, names) == {2}

    story(tmp_path)
