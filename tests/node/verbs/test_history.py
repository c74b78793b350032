"""Whatever a folder replaces or deletes can be listed and brought back, within one budget."""

from pathlib import Path
from random import Random

import pytest
import trio

from ringgossip.protocol.replicas.history import limits, trash
from tests.helpers.mirrors.mirror_run import REST, Run, files, full, on_peers, restart, write
from tests.helpers.virtual.quiet import until_quiet

pytestmark = pytest.mark.slow


async def history(run: Run, kind: str = "models") -> list[tuple[str, int]]:
    """Return what the trainer is told, which holds nothing of it."""
    return sorted((version.name, version.sequence) for version in await run.a.peer.versions(kind))


async def fetch(run: Run, name: str, version: int, kind: str = "models") -> bytes:
    return Path((await run.a.peer.wait_for(kind, name, version=version, timeout=30)).path).read_bytes()


async def restart_player(run: Run, **settings) -> None:
    await run.b.stop()
    run.b.settings |= settings
    await run.nursery.start(run.b.run)
    await until_quiet(REST)


async def rotate(run: Run, steps: range, size: int = 100) -> None:
    for step in steps:
        await run.save(f"step-{step}", delete=f"step-{step - 1}" if step > 1 else "", size=size)


def in_trash(run: Run) -> set[str]:
    return {record.name for record in run.b.trash()}


@on_peers()
async def test_model_that_was_taken_for_a_step_of_another_comes_back(run):
    await run.save("hex8_2p_1")
    await run.save("hex8_4p_1", delete="hex8_2p_1")
    for step in (2, 3):
        await run.save(f"hex8_4p_{step}", delete=f"hex8_4p_{step - 1}")
    await restart_player(run)
    assert run.delivered() == {"hex8_4p_3"}
    assert await history(run) == [("hex8_2p_1", 1), ("hex8_4p_1", 1), ("hex8_4p_2", 1)]
    assert not run.a.trash()
    await run.a.peer.rollback("models", "hex8_2p_1", 1)
    await until_quiet(REST)
    assert (run.b.inbox / "models/hex8_2p_1").read_bytes() == b"weights" + Random("hex8_2p_1").randbytes(100)
    assert "hex8_2p_1" not in in_trash(run)


@on_peers()
async def test_each_overwritten_version_stays_and_is_not_delivered_when_fetched(run):
    for version in range(1, 6):
        await write(run, "best", b"weights %d" % version)
    await restart_player(run)
    assert [version.sequence for version in await run.a.peer.versions("models", "best")] == [5, 4, 3, 2, 1]
    assert [await fetch(run, "best", version) for version in (1, 3)] == [b"weights 1", b"weights 3"]
    await until_quiet(REST)
    assert (run.b.inbox / "models/best").read_bytes() == b"weights 5"


@on_peers()
async def test_history_spans_a_tombstone_if_the_name_is_saved_again(run):
    await write(run, "step-1", b"weights of the first run")
    await rotate(run, range(2, 4))
    await write(run, "step-1", b"weights of the next run")
    await run.a.stop()
    await restart(run)
    await restart_player(run)
    assert await fetch(run, "step-1", 1) == b"weights of the first run"


@on_peers("files")
async def test_log_is_kept_as_it_was_when_it_ended(run):
    await write(run, "run-1.log", b"one\n")
    await write(run, "run-1.log", b"one\ntwo\n")
    await run.save("run-2.log", delete="run-1.log")
    assert await history(run, "files") == [("run-1.log", 2)]
    await write(run, "run-1.log", b"one\nother\n")
    assert await fetch(run, "run-1.log", 2, "files") == b"one\ntwo\n"


@on_peers()
async def test_what_the_user_expires_takes_its_history_along(run):
    for version in range(3):
        await write(run, "best", b"weights %d" % version)
    assert in_trash(run) == {"best"}
    await run.save(delete="best")
    await run.a.peer.expire(run.folder)
    await until_quiet(REST)
    assert not list(run.b.data.glob("replicas/models/a/*"))


@on_peers(retention=[{"kind": "models", "versions": 1}])
async def test_rule_with_versions_leaves_no_history(run):
    for version in range(3):
        await write(run, "best", b"weights %d" % version)
    assert not in_trash(run)


@on_peers()
async def test_what_was_current_for_long_outlasts_later_saves(run):
    await restart_player(run, disk={"history_bytes": 25_000})
    await rotate(run, range(1, 2), 10_000)
    await trio.sleep(600)
    await rotate(run, range(2, 8), 10_000)
    assert in_trash(run) == {"step-1", "step-5"}
    assert {path.name for path in run.b.data.glob("replicas/models/a/*")} == {
        f"step-{n}" for n in (1, 5, 6, 7)
    }


@on_peers()
async def test_files_of_a_save_go_together_and_come_back_together(run):
    await restart_player(run, disk={"history_bytes": 35_000})
    for step in range(1, 6):
        old = f"weights-{step - 1} optimizer-{step - 1}" * (step > 1)
        await run.save(f"weights-{step}", f"optimizer-{step}", delete=old, size=10_000)
    assert in_trash(run) == {"weights-3", "optimizer-3"}
    await run.a.peer.rollback("models", "weights-3", 1, save=True)
    await until_quiet(REST)
    assert {"weights-3", "optimizer-3"} <= files(run)


@on_peers()
async def test_save_beyond_the_budget_displaces_nothing(run):
    await restart_player(run, disk={"history_bytes": 15_000})
    for step in range(1, 6):
        await run.save(
            *full(f"s{step}"), delete=f"s{step - 1}" * (step > 1), size=10_000 if step > 1 else 100
        )
    assert in_trash(run) == set(full("s1"))


@on_peers()
async def test_history_gives_way_to_keep(run):
    await rotate(run, range(1, 6))
    await restart_player(run, keep=[{"kind": "models", "newest": 3}])
    assert len(in_trash(run)) == 1


@on_peers()
async def test_only_gc_with_force_frees_it(run):
    await rotate(run, range(1, 5))
    assert (await run.b.peer.gc())["history"]["bytes"] == 2 * 107
    await run.b.peer.gc(force=True, dry_run=True)
    assert len(in_trash(run)) == 2
    await run.b.peer.gc(force=True)
    assert [path.name for path in run.b.data.glob("replicas/models/a/*")] == ["step-4"]


@on_peers()
async def test_history_ends_with_its_time_and_its_number_of_files(run):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(trash, "MAX_FILES", 2)
        patch.setattr(limits, "WEEK", 200)
        await rotate(run, range(1, 6))
        assert len(in_trash(run)) == 2
        await trio.sleep(240)
        assert not in_trash(run)


@on_peers()
async def test_fetched_version_keeps_its_end_time_and_gc_says_that_it_stays(run):
    for version in range(1, 5):
        await write(run, "best", b"weights %d" % version)
    before = [version.ended_at for version in await run.a.peer.versions("models")]
    await fetch(run, "best", 1)
    assert [version.ended_at for version in await run.a.peer.versions("models")] == before
    done = await run.b.peer.gc(force=True)
    assert [[item["what"] for item in done[key]] for key in ("removed", "kept")] == [
        ["models/a/best@2"],
        ["models/a/best@1"],
    ]
