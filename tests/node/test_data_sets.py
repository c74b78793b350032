"""A folder with a name of the user's own arrives exactly as it is. Real peers in virtual time."""

import os
import shutil
from pathlib import Path
from unittest import mock

import pytest
import trio

from ringgossip.errors import OperationFailed, TimedOut
from ringgossip.folders.rules.delivery.planner import Planner
from tests.helpers.virtual import virtual_time
from tests.helpers.virtual.scenarios import on, problems
from tests.helpers.waiting import until_async

pytestmark = [pytest.mark.linux, pytest.mark.slow]

DATA = {"kind": "dataset"}
READER = {"deliver": [DATA]}
shared = on(a={"share": [DATA]}, b=READER)
mirrored = on(a={"share": [DATA | {"mirror": True}]}, b=READER)

NAMES = [
    *("pass@1/scores.json", "pass", "pass@2", "aux.json", "Apple Inc./0.txt", "a.png", "A.png", "A/a", "a/a"),
    *(
        "e\u0301",
        "\xe9",
        "back\\slash",
        "Icon\r",
        "two\nlines",
        ".ringgossip.yaml",
        "x" * 255,
        "y" * 255 + "/z",
    ),
    "/".join(f"level={number}" for number in range(32)),
]


def write(machine, name, content=b""):
    (file := machine.work / "dataset" / name).parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(content or b"\0" + name.encode())
    virtual_time.touch(file)
    return file


def described(path: Path):
    if path.is_symlink():
        return f"-> {path.readlink()}"
    return "folder" if path.is_dir() else (path.read_bytes(), os.access(path, os.X_OK))


def tree(machine):
    top = machine.work / "dataset"
    paths = (Path(above, name) for above, folders, files in os.walk(top) for name in folders + files)
    return {str(path.relative_to(top)): described(path) for path in paths}


async def are_equal(a, b):
    for _ in range(60):
        await trio.sleep(1)
        if tree(a) == tree(b):
            return
    assert tree(b) == tree(a)


async def copy_a_tree(start, a, b):
    top = a.work / "dataset"
    for name in NAMES:
        write(a, name)
    write(a, "score.sh", b"#!/bin/sh\n").chmod(0o755)
    (top / "val/bee").mkdir(parents=True)
    for link, target in {
        "current": "A",
        "val/up": "../current",
        "val/file": "../a.png",
        "open": "later",
    }.items():
        (top / link).symlink_to(target)
    found = await b.peer.wait_for_all("dataset")
    assert tree(b) == tree(a) and len(found) == len(NAMES) + 5

    (top / "score.sh").chmod(0o644)
    (top / "aux.json").chmod(0o755)
    (top / "current").unlink()
    (top / "current").symlink_to("a")
    write(a, "val/bee/1.jpg")
    write(a, "pass", b"\0again")
    await are_equal(a, b)
    await b.stop()
    await start(b)
    shutil.rmtree(b.work / "dataset/val")
    await are_equal(a, b)
    assert not problems(a).keys() & {"not_published"} and not problems(b).keys() & {"not_delivered"}
    assert (await a.peer.drain()).complete


test_reader_has_the_authors_tree = shared(copy_a_tree)
test_reader_has_the_tree_of_a_mirror = mirrored(copy_a_tree)


@on(a={"share": [DATA], "bucket": {"interval_seconds": 1}}, b=READER | {"bucket": {}})
async def test_bucket_keeps_every_name(start, a, b):
    await b.stop()
    a.disk.with_name("bucket").mkdir(exist_ok=True)
    for name in NAMES:
        write(a, name)
    await trio.sleep(10)
    assert (await a.peer.drain()).complete
    await a.stop()
    await start(b)
    await are_equal(a, b)


@shared
async def test_link_that_leads_out_stays_and_fails_the_wait(start, a, b):
    write(a, "part")
    (a.work / "dataset/out").symlink_to(a.work)
    (a.work / "secret").write_text("secret")
    with pytest.raises(OperationFailed, match=r"a cannot send out: .* leads out"):
        await b.peer.wait_for_all("dataset")
    assert not os.path.lexists(b.work / "dataset/out")


@shared
async def test_file_can_take_the_name_of_an_empty_folder(start, a, b):
    (a.work / "dataset/out").mkdir(parents=True)
    await are_equal(a, b)
    (a.work / "dataset/out").rmdir()
    write(a, "out")
    await are_equal(a, b)


@mirrored
async def test_rebuilt_data_set_has_no_old_shard_but_an_emptied_folder_deletes_nothing(start, a, b):
    old = [write(a, f"train/part-{number}-of-3") for number in range(3)]
    (a.work / "dataset/empty").mkdir()
    await are_equal(a, b)
    before = tree(b)
    for file in old:
        file.unlink()
    (a.work / "dataset/empty").rmdir()
    await trio.sleep(100)
    assert tree(b) == before
    with (a.work / "dataset/train/all.bin").open("wb", buffering=0) as slow:  # It outlasts its save.
        slow.write(bytes(100))
        await trio.sleep(20)
    await are_equal(a, b)
    assert (await b.peer.wait_for("dataset", "train/part-0-of-3", version=1)).sequence == 1


@mirrored
async def test_wait_for_all_ends_without_the_old_shards(start, a, b):
    old = [write(a, f"part-{number}-of-3") for number in range(3)]
    await b.peer.wait_for_all("dataset")
    await trio.sleep(10)
    for file in old:
        file.unlink()
    write(a, "all")
    began = trio.current_time()
    await b.peer.wait_for_all("dataset")
    assert tree(b) == tree(a) and trio.current_time() < began + 15


@mirrored
async def test_data_set_that_is_rebuilt_while_its_peer_is_off_has_no_old_shard(start, a, b):
    old = [write(a, f"part-{number}-of-3") for number in range(3)]
    await are_equal(a, b)
    await a.stop()
    for file in old:
        file.unlink()
    write(a, "part-0-of-1")
    await start(a)
    await are_equal(a, b)


@shared
async def test_overwritten_file_goes_into_the_history_unlike_a_shorter_log(start, a, b):
    write(a, "shard", b"\0first")
    log = write(a, "log", b"first\n")
    await are_equal(a, b)
    write(a, "shard", b"\0first, and more")
    with log.open("ab") as file:
        file.write(b"second\n")
    await are_equal(a, b)
    await trio.sleep(60)
    assert [(version.name, version.sequence) for version in await b.peer.versions("dataset")] == [
        ("shard", 1)
    ]
    await a.peer.rollback("dataset", "shard", to=1)
    await until_async(lambda: (b.work / "dataset/shard").read_bytes() == b"\0first")


@on(a={"share": [DATA | {"settle_seconds": 20, "exclude": ["scratch"]}]}, b=READER)
async def test_wait_for_all_covers_what_the_author_has_yet_to_publish(start, a, b):
    write(a, "scratch")
    write(a, ".env", b"KEY=1\n")
    with pytest.raises(TimedOut, match="no node has published any dataset"):
        await b.peer.wait_for_all("dataset", timeout=15)
    for number in range(5):
        write(a, f"part-{number}")
    with write(a, "open").open("ab"), pytest.raises(TimedOut, match="of a: open is open for writing"):
        await b.peer.wait_for_all("dataset", timeout=40)
    write(a, "late")
    with mock.patch("ringgossip.node.author_folders.MAX_FOLDER_ROWS", 2):
        assert len(await b.peer.wait_for_all("dataset")) == 7


@shared
async def test_wait_for_all_fails_if_the_author_goes_before_it_has_sent_all(start, a, b):
    write(a, "part")
    with write(a, "open").open("ab"):
        async with trio.open_nursery() as nursery:

            @nursery.start_soon
            async def lose_the_author():
                await trio.sleep(15)
                await a.stop()

            with pytest.raises(OperationFailed, match="a has gone before"):
                await b.peer.wait_for_all("dataset", timeout=200)


WORKER = {"command": "join", "share": [DATA]}


@on(t={"command": "start", "may": "dataset"} | READER, x=WORKER, y=WORKER, z=WORKER)
async def test_workers_never_hide_each_others_files(start, t, x, y, z):
    write(x, "part", b"\0x")
    await t.peer.wait_for_all("dataset")
    await x.stop(cleanly=True)
    write(y, "part", b"\0y")
    write(z, "part", b"\0x")
    await t.peer.wait_for_all("dataset")
    expected = {"part": (b"\0x", False), y.peer.name: "folder", f"{y.peer.name}/part": (b"\0y", False)}
    assert tree(t) == expected
    await t.stop()
    await start(t)
    await trio.sleep(30)
    assert tree(t) == expected and "delivery_incomplete" not in problems(t)


@on(old={"share": [DATA]}, new={"share": [DATA]}, b=READER)
async def test_new_trainers_file_replaces_that_of_a_lost_one(start, old, new, b):
    write(old, "part", b"\0old")
    await are_equal(old, b)
    await old.stop(cleanly=True)
    write(new, "part", b"\0new")
    await are_equal(new, b)


@shared
async def test_files_that_arrive_out_of_order_are_not_planned_again_and_again(start, a, b):
    await b.stop()
    for number in range(300):
        write(a, f"part-{number}")
    await trio.sleep(20)
    with mock.patch.object(Planner, "decide", autospec=True, side_effect=Planner.decide) as decide:
        await start(b)
        await are_equal(a, b)
    assert decide.call_count < 5 * 300


@mirrored
async def test_file_becomes_a_folder_and_a_folder_a_file(start, a, b):
    top = a.work / "dataset"
    for name in ("file", "folder/x", "old", "stays"):
        write(a, name)
    await are_equal(a, b)
    for name in ("file", "old"):
        (top / name).unlink()
    shutil.rmtree(top / "folder")
    write(a, "file/y")
    write(a, "folder")
    await are_equal(a, b)
    assert problems(a).keys() <= {"cluster_too_small"}
