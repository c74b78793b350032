"""A machine loses its data folder, or is replaced or restored: every trainer finds each game once."""

import shutil
import sqlite3
import zipfile
from contextlib import closing
from random import Random
from unittest.mock import patch

import pytest
import trio

from ringgossip.content.record import ArtifactKey
from ringgossip.errors import TimedOut
from ringgossip.games.shared_games import SharedGames
from ringgossip.games.succession import deciding
from ringgossip.games.succession.deciding import Decider
from ringgossip.games.succession.succession import Succession
from ringgossip.protocol.download.lifecycle import Lifecycle
from ringgossip.protocol.replicas.redundancy import backup_copies
from tests.helpers.old_formats import as_format_2
from tests.helpers.virtual.game_folders import PLAIN_PLAYER, TRAINER, files, games, games_in, play, rsync
from tests.helpers.virtual.replacing import GAMES, OLD, READER, each_format, finds, lose, replace_player
from tests.helpers.virtual.scenarios import on, problems, tree
from tests.helpers.waiting import until_async

pytestmark = pytest.mark.slow

ONE_COPY = {"copies": 1}
FIRST = {"command": "start", "deliver": [GAMES]}
NPY = b"\x93NUMPY\x01\x00\x38\x00{'descr': '|u1', 'fortran_order': False, 'shape': (1,)}\n"
JOINED = {"command": "join", "share": [GAMES]}


def delete_games(path, *deleted):
    if path.suffix == ".jsonl":
        lines = path.read_text().splitlines(keepends=True)
        path.write_text("".join(line for line in lines if line.split('"')[3] not in deleted))
    else:
        with closing(sqlite3.connect(path)) as database, database:
            database.executemany("DELETE FROM games WHERE game_id = ?", [(game,) for game in deleted])


async def paths_keep_their_games(machine, *expected):
    """Read as a loader does, until it has found these games. None may turn up at a second path."""
    first_paths = {}
    with trio.fail_after(60):
        while sorted(first_paths) != sorted(expected):
            for path in files(machine):
                for game in games_in(machine.work / "games" / path):
                    assert first_paths.setdefault(game, path) == path
            await trio.sleep(0.01)
    await finds(machine, *expected)
    assert all(game in games_in(machine.work / "games" / path) for game, path in first_paths.items())


def back_up(machine):
    for folder in (machine.data, machine.work):
        shutil.copytree(folder, f"{folder}.snapshot", symlinks=True)


async def restore(machine):
    await lose(machine)
    for folder in (machine.data, machine.work):
        shutil.copytree(f"{folder}.snapshot", folder, symlinks=True)


def record_winners(machine, name, winners):
    """Add games that differ in nothing but their winners and, in a database, their running numbers."""
    if name.endswith(".jsonl"):
        play(machine, name, *winners)
        return
    (machine.work / "games").mkdir(parents=True, exist_ok=True)
    with closing(sqlite3.connect(machine.work / "games" / name)) as database, database:
        database.execute("CREATE TABLE IF NOT EXISTS games(game_id INTEGER PRIMARY KEY, game_status, winner)")
        database.executemany("INSERT INTO games VALUES(NULL, 'completed', ?)", zip(winners))


async def finds_so_many(machine, count):
    await trio.sleep(45)
    assert games(machine).total() == count, files(machine)


def remainders(machine):
    return [artifact for artifact in machine.peer.artifacts("games") if ".earlier-" in artifact.name]


# --- a file that begins anew ----------------------------------------------------------------------


@each_format
@pytest.mark.parametrize(
    "rule", [{}, {"link": False, "by_node": False, "dedupe": True}], ids=["link", "copy"]
)
def test_reader_keeps_the_games_of_each_replaced_machine_until_they_are_ended(tmp_path, name, rule):
    @on(a=READER | {"deliver": [GAMES | rule]}, b=PLAIN_PLAYER)
    async def story(start, a, b):
        await replace_player(start, b, a, name)
        await paths_keep_their_games(a, *OLD, "new")
        assert games_in(a.work / "games" / ("" if rule else "b") / name) == OLD
        await lose(b)
        await a.stop()
        play(b, name, "newer")
        await start(a)
        await start(b)
        await paths_keep_their_games(a, *OLD, "new", "newer")
        assert all(path.endswith(f"/{name}") or path == name for path in files(a))
        await b.peer.withdraw(f"games/b/{name}", up_to=1)
        await finds(a, "new", "newer")

    story(tmp_path)


@on(a=READER, b=PLAIN_PLAYER)
async def test_old_path_shows_the_old_games_while_the_decision_takes_long(start, a, b):
    with patch.object(Succession, "_is_our_turn", return_value=False):
        await replace_player(start, b, a, "s.db")
        await trio.sleep(120)
        await finds(a, *OLD)
        with pytest.raises(TimedOut):
            await a.peer.wait_for_all("games", timeout=5)
    await a.peer.wait_for_all("games", timeout=30)
    assert set(games(a)) == {*OLD, "new"}


@on(a=READER | ONE_COPY, b=PLAIN_PLAYER | ONE_COPY, c=READER | ONE_COPY)
async def test_reader_that_joins_after_a_replacement_gets_the_same_files(start, a, b, c):
    await lose(c)
    await replace_player(start, b, a, "s.db")
    await finds(a, *OLD, "new")
    await start(c)
    await c.peer.wait_for_all("games")
    assert files(c) == files(a)
    await finds(c, *OLD, "new")


@on(a=READER | ONE_COPY, b=PLAIN_PLAYER | ONE_COPY, c=READER | ONE_COPY)
async def test_holder_of_a_later_version_decides_again(start, a, b, c):
    play(b, "s.db", *OLD)
    await finds(c, *OLD)
    await c.stop(cleanly=True)
    play(b, "s.db", "last")
    await finds(a, *OLD, "last")
    await a.stop(cleanly=True)
    await lose(b)
    play(b, "s.db", "new")
    await start(c)
    await start(b)
    await finds(c, *OLD, "new")
    await start(a)
    await finds(c, *OLD, "last", "new")
    await finds(a, *OLD, "last", "new")
    assert [remainder.origin for remainder in remainders(c)] == ["a"]


@on(a=READER, b=PLAIN_PLAYER, c=READER)
async def test_two_holders_that_decide_at_once_leave_one_remainder(start, a, b, c):
    with patch.object(Succession, "_other_deciders", return_value=[]):
        await replace_player(start, b, a, "s.jsonl")
        await finds(a, *OLD, "new")
        await finds(c, *OLD, "new")
    assert len(remainders(a)) == 1 and files(a) == files(c)


@on(a=READER, b=PLAIN_PLAYER | {"copies": 0})
async def test_new_games_arrive_with_a_warning_if_no_node_can_decide(start, a, b):
    with patch.object(Decider, "_compare", side_effect=OSError(28, "No space left on device")):
        await replace_player(start, b, a, "s.db")
        await paths_keep_their_games(a, *OLD, "new")
        assert "games_continued" in problems(a)
        before = files(a)
    await until_async(lambda: remainders(a))
    await finds(a, *OLD, "new")
    assert files(a) == before and "games_continued" not in problems(a)


@on(a=READER | {"deliver": [GAMES | {"match": "s.db"}], "want": []}, b=PLAIN_PLAYER, c=READER)
async def test_rule_for_an_exact_name_matches_its_remainder(start, a, b, c):
    await lose(a)
    await replace_player(start, b, c, "s.db")
    await finds(c, *OLD, "new")
    await start(a)
    await finds(a, *OLD, "new")


@on(a=READER | {"deliver": [GAMES | {"once": True}]}, b=PLAIN_PLAYER)
async def test_inbox_gets_no_file_again_that_was_taken(start, a, b):
    play(b, "s.jsonl", *OLD)
    await finds(a, *OLD)
    (a.work / "games/b/s.jsonl").unlink()
    await lose(b)
    play(b, "s.jsonl", "new")
    await start(b)
    await finds(a, "new")


# --- a file that continues ------------------------------------------------------------------------


@each_format
@pytest.mark.parametrize(
    "change", ["grown", "cleaned up", pytest.param("renamed", marks=pytest.mark.release)]
)
@pytest.mark.parametrize(
    ("reader", "player"), [(READER, PLAIN_PLAYER), (FIRST, JOINED)], ids=["name", "token"]
)
def test_lost_data_folder_doubles_no_game(tmp_path, name, change, reader, player):
    @on(a=reader, b=player)
    async def story(start, a, b):
        path = play(b, name, *OLD)
        await finds(a, *OLD)
        before = files(a)
        await lose(b, keeps_files=True)
        new = [f"new-{number}" for number in range(20)]
        if change == "cleaned up":
            delete_games(path, *OLD[:20])
        play(b, name, *new)
        if change == "renamed":
            path.rename(path.with_stem("done"))
            play(b, name, "last")
            new.append("last")
        await start(b)
        if change == "grown":
            await paths_keep_their_games(a, *OLD, *new)
            await lose(b, keeps_files=True)
            await start(b)
            await trio.sleep(20)
            new.append("last")
            play(b, name, "last")
            await paths_keep_their_games(a, *OLD, *new)
            assert files(a) == before and not remainders(a)
        await finds(a, *OLD, *new)

    story(tmp_path)


@pytest.mark.parametrize(
    ("reader", "player", "keeps_files"),
    [(READER, PLAIN_PLAYER, False), (READER, PLAIN_PLAYER, True), (FIRST, JOINED, True)],
    ids=["replaced", "name", "token"],
)
def test_last_copy_that_an_exporter_has_migrated_counts_once(tmp_path, reader, player, keeps_files):
    @on(a=reader, b=player)
    async def story(start, a, b):
        play(b, "s.db", *OLD)
        await finds(a, *OLD)
        await lose(b, keeps_files=keeps_files)
        with closing(sqlite3.connect(a.work / "games" / files(a)[0], isolation_level=None)) as database:
            database.execute("ALTER TABLE games ADD COLUMN excluded_from_training")
        await until_async(lambda: "replica_written" in problems(a))
        play(b, "s.db", "new")
        await start(b)
        await paths_keep_their_games(a, *OLD, "new")

    story(tmp_path)


@pytest.mark.parametrize(
    ("reader", "player"), [(READER, PLAIN_PLAYER), (FIRST, JOINED)], ids=["name", "token"]
)
def test_file_that_continues_is_not_sent_again(tmp_path, reader, player):
    @on(a=reader, b=player)
    async def story(start, a, b):
        def received():
            return a.peer.status()["counters"]["chunk_bytes_received"]

        old = [Random(number).randbytes(50_000).hex() for number in range(80)]
        play(b, "s.db", *old)
        await finds(a, *old)
        before = received()
        await lose(b, keeps_files=True)
        play(b, "s.db", "new")
        await start(b)
        await finds(a, *old, "new")
        assert received() - before < before / 4

    story(tmp_path)


@on(a=FIRST, b=JOINED)
async def test_heir_that_is_updated_in_place_before_it_is_compared_stays_held_back(start, a, b):
    store, query = a.peer._engine.store, a.peer._engine.core.query
    path_of, read_verified = store.path_of, deciding.read_verified

    async def read_after_an_update(engine, records, read):
        if engine.store is store and records[-1].sequence == 1:
            play(b, "s.db", "newer")
            await until_async(lambda: query.visible(records[-1].key).sequence > 1)
        return await read_verified(engine, records, read)

    def path_of_newest(record):
        return path_of(record) if query.visible(record.key) == record else None

    play(b, "s.db", *OLD)
    await finds(a, *OLD)
    await lose(b, keeps_files=True)
    play(b, "s.db", "new")
    with (
        patch.object(store, "path_of", path_of_newest),
        patch.object(deciding, "read_verified", read_after_an_update),
    ):
        await start(b)
        await paths_keep_their_games(a, *OLD, "new", "newer")


@on(a=FIRST, b=JOINED)
async def test_last_version_that_nobody_fetched_is_not_missed_once_its_file_continues(start, a, b):
    play(b, "s.db", *OLD)
    await finds(a, *OLD)
    with patch.object(Lifecycle, "start", return_value=[]):  # No download begins.
        play(b, "s.db", "announced")
        await until_async(lambda: next(a.peer._engine.core.query.listed("games")).sequence == 2)
        await lose(b, keeps_files=True)
    play(b, "s.db", "new")
    await start(b)
    await finds(a, *OLD, "announced", "new")
    await trio.sleep(30)
    await a.peer.wait_for_all("games", timeout=10)
    assert "artifacts_lost" not in problems(a)


@pytest.mark.parametrize("is_off_for", [0, 60])
def test_token_trainer_that_keeps_its_files_finds_their_games_once(tmp_path, is_off_for):
    @on(a=FIRST, b=JOINED | {"deliver": [GAMES]})
    async def story(start, a, b):
        play(b, "s.db", *OLD)
        await finds(a, *OLD)
        for _ in range(2):
            await lose(b, keeps_files=True)
            await trio.sleep(is_off_for)
            await start(b)
            await trio.sleep(30)
            await b.peer.wait_for_all("games", timeout=10)
            assert files(b) == ["s.db"]

    story(tmp_path)


@on(a=FIRST, b=JOINED | {"deliver": [GAMES]})
async def test_token_trainer_gets_no_earlier_file_of_its_own_before_it_has_published_the_heir(start, a, b):
    publish = SharedGames.publish

    async def publish_slowly(*arguments, **keys):
        await trio.sleep(8)
        return await publish(*arguments, **keys)

    play(b, "s.db", *OLD)
    await finds(a, *OLD)
    await lose(b, keeps_files=True)
    play(b, "s.db", "new")
    with patch.object(SharedGames, "publish", publish_slowly):
        await start(b)
        for _ in range(80):
            await trio.sleep(0.5)
            assert files(b) == ["s.db"]
    await finds(a, *OLD, "new")


@pytest.mark.parametrize("keeps_files", [True, pytest.param(False, marks=pytest.mark.release)])
def test_new_token_node_backs_up_a_large_earlier_file_only_if_it_does_not_continue_it(tmp_path, keeps_files):
    @on(a=FIRST, b=JOINED)
    async def story(start, a, b):
        play(b, "s.db", *OLD)
        await finds(a, *OLD)
        await lose(b, keeps_files=keeps_files)
        play(b, "s.db", "new")
        # Its 8 KB then take as long as 1 GB.
        with patch.multiple(backup_copies, _WORTH_WAITING=0, _PUBLISHING_RATE=500, _DECIDING_RATE=100):
            await start(b)
            await trio.sleep(200)
        assert bool(list(b.data.glob("replicas/games/*/s.db"))) != keeps_files
        if keeps_files:
            query = a.peer._engine.core.query
            assert not query.under_replicated(trio.current_time())

    story(tmp_path)


@on(a=READER, b=PLAIN_PLAYER, c=PLAIN_PLAYER)
async def test_changed_copy_on_an_older_member_is_no_heir_of_a_stopped_players_file(start, a, b, c):
    await trio.sleep(15)
    play(b, "s.db", *OLD)
    await finds(a, *OLD)
    await b.stop(cleanly=True)
    await trio.sleep(10)
    play(c, "s.db", *OLD[:20], "changed")
    await trio.sleep(40)
    assert files(a) == ["b/s.db", "c/s.db"] and not remainders(a)


@on(a=FIRST, b=JOINED)
async def test_new_token_node_with_other_games_keeps_its_own_folder(start, a, b):
    await replace_player(start, b, a, "s.db")
    await paths_keep_their_games(a, *OLD, "new")
    assert not remainders(a) and not any("+" in path for path in files(a))


@each_format
def test_remainder_goes_when_its_games_come_back_on_a_late_volume(tmp_path, name):
    @on(a=READER, b=PLAIN_PLAYER)
    async def story(start, a, b):
        await replace_player(start, b, a, name)
        await finds(a, *OLD, "new")
        play(b, f"restored/{name}", *OLD[:10])
        await until_async(lambda: f"b/restored/{name}" in files(a))
        await finds(a, *OLD, "new")

    story(tmp_path)


@on(
    a={"command": "start", "deliver": [{"kind": "npz"}]},
    b={"command": "join", "share": [{"kind": "npz"}]},
    c={"command": "join", "share": [{"kind": "npz"}]},
)
async def test_file_of_another_kind_that_is_published_again_is_delivered_once(start, a, b, c):
    for worker in (c, b):
        (worker.work / "npz").mkdir(exist_ok=True)
        with zipfile.ZipFile(worker.work / "npz/shard.npz", "w") as archive:
            archive.writestr("name.npy", NPY + worker.name.encode())
        await trio.sleep(20)
    before = tree(a)
    await lose(b, keeps_files=True)
    await start(b)
    await trio.sleep(40)
    assert len(before) == 2 and tree(a) == before


# --- a restored snapshot --------------------------------------------------------------------------


@each_format
@pytest.mark.parametrize("plays_after", [0, 10], ids=["unaware", "after hearing of its later version"])
def test_games_that_a_restored_player_has_lost_get_a_file_of_their_own(tmp_path, name, plays_after):
    @on(a=READER, b=PLAIN_PLAYER)
    async def story(start, a, b):
        play(b, name, *OLD)
        await finds(a, *OLD)
        await b.stop(cleanly=True)
        back_up(b)
        await start(b)
        play(b, name, "later", "last")
        await finds(a, *OLD, "later", "last")
        await restore(b)
        await start(b)
        await trio.sleep(plays_after)
        play(b, name, "new")
        await finds(a, *OLD, "later", "last", "new")
        assert games_in(a.work / "games/b" / name) == [*OLD, "new"]

    story(tmp_path)


@each_format
def test_restored_player_whose_rows_repeat_doubles_only_those_in_doubt(tmp_path, name):
    @on(a=READER, b=PLAIN_PLAYER)
    async def story(start, a, b):
        record_winners(b, name, Random(0).choices("12", k=300))
        await finds_so_many(a, 300)
        await b.stop(cleanly=True)
        back_up(b)
        await start(b)
        record_winners(b, name, "112")
        await finds_so_many(a, 303)
        await restore(b)
        record_winners(b, name, "122")  # The first is another game with an equal row.
        await start(b)
        await finds_so_many(a, 306 + 15)

    story(tmp_path)


@each_format
def test_later_player_that_repeats_the_same_row_hides_no_game(tmp_path, name):
    @on(a=FIRST, b=JOINED, c=JOINED)
    async def story(start, a, b, c):
        record_winners(b, name, "1" * 300)
        await finds_so_many(a, 300)
        await b.stop(cleanly=True)
        record_winners(c, name, "1" * 400)
        await finds_so_many(a, 700)

    story(tmp_path)


@each_format
@pytest.mark.parametrize("plays_after", [0, 10], ids=["unaware", "after hearing of its later version"])
def test_player_that_goes_back_to_before_a_rotation_doubles_no_game(tmp_path, name, plays_after):
    @on(a=READER, b=PLAIN_PLAYER)
    async def story(start, a, b):
        path = play(b, name, *OLD)
        await finds(a, *OLD)
        await b.stop(cleanly=True)
        back_up(b)
        await start(b)
        play(b, name, "later")
        await finds(a, *OLD, "later")
        path.rename(path.with_stem("done"))
        await until_async(lambda: files(a) == [f"b/done{path.suffix}"])
        play(b, name, "next")
        await finds(a, *OLD, "later", "next")
        await restore(b)
        await start(b)
        await trio.sleep(plays_after)
        play(b, name, "new")
        await finds(a, *OLD, "later", "next", "new")

    story(tmp_path)


@each_format
@pytest.mark.parametrize("keeps_data_folder", [True, False])
def test_restored_games_folder_counts_as_truncated_unless_the_data_folder_goes_too(
    tmp_path, name, keeps_data_folder
):
    @on(a=FIRST, b=JOINED)
    async def story(start, a, b):
        path = play(b, name, *OLD)
        snapshot = path.read_bytes()
        play(b, name, "later", "last")
        await finds(a, *OLD, "later", "last")
        await b.stop(cleanly=True)
        path.write_bytes(snapshot)
        play(b, name, "new", "newer")
        if not keeps_data_folder:
            shutil.rmtree(b.data)
        await start(b)
        await finds(a, *OLD, "new", "newer", *([] if keeps_data_folder else ["later", "last"]))

    story(tmp_path)


@pytest.mark.parametrize("unaware", [1, 2, 3], ids=["below", "tied with", "past"])
def test_player_that_is_restored_twice_from_one_snapshot_doubles_no_game(tmp_path, unaware):
    """It publishes some versions before it hears of those from after the first restore."""

    @on(a=READER, b=PLAIN_PLAYER)
    async def story(start, a, b):
        play(b, "s.jsonl", *OLD)
        await finds(a, *OLD)
        await b.stop(cleanly=True)
        back_up(b)
        await start(b)
        play(b, "s.jsonl", "first")
        await finds(a, *OLD, "first")
        await restore(b)
        await start(b)
        await trio.sleep(10)
        play(b, "s.jsonl", "second")
        await finds(a, *OLD, "first", "second")
        await a.stop(cleanly=True)
        await restore(b)
        await start(b)
        new = [f"new-{number}" for number in range(unaware)]
        for game in new:
            play(b, "s.jsonl", game)
            await b.peer.publish("games", b.work / "games/s.jsonl", copies=0)
        await start(a)
        await finds(a, *OLD, "first", "second", *new)
        assert games_in(a.work / "games/b/s.jsonl") == [*OLD, *new]

    story(tmp_path)


@each_format
def test_token_player_that_goes_back_to_before_its_lost_data_folder_doubles_no_game(tmp_path, name):
    @on(a=FIRST, b=JOINED)
    async def story(start, a, b):
        play(b, name, *OLD)
        await finds(a, *OLD)
        [path] = files(a)
        await b.stop(cleanly=True)
        back_up(b)
        await lose(b, keeps_files=True)
        play(b, name, "second")
        await start(b)
        await finds(a, *OLD, "second")
        await restore(b)
        play(b, name, "third")
        await start(b)
        for _ in range(120):
            await trio.sleep(0.25)
            assert games(a)[OLD[0]] == 1
        await finds(a, *OLD, "second", "third")
        await lose(b, keeps_files=True)
        play(b, name, "fourth")
        await start(b)
        await finds(a, *OLD, "second", "third", "fourth")
        assert games_in(a.work / "games" / path) == [*OLD, "third", "fourth"]

    story(tmp_path)


@each_format
def test_restored_trainer_gets_the_lost_games_of_a_file_that_it_no_longer_writes(tmp_path, name):
    @on(a=READER, b=JOB_TRAINER)
    async def story(start, a, b):
        play(b, f"job/{name}", *OLD)
        await finds(a, *OLD)
        await b.stop(cleanly=True)
        back_up(b)
        await start(b)
        play(b, f"job/{name}", "later")
        await finds(a, *OLD, "later")
        await a.stop(cleanly=True)
        await restore(b)
        await start(b)
        await trio.sleep(10)  # Its first scan finds nothing new.
        await start(a)
        await finds(b, *OLD, "later")
        await finds(a, *OLD, "later")

    story(tmp_path)


# --- a move to another machine --------------------------------------------------------------------


@each_format
def test_move_from_a_drained_player_whose_peer_stays_up_doubles_no_game(tmp_path, name):
    @on(a=FIRST, b=JOINED, c=JOINED)
    async def story(start, a, b, c):
        path = play(b, name, *OLD)
        await finds(a, *OLD)
        await b.peer.drain()
        rsync(path, c)
        play(c, name, "new")
        await finds(a, *OLD, "new")

    story(tmp_path)


@each_format
@pytest.mark.parametrize("plays_while_drained", [False, True])
def test_move_doubles_no_game_once_the_old_player_has_left(tmp_path, name, plays_while_drained):
    @on(a=FIRST, b=JOINED, c=JOINED)
    async def story(start, a, b, c):
        old = [Random(number).randbytes(16).hex() for number in range(10)]
        path = play(b, name, *old)
        await finds(a, *old)
        rsync(path, c)
        play(c, name, "new")
        await trio.sleep(20)
        play(b, name, "late")
        await b.peer.drain()
        if plays_while_drained:
            await finds(a, *old, "new", "late")
            old.append("last")
            play(b, name, "last")
            await b.peer.drain()
        await b.stop(cleanly=True)
        await finds(a, *old, "new", "late")

    story(tmp_path)


@each_format
def test_players_that_ran_side_by_side_keep_games_that_are_equal_by_chance(tmp_path, name):
    @on(a=FIRST, b=JOINED, c=JOINED)
    async def story(start, a, b, c):
        play(b, name, "game-1")
        await trio.sleep(10)
        play(c, name, "game-1", "game-2", "game-3")
        await trio.sleep(20)
        play(b, name, "game-2")
        await b.peer.drain()
        await b.stop(cleanly=True)
        await trio.sleep(60)
        await finds(a, "game-1", "game-2", "game-1", "game-2", "game-3")

    story(tmp_path)


# --- a replacement's own name ---------------------------------------------------------------------


@pytest.mark.parametrize("name", ["job/s.db", "job/s.jsonl"])
@pytest.mark.parametrize("plays_at_once", [False, True])
def test_replacement_receives_the_games_of_its_name_beside_its_own(tmp_path, name, plays_at_once):
    @on(a=TRAINER, b=TRAINER)
    async def story(start, a, b):
        play(b, name, *OLD)
        await finds(a, *OLD)
        await lose(b)
        if plays_at_once:
            play(b, name, "new")
        await start(b)
        if not plays_at_once:
            await finds(b, *OLD)
            play(b, name, "new")
        await finds(b, *OLD, "new")
        await finds(a, *OLD, "new")
        await lose(b)
        await start(b)
        await finds(b, *OLD, "new")

    story(tmp_path)


@pytest.mark.parametrize("mounted_as", ["s.db", "moved/s.db"])
def test_late_mount_removes_the_delivery_of_our_own_name(tmp_path, mounted_as):
    @on(a=TRAINER, b=TRAINER)
    async def story(start, a, b):
        volume = shutil.copy(play(b, "s.db", *OLD), tmp_path / "volume.db")
        await finds(a, *OLD)
        await lose(b)
        await start(b)
        await finds(b, *OLD)
        (b.work / "games/moved").mkdir()
        volume.rename(b.work / "games" / mounted_as)
        await finds(b, *OLD)
        assert files(b) == [mounted_as]

    story(tmp_path)


@on(a=TRAINER, b=TRAINER)
async def test_trainer_that_keeps_its_files_gets_none_of_them_delivered(start, a, b):
    play(b, "s.db", *OLD)
    await finds(a, *OLD)
    await lose(b, keeps_files=True)
    play(b, "s.db", "new")
    await start(b)
    for _ in range(60):
        await trio.sleep(0.5)
        assert files(b) == ["s.db"]


@on(a=TRAINER, b=TRAINER | {"share": [GAMES | {"match": "job/*"}]})
async def test_replacement_receives_neither_offloaded_games_nor_those_that_it_does_not_share(start, a, b):
    play(b, "job/kept.db", "kept")
    await b.peer.publish("games", play(b, "by-hand.db", "by hand"))
    await b.peer.offload("games", play(b, "job/large.db", "offloaded"), name="job/large.db", copies=1)
    await finds(a, "kept", "by hand", "offloaded")
    await lose(b)
    await start(b)
    await finds(b, "kept")


@each_format
def test_replacement_receives_what_is_left_of_a_file_whose_last_version_is_lost(tmp_path, name):
    @on(a=TRAINER, b=TRAINER)
    async def story(start, a, b):
        play(b, name, *OLD)
        await finds(a, *OLD)
        with patch.object(Lifecycle, "start", return_value=[]):  # No download begins.
            play(b, name, "announced")
            query = a.peer._engine.core.query
            await until_async(lambda: query.record(ArtifactKey("games", "b", name)).sequence == 2)
            await lose(b)
        await start(b)
        await finds(b, *OLD)

    story(tmp_path)


# It shares only its jobs, so no record describes another file in its folder.
JOB_TRAINER = READER | {"share": [GAMES | {"match": "job/*"}]}


@each_format
def test_replacement_gets_no_file_that_was_merged_from_games_which_it_has(tmp_path, name):
    @on(a=PLAIN_PLAYER, b=JOB_TRAINER)
    async def story(start, a, b):
        play(a, name, *OLD)
        play(b, f"job/all-{name}", *OLD, "evaluation")
        play(b, f"job/own-{name}", "own")
        await until_async(lambda: len(list(a.data.glob("replicas/games/b/job/*"))) == 2)
        await lose(b)
        await start(b)
        await b.peer.wait_for_all("games")
        await finds(b, *OLD, "own")

    story(tmp_path)


@on(a=READER, b=JOB_TRAINER)
async def test_trainer_that_was_replaced_before_the_upgrade_gets_no_games_of_its_name(start, a, b):
    play(b, "job/s.db", *OLD)
    await finds(a, *OLD)
    await lose(b)
    await start(b)
    await finds(b, *OLD)
    await b.stop(cleanly=True)
    # Leave what 0.10.0 would have: replicas, but no second path.
    with closing(sqlite3.connect(b.data / "index.db")) as index, index:
        index.execute("DELETE FROM meta WHERE key = 'created_by'")
        as_format_2(index)
    shutil.rmtree(b.work / "games")
    shutil.rmtree(b.data / "delivered")
    play(b, "all.db", "first", *OLD, "z-last")
    await start(b)
    await trio.sleep(20)
    assert files(b) == ["all.db"]


# --- keep: ----------------------------------------------------------------------------------------


@on(a=TRAINER | ONE_COPY, b=TRAINER | ONE_COPY | {"keep": [{"kind": "games", "newest": 1}]})
async def test_keep_limits_the_games_of_an_earlier_machine_of_our_name(start, a, b):
    for job in range(3):
        play(b, f"job-{job}.db", job)
        await trio.sleep(5)
    await finds(a, "0", "1", "2")
    await lose(b)
    await start(b)
    await trio.sleep(100)
    await finds(b, "2")
    await finds(a, "0", "1", "2")


@on(
    a=READER | ONE_COPY | {"keep": [{"kind": "games", "newest": 1}]},
    b=PLAIN_PLAYER | ONE_COPY,
    c=READER | ONE_COPY,
)
async def test_status_names_the_growing_files_that_exceed_keep_until_they_go(start, a, b, c):
    for name in ("first.jsonl", "second.jsonl"):
        for game in range(2):
            play(b, name, f"{name}-{game}")
            await until_async(lambda: f"{name}-{game}" in games(a))  # noqa: B023
    assert "games/b/first.jsonl" in problems(a)["growing_files_kept"]
    await trio.sleep(800)
    assert files(a) == ["b/second.jsonl"] and "growing_files_kept" not in problems(a)


@on(player=PLAIN_PLAYER, trainer=READER)
async def test_file_keeps_its_path_beside_an_equal_one_of_the_same_data_folder(start, player, trainer):
    await trio.sleep(15)
    for name in ("first.jsonl", "again.jsonl"):
        (player.work / "games" / name).write_text('{"game_id": "a"}\n{"game_id": "b"}\n')
        await trio.sleep(30)
    await player.stop()
    await trio.sleep(120)
    assert files(trainer) == ["player/again.jsonl", "player/first.jsonl"]
