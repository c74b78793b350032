"""Trainers take over from each other, and volumes go back to snapshots. Real peers in virtual time."""

import hashlib
import os
import shutil
from pathlib import Path

import pytest
import trio

from ringgossip.errors import TimedOut
from ringgossip.folders.rules.delivery.planner import Planner
from ringgossip.folders.sharing import names
from ringgossip.folders.sharing.preexisting_files import created_ns, undated
from tests.helpers.mirrors.training import MIRROR, PLAYER, last, train
from tests.helpers.virtual import virtual_time
from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.quiet import until_quiet
from tests.helpers.virtual.scenarios import Start, everything, on, save, tree

pytestmark = pytest.mark.slow


def require_attributes(folder: Path) -> None:
    try:
        os.setxattr(folder, "user.probe", b"")
    except OSError, AttributeError:
        pytest.skip("needs extended attributes")


async def restore_volume(start: Start, machine: Machine, *, trainer: Machine) -> None:
    """Put the folders back to before the trainer's last save. The data folder stays."""
    await train(trainer, "old")
    snapshot = shutil.copytree(machine.work, machine.work.with_suffix(".snapshot"))
    await train(trainer, "newer")
    await machine.stop(cleanly=True)
    shutil.rmtree(machine.work)
    snapshot.rename(machine.work)
    await start(machine)


@on(a=MIRROR, b=PLAYER, c=MIRROR | PLAYER)
async def test_next_trainer_publishes_its_link_in_place_of_a_delivered_copy(start: Start, a, b, c) -> None:
    for trainer, step in (a, "step-1"), (c, "step-2"):
        last(trainer).unlink(missing_ok=True)
        last(trainer).symlink_to(step)
        await save(trainer, f"models/{step}", text=step)
        assert last(b).read_text() == step
    assert last(c).is_symlink()


@pytest.mark.essential
def test_restored_delivery_gives_way_to_the_newest(tmp_path):
    @on(a=MIRROR, b=PLAYER)
    async def story(start: Start, a, b) -> None:
        await restore_volume(start, b, trainer=a)
        await until_quiet()
        assert last(b).read_text() == "newer"
        assert (b.work / "models/.ringgossip-backup.last.superseded").read_text() == "old"

    require_attributes(tmp_path)
    story(tmp_path)


@pytest.mark.parametrize("path", ["models/last", "models/checkpoint-1/weights"])
def test_restored_data_folder_does_not_put_its_old_model_back(tmp_path, path):
    @on(a=MIRROR, b=PLAYER)
    async def story(start: Start, a, b) -> None:
        await save(a, path, text="old")
        await b.stop(cleanly=True)
        snapshot = shutil.copytree(b.data, tmp_path / "snapshot")
        await start(b)
        await save(a, path, text="newer")
        await a.stop()
        await b.stop()
        shutil.rmtree(b.data)
        snapshot.rename(b.data)
        await start(b)
        await until_quiet()
        assert (b.work / path).read_text() == "newer"
        await start(a)
        await trio.sleep(60)
        await save(a, path, text="the newest")
        assert (b.work / path).read_text() == "the newest"

    require_attributes(tmp_path)
    story(tmp_path)


@on(a=MIRROR, b=PLAYER)
async def test_restored_index_does_not_bring_its_old_shards_back(start: Start, a, b) -> None:
    shards = [f"models/model-0000{number}-of-00002.bin" for number in (1, 2)]
    for text in "old", "newer":
        for path in *shards, "models/model.bin.index.json":
            (a.work / path).write_text(f"{text} {path}" if path in shards else "{}")
            virtual_time.touch(a.work / path)
        await until_quiet()
        shutil.copytree(a.work, a.work.with_suffix(f".{text}"))
    await a.stop(cleanly=True)
    shutil.rmtree(a.work)
    a.work.with_suffix(".old").rename(a.work)
    await start(a)
    await trio.sleep(60)
    assert [(b.work / path).read_text() for path in shards] == [f"newer {path}" for path in shards]


@on(a=MIRROR | PLAYER, b=PLAYER)
async def test_restored_volume_does_not_replace_the_newest_model(start: Start, a, b) -> None:
    await restore_volume(start, a, trainer=a)
    with pytest.raises(TimedOut, match="move it away"):
        await a.peer.wait_for_all("models", timeout=30)
    last(a).unlink()
    await until_quiet()
    assert await everything(a) == ["last"]
    assert last(a).read_text() == last(b).read_text() == "newer"
    await train(a, "resumed")
    assert last(b).read_text() == "resumed"


@on(a=MIRROR | PLAYER, b=PLAYER, c=MIRROR | PLAYER)
async def test_unsent_saves_do_not_outrank_the_next_trainer(start: Start, a, b, c) -> None:
    await b.stop()
    await c.stop()
    for text in "unsent", "unsent too":
        await train(a, text)
    await a.stop()
    await start(b)
    await start(c)
    await until_quiet()
    await train(c, "latest")
    await start(a)
    await until_quiet()
    assert [last(machine).read_text() for machine in (a, b, c)] == ["latest"] * 3


@on(a=MIRROR | PLAYER, b=PLAYER)
async def test_wait_warns_until_a_restarted_trainer_has_met_a_member(start: Start, a, b) -> None:
    await train(a, "old")
    await b.stop()
    await a.stop()
    await start(a)
    [model] = await a.peer.wait_for_all("models")
    assert "reached no member" in model.warning
    await start(b)
    await until_quiet()
    [model] = await a.peer.wait_for_all("models")
    assert not model.warning


@on(a=MIRROR, b=MIRROR | PLAYER)
async def test_next_trainer_learns_that_a_link_has_become_a_folder(start: Start, a, b) -> None:
    last(a).symlink_to("checkpoint-1")
    await save(a, "models/checkpoint-1/weights")
    models = await b.peer.wait_for_all("models")
    assert [model.name for model in models if "not a symlink" in model.warning] == ["last/"]


@on(a=MIRROR, b=MIRROR | PLAYER)
async def test_wait_says_that_an_interrupted_save_is_in_the_way(start: Start, a, b) -> None:
    await b.stop()
    last(b).touch()
    await train(a, "whole")
    await start(b)
    with pytest.raises(TimedOut, match="interrupted save"):
        await b.peer.wait_for_all("models", timeout=30)


@on(a=MIRROR | PLAYER, b=MIRROR | PLAYER)
async def test_restarted_trainer_without_seeds_waits_for_the_others(start: Start, a, b) -> None:
    await until_quiet()
    await a.stop(cleanly=True)
    await train(b, "newer")
    a.settings["seeds"] = []
    await start(a)
    assert await everything(a) == ["last"]


@on(a=MIRROR, b=PLAYER)
async def test_drain_names_a_leftover_that_was_never_published(start: Start, a, b) -> None:
    await train(a, "published")
    await a.stop(cleanly=True)
    last(a).write_text("trained elsewhere")
    os.utime(last(a), (1, 1))
    for _ in range(2):
        await start(a)
        assert (await a.peer.drain(30)).unpublished == (str(last(a)),)
        await a.stop(cleanly=True)
    await start(a)
    await until_quiet()
    await a.peer.publish("models", last(a))
    assert not (await a.peer.drain(30)).unpublished


@on(a=MIRROR, b=PLAYER)
async def test_leftover_is_still_named_after_a_pin_of_the_published_version(start: Start, a, b) -> None:
    await train(a, "published")
    await a.stop(cleanly=True)
    last(a).write_text("trained elsewhere")
    os.utime(last(a), (1, 1))
    await start(a)
    await until_quiet()
    await a.peer.pin(f"models/{a.peer.name}/{last(a).name}")
    await until_quiet()
    status = a.peer.status()
    assert (await a.peer.drain(30)).unpublished == (str(last(a)),)
    assert "is a leftover" in str(status)


@on(a=MIRROR, b=PLAYER)
async def test_restored_checksum_is_not_sent_with_the_newest_model(start: Start, a, b) -> None:
    async def train_with_checksum(text: str) -> str:
        await train(a, text)
        (a.work / "models/last.md5").write_text(digest := hashlib.md5(text.encode()).hexdigest())
        virtual_time.touch(a.work / "models/last.md5")
        await until_quiet()
        await a.stop(cleanly=True)
        return digest

    await train_with_checksum("old")
    snapshot = a.disk.rename(a.disk.with_suffix(".snapshot"))  # Its files keep their signatures.
    shutil.copytree(snapshot, a.disk)
    await start(a)
    newest = await train_with_checksum("newer")
    shutil.rmtree(a.disk)
    snapshot.rename(a.disk)
    for _ in range(2):
        await start(a)
        await until_quiet()
        await a.stop(cleanly=True)
    assert (b.work / "models/last.md5").read_text() == newest


def test_only_files_from_before_the_first_peer_are_undated(tmp_path):
    require_attributes(tmp_path)
    for name in "copied", "with its time":
        (tmp_path / name).touch()
    os.utime(tmp_path / "with its time", (1, 1))
    assert undated(tmp_path, ["copied", "with its time"]) == {"copied"}
    trio.run(virtual_time.next_tick)
    (tmp_path / "saved").touch()
    assert undated(tmp_path, ["copied", "saved"]) == {"copied"}


def test_undated_model_counts_only_once_it_is_touched(tmp_path, monkeypatch):
    @on(a=MIRROR | PLAYER, b=MIRROR | PLAYER)
    async def story(start: Start, a, b) -> None:
        await b.stop()
        await train(a, "newest")
        await train(b, "copied")
        await start(b)
        await until_quiet()
        assert last(a).read_text() == "newest"
        assert "may be an old copy" in str(b.peer.status()["problems"])
        virtual_time.touch(last(b))
        await until_quiet()
        assert (await a.peer.wait_for("models", "last")).origin == "b"

    monkeypatch.setattr(names, "undated", lambda folder, found: set(found))  # No ctime is virtual.
    story(tmp_path)


@on(a=MIRROR | PLAYER, b=PLAYER)
async def test_wait_for_one_name_does_not_return_a_restored_file(start: Start, a, b) -> None:
    await restore_volume(start, a, trainer=a)
    with pytest.raises(TimedOut, match="move it away"):
        await a.peer.wait_for("models", "last", delivered=True, timeout=30)


@pytest.mark.parametrize("volume", ["old", "empty", "delivered again", "saved meanwhile"])
def test_trained_model_outlasts_a_job_that_resumes_without_it(tmp_path, volume):
    @on(a=MIRROR | PLAYER, b=PLAYER)
    async def story(start: Start, a, b) -> None:
        await train(a, trained := 2000 * "T")
        await a.stop(cleanly=True)
        await train(a, 2000 * "O")
        if volume == "old":
            os.utime(last(a), (1, 1))
        elif volume != "saved meanwhile":
            last(a).unlink()
        await start(a)
        if volume == "delivered again":
            await a.peer.wait_for("models", "last", delivered=True)
        await trio.sleep(2)
        for letter in "ABC":
            await train(a, 2000 * letter)
        is_skipped = volume in ("old", "empty")
        assert ("rollback models last --to 1" in str(a.peer.status()["problems"])) == is_skipped
        if is_skipped:
            await a.peer.rollback("models", "last", 1)
            await until_quiet()
            assert last(b).read_text() == trained

    story(tmp_path)


def test_copy_stays_undated_after_chmod(tmp_path, monkeypatch):
    require_attributes(tmp_path)
    (tmp_path / "copied").touch()
    if not created_ns(tmp_path / "copied"):
        pytest.skip("needs birth times")
    monkeypatch.setattr("ringgossip.folders.sharing.preexisting_files._SAME_MOMENT", 0)
    (tmp_path / "copied").chmod(0o600)
    assert undated(tmp_path, ["copied"]) == {"copied"}


def test_undated_copy_of_an_ended_step_does_not_return(tmp_path, monkeypatch):
    @on(a=MIRROR, b=MIRROR | PLAYER)
    async def story(start: Start, a, b) -> None:
        await b.stop()
        for step in "step-1", "step-2":
            await save(a, f"models/run/{step}", text=step)
        (a.work / "models/run/step-1").unlink()
        await until_quiet()
        await save(b, "models/run/step-1", text="step-1")
        virtual_time.touch(b.work / "models/run/step-1")
        await start(b)
        await until_quiet()
        assert [model.name for model in await b.peer.wait_for_all("models")] == ["run/step-2"]

    monkeypatch.setattr(names, "undated", lambda folder, found: set(found))
    story(tmp_path)


def test_copied_shards_are_not_checked_without_end(tmp_path, monkeypatch):
    files = ["model-00001-of-00002.bin", "model-00002-of-00002.bin", "model.bin.index.json"]
    lapses = []
    decide = Planner.decide

    def watched(planner: Planner, slot, *others):
        stood_in = slot.path in planner.users
        decision = decide(planner, slot, *others)
        if stood_in and slot.path not in planner.users:
            lapses.append(slot)
        return decision

    @on(a=MIRROR, b=PLAYER)
    async def story(start: Start, a, b) -> None:
        await b.stop()
        for machine in a, b:
            for name in files:
                (machine.work / "models" / name).write_text(f'"{name}"')
                virtual_time.touch(machine.work / "models" / name)
            await until_quiet()
        await start(b)
        await until_quiet()
        assert sorted(await everything(b)) == files
        assert not lapses

    monkeypatch.setattr(Planner, "decide", watched)
    story(tmp_path)


def test_undated_model_waits_for_the_first_contact(tmp_path, monkeypatch):
    @on(a=MIRROR | {"command": "start", "may": "all"}, b=MIRROR | PLAYER | {"command": "join"})
    async def story(start: Start, a, b) -> None:
        await b.stop()
        await train(a, "newest")
        await a.stop(cleanly=True)
        await train(b, "copied")
        await start(b)
        await until_quiet()
        assert "waits until this node knows" in str(b.peer.status()["problems"])
        await start(a)
        await trio.sleep(60)
        assert "would replace models/a/last" in str(b.peer.status()["problems"])

    monkeypatch.setattr(names, "undated", lambda folder, found: set(found))
    story(tmp_path)


@on(a=MIRROR, b=MIRROR | PLAYER)
async def test_wait_gives_the_newest_step_folder_the_latest_time(start: Start, a, b) -> None:
    for step, arrival in ("step_9", 2), ("step_10", 1):
        await save(a, f"models/{step}/weights", text=step)
        os.utime(b.work / "models" / step, (arrival, arrival))
    await b.peer.wait_for_all("models")
    assert max(b.work.glob("models/step_*"), key=os.path.getmtime).name == "step_10"


async def assert_rollback_gives(text: str, sequence: int, trainer: Machine, player: Machine) -> None:
    assert last(player).read_text() != text
    await trainer.peer.rollback("models", "last", sequence)
    await until_quiet()
    assert last(player).read_text() == text


@on(a=MIRROR, b=PLAYER)
async def test_trained_model_outlasts_a_job_that_saves_before_the_first_scan(start: Start, a, b) -> None:
    await train(a, trained := 2000 * "T")
    await a.stop()
    await train(a, 2000 * "A")
    await start(a)
    await until_quiet()
    for letter in "BC":
        await train(a, 2000 * letter)
    await b.stop(cleanly=True)
    await start(b)
    await until_quiet()
    assert "model_went_back" not in str(a.peer.status()["problems"])  # It looks like any restart.
    await assert_rollback_gives(trained, 1, a, b)


@pytest.mark.parametrize("unsent", ["A", "AB", "ABC"], ids=["behind", "level", "ahead"])
def test_trained_model_outlasts_a_restored_trainer_that_saves_alone(tmp_path, unsent):
    @on(a=MIRROR, b=PLAYER)
    async def story(start: Start, a, b) -> None:
        await train(a, 2000 * "O")
        await a.stop(cleanly=True)
        snapshot = a.disk.rename(a.disk.with_suffix(".snapshot"))  # Its files keep their signatures.
        shutil.copytree(snapshot, a.disk)
        await start(a)
        for letter in "ST":
            await train(a, 2000 * letter)
        trained = await b.peer.wait_for("models", "last")
        await a.stop()
        await b.stop(cleanly=True)
        shutil.rmtree(a.disk)
        snapshot.rename(a.disk)
        await start(a)
        for letter in unsent:
            await train(a, 2000 * letter)
        await start(b)
        await until_quiet()
        for letter in "XY":
            await train(a, 2000 * letter)
        await assert_rollback_gives(2000 * "T", trained.sequence, a, b)

    story(tmp_path)


@on(a=MIRROR, b=PLAYER, c=MIRROR | PLAYER)
async def test_diverged_steps_of_a_lost_trainer_leave_with_the_next_save(start: Start, a, b, c) -> None:
    for step in range(1, 5):
        await save(a, f"models/step-{step}.bin")
    await a.stop()
    await trio.sleep(60)
    for step in (3, 4):
        (c.work / f"models/step-{step}.bin").unlink()
    await trio.sleep(8)
    await save(c, "models/step-3.bin")
    await trio.sleep(90)
    assert tree(b) == tree(c)
