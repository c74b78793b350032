"""A reader on a slow link gets the newest checkpoint of each series next, and shows it whole."""

import json
import os
import re
import shutil
from unittest import mock

import pytest
import trio

from ringgossip.events import ArtifactCompleted
from ringgossip.protocol.download import slots
from tests.helpers.virtual import virtual_time
from tests.helpers.virtual.scenarios import MIRROR, MODELS, on

pytestmark = [pytest.mark.slow, pytest.mark.linux]
SIZE, SAVE_SECONDS = 1_600_000, 8
SLOW = {"deliver": [MODELS], "bandwidth": {"receive_bytes_per_second": SIZE // (3 * SAVE_SECONDS)}}
FAST = {"deliver": [MODELS]}
WITH_AND_WITHOUT_FAST_READER = pytest.mark.parametrize(
    "others",
    [{}, pytest.param({"fast": FAST}, marks=pytest.mark.release)],
    ids=["alone", "beside a fast reader"],
)
LAYOUTS = {
    "file": ["model-{}.bin"],
    "number in a word": ["net{}.bin"],
    "whole folder": ["checkpoint-{}/model.bin", "checkpoint-{}/optimizer.bin"],
    "steps in an epoch": ["epoch_0/step_{}/model.bin"],
    "two files": ["actor-{}.bin", "critic-{}.bin"],
    "more files than slots": [f"step-{{}}/rank{rank}.bin" for rank in range(20)],
}


def tree(machine) -> list[str]:
    top = machine.work / "models"
    paths = (str(path.relative_to(top)) for path in top.rglob("*") if path.is_file())
    return sorted(path for path in paths if ".ringgossip" not in path)


def write(machine, path: str, size: int) -> None:
    (machine.work / "models" / path).parent.mkdir(parents=True, exist_ok=True)
    (machine.work / "models" / path).write_bytes(b"w" + os.urandom(size))


def save_step(machine, layout: list[str], step: int) -> None:
    for path in layout:
        write(machine, path.format(step), SIZE // len(layout))


def delete_step(machine, layout: list[str], step: int) -> None:
    for top in {
        machine.work / "models" / re.sub(r"(\{\}[^/]*).*", r"\1", path).format(step) for path in layout
    }:
        shutil.rmtree(top) if top.is_dir() else top.unlink(missing_ok=True)


def whole_steps(machine, layout: list[str]) -> list[int]:
    files = tree(machine)
    steps = {int(number) for path in files for number in re.findall(r"\d+", path)}
    return sorted(step for step in steps if all(path.format(step) in files for path in layout))


@WITH_AND_WITHOUT_FAST_READER
@pytest.mark.parametrize(
    "rotates", [pytest.param(False, marks=pytest.mark.release), True], ids=["all kept", "two kept"]
)
@pytest.mark.parametrize(
    "layout",
    [
        pytest.param(layout, id=name, marks=pytest.mark.release if len(layout) > 2 else ())
        for name, layout in LAYOUTS.items()
    ],
)
def test_slow_worker_is_at_most_seven_saves_behind(tmp_path, layout, rotates, others):
    @on(trainer=MIRROR, worker=SLOW, **others)
    async def story(start, trainer, worker, *_):
        lags = []
        for step in range(1, 22):
            save_step(trainer, layout, step)
            if rotates:
                delete_step(trainer, layout, step - 2)
            await trio.sleep(SAVE_SECONDS)
            lags.append(step - max(whole_steps(worker, layout), default=0))
        assert max(lags) <= 7, str(lags)

    story(tmp_path)


@on(trainer=MIRROR, worker=SLOW)
async def test_returning_worker_gets_the_newest_first_and_then_the_others(start, trainer, worker):
    layout = LAYOUTS["two files"]
    await worker.stop()
    for step in range(1, 6):
        save_step(trainer, layout, step)
        await trio.sleep(SAVE_SECONDS)
    await start(worker)
    order = []
    with trio.move_on_after(200):
        while len(order) < 5:
            order += [step for step in whole_steps(worker, layout) if step not in order]
            await trio.sleep(1)
    assert order[:2] == [5, 4] and sorted(order) == [1, 2, 3, 4, 5]


@on(trainer=MIRROR, worker=SLOW)
async def test_first_save_with_the_only_config_is_not_starved(start, trainer, worker):
    layout = LAYOUTS["file"]
    await worker.stop()
    write(trainer, "config.json", 10)
    for step in range(1, 14):
        save_step(trainer, layout, step)
        await trio.sleep(SAVE_SECONDS)
        if step == 4:
            await start(worker)
    assert "config.json" in tree(worker)


@on(trainer=MIRROR, worker=SLOW)
async def test_awaited_checkpoint_is_not_starved(start, trainer, worker):
    layout = LAYOUTS["file"]
    async with trio.open_nursery() as waiting:
        for step in range(1, 16):
            save_step(trainer, layout, step)
            await trio.sleep(SAVE_SECONDS)
            if step == 6:
                skipped = min(set(range(1, 6)).difference(whole_steps(worker, layout)))
                waiting.start_soon(worker.peer.wait_for, "models", f"model-{skipped}.bin")
        assert skipped in whole_steps(worker, layout)


@on(trainer=MIRROR, worker={"deliver": [MODELS], "bandwidth": {"receive_bytes_per_second": 1_000_000}})
async def test_small_model_does_not_wait_for_a_large_one(start, trainer, worker):
    write(trainer, "teacher-1.bin", 60_000_000)
    await trio.sleep(10)
    write(trainer, "policy-1.bin", 9_000_000)
    await trio.sleep(30)
    assert tree(worker) == ["policy-1.bin"]


@pytest.mark.parametrize("kept", [3, 100])
@pytest.mark.parametrize("layout", [pytest.param("file", marks=pytest.mark.release), "two files"])
def test_slow_worker_is_at_most_seven_commits_behind(tmp_path, layout, kept):
    @on(trainer={"share": [MODELS | {"mirror": True, "commits": True}]}, worker=SLOW)
    async def story(start, trainer, worker):
        lags = []
        for step in range(1, 30):
            save_step(trainer, LAYOUTS[layout], step)
            delete_step(trainer, LAYOUTS[layout], step - kept)
            await trainer.peer.commit(trainer.work / "models")
            await trio.sleep(SAVE_SECONDS)
            lags.append(step - max(whole_steps(worker, LAYOUTS[layout]), default=0))
        assert max(lags) <= 7, str(lags)
        assert len(whole_steps(worker, LAYOUTS[layout])) <= kept

    story(tmp_path)


@on(
    trainer=MIRROR,
    worker={
        "deliver": [MODELS | {"run": ["sh", "-c", "echo $RINGGOSSIP_NAME >> ../ran"]}],
        "bandwidth": {"receive_bytes_per_second": SIZE // 10},
    },
)
async def test_command_for_the_newest_does_not_wait_for_older_downloads(start, trainer, worker):
    await worker.stop()
    for step in range(1, 6):
        save_step(trainer, LAYOUTS["file"], step)
        await trio.sleep(SAVE_SECONDS)
    await start(worker)
    ran = worker.work / "ran"
    while not (ran.exists() and ran.read_text()):
        await trio.sleep(0.5)
    assert ran.read_text().split()[0] == "model-5.bin"


@pytest.mark.release
@pytest.mark.parametrize("others", [{}, {"fast": FAST}], ids=["alone", "beside a fast reader"])
def test_slow_worker_fetches_the_pointer_of_the_checkpoint_that_it_downloads(tmp_path, others):
    layout = ["global_step_{}/actor.bin", "global_step_{}/critic.bin"]

    @on(trainer=MIRROR, worker=SLOW, **others)
    async def story(start, trainer, worker, *_):
        lags = []
        for step in range(1, 30):
            save_step(trainer, layout, step)
            (trainer.work / "models/latest").write_text(f"global_step_{step}")
            delete_step(trainer, layout, step - 2)
            await trio.sleep(SAVE_SECONDS)
            lags.append(step - max(whole_steps(worker, layout), default=0))
        assert max(lags) <= 7, str(lags)

    story(tmp_path)


def shown_step(machine, path: str) -> int:
    file = machine.work / "models" / path
    return int(file.read_bytes()[1:5]) if file.exists() else 0


@WITH_AND_WITHOUT_FAST_READER
@pytest.mark.parametrize("commits", [False, True], ids=["observed", "committed"])
@pytest.mark.parametrize(
    "layout", [["model_{}.bin", "model_latest.bin"], ["actor.bin", "critic.bin"]], ids=["one", "all"]
)
def test_overwritten_files_do_not_hold_a_slow_worker_back(tmp_path, layout, commits, others):
    @on(trainer={"share": [MODELS | {"mirror": True, "commits": commits}]}, worker=SLOW, **others)
    async def story(start, trainer, worker, *_):
        lags = []
        (trainer.work / "models").mkdir(exist_ok=True)
        for step in range(1, 30):
            for path, size in zip(layout, (SIZE // 3, 2 * SIZE // 3)):
                (trainer.work / "models" / path.format(step)).write_bytes(b"w%4d" % step + os.urandom(size))
            (trainer.work / f"models/model_{step - 2}.bin").unlink(missing_ok=True)
            if commits:
                await trainer.peer.commit(trainer.work / "models")
            await trio.sleep(SAVE_SECONDS)
            shown = shown_step(worker, layout[1])
            assert shown_step(worker, layout[0].format(shown)) == shown
            lags.append(step - shown)
        assert max(lags) <= 7, str(lags)

    story(tmp_path)


@WITH_AND_WITHOUT_FAST_READER
@pytest.mark.parametrize(("folder", "listing"), [("checkpoint-{}", 2**20), ("step-{}", 0)])
def test_backup_of_skipped_files_does_not_hold_a_slow_worker_back(tmp_path, folder, listing, others):
    size = 2**21  # The reader of a whole folder also needs the chunk that has its listing.
    worker = {
        "deliver": [MODELS | {"exclude": ["optimizer.bin"]}],
        "bandwidth": {"receive_bytes_per_second": (size + listing) // (3 * SAVE_SECONDS)},
    }

    @on(trainer=MIRROR, worker=worker, **others)
    async def story(start, trainer, worker, *_):
        lags = []
        for step in range(1, 26):
            write(trainer, f"{folder.format(step)}/model.bin", size - 1)
            write(trainer, f"{folder.format(step)}/optimizer.bin", 2 * size - 1)
            delete_step(trainer, [folder], step - 2)
            await trio.sleep(SAVE_SECONDS)
            lags.append(step - max(whole_steps(worker, [f"{folder}/model.bin"]), default=0))
        assert max(lags) <= 7, str(lags)

    story(tmp_path)


@pytest.mark.release
@on(trainer=MIRROR, worker=SLOW)
async def test_slow_worker_gets_whole_saves_of_more_overwritten_shards_than_slots(start, trainer, worker):
    (trainer.work / "models").mkdir(exist_ok=True)
    seen = set()
    for step in range(1, 13):
        for rank in range(40):
            (trainer.work / f"models/rank{rank}.bin").write_bytes(b"%03d" % step + os.urandom(70_000))
        await trio.sleep(16)  # The link takes 42 s for a save.
        steps = {(worker.work / "models" / name).read_bytes()[:3] for name in tree(worker)}
        assert len(steps) <= 1
        seen |= steps
    assert len(seen) >= 2


def tensors(size: int, step: int) -> bytes:
    head = json.dumps({"w": {"dtype": "U8", "shape": [size], "data_offsets": [0, size]}}).encode()
    return len(head).to_bytes(8, "little") + head + os.urandom(size - 4) + b"%4d" % step


def save_shards(machine, count: int, size: int, step: int) -> list[str]:
    shards = [f"model-{number + 1:05}-of-{count:05}.safetensors" for number in range(count)]
    (top := machine.work / "models").mkdir(exist_ok=True)
    (top / "config.json").write_text("{}")
    for shard in shards:
        (top / shard).write_bytes(tensors(size, step))
    weight_map = {f"w{number}": shard for number, shard in enumerate(shards)}
    (top / "model.safetensors.index.json").write_text(json.dumps({"weight_map": weight_map}))
    (top / "step.json").write_text(json.dumps({"step": step}))
    for file in top.glob("[!.]*"):
        virtual_time.touch(file)
    return shards


def steps_in(machine, shards: list[str]) -> set[int]:
    files = (machine.work / "models" / shard for shard in shards)
    return {int(file.read_bytes()[-4:]) for file in files if file.exists()}


@on(trainer=MIRROR, worker=SLOW)
async def test_changing_step_file_makes_a_slow_worker_discard_no_model(start, trainer, worker):
    events, shown = [], set()
    worker.peer._engine.events.subscribe(events.append)
    for step in range(1, 16):
        shards = save_shards(trainer, 4, SIZE // 4, step)
        for _ in range(SAVE_SECONDS + 1):
            await trio.sleep(1)
            shown |= steps_in(worker, shards)
    completed = [event for event in events if isinstance(event, ArtifactCompleted)]
    downloads = min(sum(event.artifact.endswith(shard) for event in completed) for shard in shards)
    assert len(shown) == downloads >= 4 and 1 in shown


@on(trainer=MIRROR, worker={"deliver": [MODELS], "bandwidth": {"receive_bytes_per_second": 100_000}})
async def test_slow_worker_gets_whole_saves_of_more_shards_than_may_start_at_once(start, trainer, worker):
    shown = set()
    with mock.patch.object(slots, "_MAX_SHARING", 4):
        for step in range(1, 8):
            shards = save_shards(trainer, 30, 70_000, step)
            await trio.sleep(SAVE_SECONDS)  # The link takes 21 s for a save.
            assert len(steps_in(worker, shards)) <= 1
            shown |= steps_in(worker, shards)
    assert len(shown) >= 2 and 1 in shown


@on(trainer=MIRROR | {"bandwidth": {"send_bytes_per_second": 45_000}}, worker=FAST)
async def test_worker_gets_whole_saves_over_a_link_that_takes_twenty_seconds_for_a_chunk(
    start, trainer, worker
):
    shown = set()
    for step in range(1, 21):
        shards = save_shards(trainer, 2, 1_000_000, step)
        await trio.sleep(SAVE_SECONDS)  # The link takes 45 s for a save.
        shown |= steps_in(worker, shards)
    assert len(shown) >= 3


SKIPPING = {"deliver": [MODELS | {"exclude": ["optimizer.bin"]}]}


@pytest.mark.release
@pytest.mark.parametrize(
    ("folder", "commits"),
    [("checkpoint-{}", False), ("step-{}", False), ("step-{}", True)],
    ids=["whole folders", "single files", "commits"],
)
def test_skipping_worker_follows_the_rotation_and_keeps_its_last_complete_backup(tmp_path, folder, commits):
    size = 2**20
    needed = 3 * size if folder == "checkpoint-{}" else size  # with the listing, and a chunk at the border
    # The weights take the link for half the time, so the backup of an optimizer takes four saves.
    worker = SKIPPING | {
        "bandwidth": {"receive_bytes_per_second": needed // SAVE_SECONDS},
        "disk": {"history_bytes": 0},
    }

    def complete_backups(machine) -> set[str]:
        inventory = machine.peer._engine.core.machines.inventory
        names = {record.name for record in inventory.whole_versions()}
        with_optimizer = (name.removesuffix("optimizer.bin") for name in names if "model" not in name)
        return {step for step in with_optimizer if step in names or f"{step}model.bin" in names}

    @on(trainer={"share": [MODELS | {"mirror": True, "commits": commits}]}, worker=worker)
    async def story(start, trainer, worker):
        backups = set()
        for step in range(1, 13):
            write(trainer, f"{folder.format(step)}/model.bin", size - 1)
            write(trainer, f"{folder.format(step)}/optimizer.bin", 4 * needed)
            delete_step(trainer, [folder], step - 2)
            if commits:
                await trainer.peer.commit(trainer.work / "models")
            await trio.sleep(2 * SAVE_SECONDS)
            pulls = worker.peer._engine.core.query.pulls()
            assert whole_steps(worker, [f"{folder}/model.bin"]) == [step - 1, step][step == 1 :]
            assert len(pulls) <= 1
            assert complete_backups(worker) or not backups
            backups |= complete_backups(worker)
        assert len(backups) >= 2

        await trainer.stop()
        await trio.sleep(700)  # The worker may have pledged an older backup to the trainer.
        [last] = complete_backups(worker)
        shutil.rmtree(trainer.data)
        shutil.rmtree(trainer.work / "models")
        trainer.settings["deliver"] = [MODELS]
        await start(trainer)
        await trio.sleep(30)
        await trainer.peer.rollback("models", last, 1, save=True)
        await trainer.peer.wait_for_all("models")
        assert tree(trainer) == [f"{last}model.bin", f"{last}optimizer.bin"]

    story(tmp_path)
