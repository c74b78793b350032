"""A bad save and a mistaken deletion in a mirror can be undone, even if the history has no budget."""

import pytest
import trio

from tests.helpers.mirrors.companion_files import write
from tests.helpers.mirrors.mirror_run import REST, Run, on_peers
from tests.helpers.virtual.quiet import until_quiet

pytestmark = [pytest.mark.slow, pytest.mark.linux]


async def restart_player(run: Run) -> None:
    await run.b.stop(cleanly=True)
    await run.nursery.start(run.b.run)
    await until_quiet(REST)


@on_peers(has_trash=False)
async def test_rollback_undoes_a_bad_save_after_a_restart_of_the_holder(run: Run) -> None:
    await run.save("best")
    good = (run.folder / "best").read_bytes()
    await run.save("best", size=200)
    await restart_player(run)
    assert run.b.peer.status()["kept"]["bytes"] == len(good)
    await run.a.peer.rollback("models", "best", to=1)
    await until_quiet(REST)
    assert (run.b.inbox / "models/best").read_bytes() == good


@on_peers(has_trash=False)
async def test_rollback_undoes_a_mistaken_deletion(run: Run) -> None:
    await run.save("checkpoint-2/weights", "checkpoint-4/weights")
    await run.save(delete="checkpoint-2")
    await restart_player(run)
    assert run.delivered() == {"checkpoint-4"}
    assert len(await run.a.peer.versions("models", "checkpoint-2")) == 1
    await run.a.peer.rollback("models", "checkpoint-2", to=1)
    await run.save("checkpoint-6/weights", delete="checkpoint-4")
    await run.a.stop(cleanly=True)
    await run.nursery.start(run.a.run)
    await trio.sleep(2 * REST)
    assert run.delivered() == {"checkpoint-2", "checkpoint-6"}


@pytest.mark.essential
@on_peers(has_trash=False)
async def test_ended_checkpoint_is_not_delivered_again_when_the_user_ends_its_successor(run: Run) -> None:
    await run.save("step-1")
    await run.save("step-2", delete="step-1")
    await run.save(delete="step-2")
    await run.a.peer.expire(run.folder)
    await trio.sleep(5)
    await restart_player(run)
    assert not run.delivered()
    assert [path.name for path in run.b.disk.rglob("step-*")] == ["step-1"]


async def rotate(run: Run, name: str, steps: range) -> None:
    for step in steps:
        await run.save(name.format(step), delete=name.format(step - 1) if step > steps[0] else "")


@on_peers(has_trash=False)
async def test_what_was_deleted_while_the_peer_was_down_outlasts_later_rotations(run: Run) -> None:
    await run.save("step-9000")
    await run.a.stop()
    (run.folder / "step-9000").unlink()
    await run.nursery.start(run.a.run)
    await rotate(run, "step-{}", range(1, 5))
    assert run.delivered() == {"step-4"}
    await run.a.peer.rollback("models", "step-9000", to=1)
    await until_quiet(REST)
    assert run.delivered() == {"step-4", "step-9000"}


@on_peers(has_trash=False)
async def test_all_that_was_cleared_just_before_a_new_run_outlasts_its_rotations(run: Run) -> None:
    await run.save("step-8000")
    await run.save("step-9000", rest=70)
    await run.save(delete="step-8000 step-9000", rest=10)
    await rotate(run, "step-{}", range(1, 5))
    kept = [len(await run.a.peer.versions("models", f"step-{step}")) for step in (8000, 9000, 2, 3)]
    assert kept == [1, 1, 0, 1]


@on_peers(has_trash=False)
async def test_what_a_killed_save_has_deleted_outlasts_the_rotations_of_another_model(run: Run) -> None:
    await run.save("2p-step-8")
    await run.save("4p-step-1")
    (run.folder / "2p-step-8").unlink()
    await write(run.folder, "2p-step-9", b"PK\x03\x04 cut")
    await trio.sleep(20)
    await rotate(run, "4p-step-{}", range(2, 7))
    await run.a.peer.rollback("models", "2p-step-8", to=1)
    await until_quiet(REST)
    assert "2p-step-8" in run.delivered()


@on_peers(has_trash=False)
async def test_file_that_is_truncated_in_every_save_does_not_make_holders_keep_every_save(run: Run) -> None:
    for step in range(1, 6):
        await write(run.folder, f"broken-{step}", b"PK\x03\x04 cut")
        await run.save(f"step-{step}", delete=f"step-{step - 1}" if step > 2 else "", rest=70)
    assert [len(await run.a.peer.versions("models", f"step-{step}")) for step in (2, 3, 4)] == [0, 0, 1]


@on_peers(has_trash=False)
async def test_what_a_killed_save_has_deleted_outlasts_a_run_that_clears_that_save(run: Run) -> None:
    await run.save("step-9000", "progress")
    (run.folder / "step-9000").unlink()
    await write(run.folder, "progress", b"9100")
    await write(run.folder, "step-9100", b"PK\x03\x04 cut")
    await trio.sleep(70)
    await run.save(delete="step-9100", rest=0)
    await rotate(run, "step-{}", range(1, 5))
    assert len(await run.a.peer.versions("models", "step-9000")) == 1


@on_peers(has_trash=False)
async def test_rollback_in_the_moment_after_a_rotation_stays(run: Run) -> None:
    await run.save("step-1")
    await run.save("step-2", delete="step-1", rest=0)
    while "step-1" in run.listed():
        await trio.sleep(0.01)
    await run.a.peer.rollback("models", "step-1", to=1)
    await trio.sleep(2 * REST)
    assert run.delivered() == {"step-1", "step-2"}
