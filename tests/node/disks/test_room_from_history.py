"""Each writer gets room from the history. The rule of the free fifth is off, so only requests make any."""

import sqlite3
from contextlib import closing
from unittest.mock import patch

import pytest
import trio

from ringgossip._base import disks
from ringgossip.protocol.replicas.history import limits
from ringgossip.storage.layout import Space, allocated
from tests.helpers.mirrors.committing import TRAINER, commit, shown, write
from tests.helpers.virtual.disks import SmallDisks
from tests.helpers.virtual.scenarios import FILES, MODELS, on
from tests.helpers.virtual.virtual_time import touch

pytestmark = [pytest.mark.linux, pytest.mark.slow]
UNIT = 2**18
DISK = {"min_free_bytes": 0, "floor_bytes": 0, "history_bytes": 20 * UNIT}


class WithStaging(SmallDisks):
    """Also counts the files of a save that wait to be placed."""

    def _used(self, disk):
        return super()._used(disk) + sum(map(allocated, disk.glob("data/delivered/*.tmp*")))


def beside_history(free, **keys):
    """Run a story when `b` has `free` units, and ten versions of one unit in its trash."""

    def decorate(story):
        async def play(start, a, b):
            for _ in range(12):
                await commit(a, "best", size=UNIT)
            await trio.sleep(100)
            small.fill(b.disk, free * UNIT)
            await trio.sleep(5)
            assert len(b.trash()) == 10
            await story(a, b)
            await trio.sleep(5)
            assert 0 < len(b.trash()) < 10

        def test(tmp_path):
            nonlocal small
            with disks.use(small := WithStaging(tmp_path)), patch.object(limits, "_FREE_SHARE", 0):
                on(a=TRAINER | {"disk": DISK}, b={"disk": DISK} | keys)(play)(tmp_path)

        small = None
        return test

    return decorate


@beside_history(free=28, deliver=[MODELS])
async def test_delivery_of_a_save(a, b):
    await commit(a, *(f"large/{number}" for number in range(16)), size=UNIT, rest=15)
    assert shown(b) == shown(a)


@beside_history(free=34, share=[FILES | {"mirror": True, "commits": True}], deliver=[MODELS])
async def test_commit_without_another_node(a, b):
    await a.stop(cleanly=True)
    write(b, "large", size=12 * UNIT, kind="files")
    write(b, "small", kind="files")
    await b.peer.commit(b.work / "files")
    assert len(list(b.data.glob("commits/*/*"))) == 2


@beside_history(free=30, share=[{"kind": "games"}], deliver=[MODELS])
async def test_snapshot(a, b):
    await a.stop(cleanly=True)
    for size in (16 * UNIT, 1):
        with closing(sqlite3.connect(path := b.work / "games/one.db")) as database, database:
            database.execute("CREATE TABLE IF NOT EXISTS games(moves)")
            database.execute("INSERT INTO games VALUES(zeroblob(?))", [size])
        touch(path)
        await trio.sleep(30)
    assert b.peer.artifact("games", "b", "one.db").path


def test_only_a_request_that_the_history_can_meet_counts_and_only_once(tmp_path):
    with disks.use(small := SmallDisks(tmp_path)):
        small.fill(tmp_path / "a", 1000)
        space = Space(tmp_path / "a", min_free_bytes=100)
        space.trash = lambda: 500
        assert [space.request(size) for size in (900, 1400, 901, 1401)] == [False, True, True, False]
        assert [space.take_requests(), space.take_requests()] == [1500, 0]
