"""A program writes to a remainder: the games stay readable, and changed copies do not pile up."""

import json
import sqlite3
from contextlib import closing

import pytest
import trio

from tests.helpers.virtual.game_folders import PLAIN_PLAYER, TRAINER, games, play
from tests.helpers.virtual.replacing import OLD, READER, finds, lose, replace_player
from tests.helpers.virtual.scenarios import on, problems
from tests.helpers.waiting import until_async

pytestmark = pytest.mark.slow


def old_path(machine):
    (path,) = (machine.work / "games/b").glob("s.*[bl]")
    return path


def migrate(machine):
    with closing(sqlite3.connect(old_path(machine), isolation_level=None)) as database:
        database.execute("CREATE TABLE added_in_the_next_schema(x)")


def is_migrated(machine):
    with closing(sqlite3.connect(f"file:{old_path(machine)}?immutable=1", uri=True)) as database:
        return bool(database.execute("SELECT 1 FROM sqlite_master WHERE name LIKE 'added%'").fetchall())


def changed_copies(machine):
    return list((machine.data / "damaged").iterdir())


async def stays_readable_until(machine, is_done):
    for _ in range(400):
        assert set(games(machine)) == {*OLD, "new"}
        if is_done():
            return
        await trio.sleep(0.25)
    pytest.fail("it was not repaired")


@on(a=READER, b=PLAIN_PLAYER, c=READER)
async def test_repeated_migrations_leave_one_changed_copy(start, a, b, c):
    await replace_player(start, b, a, "s.db")
    await finds(a, *OLD, "new")
    for _ in range(3):
        migrate(a)
        await stays_readable_until(a, lambda: not is_migrated(a))
    assert len(changed_copies(a)) == 1
    assert "deleted_games_set_aside" not in problems(a)


@on(a=TRAINER, b=TRAINER)
async def test_games_of_our_own_name_are_repaired_at_their_path(start, a, b):
    await replace_player(start, b, a, "s.db")
    await finds(b, *OLD, "new")
    for _ in range(3):
        migrate(b)
        await stays_readable_until(b, lambda: not is_migrated(b))
    assert len(changed_copies(b)) == 1


@pytest.mark.parametrize("plays", ["before the write", "after the write"])
def test_games_of_our_own_name_are_repaired_whenever_we_begin_to_play(tmp_path, plays):
    @on(a=TRAINER, b=TRAINER)
    async def story(start, a, b):
        play(b, "s.db", *OLD)
        await finds(a, *OLD)
        await lose(b)
        await start(b)
        await finds(b, *OLD)
        await a.stop(cleanly=True)
        if plays == "after the write":
            migrate(b)
            await until_async(lambda: "replica_written" in problems(b))
            await finds(b, *OLD)
        play(b, "s.db", "new")
        await trio.sleep(20)
        if plays == "before the write":
            migrate(b)
        await trio.sleep(20)
        await start(a)
        await stays_readable_until(b, lambda: not is_migrated(b))
        await finds(b, *OLD, "new")

    story(tmp_path)


@on(a=READER, b=PLAIN_PLAYER | {"copies": 0, "receive": ["models"]})
async def test_only_holder_makes_a_changed_remainder_again(start, a, b):
    await replace_player(start, b, a, "s.db")
    await finds(a, *OLD, "new")
    migrate(a)
    await stays_readable_until(a, lambda: not is_migrated(a))
    await finds(a, *OLD, "new")


@on(a=READER, b=PLAIN_PLAYER, c=READER)
async def test_changed_file_is_repaired_when_its_other_holder_returns(start, a, b, c):
    await replace_player(start, b, a, "s.db")
    await finds(c, *OLD, "new")
    await c.stop(cleanly=True)
    migrate(a)
    await trio.sleep(150)  # The first download has been given up.
    await a.stop()
    await start(a)
    await start(c)
    await stays_readable_until(a, lambda: not is_migrated(a))


@pytest.mark.parametrize("has_other_holder", [True, False])
def test_appended_lines_are_rescued_once(tmp_path, has_other_holder):
    @on(a=READER, b=PLAIN_PLAYER | {"copies": 0}, c=READER if has_other_holder else {"receive": ["models"]})
    async def story(start, a, b, c):
        await replace_player(start, b, a, "s.jsonl")
        await finds(a, *OLD, "new")
        for number in range(3):
            with old_path(a).open("a") as file:
                file.write(f'{{"id": "mine-{number}"}}\n')
            for _ in range(40):
                await trio.sleep(1)
                assert set(games(a)) >= set(OLD)
        lines = [line for file in a.data.glob("rescued/lines/*") for line in file.read_text().splitlines()]
        assert sorted(json.loads(line)["id"] for line in lines) == ["mine-0", "mine-1", "mine-2"]
        assert len(changed_copies(a)) <= 1

    story(tmp_path)
