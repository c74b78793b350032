"""What a machine published after its backup outlasts the restore, as real peers in virtual time."""

import re
import shutil
from pathlib import Path

import pytest
import trio

from ringgossip.bucket import restore
from ringgossip.errors import TimedOut
from tests.helpers.release_cases import at_release
from tests.helpers.virtual import virtual_time
from tests.helpers.virtual.files import content, labels, labels_in
from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.quiet import until_quiet
from tests.helpers.virtual.scenarios import MODELS, Start, everything, on, save

pytestmark = [pytest.mark.slow, pytest.mark.release]

KINDS = ["files", "games"]
PATHS = ("files/train.log", "games/games.jsonl", "games/games.db")
AUTHOR = {"share": [{"kind": kind} for kind in KINDS]}
BUCKET = {"bucket": {"kinds": KINDS}}


async def write(author: Machine) -> None:
    for path in PATHS:
        await author.programs.save(author.work / path, {"games": 2, "append": True})


async def run_and_write(start: Start, author: Machine) -> None:
    await write(author)
    await start(author)
    await until_quiet()
    await author.peer.hand_over()  # As at SIGTERM: an upload may be waiting for its interval.
    await author.stop(cleanly=True)


async def restore_after(start: Start, author: Machine, lost_runs: int) -> set[str]:
    """Back up the author, let it publish, and restore it. Return what it has lost."""
    await author.stop()
    await run_and_write(start, author)
    backup = shutil.copytree(author.disk, author.disk.with_suffix(".backup"))
    for _ in range(lost_runs):
        await run_and_write(start, author)
    shutil.rmtree(author.disk)
    backup.rename(author.disk)
    lost = author.programs.labels - labels_in(author.work)
    assert len(lost) == 2 * len(PATHS) * lost_runs
    return lost


def sequences(machine: Machine) -> dict[str, int]:
    return {one.name: one.sequence for one in machine.peer.artifacts()}


@pytest.mark.parametrize(("lost_runs", "runs_alone"), [(1, 0), (1, 1), (1, 2), (2, 1), (2, 9)])
def test_holder_keeps_what_the_author_lost(tmp_path, lost_runs, runs_alone):
    @on(a=AUTHOR, b={})
    async def story(start: Start, a, b) -> None:
        lost = await restore_after(start, a, lost_runs)
        await b.stop()
        for _ in range(runs_alone):
            await run_and_write(start, a)
        if not runs_alone:
            await write(a)
        await start(b)
        await start(a)
        await trio.sleep(90)
        assert lost <= labels_in(b.data / "replicas")
        assert b.listed_labels() - lost == labels_in(a.work)
        assert {label for label in lost if "games" in label} <= b.listed_labels()
        at_rest = sequences(a)
        await trio.sleep(60)
        assert sequences(a) == at_rest

    story(tmp_path)


@pytest.mark.parametrize(("lost_runs", "later_runs"), [(1, 2), (2, 1)])
def test_bucket_keeps_what_the_author_lost(tmp_path, lost_runs, later_runs):
    @on(a=AUTHOR | BUCKET, b=BUCKET)
    async def story(start: Start, a, b) -> None:
        await b.stop()
        lost = await restore_after(start, a, lost_runs)
        for _ in range(later_runs):
            await run_and_write(start, a)
        await start(b)
        await trio.sleep(120)
        assert lost <= labels_in(b.data / "replicas")
        assert b.listed_labels() - lost == labels_in(a.work)

    (tmp_path / "bucket").mkdir()
    story(tmp_path)


@pytest.mark.parametrize("runs", [3, *at_release(11)])
def test_restarts_that_a_holder_missed_are_no_restore(tmp_path, runs):
    @on(a=AUTHOR, b={})
    async def story(start: Start, a, b) -> None:
        await write(a)
        await until_quiet()
        await b.stop()
        await a.stop()
        for number in range(runs):
            (a.work / PATHS[0]).write_text(f"run {number}\n")
            await run_and_write(start, a)
        await start(b)
        await start(a)
        await trio.sleep(60)
        assert b.listed_labels() == labels_in(a.work)
        assert not list((b.data / "replicas").rglob("*@*"))

    story(tmp_path)


def test_holder_compares_games_that_are_older_than_every_run_in_the_record(tmp_path):
    @on(a=AUTHOR, b={})
    async def story(start: Start, a, b) -> None:
        lost = await restore_after(start, a, 1)
        await b.stop()
        for _ in range(10):
            await run_and_write(start, a)
        await start(b)
        await start(a)
        await trio.sleep(60)
        assert {one for one in lost if "games" in one} <= labels_in(b.data / "replicas")

    story(tmp_path)


@pytest.mark.parametrize("restores", [2, *at_release(1)])
def test_versions_with_one_sequence_are_all_kept_and_collected(tmp_path, capsys, restores):
    @on(a=AUTHOR | BUCKET, b=BUCKET | {"collect": True})
    async def story(start: Start, a, b) -> None:
        await b.stop()
        lost = await restore_after(start, a, 1)
        backup = shutil.copytree(a.disk, tmp_path / "backup")
        for _ in range(restores):
            shutil.rmtree(a.disk)
            shutil.copytree(backup, a.disk)
            away = bucket.rename(tmp_path / "away")
            await run_and_write(start, a)
            away.rename(bucket)
            await start(a)
            await trio.sleep(90)
            await a.stop(cleanly=True)
        await run_and_write(start, a)
        for _ in range(2):
            await b.stop()
            await start(b)
            await trio.sleep(120)
            assert labels_in(b.data / "replicas") == a.programs.labels
            assert "disk" not in str([one["code"] for one in b.peer.status()["problems"]])
        games = sorted(one for one in a.programs.labels if ".db" in one)
        for _ in range(600):  # The collector is a process, so it needs real time.
            collected = sorted(labels(content(b.data / "collected/hex8_2p.db", "mode=ro")))
            if collected == games:
                break
            await virtual_time.real_sleep(0.1)
            await trio.sleep(0.1)
        assert collected == games

        (restored := tmp_path / "restored").mkdir()
        assert restore.main([str(bucket), "games/a/games.db@2", str(restored / "first")]) is None
        others = re.findall(r"number too: (.*)", capsys.readouterr().out)
        for number, name in enumerate(others):
            assert restore.main([str(bucket), name, str(restored / str(number))]) is None
        assert len({content(one) for one in restored.iterdir()}) == len(others) + 1
        assert {one for one in lost if ".db" in one} <= labels_in(restored)

    (bucket := tmp_path / "bucket").mkdir()
    story(tmp_path)


@on(a=AUTHOR, b={})
async def test_kept_version_goes_once_its_content_is_the_newest_again(start: Start, a, b) -> None:
    for text in ('{"id": 1}\n', '{"id": 2}\n', '{"id": 1}\n'):
        await save(a, "games/games.jsonl", text=text)
        await trio.sleep(60)
    assert [one["artifact"] for one in b.peer.status()["kept"]["versions"]] == ["games/a/games.jsonl@2"]
    assert (b.data / "replicas/games/a/games.jsonl").read_text() == text


async def lose_index(start: Start, machine: Machine) -> None:
    await machine.stop(cleanly=True)
    machine.lose_index()
    await start(machine)


@on(a=AUTHOR, b={})
async def test_drain_fails_until_the_records_of_a_lost_index_are_back(start: Start, a, b) -> None:
    await write(a)
    await until_quiet()
    await a.stop(cleanly=True)
    await lose_index(start, b)
    result = await b.peer.drain()
    assert not result.complete
    assert {*result.not_covered} == {str(b.data / "replicas" / path.replace("/", "/a/")) for path in PATHS}
    await start(a)
    await until_quiet()
    assert (await b.peer.drain()).complete


@on(a=AUTHOR, b={})
async def test_drain_fails_until_the_predecessors_of_a_lost_index_are_moved(start: Start, a, b) -> None:
    for keys in ({"games": 3}, {"games": 1, "delete_games": 1}):
        await a.programs.save(a.work / "games/games.db", keys)
        await until_quiet()
    await lose_index(start, b)
    await until_quiet()
    result = await b.peer.drain()
    assert not result.complete and result.not_covered == (str(b.data / "replicas/games/a/games.db@1"),)
    Path(*result.not_covered).unlink()
    assert (await b.peer.drain()).complete


# --- a trainer goes back to a backup --------------------------------------------------------------

MIRROR = {"share": [MODELS | {"mirror": True}]}
PLAYER = {"deliver": [MODELS]}


async def restore_trainer(start: Start, trainer: Machine) -> None:
    await save(trainer, "models/last", "models/step-1", text="old")
    await trainer.stop(cleanly=True)
    backup = shutil.copytree(trainer.disk, trainer.disk.with_suffix(".backup"))
    await start(trainer)
    await until_quiet()
    await save(trainer, "models/last", "models/step-2", text="newer")
    await trainer.stop()
    shutil.rmtree(trainer.disk)
    backup.rename(trainer.disk)


@pytest.mark.parametrize("is_alone", [False, True])
def test_restored_model_with_a_new_mtime_does_not_count(tmp_path, is_alone):
    @on(a=MIRROR, b=PLAYER)
    async def story(start: Start, a, b) -> None:
        await restore_trainer(start, a)
        virtual_time.touch(a.work / "models/last")
        if is_alone:
            await b.stop()
        await start(a)
        await trio.sleep(70)
        if is_alone:
            await start(b)
            await until_quiet()
        await a.stop(cleanly=True)
        await start(a)
        await until_quiet()
        assert (b.work / "models/last").read_text() == "newer"
        await a.peer.publish("models", a.work / "models/last")
        await until_quiet()
        assert (b.work / "models/last").read_text() == "old"

    story(tmp_path)


@on(a=MIRROR | PLAYER, b=PLAYER)
async def test_restored_model_does_not_pass_for_the_newest(start: Start, a, b) -> None:
    await restore_trainer(start, a)
    await start(a)
    with pytest.raises(TimedOut, match="move it away"):
        await a.peer.wait_for_all("models", timeout=30)
    (a.work / "models/last").unlink()
    assert "last" in await everything(a)
    assert (a.work / "models/last").read_text() == "newer"


@on(a=MIRROR, b=PLAYER)
async def test_restored_trainer_is_told_how_to_get_its_later_checkpoints(start: Start, a, b) -> None:
    await restore_trainer(start, a)
    await start(a)
    await until_quiet()
    found = {problem["code"]: problem for problem in a.peer.status()["problems"]}
    assert "step-2" in found["left_behind"]["text"]
    assert f"--deliver models={a.work / 'models'}" in found["left_behind"]["remedy"]
    assert Path((await a.peer.wait_for("models", "last")).path).read_text() == "newer"


@pytest.mark.parametrize("own", [[], ["init"]])
def test_keys_that_are_unpacked_after_a_first_start_count_as_a_restore(tmp_path, own: list[str]) -> None:
    @on(a=MIRROR | {"command": "start", "deliver": [MODELS]}, b={"command": "join", "deliver": [MODELS]})
    async def story(start: Start, a, b) -> None:
        await save(a, "models/step-1")
        await b.stop()
        await a.stop()
        shutil.rmtree(a.disk)
        a.data.mkdir(parents=True)
        del a.settings["seeds"]
        await start(a)
        await save(a, *(f"models/{name}" for name in own))
        await a.stop(cleanly=True)
        a.unpack_keys()
        await start(a)
        with pytest.raises(TimedOut):
            await everything(a)
        await start(b)
        await until_quiet()
        assert {*await everything(a)} == {*await everything(b)} == {"step-1", *own}

    story(tmp_path)


@on(a={"share": [MODELS | {"mirror": True}]}, b={"deliver": [MODELS]})
async def test_steps_that_a_restored_trainer_saves_again_while_alone_arrive(start: Start, a, b) -> None:
    async def train(steps: range, run: str) -> None:
        for step in steps:
            await save(a, f"models/step-{step}", text=f"step {step} of the {run} run")
            (a.work / f"models/step-{step - 1}").unlink(missing_ok=True)
            await trio.sleep(15)

    await train(range(1, 2), "first")
    await a.stop(cleanly=True)
    backup = shutil.copytree(a.disk, a.disk.with_suffix(".backup"))
    await start(a)
    await train(range(2, 5), "first")
    await b.stop()
    await a.stop()
    shutil.rmtree(a.disk)
    backup.rename(a.disk)
    await start(a)
    await train(range(2, 4), "second")
    a.jobs.extra_delay = 1.5  # It learns that the first run has ended step 3, and takes long to sign anew.
    await start(b)
    await trio.sleep(60)
    assert content(b.work / "models/step-3") == b"step 3 of the second run"
