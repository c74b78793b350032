"""What a machine published after its backup outlasts the restore, as real peers in virtual time."""

import shutil

import pytest
import trio

from tests.search.files import labels_in
from tests.search.machine import Machine
from tests.search.test_delivering import Start, on, rest

KINDS = ["files", "games"]
PATHS = ("files/train.log", "games/games.jsonl", "games/games.db")
AUTHOR = {"share": [{"kind": kind} for kind in KINDS]}
BUCKET = {"bucket": {"kinds": KINDS}}


async def write(author: Machine) -> None:
    for path in PATHS:
        await author.programs.save(author.work / path, {"games": 2, "append": True})


async def run_and_write(start: Start, author: Machine) -> None:
    await write(author)
    await start(author)
    await rest()
    await author.stop(cleanly=True)


async def restore_after(start: Start, author: Machine, lost_runs: int) -> set[str]:
    """Back up the author, let it publish, and restore it. Return what it has lost."""
    await author.stop()
    await run_and_write(start, author)
    backup = shutil.copytree(author.disk, author.disk.with_suffix(".backup"))
    for _ in range(lost_runs):
        await run_and_write(start, author)
    shutil.rmtree(author.disk)
    backup.rename(author.disk)
    lost = author.programs.labels - labels_in(author.work)
    assert len(lost) == 2 * len(PATHS) * lost_runs
    return lost


def sequences(machine: Machine) -> dict[str, int]:
    return {one.name: one.sequence for one in machine.peer.artifacts()}


@pytest.mark.parametrize(("lost_runs", "runs_alone"), [(1, 0), (1, 1), (1, 2), (2, 1), (2, 9)])
def test_holder_keeps_what_the_author_lost(tmp_path, lost_runs, runs_alone):
    @on(a=AUTHOR, b={})
    async def story(start: Start, a, b) -> None:
        lost = await restore_after(start, a, lost_runs)
        await b.stop()
        for _ in range(runs_alone):
            await run_and_write(start, a)
        if not runs_alone:
            await write(a)
        await start(b)
        await start(a)
        await trio.sleep(90)
        assert lost <= labels_in(b.data / "replicas")
        assert b.listed_labels() == labels_in(a.work)
        at_rest = sequences(a)
        await trio.sleep(60)
        assert sequences(a) == at_rest

    story(tmp_path)


@pytest.mark.parametrize(("lost_runs", "later_runs"), [(1, 2), (2, 1)])
def test_bucket_keeps_what_the_author_lost(tmp_path, lost_runs, later_runs):
    @on(a=AUTHOR | BUCKET, b=BUCKET)
    async def story(start: Start, a, b) -> None:
        await b.stop()
        lost = await restore_after(start, a, lost_runs)
        for _ in range(later_runs):
            await run_and_write(start, a)
        await start(b)
        await trio.sleep(120)
        assert lost <= labels_in(b.data / "replicas")
        assert b.listed_labels() == labels_in(a.work)

    (tmp_path / "bucket").mkdir()
    story(tmp_path)


@pytest.mark.parametrize("runs", [3, 11])
def test_restarts_that_a_holder_missed_are_no_restore(tmp_path, runs):
    @on(a=AUTHOR, b={})
    async def story(start: Start, a, b) -> None:
        await write(a)
        await rest()
        await b.stop()
        await a.stop()
        for number in range(runs):
            (a.work / PATHS[0]).write_text(f"run {number}\n")
            await run_and_write(start, a)
        await start(b)
        await start(a)
        await trio.sleep(60)
        assert b.listed_labels() == labels_in(a.work)
        assert not list((b.data / "replicas").rglob("*@*"))

    story(tmp_path)
