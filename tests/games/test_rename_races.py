"""A file of games changes while its rename is being verified. Real peers, in virtual time."""

import os
from unittest import mock

import pytest
import trio

from ringgossip.games.leaving.renamed_games import RenamedGames
from tests.helpers.virtual.game_folders import files, play
from tests.helpers.virtual.game_pairs import PAIR
from tests.helpers.virtual.scenarios import on

pytestmark = [pytest.mark.slow, pytest.mark.linux]
SETTLED = 25  # seconds after which no file is new, and no search is open


@on(**PAIR)
async def test_name_stays_if_its_file_returns_during_the_comparison(start, a, b):
    path = play(a, "s.jsonl", "won")
    await trio.sleep(SETTLED)
    verify = RenamedGames._verify

    async def verify_while_file_returns(self, before, after, file):
        verdict = await verify(self, before, after, file)
        if not path.exists():
            os.link(file, path)
            await trio.sleep(SETTLED)
        return verdict

    with mock.patch.object(RenamedGames, "_verify", verify_while_file_returns):
        path.rename(path.with_name("t.jsonl"))
        await trio.sleep(2 * SETTLED)
    assert files(b) == ["a/s.jsonl", "a/t.jsonl"]
