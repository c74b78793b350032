"""A player begins a new database under the old name: every trainer finds each game once."""

import shutil
import sqlite3
from contextlib import closing
from random import Random
from unittest.mock import patch

import pytest
import trio

from ringgossip.folders.delivery.destination import Destination
from ringgossip.games.leaving.departures import Departures
from ringgossip.games.leaving.unsent_writes import UnsentWrites
from ringgossip.games.succession.succession import Succession
from tests.helpers.virtual.game_folders import PLAIN_PLAYER, files, games, play
from tests.helpers.virtual.replacing import GAMES, OLD, READER, each_format, finds, lose
from tests.helpers.virtual.scenarios import on, problems

pytestmark = pytest.mark.slow

WITH_KEY = "CREATE TABLE games(game_id TEXT PRIMARY KEY)"
ONE_COPY = {"copies": 1}
TEN_MINUTES = {"retention": [{"kind": "games", "seconds": 600}]}

THREE_FILES = {"retention": [{"kind": "games", "newest": 3}]}


def stored(machine):
    """Return the names of the files of games in a data folder."""
    return sorted(path.name for path in (machine.data / "replicas/games").glob("*/s*"))


def execute(path, script):
    with closing(sqlite3.connect(path)) as database:
        database.executescript(script)


async def rotate(player, days, *, first=0):
    """Delete `s.db` and record three games, once for each day; return these games."""
    played = []
    for day in range(first, first + days):
        (player.work / "games/s.db").unlink(missing_ok=True)
        played += (new := [f"{day}-{number}" for number in range(3)])
        play(player, "s.db", *new)
        await trio.sleep(10)
    return played


@each_format
def test_offloaded_games_stay_with_the_trainer_and_do_not_return_to_the_player(tmp_path, name):
    @on(a=READER, b=PLAIN_PLAYER)
    async def story(start, a, b):
        await b.peer.offload("games", play(b, name, *OLD), copies=1)
        play(b, name, "new")
        await finds(a, *OLD, "new")
        await trio.sleep(120)
        assert stored(b) == []
        assert (await b.peer.drain(30)).complete

    story(tmp_path)


@pytest.mark.parametrize("how", ["deleted", "deleted while off", "emptied", "dropped"])
def test_database_that_begins_anew_hides_no_game(tmp_path, how):
    @on(a=READER, b=PLAIN_PLAYER)
    async def story(start, a, b):
        path = play(b, "s.db", *OLD)
        await finds(a, *OLD)
        if how == "deleted while off":
            await b.stop(cleanly=True)
        if how.startswith("deleted"):
            path.unlink()
        else:
            execute(path, "DELETE FROM games" if how == "emptied" else "DROP TABLE games")
        play(b, "s.db", "new")
        if how == "deleted while off":
            await start(b)
        await finds(a, *OLD, "new")

    story(tmp_path)


@on(a=READER, b=PLAIN_PLAYER)
async def test_games_that_the_user_deletes_stay_away(start, a, b):
    path = play(b, "s.db", *OLD)
    await finds(a, *OLD)
    execute(path, "DELETE FROM games WHERE rowid > 2")
    await finds(a, *OLD[:2])
    assert files(a) == ["b/s.db"]


@pytest.mark.parametrize("is_copy", [False, True])
def test_clean_up_that_renumbers_the_rows_is_no_rotation(tmp_path, is_copy):
    @on(a=READER, b=PLAIN_PLAYER)
    async def story(start, a, b):
        path = play(b, "s.db", *OLD)
        await finds(a, *OLD)
        execute(path, "DELETE FROM games WHERE rowid <= 20; INSERT INTO games VALUES('new')")
        execute(path, f"VACUUM INTO '{b.work}/copy'" if is_copy else "VACUUM")
        if is_copy:
            (b.work / "copy").rename(path)
        await finds(a, *OLD[20:], "new")
        assert files(a) == ["b/s.db"]

    story(tmp_path)


@on(a={"command": "start", "deliver": [GAMES]}, b={"command": "join", "share": [GAMES]})
async def test_successor_that_rotates_while_the_trainer_is_away_doubles_no_game(start, a, b):
    play(b, "s.db", *OLD)
    await finds(a, *OLD)
    await lose(b, keeps_files=True)
    await a.stop(cleanly=True)
    play(b, "s.db", "continued")
    await start(b)
    await trio.sleep(20)
    played = await rotate(b, 2)
    await start(a)
    await finds(a, *OLD, "continued", *played)


@on(a=READER, b=PLAIN_PLAYER)
async def test_overwritten_lines_are_replaced(start, a, b):
    path = play(b, "s.jsonl", *OLD)
    await finds(a, *OLD)
    path.unlink()
    play(b, "s.jsonl", "new")
    await finds(a, "new")


@pytest.mark.parametrize("is_off", [False, True])
def test_database_that_is_renamed_within_the_folder_leaves_its_path_to_the_next(tmp_path, is_off):
    @on(a=READER, b=PLAIN_PLAYER)
    async def story(start, a, b):
        path = play(b, "s.db", *OLD)
        await finds(a, *OLD)
        if is_off:
            await b.stop(cleanly=True)
        path.rename(path.with_name("monday.db"))
        play(b, "s.db", "new")
        if is_off:
            await start(b)
        await finds(a, *OLD, "new")
        assert files(a) == ["b/monday.db", "b/s.db"]

    story(tmp_path)


@on(a=READER, b=PLAIN_PLAYER)
async def test_database_that_is_copied_before_it_begins_anew_is_delivered_and_stored_once(start, a, b):
    path = play(b, "s.db", *OLD)
    await finds(a, *OLD)
    shutil.copy(path, path.with_name("monday.db"))
    await trio.sleep(3)
    path.unlink()
    play(b, "s.db", "new")
    await trio.sleep(60)
    await finds(a, *OLD, "new")
    assert not [name for name in stored(a) if ".earlier-" in name]


@on(a=READER, b=PLAIN_PLAYER)
async def test_database_that_is_filled_again_step_by_step_is_delivered_and_stored_once(start, a, b):
    path = b.work / "games/s.db"
    execute(path, WITH_KEY)
    play(b, "s.db", *OLD)
    for _ in range(2):
        await finds(a, *OLD)
        path.unlink()
        execute(path, WITH_KEY)
        for first in range(0, len(OLD), 10):
            play(b, "s.db", *OLD[::-1][first : first + 10])
            await trio.sleep(15)
    await finds(a, *OLD)
    await trio.sleep(120)
    assert stored(a) == ["s.db"]


@pytest.mark.parametrize("key", ["INTEGER PRIMARY KEY", "TEXT PRIMARY KEY"])
def test_games_with_reused_ids_and_equal_winners_all_count(tmp_path, key):
    @on(a=READER, b=PLAIN_PLAYER)
    async def story(start, a, b):
        path, random = b.work / "games/s.db", Random(1)
        for count in 40, 60:
            with closing(sqlite3.connect(path)) as database, database:
                database.execute(f"CREATE TABLE games(game_id {key}, winner)")
                rows = [(number, random.choice((1, 2))) for number in range(count)]
                database.executemany("INSERT INTO games VALUES(?, ?)", rows)
            await b.peer.offload("games", path, copies=1)
        await trio.sleep(90)
        assert games(a).total() == 100

    story(tmp_path)


@on(a=READER, b=PLAIN_PLAYER)
async def test_offloaded_file_is_not_sent_again_if_its_successor_is_published_before_the_scan(start, a, b):
    scanned = Departures.scanned

    async def after_the_successor(departures, *arguments):
        while not path.exists() or all(found.root == first.root for found in b.peer.artifacts()):
            await trio.sleep(0.001)
        await scanned(departures, *arguments)

    path = play(b, "s.db", "old")
    await finds(a, "old")
    with patch.object(UnsentWrites, "is_published", return_value=False):  # as if it had a last, quick write
        play(b, "s.db", "last")
        await b.peer.offload("games", path, copies=1)
        [first] = b.peer.artifacts()
        with patch.object(Departures, "scanned", after_the_successor):
            play(b, "s.db", "new")
            await trio.sleep(3)
            await b.peer.offload("games", path, copies=1)
    await finds(a, "old", "last", "new")


@on(a=READER, b=PLAIN_PLAYER, c=READER)
async def test_trainers_that_were_away_or_come_later_find_the_games_of_each_day(start, a, b, c):
    await lose(c)
    played = await rotate(b, 1)
    await a.stop(cleanly=True)
    played += await rotate(b, 5, first=1)
    await start(a)
    await a.peer.wait_for_all("games", timeout=120)
    assert sorted(games(a).elements()) == played
    await start(c)
    await c.peer.wait_for_all("games")
    await finds(c, *played)
    assert files(c) == files(a)
    assert stored(b) == []


@on(a=READER, b=PLAIN_PLAYER)
async def test_new_games_do_not_wait_until_the_old_file_is_copied(start, a, b):
    with patch.object(Succession, "_is_our_turn", return_value=False):
        played = await rotate(b, 3)
        await finds(a, *played)
        before = files(a)
    await a.peer.wait_for_all("games")
    await finds(a, *played)
    assert files(a) == before


@on(a=READER, b=PLAIN_PLAYER)
async def test_old_name_of_a_rotated_and_renamed_database_keeps_only_its_earlier_games(start, a, b):
    played = await rotate(b, 2)
    (b.work / "games/s.db").rename(b.work / "games/done.db")
    await finds(a, *played)
    play(b, "s.db", "new")
    await finds(a, *played, "new")


@on(a=READER | PLAIN_PLAYER, b=READER)
async def test_trainer_that_plays_finds_the_games_that_it_has_rotated(start, a, b):
    played = await rotate(a, 3)
    await finds(b, *played)
    await finds(a, *played)


@pytest.mark.parametrize("is_added_later", [False, True])
def test_retention_ends_each_old_file_by_its_own_age(tmp_path, is_added_later):
    @on(a=READER, b=PLAIN_PLAYER | ({} if is_added_later else TEN_MINUTES))
    async def story(start, a, b):
        await rotate(b, 2)
        await trio.sleep(400)
        if is_added_later:
            await b.stop(cleanly=True)
            b.settings |= TEN_MINUTES
            await start(b)
        play(b, "s.db", "late")
        await trio.sleep(400)
        await finds(a, "1-0", "1-1", "1-2", "late")
        assert stored(a) == ["s.db"]

    story(tmp_path)


@pytest.mark.parametrize("is_added_later", [False, True])
def test_retention_leaves_the_newest_files_of_a_name(tmp_path, is_added_later):
    @on(a=READER, b=PLAIN_PLAYER | ({} if is_added_later else THREE_FILES), c=READER)
    async def story(start, a, b, c):
        played = await rotate(b, 6)
        if is_added_later:
            await b.stop(cleanly=True)
            b.settings |= THREE_FILES
            await start(b)
        await trio.sleep(300)
        for trainer in (a, c):
            await finds(trainer, *played[-9:])
            assert len(stored(trainer)) == 5

    story(tmp_path)


@on(a=READER, b=PLAIN_PLAYER | THREE_FILES)
async def test_player_can_drain_after_its_trainer_has_missed_more_files_than_stay(start, a, b):
    await a.stop(cleanly=True)
    played = await rotate(b, 6)
    await start(a)
    await trio.sleep(400)
    await finds(a, *played[-9:])
    assert (await b.peer.drain(30)).complete


@on(a=READER, b=PLAIN_PLAYER | THREE_FILES)
async def test_player_can_drain_after_it_has_offloaded_the_files_that_stay(start, a, b):
    await rotate(b, 2)
    for day in range(4):
        await b.peer.offload("games", b.work / "games/s.db", copies=1, force=True)
        play(b, "s.db", f"offloaded-{day}")
        await trio.sleep(10)
    await trio.sleep(30)
    assert (await b.peer.drain(30)).complete


@on(a=READER, b=PLAIN_PLAYER, c=READER)
async def test_decision_marks_no_files_of_earlier_days(start, a, b, c):
    await rotate(b, 6)
    with patch.object(Destination, "mark", autospec=True, side_effect=Destination.mark) as mark:
        await rotate(b, 1, first=6)
    assert len({call.args[1] for call in mark.call_args_list}) <= 3


@on(a=READER, b=PLAIN_PLAYER | TEN_MINUTES)
async def test_old_file_stays_if_its_lifetime_is_raised(start, a, b):
    played = await rotate(b, 2)
    await b.stop(cleanly=True)
    b.settings["retention"] = [{"kind": "games", "seconds": 86400}]
    await start(b)
    await trio.sleep(750)
    await finds(a, *played)


@pytest.mark.release
@on(
    a=READER | ONE_COPY | {"keep": [GAMES | {"newest": 3}]},
    b=PLAIN_PLAYER | ONE_COPY,
    c=READER | ONE_COPY,
    d=READER | ONE_COPY,
)
async def test_keep_leaves_the_newest_files(start, a, b, c, d):
    played = await rotate(b, 6)
    await trio.sleep(750)  # The player relies on pledges for ten minutes.
    await finds(c, *played)
    await finds(a, *played[-9:])
    assert len(stored(a)) <= 5
    assert "keep_blocked" not in problems(a)
