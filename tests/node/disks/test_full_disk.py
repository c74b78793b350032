"""A trainer's disk runs out of bytes or inodes, on real peers in virtual time."""

import re
from dataclasses import replace
from unittest import mock

import pytest
import trio

from ringgossip._base import disks
from ringgossip._base.disk_use import Inodes
from ringgossip.config.settings import Keep
from ringgossip.storage.files import disk
from tests.helpers.virtual import game_folders
from tests.helpers.virtual.scenarios import on, problems
from tests.helpers.waiting import until_async

pytestmark = [pytest.mark.slow, pytest.mark.linux]
GAMES = {"kind": "games"}
TRAINER = {"deliver": [GAMES], "copies": 1, "disk": {"floor_bytes": 0}}


def play(machine, jobs, size=1):
    for job in jobs:
        (machine.work / f"games/{job}").mkdir()
        (machine.work / f"games/{job}/games.jsonl").write_text(f'[{job}, "{"x" * size}"]\n')


def delivered(machine):
    return {int(path.parent.name) for path in machine.work.glob("games/a/*/games.jsonl") if path.exists()}


@on(a={"share": [GAMES], "copies": 1}, b=TRAINER)
async def test_small_games_leave_the_reserve_of_inodes_and_arrive_when_there_are_more(start, a, b):
    def inodes_of(folder):
        return Inodes(total, total - len(list(b.disk.rglob("*")))) if folder.is_relative_to(b.disk) else None

    total = 200
    with mock.patch.object(disk, "inodes_of", inodes_of):
        play(a, range(60))
        await trio.sleep(90)
        assert "inodes" in problems(b)["disk_limit"] and inodes_of(b.disk).free >= 30
    await until_async(lambda: len(delivered(b)) == 60)


@pytest.mark.release
@on(a={"share": [GAMES], "copies": 1}, b=TRAINER, c=TRAINER, d=TRAINER)
async def test_line_that_a_full_disk_advises_lets_new_games_arrive(start, a, b, c, d):
    def usage(path, real):
        """Other files leave each trainer 6 MB of games at the level at which it resumes."""
        for machine in b, c, d:
            if path.is_relative_to(machine.disk):
                used = 594 * 10**6 + sum(file.lstat().st_size for file in machine.disk.rglob("games.jsonl"))
                return disks.Usage(10**9, used, 10**9 - used)
        return real

    def reload(machine, **keys):
        machine.peer.reload(replace(machine.peer.config, **keys))

    play(a, range(24), size=300_000)
    await until_async(lambda: all(len(delivered(machine)) == 24 for machine in (b, c, d)))
    with disks.limited(usage):
        for machine in b, c, d:
            reload(machine, disk=replace(machine.peer.config.disk, stop_percent=60.1, min_free_bytes=10**9))
        await trio.sleep(40)
        for machine in b, c, d:
            [full] = (found for found in machine.peer.status()["problems"] if found["code"] == "disk_limit")
            megabytes = float(re.search(r"`keep: \[{kind: games, bytes: (\S+) MB}]`", full["remedy"])[1])
            reload(machine, keep=(Keep(kind="games", bytes=int(megabytes * 10**6)),))
        play(a, [24])
        await until_async(lambda: all(24 in delivered(machine) for machine in (b, c, d)))
        await trio.sleep(100)
        assert delivered(b) | delivered(c) | delivered(d) == set(range(25))
        assert [list(problems(machine)) for machine in (b, c, d)] == [["keep_reached"]] * 3


ONE_COPY = {"copies": 1}
SMALL_READER = ONE_COPY | {"deliver": [{"kind": "games"}], "keep": [{"kind": "games", "newest": 1}]}


@on(a=ONE_COPY | {"share": [{"kind": "games"}]}, b=SMALL_READER, c=ONE_COPY | {"role": "training"})
async def test_restart_evicts_no_growing_file(start, a, b, c):
    names = ["one.jsonl", "two.jsonl"]
    for game in range(3):
        for name in names:
            game_folders.play(a, name, f"{name} {game}")
            await trio.sleep(4)
    await b.stop(cleanly=True)
    await start(b)
    await trio.sleep(120)
    assert game_folders.files(b) == [f"a/{name}" for name in names]
