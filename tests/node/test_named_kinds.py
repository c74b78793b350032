"""Folders with names of their own: real peers in virtual time."""

import os
import shutil
from unittest import mock

import pytest
import trio

from ringgossip._base.clock import wall_time
from ringgossip.bucket import restore
from ringgossip.config import PeerConfig
from ringgossip.errors import TimedOut, UsageError
from tests.helpers.virtual.scenarios import FILES, MODELS, on, problems
from tests.helpers.waiting import until_async

pytestmark = pytest.mark.slow

ROLLOUTS, DATASET = {"kind": "rollouts"}, {"kind": "dataset"}
WORKER = {"share": [ROLLOUTS], "deliver": [DATASET]}
TRAINER = {"share": [DATASET], "deliver": [ROLLOUTS | {"by_node": True}]}


def write(machine, path, content=b"rows"):
    (file := machine.work / path).parent.mkdir(parents=True, exist_ok=True)
    file.with_suffix(".tmp").write_bytes(content)
    return file.with_suffix(".tmp").rename(file)


async def has(machine, path, content=b"rows"):
    await until_async(
        lambda: (machine.work / path).exists() and (machine.work / path).read_bytes() == content
    )


@on(a=TRAINER, b=WORKER, c={"deliver": [FILES]})
async def test_files_reach_only_the_folders_and_members_with_their_name(start, a, b, c):
    write(a, "dataset/train.arrow")
    write(b, "rollouts/part-0.parquet")
    await has(b, "dataset/train.arrow")
    await has(a, "rollouts/b/part-0.parquet")
    await trio.sleep(200)
    assert not (a.work / "dataset/part-0.parquet").exists()
    assert not c.peer.artifacts() and not list(c.data.glob("replicas/*/*"))
    for machine in (a, b, c):
        assert machine.peer.status()["status"] == "healthy"
        assert "name_unused_elsewhere" not in problems(machine)


@on(a=TRAINER, b=WORKER)
async def test_commands_take_the_names_of_their_peer(start, a, b):
    await b.peer.publish("rollouts", write(b, "elsewhere/part-1"), copies=1)
    assert (await a.peer.wait_for("Rollouts", "part-1", delivered=True)).path.endswith("rollouts/b/part-1")
    assert [found.name for found in a.peer.artifacts("rollouts")] == ["part-1"]
    await a.peer.pin("rollouts/b/part-1")
    with pytest.raises(UsageError, match="did you mean 'rollouts'"):
        await a.peer.wait_for("rollout", "part-1")
    with pytest.raises(UsageError, match="none of games, models, npz, files, dataset, rollouts"):
        await a.peer.pin("frames/b/part-1")


@on(a={"share": [DATASET | {"mirror": True}]}, b=WORKER)
async def test_what_a_mirror_has_ended_can_be_brought_back(start, a, b):
    first = write(a, "dataset/part-1.arrow", b"first")
    await has(b, "dataset/part-1.arrow", b"first")
    first.unlink()
    write(a, "dataset/part-2.arrow", b"later")
    await until_async(lambda: not (b.work / "dataset/part-1.arrow").exists())
    await a.peer.rollback("dataset", "part-1.arrow", to=1)
    await has(b, "dataset/part-1.arrow", b"first")


@on(a=TRAINER, b=WORKER | {"bucket": {"interval_seconds": 1}})
async def test_buckets_script_restores_a_file(start, a, b):
    write(b, "rollouts/part-0.parquet")
    (bucket := b.disk.with_name("bucket")).mkdir(exist_ok=True)
    await until_async(lambda: list(bucket.glob("files/rollouts/b/*/*/part-0.parquet")))
    assert restore.main([str(bucket), "rollouts/b/part-0.parquet", str(b.disk / "restored")]) is None
    assert (b.disk / "restored").read_bytes() == b"rows"


@on(a=TRAINER, b=WORKER)
async def test_start_without_the_name_loses_nothing(start, a, b):
    write(b, "rollouts/part-0.parquet")
    await has(a, "rollouts/b/part-0.parquet")
    await b.stop(cleanly=True)
    await a.stop(cleanly=True)
    a.settings["deliver"] = []
    await start(a)
    await trio.sleep(600)
    await a.peer.gc(force=True)
    assert "1 file of rollouts" in problems(a)["name_not_started"]
    await a.stop(cleanly=True)
    (a.work / "rollouts/b/part-0.parquet").unlink()
    a.settings["deliver"] = TRAINER["deliver"]
    await start(a)
    await has(a, "rollouts/b/part-0.parquet")
    assert "name_not_started" not in problems(a)


@pytest.mark.release
@on(a=TRAINER, b=WORKER)
async def test_author_that_starts_without_the_name_stays_healthy(start, a, b):
    write(a, "dataset/train.arrow")
    await has(b, "dataset/train.arrow")
    await a.stop(cleanly=True)
    a.settings["share"] = []
    await start(a)
    await trio.sleep(2000)
    status = a.peer.status()
    assert (status["status"], status["sync"]["lag_seconds"]) == ("healthy", 0)
    assert (b.work / "dataset/train.arrow").exists()


@on(a=TRAINER, b={"share": [{"kind": "rollout"}], "deliver": [DATASET]})
async def test_status_warns_of_a_name_that_no_other_member_uses(start, a, b):
    await trio.sleep(30)
    assert "delivers rollouts; they use dataset and rollout" in problems(a)["name_unused_elsewhere"]
    assert "delivers rollout; they use dataset and rollouts" in problems(b)["name_unused_elsewhere"]
    assert a.peer.status()["status"] == "healthy"


@on(a=TRAINER)
async def test_names_that_would_not_fit_once_the_disk_is_full_are_refused_at_the_start(start, a):
    await a.stop()
    a.settings["share"] = [{"kind": f"{number}".rjust(32, "x")} for number in range(11)]
    with pytest.raises(UsageError, match="are too many or too long"):
        await start(a)


@on(a={"share": [DATASET, FILES]}, b={"deliver": [DATASET, FILES]})
async def test_file_in_a_dropped_named_folder_is_reported_and_stops_no_other_folder(start, a, b):
    (a.work / "dataset").mkdir(parents=True, exist_ok=True)
    await a.stop(cleanly=True)
    a.settings["share"] = [FILES]
    with mock.patch.object(PeerConfig, "declares_shares", False):  # as if the folders came from flags
        await start(a)
    await trio.sleep(10)
    os.utime(write(a, "dataset/train.arrow"), (wall_time(), wall_time()))
    await trio.sleep(30)
    write(a, "files/log.txt")
    await has(b, "files/log.txt")
    assert "has unsent data in train.arrow" in problems(a)["not_published"]
    assert not (await a.peer.drain()).complete
    assert a.peer.status()["faults"]["count"] == 0


@on(a=TRAINER, b=WORKER)
async def test_drain_fails_for_files_of_a_name_that_this_start_lacks(start, a, b):
    write(b, "rollouts/part-0.parquet")
    await has(a, "rollouts/b/part-0.parquet")
    await b.stop(cleanly=True)
    await a.stop(cleanly=True)
    a.settings["deliver"] = []
    await start(a)
    result = await a.peer.drain()
    assert not result.complete
    assert [short["artifact"] for short in result.below] == ["rollouts/b/part-0.parquet"]


@on(a=TRAINER, b=WORKER)
async def test_wait_for_a_folder_that_travels_file_by_file_names_a_file(start, a, b):
    write(a, "dataset/train/part-0.arrow")
    await has(b, "dataset/train/part-0.arrow")
    with pytest.raises(TimedOut, match=r"file by file: .* such as train/part-0\.arrow"):
        await b.peer.wait_for("dataset", "train", timeout=5)
    with pytest.raises(TimedOut, match="no node has published it"):
        await b.peer.wait_for("dataset", "trai", timeout=5)


@on(a={"share": [{"kind": "datset"}]}, b=WORKER)
async def test_drain_succeeds_after_a_name_is_corrected(start, a, b):
    write(a, "datset/train.arrow")
    await until_async(a.peer.artifacts)
    await a.stop(cleanly=True)
    entries = {"share": [DATASET | {"folder": a.work / "datset"}], "deliver": []}
    with mock.patch.object(a, "entries", lambda: entries):
        await start(a)
    await has(b, "dataset/train.arrow")
    assert (await a.peer.drain()).complete


@on(a={"share": [DATASET], "deliver": [DATASET | {"by_node": True}]}, b=WORKER)
async def test_restored_author_gets_its_files_back_at_their_own_paths(start, a, b):
    write(a, "dataset/train.arrow")
    await has(b, "dataset/train.arrow")
    await a.stop()
    shutil.rmtree(a.data)
    (a.work / "dataset/train.arrow").unlink()
    await start(a)
    await has(a, "dataset/train.arrow")
    assert not (a.work / "dataset/a").exists()


@on(a={"share": [MODELS], "deliver": [MODELS, ROLLOUTS | {"link": True}]}, b={"share": [MODELS, ROLLOUTS]})
async def test_other_accounts_reach_only_the_replicas_that_links_lead_to(start, a, b):
    for path in ("models/best.bin", "rollouts/part-0"):
        write(b, path)
        await has(a, path)
    modes = [(a.data / "replicas" / kind).stat().st_mode & 0o005 for kind in ("models", "rollouts")]
    assert modes == [0, 0o005]
