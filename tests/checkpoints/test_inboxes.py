"""An inbox gets every checkpoint, whole, and keeps it until a program takes it."""

import pytest
import trio

from tests.helpers.mirrors.committing import PLAYER, delete, shown, write
from tests.helpers.virtual.scenarios import MODELS, on

pytestmark = [pytest.mark.linux, pytest.mark.slow]

TRAINER = {"share": [MODELS | {"mirror": True}]}
INBOX = {"deliver": [MODELS | {"once": True}]}
FOLDERS = ["step-{}/model", "step-{}/optimizer"]
cluster = on(a=TRAINER, holder=PLAYER, b=INBOX)


def files(patterns, *steps):
    return {pattern.format(step) for pattern in patterns for step in steps}


async def rotate(trainer, patterns, *steps):
    """Save these steps, and delete each one's predecessor."""
    for step in steps:
        write(trainer, *sorted(files(patterns, step)))
        delete(trainer, *{name.partition("/")[0] for name in files(patterns, step - 1) if step > 1})
        await trio.sleep(30)


async def watch_for_parts(inbox, patterns, seconds):
    for _ in range(20 * seconds):
        names = shown(inbox).keys()
        assert all(files(patterns, step) <= names for step in range(9) if files(patterns, step) & names)
        await trio.sleep(0.05)


@cluster
async def test_rotated_checkpoints_stay_until_they_are_taken(start, a, holder, b):
    await rotate(a, FOLDERS, 1, 2, 3)
    assert shown(holder).keys() == files(FOLDERS, 3)
    assert shown(b).keys() == files(FOLDERS, 1, 2, 3)
    delete(b, "step-1")
    await trio.sleep(30)
    await b.stop()
    await start(b)
    await trio.sleep(60)
    assert shown(b).keys() == files(FOLDERS, 2, 3)


async def check_absence(start, a, b, patterns):
    await rotate(a, patterns, 1)
    await b.stop()
    await rotate(a, patterns, 2, 3, 4)
    await start(b)
    await watch_for_parts(b, patterns, seconds=20)
    assert shown(b).keys() == files(patterns, 1, 2, 3, 4)


@cluster
async def test_folders_that_were_rotated_during_an_absence_arrive_whole(start, a, holder, b):
    await check_absence(start, a, b, FOLDERS)


@cluster
async def test_pairs_that_were_rotated_during_an_absence_arrive(start, a, holder, b):
    await check_absence(start, a, b, ["actor-{}", "critic-{}"])


@cluster
async def test_whole_folders_that_were_rotated_during_an_absence_arrive(start, a, holder, b):
    await check_absence(start, a, b, ["checkpoint-{}/model", "checkpoint-{}/state"])


@on(a={"share": [MODELS | {"mirror": True, "sidecars": [".meta"]}]}, holder=PLAYER, b=INBOX)
async def test_missed_checkpoint_arrives_with_its_sidecars(start, a, holder, b):
    await check_absence(start, a, b, ["step-{}", "step-{}.meta"])


@pytest.mark.release
@on(a=TRAINER, holder=PLAYER, b=INBOX | {"bandwidth": {"receive_bytes_per_second": 20_000}})
async def test_slow_inbox_gets_each_checkpoint_whole(start, a, holder, b):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch_for_parts, b, FOLDERS, 40)
        for step in 1, 2, 3:
            write(a, f"step-{step}/model", size=3_000_000)
            write(a, f"step-{step}/optimizer")
            delete(a, *[f"step-{step - 1}"] * (step > 1))
            await trio.sleep(20)
    assert not shown(b)
    await trio.sleep(600)
    assert shown(b).keys() == files(FOLDERS, 1, 2, 3)


@on(a=TRAINER, holder=PLAYER, b={})
async def test_new_inbox_starts_with_what_the_folder_holds(start, a, holder, b):
    await rotate(a, FOLDERS, 1, 2, 3)
    await b.stop()
    b.settings |= INBOX
    await start(b)
    await trio.sleep(60)
    assert shown(b).keys() == files(FOLDERS, 3)


@on(a=TRAINER | {"retention": [MODELS | {"newest": 1}]}, b=INBOX)
async def test_checkpoints_that_retention_has_ended_stay(start, a, b):
    for step in 1, 2:
        write(a, f"step-{step}")
        await trio.sleep(30)
    assert [artifact.name for artifact in b.peer.artifacts("models")] == ["step-2"]
    assert shown(b).keys() == {"step-1", "step-2"}


@on(a=TRAINER, b={"deliver": [MODELS | {"once": True, "replace": True}]})
async def test_inbox_with_replace_follows_deletions(start, a, b):
    await rotate(a, FOLDERS, 1, 2)
    assert shown(b).keys() == files(FOLDERS, 2)


@pytest.mark.parametrize("commits", [False, True], ids=["observed", "committed"])
def test_slow_inbox_without_another_holder_gets_every_checkpoint(tmp_path, commits):
    trainer = {"share": [MODELS | {"mirror": True, "commits": commits}]}

    @on(a=trainer, b=INBOX | {"bandwidth": {"receive_bytes_per_second": 50_000}})
    async def story(start, a, b):
        for step in range(1, 8):
            write(a, f"step-{step}/model", size=1_500_000)
            write(a, f"step-{step}/optimizer")
            delete(a, *[f"step-{step - 1}"] * (step > 1))
            if commits:
                await a.peer.commit(a.work / "models")
            await trio.sleep(10)
        await trio.sleep(200)
        assert shown(b).keys() == files(FOLDERS, *range(1, 8))
        assert {artifact.name for artifact in a.peer.artifacts("models")} == files(FOLDERS, 7)

    story(tmp_path)
