"""A worker's history is stored as deltas, and a worker that has missed saves gets one."""

import os
import shutil
from pathlib import Path
from unittest.mock import patch

import pytest
import trio

from ringgossip._base import clock
from tests.helpers.floats import trained
from tests.helpers.stores import flip
from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.quiet import until_quiet
from tests.helpers.virtual.scenarios import MIRROR, MODELS, Start, on, problems

pytestmark = pytest.mark.slow

SIZE = 1_100_000
WORKER = {"deliver": [MODELS]}


async def train(trainer: Machine, step: int, name: str = "net.bin") -> None:
    (folder := trainer.work / "models").mkdir(exist_ok=True)
    (path := folder / name.format(step)).write_bytes(trained(step, SIZE))
    os.utime(path, (clock.wall_time(),) * 2)  # Only a new save gets a base.
    await until_quiet()
    await trio.sleep(15)


def whole_files(machine: Machine) -> list[str]:
    return sorted(path.name for path in (machine.data / "replicas").rglob("*") if path.is_file())


def entries(machine: Machine) -> list[str]:
    return [path.suffix for path in (machine.data / "history").iterdir()]


@on(a=MIRROR, b=WORKER | {"disk": {"history_bytes": 3 * SIZE // 2}})
async def test_budget_counts_the_deltas_and_each_version_comes_back(start: Start, a, b) -> None:
    for step in range(1, 6):
        await train(a, step)
    await b.stop()
    await start(b)
    await trio.sleep(40)
    assert whole_files(b) == ["net.bin"] and entries(b) == [".version"] * 4
    for machine, version in ((b, 2), (a, 3)):
        found = await machine.peer.wait_for("models", "net.bin", version=version)
        await trio.sleep(60)
        assert Path(found.path).read_bytes() == trained(version, SIZE)
    for version in (4, 1):
        await a.peer.rollback("models", "net.bin", version)
        await trio.sleep(15)
        assert (b.work / "models/net.bin").read_bytes() == trained(version, SIZE)
    assert "storage" not in " ".join(problems(b))


async def damage_latest_delta(trainer: Machine, worker: Machine) -> None:
    for step in range(1, 5):
        await train(trainer, step)
    await trio.sleep(40)
    path = max((worker.data / "history").glob("*.version"), key=lambda path: path.stat().st_mtime_ns)
    flip(path, path.stat().st_size // 2)


@on(a=MIRROR, b=WORKER, c=WORKER)
async def test_version_with_a_damaged_delta_comes_from_another_holder(start: Start, a, b, c) -> None:
    await damage_latest_delta(a, b)
    for version in (1, 3, 2):
        found = await b.peer.wait_for("models", "net.bin", version=version)
        assert Path(found.path).read_bytes() == trained(version, SIZE)


@on(a=MIRROR, b=WORKER, c=WORKER)
async def test_rollback_reaches_a_worker_whose_delta_is_damaged(start: Start, a, b, c) -> None:
    await damage_latest_delta(a, b)
    await a.peer.rollback("models", "net.bin", 2)
    await trio.sleep(60)
    assert (b.work / "models/net.bin").read_bytes() == trained(2, SIZE)


@on(a=MIRROR, b=WORKER)
async def test_rotated_steps_are_packed_and_rolled_back(start: Start, a, b) -> None:
    for step in range(1, 5):
        await train(a, step, "step-{}.bin")
        (a.work / f"models/step-{step - 1}.bin").unlink(missing_ok=True)
    await trio.sleep(120)
    assert whole_files(b) == ["step-4.bin"] and entries(b) == [".version"] * 3
    for step in (3, 1):
        await a.peer.rollback("models", f"step-{step}.bin", 1)
        await trio.sleep(15)
        assert (b.work / f"models/step-{step}.bin").read_bytes() == trained(step, SIZE)


@on(a=MIRROR, b=WORKER)
async def test_rotated_checkpoint_folders_are_packed_and_rolled_back(start: Start, a, b) -> None:
    for step in range(1, 5):
        (folder := a.work / f"models/checkpoint-{step}").mkdir(parents=True)
        (folder / "config.json").write_text("{}")
        await train(a, step, "checkpoint-{}/weights.bin")
        shutil.rmtree(a.work / f"models/checkpoint-{step - 1}", ignore_errors=True)
    await trio.sleep(120)
    assert whole_files(b) == ["config.json", "weights.bin"] and entries(b) == [".version"] * 3
    found = await b.peer.wait_for("models", "checkpoint-2/weights.bin", version=1)
    assert Path(found.path).read_bytes() == trained(2, SIZE)
    for step in (3, 1):
        await a.peer.rollback("models", f"checkpoint-{step}/", 1)
        await trio.sleep(15)
        assert (b.work / f"models/checkpoint-{step}/weights.bin").read_bytes() == trained(step, SIZE)
    assert "storage" not in " ".join(problems(b))


@on(a=MIRROR, b=WORKER)
async def test_pinned_name_keeps_whole_files(start: Start, a, b) -> None:
    for step in (1, 2):
        await train(a, step)
    assert whole_files(b) == ["net.bin"]
    await b.peer.pin("models/a/net.bin")
    await trio.sleep(15)
    assert whole_files(b) == ["net.bin", "net.bin@1"] and not entries(b)


@on(a={"share": [MODELS | {"mirror": True, "commits": True}]}, b=WORKER)
async def test_commits_of_an_overwritten_file_are_deltas(start: Start, a, b) -> None:
    for step in (1, 2, 3, 4):
        await train(a, step)
        await a.peer.commit(a.work / "models")
        await trio.sleep(30)
    assert (b.work / "models/net.bin").read_bytes() == trained(4, SIZE)
    assert b.peer.status()["counters"]["chunk_bytes_received"] < SIZE


@on(a=MIRROR, b=WORKER)
async def test_worker_that_missed_saves_gets_a_delta(start: Start, a, b) -> None:
    await train(a, 1)
    await b.stop()
    for step in (2, 3, 4):
        await train(a, step)
    await start(b)
    await trio.sleep(30)
    assert (b.work / "models/net.bin").read_bytes() == trained(4, SIZE)
    assert 0 < b.peer.status()["counters"]["chunk_bytes_received"] < SIZE / 10


@on(a=MIRROR, b=WORKER | {"disk": {"history_bytes": 3 * SIZE // 2}})
async def test_versions_that_are_whole_for_a_while_push_out_no_others(start: Start, a, b) -> None:
    with patch("ringgossip.node.packing._INTERVAL", 45):
        await trio.sleep(3)
        for step in range(1, 6):
            await train(a, step)
    await trio.sleep(60)
    for version in (3, 2, 1):
        found = await b.peer.wait_for("models", "net.bin", version=version)
        assert Path(found.path).read_bytes() == trained(version, SIZE)
        await trio.sleep(100)


@on(a=MIRROR, b={"deliver": [MODELS | {"link": True}]})
async def test_replica_behind_a_delivered_symlink_is_no_base(start: Start, a, b) -> None:
    for step in range(1, 4):
        await train(a, step)
    assert len(whole_files(b)) == 3


@on(a=MIRROR, b=WORKER)
async def test_restored_file_that_the_user_moves_away_takes_no_earlier_one(start: Start, a, b) -> None:
    for step in range(1, 5):
        await train(a, step)
    freed = sum(row["bytes"] for row in (await b.peer.gc(force=True, dry_run=True))["removed"])
    assert 0 < freed < SIZE
    for version in (3, 2, 1):
        path = Path((await b.peer.wait_for("models", "net.bin", version=version)).path)
        await trio.sleep(10)
        assert path.rename(b.work / "good.bin").read_bytes() == trained(version, SIZE)


@pytest.mark.release
@on(a=MIRROR, b=WORKER)
async def test_version_can_be_fetched_after_a_rollback_to_it(start: Start, a, b) -> None:
    for step in range(1, 4):
        await train(a, step)
    await a.peer.rollback("models", "net.bin", 1)
    await trio.sleep(15)
    await train(a, 5)
    found = await b.peer.wait_for("models", "net.bin", version=1, timeout=30)
    assert Path(found.path).read_bytes() == trained(1, SIZE)
    await trio.sleep(700)
    assert whole_files(b) == ["net.bin"]
