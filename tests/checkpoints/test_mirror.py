"""Mirrored folders on real peers with default settings, in virtual time."""

import shutil
from pathlib import Path
from random import Random
from uuid import UUID

import pytest
import trio

from ringgossip.checkpoints.deletions import _missing_and_free
from tests.helpers.mirrors.mirror_run import REST, Run, on_peers
from tests.helpers.virtual.quiet import until_quiet

pytestmark = [pytest.mark.slow, pytest.mark.linux]


@pytest.mark.essential
@on_peers()
async def test_rotation_keeps_the_best_checkpoint_and_a_file_that_returns(run: Run) -> None:
    await run.save("step-1", "step-2")
    await run.save("step-3", delete="step-2")
    assert run.delivered() == run.listed() == {"step-1", "step-3"}
    await run.save("step-2")
    assert run.delivered() == {"step-1", "step-2", "step-3"}


@on_peers()
async def test_deleting_everything_ends_nothing_until_the_user_does(run: Run) -> None:
    await run.save("v0/step-8", "v0/step-9")
    await run.save(delete="v0/step-8", rest=2)
    await run.save(delete="v0/step-9")
    assert "v0/step-8, v0/step-9" in run.problem() and f"`ringgossip expire {run.folder}`" in run.problem()
    assert len(list(run.b.inbox.rglob("step-[89]"))) == 2
    names = ["models/a/v0/step-8", "models/a/v0/step-9"]
    assert await run.a.peer.expire(run.folder, dry_run=True) == {"expired": [], "would_expire": names}
    assert await run.a.peer.expire(run.folder) == {"expired": names}
    await trio.sleep(5)
    assert not run.problem() and not list(run.b.disk.rglob("step-[89]"))


@pytest.mark.essential
@on_peers()
async def test_name_stays_until_its_successor_is_safe(run: Run) -> None:
    await run.save("step-1")
    await run.b.stop(cleanly=True)
    await run.save("step-2", delete="step-1", rest=65)
    assert "step-1" in run.listed() and "step-1" in run.problem()
    await run.nursery.start(run.b.run)
    await until_quiet(REST)
    assert run.delivered() == {"step-2"}


@on_peers()
async def test_deletion_while_the_peer_is_down_counts_at_the_next_save_but_a_changed_match_does_not(
    run: Run,
) -> None:
    await run.save("step-1", "step-2", "step-3")
    await run.a.stop(cleanly=True)
    await run.save("step-4", delete="step-2 step-3", rest=1)
    run.a.settings["share"] = [{"kind": "models", "mirror": True, "match": "step-[345]"}]
    await run.nursery.start(run.a.run)
    await trio.sleep(2 * REST)
    assert run.delivered() == {"step-1", "step-2", "step-3", "step-4"}  # It may be a restored folder.
    await run.save("step-5")
    assert run.delivered() == {"step-1", "step-2", "step-4", "step-5"}


@on_peers()
async def test_missing_or_unreadable_folder_ends_nothing(run: Run) -> None:
    await run.save("1/weights", "2/weights")
    shutil.rmtree(run.folder / "1")
    (run.folder / "1").symlink_to("1")  # Not even root can read a loop.
    await until_quiet(REST)
    run.folder.rename(run.folder.with_name("unmounted"))
    await until_quiet(REST)
    assert await run.a.peer.expire(run.folder) == {"expired": []}
    assert run.listed() == {"1/weights", "2/weights"}


@on_peers(
    share=[
        {"kind": "models", "mirror": True, "match": "step-*"},
        {"kind": "models", "match": "best", "after": "step-*"},
    ]
)
async def test_pins_offloaded_names_and_targets_of_pointers_stay(run: Run) -> None:
    await run.save("step-1", "best")
    await run.save("step-2", "step-3", "step-4")
    await run.a.peer.pin("models/a/step-2")
    await run.a.peer.offload("models", run.folder / "step-3", copies=1)
    await run.save("step-5", delete="step-1 step-2 step-4")
    assert run.listed() == {"best", "step-1", "step-2", "step-3", "step-5"}
    await run.a.peer.unpin("models/a/step-2")
    await run.save("best")
    assert run.delivered() == {"best", "step-3", "step-5"}


@on_peers()
async def test_renamed_file_leaves_no_copy_under_its_old_name(run: Run) -> None:
    await run.save("step-1")
    (run.folder / "step-1").rename(run.folder / "final")
    await until_quiet(REST)
    assert run.delivered() == {"final"} and not list(run.b.disk.rglob("step-1"))


@on_peers("files")
async def test_rewritten_data_set_has_only_its_new_parts(run: Run) -> None:
    random, old = Random(1), []
    for parts in (3, 2):
        new = [f"{UUID(bytes=random.randbytes(16)).hex}-{part}.parquet" for part in range(parts)]
        await run.save(*new, delete=" ".join(old), size=600 // parts)
        assert {path.name for path in run.b.inbox.rglob("*.parquet")} == set(new)
        old = new


@on_peers(share=[{"kind": "models"}])
async def test_plain_share_keeps_deleted_checkpoints_and_says_so(run: Run) -> None:
    await run.save(*(names := [f"step-{step}" for step in range(12)]))
    await run.save(delete=" ".join(names[:-2]))
    assert run.delivered() == set(names)
    assert "--mirror" in run.problem("deleted_pile_up") and "`retention:`" in run.problem("deleted_pile_up")


@on_peers(bandwidth={"send_bytes_per_second": 100_000})
async def test_rotation_faster_than_the_link_fills_no_disk(run: Run) -> None:
    await run.save("step-0", size=2_000_000, rest=7)
    for step in range(1, 25):
        await run.save(f"step-{step}", delete=f"step-{step - 1}", size=2_000_000, rest=7)
    assert len(run.listed()) <= 12 and len(list(run.b.data.glob("partial/*"))) <= 12
    assert max(int(name.removeprefix("step-")) for name in run.delivered()) >= 10


@on_peers()
async def test_checkpoint_of_another_run_is_no_successor(run: Run) -> None:
    await run.save("seed1/checkpoint-1/weights", "seed2/checkpoint-1/weights")
    await run.save("seed2/checkpoint-2/weights", delete="seed1")
    assert "seed1/checkpoint-1/" in run.listed() and "seed1/checkpoint-1/" in run.problem()


@on_peers()
async def test_late_evaluation_does_not_revive_a_checkpoint(run: Run) -> None:
    await run.save("checkpoint-1/trainer_state.json")
    await run.save("checkpoint-2/trainer_state.json", delete="checkpoint-1")
    await run.a.stop(cleanly=True)
    await run.nursery.start(run.a.run)
    await run.save("checkpoint-1/eval.json")
    assert run.delivered() == {"checkpoint-2"}
    await run.save("checkpoint-1/trainer_state.json")
    assert run.delivered() == {"checkpoint-1", "checkpoint-2"}


@on_peers()
async def test_mirror_continues_after_its_folder_has_moved(run: Run) -> None:
    await run.save("step-1", "last")
    await run.a.stop(cleanly=True)
    run.a.work = run.a.work.rename(run.a.work.with_name("moved"))
    run.folder = run.a.work / "models"
    await run.nursery.start(run.a.run)
    await until_quiet(REST)
    await run.save("step-2", "last", delete="step-1", size=200)
    assert run.delivered() == {"step-2", "last"}
    assert (run.b.inbox / "models/last").read_bytes() == (run.folder / "last").read_bytes()


@on_peers(share=[{"kind": "models"}], retention=[{"kind": "models", "match": "run-*/*", "newest": 2}])
async def test_newest_counts_the_checkpoints_in_the_folder_of_a_run(run: Run) -> None:
    await run.save("run-1/step-1.pth", "run-1/step-2.pth", "run-1/step-3.pth")
    assert run.listed() == {"run-1/step-2.pth", "run-1/step-3.pth"}


@on_peers()
async def test_expire_covers_a_deletion_since_the_last_scan(run: Run) -> None:
    await run.save("step-1")
    (run.folder / "step-1").unlink()
    assert await run.a.peer.expire(run.folder) == {"expired": ["models/a/step-1"]}


def test_folder_that_vanishes_after_its_scan_has_no_deleted_names(tmp_path: Path) -> None:
    assert _missing_and_free(tmp_path, ["step-1"])[0] == ["step-1"]
    assert _missing_and_free(tmp_path / "unmounted", ["step-1"])[0] == []


@on_peers()
async def test_tidying_ends_all_but_the_last_copied_step_while_the_newest_is_unsent(run: Run) -> None:
    old = ["step-1", "step-2", "part-1-0", "part-1-1"]
    await run.save(old[0])
    await run.save(*old[1:])
    await run.b.stop(cleanly=True)
    run.b.settings["disk"] = {"floor_bytes": 2**60}
    await run.nursery.start(run.b.run)
    await run.save("step-3", "part-2-0", "part-2-1")
    await run.save(delete=" ".join(old))
    assert run.delivered() == {"step-2", "part-1-0", "part-1-1"}
