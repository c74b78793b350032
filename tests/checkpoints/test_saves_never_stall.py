"""No rule holds a mirror up for good, whatever its programs do. Real peers in virtual time.

Variants of when a save leaves are rows in `tests/checkpoints/rules/test_saves.py`.
"""

from random import Random
from unittest.mock import patch

import pytest
import trio

from ringgossip.checkpoints.rules.delivery.saves import SaveDeliveries
from ringgossip.checkpoints.rules.delivery.versions import FolderVersions
from ringgossip.protocol.replicas.redundancy.older_version_repair import OlderVersionRepair
from tests.helpers.mirrors.companion_files import SLOW, read, write
from tests.helpers.mirrors.mirror_run import REST, Run, files, on_peers
from tests.helpers.release_cases import at_release
from tests.helpers.virtual import virtual_time
from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.quiet import until_quiet
from tests.helpers.virtual.scenarios import MODELS, Start, on

pytestmark = [pytest.mark.slow, pytest.mark.linux]
PAIR = ("left", "right")


async def save_pair(run: Run, step: int, pause: float = 0.0, names=PAIR, size: int = 0) -> None:
    for name in names:
        await write(run.folder, name.format(step), b"%d " % step + name.encode() * 9 + bytes(size))
        await trio.sleep(pause if name == names[0] else 0)


def steps(run: Run, names=PAIR) -> list[int]:
    return [int(read(run, name).partition(b" ")[0] or 0) for name in names]


async def teach(run: Run, count: int = 1, names=PAIR) -> None:
    for step in range(1, count + 1):
        await save_pair(run, step, names=names)
        await trio.sleep(8)


@pytest.mark.essential
@on_peers()
async def test_second_save_leaves_at_once_and_only_when_it_is_complete(run: Run) -> None:
    await teach(run)
    await write(run.folder, "left", b"2 ")
    await trio.sleep(3)
    assert steps(run) == [1, 1]
    assert run.a.peer.status()["saves"][0]["waiting"]["names"] == ["left"]
    await write(run.folder, "right", b"2 ")
    await trio.sleep(3)
    assert steps(run) == [2, 2]
    [mirror] = run.a.peer.status()["saves"]
    assert (mirror["last"]["names"], mirror["last"]["holders"], mirror["waiting"]) == ([*PAIR], ["b"], None)


@pytest.mark.parametrize("taught", [0, *at_release(1)])
def test_rotated_steps_one_second_apart_arrive_and_end(tmp_path, taught):
    names = ("step-{}/left", "step-{}/right")

    @on_peers()
    async def story(run: Run) -> None:
        await teach(run, taught, names)
        for step in range(taught + 1, 81):
            await save_pair(run, step, names=names)
            await run.save(delete=f"step-{step - 3}" if step > 3 else "", rest=1)
        assert any(int(name.partition("/")[0][5:]) > 60 for name in files(run))
        await until_quiet(REST)
        last = {name.format(step) for name in names for step in (78, 79, 80)}
        assert last <= files(run)
        # In about one run of fifteen, the mirror finds no successor for two or three of the 77 deleted steps.
        held_back = files(run) - last
        assert len(held_back) <= 18 and (not held_back or "ringgossip expire" in run.problem())

    story(tmp_path)


@on_peers()
async def test_pointer_never_leaves_its_step_although_the_folder_is_never_quiet(run: Run) -> None:
    for step in range(1, 9):
        await save_pair(run, step, pause=0.3, names=("step-{}/left", "step-{}/right", "which"))
        await trio.sleep(3)
        [named] = steps(run, ["which"])
        assert not named or {f"step-{named}/left", f"step-{named}/right"} <= files(run)
    assert named >= 7


@on_peers()
async def test_drain_does_not_send_a_file_that_is_half_written(run: Run) -> None:
    await teach(run)
    await write(run.folder, "left", b"2 ")
    with (run.folder / "right").open("wb", buffering=0) as file:
        file.write(b"2 ")
        await trio.sleep(6)
        assert len((await run.a.peer.drain(10)).unpublished) == 2
    assert steps(run) == [1, 1]


@on_peers()
async def test_one_seed_of_a_sweep_does_not_replace_another(run: Run) -> None:
    await run.save("seed1/step-1", rest=70)
    await run.save("seed2/step-1", rest=70)
    await run.save("seed2/step-2", delete="seed1/step-1 seed2/step-1")
    assert files(run) == {"seed1/step-1", "seed2/step-2"}
    await run.save("seed1/step-2")
    assert files(run) == {"seed1/step-2", "seed2/step-2"}


@on_peers(share=[{"kind": "models", "mirror": True, "folders": True, "complete": "right"}])
async def test_unfinished_checkpoint_folder_holds_back_no_other_of_its_series(run: Run) -> None:
    await run.a.stop()
    await run.save("step-1/left", "step-1/right", "step-2/left", "step-3/left", "step-3/right", rest=10)
    await run.nursery.start(run.a.run)
    await trio.sleep(2 * REST)
    assert run.delivered() == {"step-1", "step-3"}


@on_peers()
async def test_best_model_that_follows_its_save_helps_to_replace_the_last_one(run: Run) -> None:
    await run.save("epoch-1", "best-1")
    await run.save("epoch-2")
    await run.save("epoch-3")
    await run.save("epoch-4", delete="epoch-1", rest=3)
    await run.save("best-4", delete="best-1", size=50, rest=40)
    assert files(run) == {"epoch-2", "epoch-3", "epoch-4", "best-4"}


@on_peers()
async def test_change_of_layout_ends_the_old_files(run: Run) -> None:
    await run.save("ckpt-1.bin")
    await run.save("ckpt-2.bin", delete="ckpt-1.bin")
    await run.save("ckpt-3/left", "ckpt-3/right", delete="ckpt-2.bin", size=50)
    assert files(run) == {"ckpt-3/left", "ckpt-3/right"}


@on_peers(bandwidth=SLOW)
async def test_pointer_names_a_whole_step_although_saves_outrun_the_link(run: Run) -> None:
    named = set()
    for step in range(1, 17):
        await run.save(f"step-{step}/left", f"step-{step}/right", size=600_000, rest=0)
        await write(run.folder, "which", b"step-%d" % step)
        await run.save(delete=f"step-{step - 2}" if step > 2 else "", rest=7)
        if which := read(run, "which").decode():
            assert {f"{which}/left", f"{which}/right"} <= files(run)
            named.add(which)
    assert len(named) >= 2


@on_peers()
async def test_save_of_many_files_appears_only_when_all_are_there(run: Run) -> None:
    names = [f"part-{number}" for number in range(100)]
    for name in names:
        (run.folder / name).write_bytes(name.encode())
        virtual_time.touch(run.folder / name)
    while not files(run):
        await trio.sleep(0.1)
    assert sum(bool(artifact.path) for artifact in run.b.peer.artifacts()) == len(names)
    await until_quiet(REST)
    assert files(run) == {*names}


@on_peers(bandwidth={"send_bytes_per_second": 20_000})
async def test_overwritten_save_is_not_walked_through_at_each_arrival(run: Run) -> None:
    names = [f"part-{number}" for number in range(40)]
    await run.save(*names)
    look_up = FolderVersions._versions_on_this_node
    with patch.object(FolderVersions, "_versions_on_this_node", autospec=True, side_effect=look_up) as spy:
        await run.save(*names, size=20_000, rest=90)
    assert {(run.b.inbox / "models" / name).stat().st_size for name in names} == {20_007}
    assert spy.call_count < 6 * len(names)


@on_peers()
async def test_save_is_replaced_only_by_as_many_files(run: Run) -> None:
    first, thin, last = (
        [f"step-{step}/part-{at}" for at in range(count)] for step, count in enumerate((9, 7, 9))
    )
    await run.save(*first)
    await run.save(*thin, delete="step-0")
    assert files(run) == {*first, *thin}
    await run.save(*last, delete="step-1")
    assert files(run) == {*last}


@on_peers()
async def test_usual_files_are_known_after_a_restart(run: Run) -> None:
    await teach(run)
    await run.a.stop()
    await run.nursery.start(run.a.run)
    await until_quiet(REST)
    await save_pair(run, 2, pause=3)
    assert steps(run) == [1, 1]
    await trio.sleep(3)
    assert steps(run) == [2, 2]


@on_peers()
async def test_rollback_of_a_save_brings_back_all_its_files(run: Run) -> None:
    await teach(run, 2)
    await run.a.peer.rollback("models", "left", to=1, save=True)
    await trio.sleep(5)
    assert steps(run) == [1, 1]
    await save_pair(run, 3)
    await trio.sleep(5)
    assert steps(run) == [3, 3]


@on_peers()
async def test_log_that_never_pauses_goes_along_with_each_save(run: Run) -> None:
    with (run.folder / "progress").open("wb", buffering=0) as log:
        for second in range(1, 46):
            log.write(b"line\n")
            virtual_time.touch(run.folder / "progress")
            if second % 20 == 10:
                await save_pair(run, second)
            await trio.sleep(1)
        assert steps(run) == [30, 30]
        assert read(run, "progress") in (b"line\n" * lines for lines in range(30, 34))
        assert run.a.peer.status()["healthy"]
    await trio.sleep(10)
    assert read(run, "progress") == b"line\n" * 45


@on(
    a={"share": [MODELS | {"mirror": True}], "bandwidth": SLOW},
    b={"deliver": [MODELS]},
    c={"deliver": [MODELS]},
)
async def test_repair_covers_the_last_whole_save_if_half_of_the_next_was_lost(start: Start, a, b, c) -> None:
    await lose_half_a_save(a, b, c)
    # A search would fetch that save by itself.
    with patch.object(SaveDeliveries, "take_searches", return_value=()):
        await start(c)
        await trio.sleep(60)
        await b.stop()
    await trio.sleep(30)
    assert [(c.work / "models" / name).read_bytes()[:1] for name in PAIR] == [b"1", b"1"]


@on(
    a={"share": [MODELS | {"mirror": True}], "bandwidth": SLOW},
    b={"deliver": [MODELS]},
    c={"deliver": [MODELS]},
)
async def test_drain_hands_over_the_last_whole_save_if_half_of_the_next_was_lost(
    start: Start, a, b, c
) -> None:
    await lose_half_a_save(a, b, c)
    with (
        patch.object(SaveDeliveries, "take_searches", return_value=()),
        patch.object(OlderVersionRepair, "_last_whole_saves", return_value=[]),
    ):
        await start(c)
        await trio.sleep(10)
        assert (await b.peer.drain(60)).complete
        await b.stop()
    await trio.sleep(30)
    assert [(c.work / "models" / name).read_bytes()[:1] for name in PAIR] == [b"1", b"1"]


async def lose_half_a_save(trainer: Machine, holder: Machine, newcomer: Machine) -> None:
    await newcomer.stop()
    for step, size in ((1, 10), (2, 9_000_000)):
        await write(trainer.work / "models", "left", b"%d " % step)
        await write(trainer.work / "models", "right", b"%d " % step + Random(step).randbytes(size))
        await trio.sleep(25 * step)
    await trainer.stop()
    await trio.sleep(60)
    held = holder.peer.monitor._engine.core.query.inventory_versions()
    assert {(record.name, record.sequence) for record in held} == {("left", 1), ("left", 2), ("right", 1)}


TRAINER = {"share": [MODELS | {"mirror": True}], "deliver": [MODELS]}


@pytest.mark.parametrize("names", [PAIR, ("which", "step-{}")], ids=["overwritten", "with a pointer"])
def test_newcomer_gets_the_last_whole_save_if_the_next_trainer_lost_half_of_its_first(tmp_path, names):
    @on(a=TRAINER, b=TRAINER | {"bandwidth": SLOW}, c={"deliver": [MODELS]}, d={"deliver": [MODELS]})
    async def story(start: Start, a, b, c, d) -> None:
        await d.stop()
        d.settings["repair_after_seconds"] = 30  # Until then, `wait` expects the trainer back.
        for trainer, step, size in ((a, 1, 10), (a, 2, 10), (b, 3, 9_000_000)):
            for name, content in zip(names, (b"", Random(step).randbytes(size))):
                await write(trainer.work / "models", name.format(step), b"%d " % step + content)
            await trio.sleep(20)
            if step > 1:
                await trainer.stop()
        await trio.sleep(30)
        await start(d)
        assert any(artifact.warning for artifact in await d.peer.wait_for_all("models", timeout=50))
        for _ in range(2):
            for reader in (c, d):
                paths = (reader.work / "models" / name.format(2) for name in names)
                assert [path.read_bytes()[:1] for path in paths] == [b"2", b"2"]
            await trio.sleep(90)

    story(tmp_path)


@on_peers()
async def test_model_arrives_after_a_restart_although_its_unsent_partner_was_deleted(run: Run) -> None:
    await run.save("step-1/left", "step-1/right")
    await run.b.stop()
    await run.save("step-2/left", "step-2/right", rest=10)
    await run.save(delete="step-2/right", rest=10)
    await run.a.stop()
    for machine in (run.a, run.b):
        await run.nursery.start(machine.run)
    await trio.sleep(90)
    assert "step-2/left" in files(run)
