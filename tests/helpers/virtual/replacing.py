"""Replace a machine under its name, and check which games a reader's programs find."""

import shutil
import sqlite3
from collections import Counter

import pytest
import trio

from tests.helpers.virtual.game_folders import files, games, play

GAMES = {"kind": "games"}
READER = {"role": "training", "deliver": [GAMES]}
OLD = [f"old-{number}" for number in range(30)]
each_format = pytest.mark.parametrize("name", ["s.db", pytest.param("s.jsonl", marks=pytest.mark.release)])


async def finds(machine, *expected):
    """Wait until a machine's programs find these games once each, and see that it stays so."""

    def is_right():
        try:
            return games(machine) == Counter(expected)
        except OSError, sqlite3.Error:
            return False  # A link is about to be changed.

    with trio.move_on_after(40):
        while not is_right():
            await trio.sleep(0.5)
    await trio.sleep(6)
    assert games(machine) == Counter(expected), files(machine)


async def lose(machine, *, keeps_files=False):
    await machine.stop()
    shutil.rmtree(machine.data)
    if not keeps_files:
        shutil.rmtree(machine.work)


async def replace_player(start, player, reader, name):
    play(player, name, *OLD)
    await finds(reader, *OLD)
    await lose(player)
    play(player, name, "new")
    await start(player)
