"""A reader that writes to the last copy of a database does not lose its games: real peers in virtual time."""

import sqlite3
from contextlib import closing

import pytest
import trio

from tests.helpers.virtual.quiet import until_quiet
from tests.helpers.virtual.scenarios import on, problems
from tests.helpers.waiting import until_async

pytestmark = pytest.mark.slow

GAMES = {"kind": "games"}


def games_of(machine):
    counts = []
    for path in machine.work.glob("games/**/*.db"):
        with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as database:
            counts += database.execute("SELECT count(*) FROM games").fetchone()
    return counts


@on(player={"share": [GAMES]}, first={"deliver": [GAMES]}, second={"deliver": [GAMES]})
async def test_later_trainer_gets_the_games_once(start, player, first, second):
    await second.stop(cleanly=True)
    with closing(sqlite3.connect(player.work / "games/selfplay.db")) as database:
        database.executescript(
            "CREATE TABLE games (game_id); INSERT INTO games VALUES (1), (2), (randomblob(900000))"
        )
    await until_async(lambda: games_of(first) == [3])
    assert (await player.peer.drain()).complete
    await player.stop(cleanly=True)
    with closing(sqlite3.connect(first.work / "games/player/selfplay.db")) as database:
        database.execute("CREATE INDEX by_id ON games (game_id)")
    await trio.sleep(120)
    await start(second)
    await until_async(lambda: games_of(second) == [3])
    await until_quiet()
    assert (second.work / "games/first/player/selfplay.db").exists()
    assert games_of(first) == [3] and "artifacts_lost" not in problems(second)

    await start(player)
    await until_async(lambda: not (second.work / "games/first/player/selfplay.db").exists())
    await trio.sleep(120)
    assert games_of(first) == games_of(second) == [3]
