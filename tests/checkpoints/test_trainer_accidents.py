"""No accident of a trainer ends its last good checkpoint, on real peers in virtual time."""

import os
import pickle
import shutil
from pathlib import Path
from random import Random

import pytest
import trio

from ringgossip._base import disks
from ringgossip.errors import OperationFailed, TimedOut
from tests.helpers.mirrors.mirror_run import REST, Run, files, full, on_peers, restart, write
from tests.helpers.virtual import virtual_time
from tests.helpers.virtual.quiet import until_quiet
from tests.helpers.virtual.scenarios import MIRROR, MODELS, Start, everything, on, problems, save, tree

pytestmark = [pytest.mark.slow, pytest.mark.linux]
SLOW = {"send_bytes_per_second": 100_000}


def held_open(run: Run) -> set[str]:
    links = (os.path.realpath(link) for link in Path("/proc/self/fd").iterdir())
    ours = (link for link in links if link.startswith(str(run.folder)) and link.endswith(" (deleted)"))
    return {Path(link).name.split()[0] for link in ours}


# --- a save is judged by its predecessor ----------------------------------------------------------


@pytest.mark.parametrize("stem", ["checkpoint_", "step_"], ids=["whole", "singly"])
def test_crash_loop_does_not_end_the_last_full_checkpoint(tmp_path, stem):
    @on_peers()
    async def story(run: Run) -> None:
        await run.save(*full(f"{stem}1"))
        await run.save(f"{stem}2/weights", delete=f"{stem}1")
        await run.a.stop()
        await restart(run)
        await run.save(f"{stem}3/weights", delete=f"{stem}2")
        assert files(run) == {*full(f"{stem}1"), f"{stem}3/weights"}
        assert f"{stem}1" in run.problem()
        await run.save(*full(f"{stem}4"), delete=f"{stem}3")
        assert files(run) == {*full(f"{stem}4")}

    story(tmp_path)


@on_peers()
async def test_thinner_save_under_the_same_name_needs_the_user(run: Run) -> None:
    await run.save(*full("checkpoint_1"))
    await run.save("checkpoint_1/weights", delete="checkpoint_1/optimizer", size=90)
    assert files(run) == {*full("checkpoint_1")} and "checkpoint_1" in run.problem("not_published")
    await run.a.peer.publish("models", run.folder / "checkpoint_1")
    await until_quiet(REST)
    assert files(run) == {"checkpoint_1/weights"} and not run.problem("not_published")


@pytest.mark.parametrize("content", [bytes(1000), pickle.dumps([b"w" * 1000])[:500]], ids=["zeros", "pickle"])
def test_truncated_checkpoint_replaces_nothing_until_the_user_publishes_it(tmp_path, content):
    @on_peers()
    async def story(run: Run) -> None:
        await run.save("model", "step-1")
        await write(run, "model", content)
        assert (run.b.inbox / "models/model").read_bytes().startswith(b"weights")
        assert "ringgossip publish" in run.problem("not_published")
        await run.a.peer.publish("models", run.folder / "model")
        await run.save(delete="step-1")
        assert (run.b.inbox / "models/model").read_bytes() == content and not run.problem("not_published")
        await write(run, "step-2", content)
        assert run.delivered() == {"model", "step-1"}

    story(tmp_path)


@on_peers()
async def test_crash_loop_in_a_fixed_folder_leaves_a_matching_set(run: Run) -> None:
    await run.save(*full("last"))
    for size in (200, 300):
        await run.save("last/weights", size=size, rest=1)
        await write(run, "last/optimizer", bytes(size))
    assert [version.sequence for version in await run.a.peer.versions("models", "last/weights")] == [1]
    await run.save(*full("last"), size=400)
    assert {(run.b.inbox / "models" / name).stat().st_size for name in full("last")} == {407}


@on_peers()
async def test_emptied_log_holds_back_no_weights(run: Run) -> None:
    await run.save("run/log")
    for size in (1000, 2000, 3000):
        await run.save("run/weights", size=size, rest=1)
        await write(run, "run/log", b"")
    assert (run.b.inbox / "models/run/weights").stat().st_size == 3007


@on_peers()
async def test_complete_save_replaces_one_that_an_evaluator_added_to(run: Run) -> None:
    await run.save("checkpoint-1/trainer_state.json", size=100_000, rest=1)
    await run.save("checkpoint-1/eval.json")
    await run.save("checkpoint-1/trainer_state.json", delete="checkpoint-1/eval.json", size=99_000)
    assert files(run) == {"checkpoint-1/trainer_state.json"}


@on_peers()
async def test_zeros_may_follow_zeros(run: Run) -> None:
    await write(run, "model", bytes(1 << 20))
    await write(run, "model", bytes(100))
    assert (run.b.inbox / "models/model").stat().st_size == 100


@on(a=MIRROR, b={}, c={"deliver": [MODELS], "bandwidth": {"receive_bytes_per_second": 100_000}})
async def test_slow_holder_keeps_a_folder_until_it_has_all_of_the_next(start: Start, a, b, c) -> None:
    await save(a, *full("models/step_1"))
    await save(a, "models/step_2/weights")
    (a.work / "models/step_2/optimizer").write_bytes(Random(0).randbytes(8_000_000))
    shutil.rmtree(a.work / "models/step_1")
    await until_quiet()
    assert {found.name for found in c.peer.artifacts()} == {*full("step_2")}
    assert {*full("models/step_1")} <= {*tree(c)}
    await trio.sleep(120)
    assert {*tree(c)} == {*full("models/step_2")}


@on_peers()
async def test_files_that_rotate_inside_a_numbered_folder_end_singly(run: Run) -> None:
    await run.save("run-1/notes", size=1000, rest=70)
    await run.save("run-1/step-1")
    await run.save("run-1/step-2", delete="run-1/step-1 run-1/notes")
    assert files(run) == {"run-1/step-2", "run-1/notes"}


@on_peers()
async def test_one_rollback_brings_back_a_folder_of_single_files(run: Run) -> None:
    await run.save(*full("step_1"))
    await run.save(*full("step_2"), delete="step_1")
    await run.a.peer.rollback("models", "step_1", to=1)
    await run.a.stop(cleanly=True)
    await restart(run)
    assert files(run) == {*full("step_1"), *full("step_2")} and not run.problem("left_behind")


# --- the trainer's disk ---------------------------------------------------------------------------


@on_peers()
async def test_without_a_receiver_only_the_last_whole_checkpoint_stays_open(run: Run) -> None:
    await run.save("step-1")
    await run.b.stop(cleanly=True)
    await run.save("step-2", delete="step-1")
    await run.save("step-3", delete="step-2")
    await run.save("step-4")
    assert not held_open(run) and run.listed() == {"step-1", "step-3", "step-4"}
    await run.save(delete="step-3 step-4")
    assert held_open(run) == {"step-4"}


@on_peers()
async def test_unsent_names_that_differ_only_in_a_score_free_their_space(run: Run) -> None:
    await run.save("best-0.9")
    await run.b.stop(cleanly=True)
    for score in (8, 7, 6):
        await run.save(f"best-0.{score}", delete=f"best-0.{score + 1}")
    assert not held_open(run) and run.listed() == {"best-0.9", "best-0.6"}


@on_peers(bandwidth=SLOW)
async def test_checkpoint_in_transfer_stays_open_until_the_next_save_needs_the_room(run: Run) -> None:
    class Tight(disks.Disks):
        def usage(self, path: Path) -> disks.Usage:
            return (
                disks.Usage(20_000_000, 16_000_000, 4_000_000) if path == run.folder else super().usage(path)
            )

    await run.save("step-1", size=8_000_000, rest=7)
    await run.save("step-2", delete="step-1", size=8_000_000)
    assert held_open(run) == {"step-1"}
    with disks.use(Tight()):
        await trio.sleep(2)
        assert not held_open(run)


@on_peers()
async def test_on_a_tight_disk_a_deletion_frees_its_space_at_once(run: Run) -> None:
    class Tight(disks.Disks):
        def usage(self, path: Path) -> disks.Usage:
            return disks.Usage(10**7, 9 * 10**6, 10**6) if path == run.folder else super().usage(path)

    await run.save("step-1")
    with disks.use(Tight()):
        await run.save("step-2", "checkpoint_1/weights", size=2_000_000)
        assert files(run) == {"step-1", "step-2", "checkpoint_1/weights"}
        await run.save(delete="step-1 step-2 checkpoint_1", rest=0)
        assert not held_open(run)


@on(a=MIRROR, b={"deliver": [MODELS], "ephemeral": True})
async def test_one_ephemeral_player_is_enough_for_rotation(start: Start, a, b) -> None:
    await save(a, "models/step-1")
    (a.work / "models/step-1").unlink()
    await save(a, "models/step-2")
    assert tree(b) == ["models/step-2"]


# --- the gate before training ---------------------------------------------------------------------


@on(a=MIRROR, b=MIRROR)
async def test_joined_node_must_have_heard_from_a_member_once(start: Start, a, b) -> None:
    await b.stop()
    shutil.rmtree(b.data)
    await save(a, "models/step-1")
    await a.stop()
    for _ in range(2):
        await start(b)
        await save(b, "models/own")
        with pytest.raises(TimedOut):
            await everything(b)
        assert "catalog_unknown" in problems(b)
        await b.stop()
    await start(a)
    await start(b)
    assert "step-1" in await everything(b)
    await until_quiet()
    await a.stop()
    await b.stop()
    await start(b)
    assert "step-1" in await everything(b)


@pytest.mark.parametrize("saved", [[], ["step-1"]])
def test_two_newcomers_wait_for_an_earlier_member(tmp_path, saved: list[str]) -> None:
    @on(a=MIRROR, b=MIRROR, c=MIRROR)
    async def story(start: Start, a, b, c) -> None:
        await until_quiet()
        for newcomer in (b, c):
            await newcomer.stop()
            shutil.rmtree(newcomer.data)
        await save(a, *(f"models/{name}" for name in saved))
        await a.stop()
        await start(b)
        await start(c)
        with pytest.raises(TimedOut):
            await everything(b)
        await start(a)
        assert await everything(b) == saved

    story(tmp_path)


@on(a=MIRROR, b=MIRROR)
async def test_restored_node_and_newcomer_pass_once_a_model_is_saved(start: Start, a, b) -> None:
    assert await everything(b) == []  # They have founded the cluster.
    for machine in (a, b):
        await machine.stop()
        shutil.rmtree(machine.data)
    (a.data / "authority").mkdir(parents=True)
    (a.data / "join.token").touch()
    await start(a)
    await start(b)
    for machine in (a, b):
        with pytest.raises(TimedOut):
            await everything(machine)
    await save(a, "models/step-1")
    assert await everything(b) == ["step-1"]


@on(a=MIRROR, b={})
async def test_wait_fails_for_own_truncated_checkpoint(start: Start, a, b) -> None:
    await save(a, "models/last", text="good")
    (last := a.work / "models/last").write_bytes(bytes(100))
    with pytest.raises(OperationFailed, match="wait models last --delivered"):
        await everything(a)
    with pytest.raises(OperationFailed):
        await a.peer.wait_for("models", "last", delivered=True)
    last.unlink()
    await a.peer.wait_for("models", "last", delivered=True)
    assert await everything(a) == ["last"] and last.read_text() == "good"


@on(a=MIRROR, b={})
async def test_gate_puts_back_what_was_deleted_for_a_killed_save(start: Start, a, b) -> None:
    await save(a, *full("models/checkpoint_1"))
    shutil.rmtree(a.work / "models/checkpoint_1")
    await save(a, "models/checkpoint_2/weights")
    good, thin = await a.peer.wait_for_all("models")
    assert {*full("models/checkpoint_1")} < {*tree(a)} and "checkpoint_1" in thin.warning
    shutil.rmtree(good.path)
    await save(a, *full("models/checkpoint_3"))
    assert await everything(a) == ["checkpoint_2", "checkpoint_3"]
    assert "checkpoint_1/" not in {found.name for found in b.peer.artifacts()}


@on(a=MIRROR)
async def test_first_machine_passes_unless_it_is_restored(start: Start, a) -> None:
    assert await everything(a) == []
    await a.stop()
    shutil.rmtree(a.data)
    (a.data / "authority").mkdir(parents=True)
    (a.data / "join.token").touch()
    await start(a)
    with pytest.raises(TimedOut):
        await everything(a)
    assert "catalog_unknown" in problems(a)


@on(a=MIRROR, b=MIRROR | {"bandwidth": SLOW})
async def test_lost_upload_only_warns_once_a_later_step_is_here(start: Start, a, b) -> None:
    (b.work / "models/step-1-rank-0").write_bytes(Random(0).randbytes(8_000_000))
    await until_quiet()
    await b.stop()
    await save(a, "models/step-1-rank-1")
    await trio.sleep(60)
    with pytest.raises(OperationFailed, match="step-1-rank-0"):
        await everything(a)
    (later := a.work / "models/step-2-rank-0").write_text("weights")
    virtual_time.touch(later)
    await until_quiet()
    assert any("step-1-rank-0" in found.warning for found in await a.peer.wait_for_all("models"))
    assert "step-1-rank-0" in problems(a)["left_behind"]


# --- the next run ---------------------------------------------------------------------------------


@on_peers()
async def test_next_run_in_another_folder_takes_over_the_names(run: Run) -> None:
    await run.save("last", "step-1")
    await run.a.stop(cleanly=True)
    run.a.work = run.a.work.with_name("next")
    run.folder = run.a.work / "models"
    await run.save("last", "step-2", size=200, rest=1)
    await restart(run)
    assert (run.b.inbox / "models/last").read_bytes() == (run.folder / "last").read_bytes()
    assert "step-1" in run.problem("left_behind")
    assert await run.a.peer.expire(run.folder) == {"expired": ["models/a/step-1"]}


@on_peers()
async def test_next_run_may_save_other_files_under_an_old_name(run: Run) -> None:
    await run.save(*full("checkpoint_1"))
    await run.a.stop(cleanly=True)
    run.a.work = run.a.work.with_name("next")
    run.folder = run.a.work / "models"
    await run.save("checkpoint_1/adapter", rest=1)
    await restart(run)
    assert files(run) == {"checkpoint_1/adapter"}


@on_peers()
async def test_restored_trainer_can_end_its_earlier_checkpoints(run: Run) -> None:
    await run.save("step-1")
    await run.a.stop(cleanly=True)
    shutil.rmtree(run.a.data)
    await run.save("step-2", delete="step-1", rest=1)
    await restart(run)
    await until_quiet(REST)
    assert "step-1" in run.problem("left_behind")
    await run.a.peer.expire(run.folder)
    await until_quiet(REST)
    assert run.delivered() == {"step-2"} and not run.problem("left_behind")


@on(a=MIRROR, b=MIRROR, c={"deliver": [MODELS]})
async def test_expire_ends_what_a_lost_trainer_left_until_it_returns(start: Start, a, b, c) -> None:
    rotated = ["models/step-2", "models/step-2.sha256"]
    await save(a, "models/step-1", *rotated, "models/step-3")
    await a.peer.pin("models/a/step-3")
    for name in (*rotated, "models/step-3"):
        (b.work / name).unlink()
    await save(b, "models/step-4", "models/step-4.sha256")
    assert await b.peer.expire(b.work / "models") == {"expired": []}
    await b.stop()  # Otherwise it would end that step by itself, because it has seen it deleted and replaced.
    await start(b)
    await a.stop(cleanly=True)
    await until_quiet()
    assert "models/a/step-2" in (await b.peer.expire(b.work / "models"))["expired"]
    await b.stop()
    await start(b)
    await until_quiet()
    assert tree(c) == ["models/step-1", "models/step-3", "models/step-4", "models/step-4.sha256"]
    assert not list(c.data.rglob("step-2*")) and "left_behind" not in problems(b)
    await start(a)
    await until_quiet()
    assert {*rotated} < {*tree(c)} == {*tree(a)}


@on_peers(share=[MODELS])
async def test_mirror_does_not_end_what_was_gone_before_it_began(run: Run) -> None:
    await run.save("step-1", "step-2")
    await run.save(delete="step-1", rest=1)
    await run.a.stop(cleanly=True)
    run.a.settings["share"] = MIRROR["share"]
    await restart(run)
    await run.save("step-3", delete="step-2")
    assert run.delivered() == {"step-1", "step-3"} and "step-1" in run.problem("left_behind")
