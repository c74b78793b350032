"""A share sends a renamed folder as one save, and under a user's own name keeps the order of its files."""

import os
import shutil
import time

import pytest
import trio

from ringgossip._base import disks
from ringgossip.events import ArtifactDelivered
from tests.helpers.mirrors.committing import shown, write
from tests.helpers.virtual.bucket_restores import add_bucket
from tests.helpers.virtual.scenarios import MODELS, on, problems

pytestmark = [pytest.mark.linux, pytest.mark.slow]

DATA = {"kind": "dataset"}
SLOW = {"bandwidth": {"receive_bytes_per_second": 100_000}}
LARGE = 3_000_000
models = on(a={"share": [MODELS]}, b={"deliver": [MODELS]} | SLOW)
data = on(a={"share": [DATA]}, b={"deliver": [DATA]} | SLOW)


async def begin(author):
    """Let the peer scan its folder, so that later files count as new."""
    (author.work / author.settings["share"][0]["kind"]).mkdir(exist_ok=True)
    await trio.sleep(10)


def finish(machine, name, size, kind="dataset"):
    path = machine.work / kind / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(os.urandom(size))
    time.sleep(0.005)  # The next file gets later times, which are not virtual.


async def states(machine, kind, seconds):
    """Return the sets of files that a reader shows, in order."""
    seen = [set()]
    for _ in range(5 * seconds):
        await trio.sleep(0.2)
        if (names := set(shown(machine, kind))) != seen[-1]:
            seen.append(names)
    return seen[1:]


@models
async def test_renamed_folder_appears_at_once(start, a, b):
    await begin(a)
    finish(a, "export/config", 10, "staging")
    finish(a, "export/weights/model", LARGE, "staging")
    (a.work / "staging/export").rename(a.work / "models/export")
    assert await states(b, "models", 50) == [{"export/config", "export/weights/model"}]


@models
async def test_refused_file_does_not_keep_back_the_rest_of_its_folder(start, a, b):
    await begin(a)
    finish(a, "export/config", 10, "staging")
    write(a, "export/model.zip", content=b"PK\x03\x04 cut", kind="staging")
    (a.work / "staging/export").rename(a.work / "models/export")
    await trio.sleep(30)
    assert shown(b).keys() == {"export/config"}


@models
async def test_models_of_a_folder_that_was_not_renamed_are_independent(start, a, b):
    await begin(a)
    finish(a, "run/small", 10, "models")
    await trio.sleep(2)  # Within the settle time. Two threads would otherwise race to publish first.
    finish(a, "run/large", LARGE, "models")
    assert await states(b, "models", 50) == [{"run/small"}, {"run/small", "run/large"}]


async def check_order(b, names, seconds=50):
    seen = await states(b, "dataset", seconds)
    assert seen == [set(names[: len(state)]) for state in seen]
    assert seen[-1] == set(names)


@data
async def test_marker_comes_after_a_large_part(start, a, b):
    await begin(a)
    sizes = {"out/part-1": 10, "out/part-0": LARGE, "out/part-2": 10, "out/_SUCCESS": 0}
    for name, size in sizes.items():
        finish(a, name, size)
    await check_order(b, list(sizes))


@data
async def test_renamed_file_does_not_overtake_one_that_settles(start, a, b):
    await begin(a)
    finish(a, "part", 10)
    finish(a, "index", 10, "staging")
    (a.work / "staging/index").rename(a.work / "dataset/index")
    await check_order(b, ["part", "index"], seconds=10)


@data
async def test_late_reader_gets_the_files_in_order(start, a, b):
    await begin(a)
    await b.stop()
    names = [f"part-{number}" for number in range(80)]
    for name in names:
        finish(a, name, LARGE if name == "part-3" else 10)
    finish(a, "_SUCCESS", 0)
    await trio.sleep(30)
    await start(b)
    await check_order(b, [*names, "_SUCCESS"])


@on(a={"share": [DATA]}, b={"deliver": [DATA]})
async def test_files_that_were_there_at_the_start_keep_their_order(start, a, b):
    await a.stop()
    sizes = {"part-0": LARGE, "part-1": 10, "_SUCCESS": 0}
    for name, size in sizes.items():
        finish(a, name, size)
    delivered = []
    b.peer._engine.events.subscribe(
        lambda event: delivered.append(event) if isinstance(event, ArtifactDelivered) else None
    )
    await start(a)
    await trio.sleep(20)
    assert [event.artifact.rpartition("/")[2] for event in delivered] == list(sizes)


@on(a={"share": [DATA]}, holder={"deliver": [DATA]}, b={"deliver": [DATA]})
async def test_lost_part_holds_up_later_files_only_for_a_while_and_a_log_not_at_all(start, a, holder, b):
    await begin(a)
    write(a, "log", content=b"first line\n", kind="dataset")
    await trio.sleep(20)
    await b.stop()
    finish(a, "part", 1000)
    finish(a, "later", 10)
    await trio.sleep(20)
    with (a.work / "dataset/log").open("ab") as log:
        log.write(b"a line\n")
    await trio.sleep(20)
    await a.stop()
    await holder.stop()
    (holder.data / "replicas/dataset/a/part").unlink()
    (holder.work / "dataset/part").unlink()
    await start(holder)
    await start(b)
    await trio.sleep(40)
    assert shown(b, "dataset") == {"log": shown(a, "dataset")["log"]}
    await trio.sleep(180)
    assert shown(b, "dataset").keys() == {"log", "later"}
    assert "part cannot be fetched" in problems(b)["delivery_incomplete"]


@on(a={"share": [DATA]}, holder={"deliver": [DATA]}, b={"deliver": [DATA]})
async def test_marker_waits_for_a_lost_part_of_its_folder_while_other_files_go_on(start, a, holder, b):
    await begin(a)
    await b.stop()
    for name, size in {
        "out/day=1/part": 1000,
        "out/_SUCCESS": 0,
        "next/part": 10,
        "next/_SUCCESS": 0,
    }.items():
        finish(a, name, size)
    await trio.sleep(30)
    await a.stop()
    await holder.stop()
    (holder.data / "replicas/dataset/a/out/day=1/part").unlink()
    (holder.work / "dataset/out/day=1/part").unlink()
    await start(holder)
    await start(b)
    await trio.sleep(300)
    assert shown(b, "dataset").keys() == {"next/part", "next/_SUCCESS"}
    assert any("_SUCCESS waits for out/day=1/part" in found["text"] for found in b.peer.status()["problems"])
    await start(a)
    await trio.sleep(120)
    assert shown(b, "dataset") == shown(a, "dataset")


@on(a={"share": [DATA]}, b={"deliver": [DATA], "disk": {"min_free_bytes": 10**5, "floor_bytes": 10**5}})
async def test_part_without_room_holds_up_only_the_marker_for_good(start, a, b):
    def usage(path, found):
        free = (256 << 20) + LARGE // 2  # A peer leaves 256 MiB free.
        return disks.Usage(2 * free, free, free) if path.is_relative_to(b.disk) else found

    await begin(a)
    with disks.limited(usage):
        for name, size in {"out/part": LARGE, "out/_SUCCESS": 0, "other": 10}.items():
            finish(a, name, size)
        await trio.sleep(200)
        assert shown(b, "dataset").keys() == {"other"}
    await trio.sleep(400)
    assert shown(b, "dataset") == shown(a, "dataset")


@on(a={"share": [DATA]}, b={"deliver": [DATA]})
async def test_lone_reader_that_starts_from_the_bucket_waits_for_no_member(start, a, b):
    await add_bucket(start, b)
    await begin(a)
    finish(a, "part", 10)
    await trio.sleep(60)
    await a.stop()
    await b.stop()
    shutil.rmtree(b.data)
    shutil.rmtree(b.work / "dataset")
    await start(b)
    await trio.sleep(20)
    assert shown(b, "dataset").keys() == {"part"}
