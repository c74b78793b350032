"""A machine is replaced under its name: its games stay where programs look for them, each once."""

import shutil
import sqlite3
from contextlib import closing
from unittest.mock import patch

import pytest
import trio

from ringgossip.content.record import ArtifactKey
from ringgossip.protocol.download.lifecycle import Lifecycle
from ringgossip.protocol.replicas.deleted_games.redundant_predecessors import INTERVAL
from tests.helpers.old_formats import as_format_2
from tests.helpers.virtual.game_folders import PLAIN_PLAYER, TRAINER, files, games, play
from tests.helpers.virtual.replacing import GAMES, OLD, READER, each_format, finds, lose, replace_player
from tests.helpers.virtual.scenarios import on, problems
from tests.helpers.waiting import until_async

pytestmark = pytest.mark.slow


def delete_games(path, *deleted):
    if path.suffix == ".jsonl":
        lines = path.read_text().splitlines(keepends=True)
        path.write_text("".join(line for line in lines if line.split('"')[3] not in deleted))
    else:
        with closing(sqlite3.connect(path)) as database, database:
            database.executemany("DELETE FROM games WHERE game_id = ?", [(game,) for game in deleted])


@each_format
@pytest.mark.parametrize(
    "rule", [{}, {"link": False, "by_node": False, "dedupe": True}], ids=["link", "copy"]
)
def test_reader_keeps_the_games_of_each_replaced_machine_until_they_are_ended(tmp_path, name, rule):
    @on(a=READER | {"deliver": [GAMES | rule]}, b=PLAIN_PLAYER)
    async def story(start, a, b):
        await replace_player(start, b, a, name)
        await finds(a, *OLD, "new")
        await lose(b)
        await a.stop()
        play(b, name, "newer")
        await start(a)
        await start(b)
        await finds(a, *OLD, "new", "newer")
        assert "games_hidden" not in problems(a)
        await b.peer.withdraw(f"games/b/{name}", up_to=1)
        await finds(a, "new", "newer")

    story(tmp_path)


@each_format
@pytest.mark.parametrize("change", ["grown", "cleaned up", "renamed"])
def test_lost_data_folder_doubles_no_game(tmp_path, name, change):
    @on(a=READER, b=PLAIN_PLAYER)
    async def story(start, a, b):
        path = play(b, name, *OLD)
        await finds(a, *OLD)
        await lose(b, keeps_files=True)
        deleted = OLD[:20] if change == "cleaned up" else []
        new = [f"new-{number}" for number in range(20)]
        delete_games(path, *deleted)
        play(b, name, *new)
        if change == "renamed":
            path.rename(path.with_stem("done"))
            play(b, name, "last")
            new.append("last")
        await start(b)
        await finds(a, *OLD[len(deleted) :], *new)
        await trio.sleep(2 * INTERVAL)
        if deleted:
            assert f"games/b/{name}@1" in problems(a)["games_hidden"]

    story(tmp_path)


@each_format
def test_second_path_goes_when_its_file_comes_back_under_another_name(tmp_path, name):
    @on(a=READER, b=PLAIN_PLAYER)
    async def story(start, a, b):
        await replace_player(start, b, a, name)
        await finds(a, *OLD, "new")
        play(b, f"restored/{name}", *OLD[:10])
        await finds(a, *OLD[:10], "new")

    story(tmp_path)


@on(a=READER, b=PLAIN_PLAYER)
async def test_file_that_its_user_recreates_is_replaced(start, a, b):
    path = play(b, "s.jsonl", *OLD)
    await finds(a, *OLD)
    path.unlink()
    play(b, "s.jsonl", "new")
    await finds(a, "new")
    await trio.sleep(2 * INTERVAL)
    assert "games_hidden" not in problems(a)


@on(a=READER | {"deliver": [GAMES | {"once": True}]}, b=PLAIN_PLAYER)
async def test_inbox_gets_no_second_path(start, a, b):
    await replace_player(start, b, a, "s.jsonl")
    await finds(a, "new")


@on(a={"role": "training"}, b=PLAIN_PLAYER)
async def test_status_names_the_games_of_a_replacement_that_no_folder_saw(start, a, b):
    play(b, "s.db", *OLD)
    await until_async((a.data / "replicas/games/b/s.db").exists)
    await lose(b)
    play(b, "s.db", "new")
    await start(b)
    await until_async((a.data / "replicas/games/b/s.db@1").exists)
    await a.stop(cleanly=True)
    a.settings["deliver"] = [GAMES]
    await start(a)
    await finds(a, "new")
    await trio.sleep(2 * INTERVAL)
    [note] = (found for found in a.peer.status()["problems"] if found["code"] == "games_hidden")
    assert "wait games s.db --origin b --version 1" in note["remedy"]


@on(a=READER, b=PLAIN_PLAYER)
async def test_reader_that_loses_its_data_folder_leaves_no_dangling_second_path(start, a, b):
    await replace_player(start, b, a, "s.db")
    await finds(a, *OLD, "new")
    await lose(a, keeps_files=True)
    await start(a)
    await until_async(lambda: files(a) == ["b/s.db"])


@on(a=READER | {"deliver": [GAMES | {"link": False}]}, b=PLAIN_PLAYER)
async def test_copy_at_a_second_path_outlives_the_readers_data_folder(start, a, b):
    await replace_player(start, b, a, "s.db")
    await finds(a, *OLD, "new")
    await b.stop()
    await lose(a, keeps_files=True)
    await start(a)
    await trio.sleep(20)
    await start(b)
    await trio.sleep(20)
    await finds(a, *OLD, "new")


ONE_COPY = {"copies": 1}


@on(a=READER | ONE_COPY, b=PLAIN_PLAYER | ONE_COPY, c=READER | ONE_COPY)
async def test_reader_that_missed_the_last_games_of_a_replaced_machine_fetches_them(start, a, b, c):
    play(b, "s.db", *OLD)
    await finds(c, *OLD)
    await c.stop(cleanly=True)
    play(b, "s.db", "last")
    await finds(a, *OLD, "last")
    await lose(b)
    play(b, "s.db", "new")
    await start(b)
    await finds(a, *OLD, "last", "new")
    await start(c)
    await finds(c, *OLD, "last", "new")
    assert "games_hidden" not in problems(c)


@on(a=READER | ONE_COPY, b=PLAIN_PLAYER | ONE_COPY, c=READER | ONE_COPY)
async def test_reader_that_joins_after_a_replacement_names_the_hidden_games(start, a, b, c):
    await lose(c)
    await replace_player(start, b, a, "s.db")
    await finds(a, *OLD, "new")
    await start(c)
    await finds(c, "new")
    await until_async(lambda: "games/b/s.db@1" in problems(c).get("games_hidden", ""))


# --- a replacement's own name -----------------------------------------------------------------------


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


# --- a user's copy ----------------------------------------------------------------------------------

# It shares only its jobs, so no record describes another file in its folder.
JOB_TRAINER = READER | {"share": [GAMES | {"match": "job/*"}]}


def put(machine, name, content):
    (path := machine.work / "games" / name).parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)
    return path


@each_format
def test_replacement_receives_its_games_only_while_the_user_has_no_copy(tmp_path, name):
    @on(a=READER, b=JOB_TRAINER)
    async def story(start, a, b):
        content = play(b, f"job/{name}", *OLD).read_bytes()
        await finds(a, *OLD)
        await lose(b)
        copy = put(b, f"rescued/old-{name}", content)
        await start(b)
        for _ in range(30):
            await trio.sleep(0.5)
            assert files(b) == [f"rescued/old-{name}"]
        copy.unlink()
        await finds(b, *OLD)
        put(b, f"later-{name}", content)
        play(b, f"later-{name}", "appended")
        await finds(b, *OLD, "appended")

    story(tmp_path)


@on(a=READER, b=PLAIN_PLAYER)
async def test_readers_second_path_returns_when_the_users_copy_goes(start, a, b):
    await replace_player(start, b, a, "s.db")
    await finds(a, *OLD, "new")
    copy = put(a, "copy.db", (a.data / "replicas/games/b/s.db@1").read_bytes())
    await finds(a, *OLD, "new")
    await a.stop(cleanly=True)
    copy.unlink()
    await start(a)
    await finds(a, *OLD, "new")


@on(a=READER, b=PLAIN_PLAYER)
async def test_users_link_to_a_second_path_is_no_copy(start, a, b):
    await replace_player(start, b, a, "s.db")
    await finds(a, *OLD, "new")
    [second] = (a.work / "games").rglob("*.earlier-*.db")
    (link := a.work / "games/latest").symlink_to(second)
    for _ in range(30):
        await trio.sleep(0.5)
        assert link.exists()


@on(a=READER, b=JOB_TRAINER)
async def test_users_copy_counts_although_all_its_games_are_in_the_wal(start, a, b):
    path = play(b, "job/s.db")
    with closing(sqlite3.connect(path)) as database:
        with database:
            database.executemany("INSERT INTO games VALUES(?)", [(game,) for game in OLD])
        killed = {suffix: path.with_name(f"s.db{suffix}").read_bytes() for suffix in ("", "-wal")}
    await finds(a, *OLD)
    await lose(b)
    for suffix, content in killed.items():
        put(b, f"old.db{suffix}", content)
    await start(b)
    await trio.sleep(15)
    assert files(b) == ["old.db"]


@on(a=READER, b=PLAIN_PLAYER)
async def test_second_path_stays_beside_an_excerpt_and_a_backup(start, a, b):
    await replace_player(start, b, a, "s.jsonl")
    await finds(a, *OLD, "new")
    [second] = (a.work / "games").rglob("*.earlier-*.jsonl")
    put(a, "old.jsonl.bak", second.read_bytes())
    play(a, "holdout.jsonl", *OLD[:3])
    for _ in range(30):
        await trio.sleep(0.5)
        assert second.exists()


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


# --- second_paths: false --------------------------------------------------------------------------

WITHOUT = {"second_paths": False}


async def switch_off(start, machine):
    await machine.stop(cleanly=True)
    machine.settings["deliver"] = [rule | WITHOUT for rule in machine.settings["deliver"]]
    await start(machine)


@on(a=READER | {"deliver": [GAMES | WITHOUT]}, b=TRAINER | {"deliver": [GAMES | WITHOUT]})
async def test_rule_without_second_paths_delivers_only_the_new_file(start, a, b):
    await replace_player(start, b, a, "s.db")
    await finds(a, "new")
    await finds(b, "new")


@pytest.mark.parametrize("link", [True, False])
def test_switching_second_paths_off_removes_them(tmp_path, link):
    @on(a=READER | {"deliver": [GAMES | {"link": link}]}, b=PLAIN_PLAYER)
    async def story(start, a, b):
        await replace_player(start, b, a, "s.db")
        await finds(a, *OLD, "new")
        await switch_off(start, a)
        await finds(a, "new")
        assert (a.data / "replicas/games/b/s.db@1").exists()

    story(tmp_path)


@on(a=READER | {"deliver": [GAMES | {"link": False}]}, b=PLAIN_PLAYER)
async def test_switching_second_paths_off_spares_a_changed_copy(start, a, b):
    await replace_player(start, b, a, "s.jsonl")
    await finds(a, *OLD, "new")
    play(a, next(name for name in files(a) if "earlier" in name), "mine")
    await switch_off(start, a)
    await finds(a, *OLD, "mine", "new")


@on(a=READER | {"deliver": [GAMES | {"link": False}]}, b=PLAIN_PLAYER | {"copies": 0})
async def test_switching_second_paths_off_spares_the_last_copy(start, a, b):
    await replace_player(start, b, a, "s.db")
    await finds(a, *OLD, "new")
    await lose(a, keeps_files=True)
    await start(a)
    await switch_off(start, a)
    await trio.sleep(20)
    await finds(a, *OLD, "new")


# --- what `status` names --------------------------------------------------------------------------


@each_format
@pytest.mark.parametrize("plays_after", [0, 10], ids=["unaware", "after hearing of its later version"])
def test_status_names_the_games_that_a_restored_player_has_lost(tmp_path, name, plays_after):
    @on(a=READER, b=PLAIN_PLAYER)
    async def story(start, a, b):
        play(b, name, *OLD)
        await finds(a, *OLD)
        await b.stop(cleanly=True)
        snapshots = {folder: shutil.copytree(folder, f"{folder}.snapshot") for folder in (b.data, b.work)}
        await start(b)
        play(b, name, "later")
        await finds(a, *OLD, "later")
        await lose(b)
        for folder, snapshot in snapshots.items():
            shutil.copytree(snapshot, folder)
        await start(b)
        await trio.sleep(plays_after)
        play(b, name, "new")
        await finds(a, *OLD, "new")
        await trio.sleep(2 * INTERVAL)
        [note] = (found for found in a.peer.status()["problems"] if found["code"] == "games_hidden")
        assert f"wait games {name} --origin b --version 2" in note["remedy"]

    story(tmp_path)


@each_format
def test_file_that_was_recreated_while_its_peer_was_off_is_no_restore(tmp_path, name):
    @on(a=READER, b=PLAIN_PLAYER)
    async def story(start, a, b):
        path = play(b, name, *OLD)
        await finds(a, *OLD)
        await b.stop(cleanly=True)
        path.unlink()
        play(b, name, "new", "newer")
        await start(b)
        await finds(a, "new", "newer")
        await trio.sleep(2 * INTERVAL)
        assert "games_hidden" not in problems(a)

    story(tmp_path)


@pytest.mark.parametrize(("newest", "is_exceeded"), [(2, True), (3, False)])
def test_status_names_the_games_of_our_name_that_exceed_keep(tmp_path, newest, is_exceeded):
    @on(a=TRAINER, b=TRAINER | {"keep": [{"kind": "games", "newest": newest}]})
    async def story(start, a, b):
        for job in range(3):
            play(b, f"job-{job}.db", job)
        await finds(a, "0", "1", "2")
        assert "own_name_exceeds_keep" not in problems(b)
        await lose(b)
        await start(b)
        await finds(b, "0", "1", "2")
        assert ("own_name_exceeds_keep" in problems(b)) == is_exceeded

    story(tmp_path)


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
