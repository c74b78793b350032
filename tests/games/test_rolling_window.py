"""The deleted games of a rolling window, on real peers in virtual time."""

import sqlite3
from contextlib import closing

import pytest
import trio

from tests.helpers.virtual.files import labels_in
from tests.helpers.virtual.game_pairs import GAMES, PAIR
from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.quiet import until_quiet
from tests.helpers.virtual.scenarios import Start, on

pytestmark = pytest.mark.slow


async def roll(player: Machine, games: int = 2) -> None:
    await player.programs.save(player.work / "games/s.db", {"games": games, "delete_games": games})
    await until_quiet()


def warnings(machine: Machine) -> list[str]:
    return [found["code"] for found in machine.peer.status()["problems"] if "deleted" in found["code"]]


def kept(machine: Machine) -> int:
    return machine.peer.status()["kept"]["count"]


@on(**PAIR)
async def test_turns_that_the_trainer_missed_arrive_later_and_leave_the_player(start: Start, a, b) -> None:
    await roll(a, 4)
    await b.stop()
    counts = []
    for _ in range(6):
        await roll(a)
        counts.append(kept(a))
    assert counts == [0, 0, 1, 1, 2, 2]
    await a.stop()
    await start(a)
    await start(b)
    await trio.sleep(60)
    assert labels_in(b.data / "replicas") == a.programs.labels
    assert not kept(a) and not warnings(b)


@on(**PAIR)
async def test_deleted_games_outlast_the_writes_of_a_reader(start: Start, a, b) -> None:
    await roll(a, 4)
    for _ in range(4):
        await b.stop(cleanly=True)
        with closing(sqlite3.connect(b.work / "games/a/s.db")) as reader:
            reader.execute("ALTER TABLE games ADD COLUMN seen")
        await roll(a)
        await start(b)
        await until_quiet()
    await b.peer.gc()
    files = list(b.data.glob("damaged/*"))
    assert len(files) == 2 and labels_in(*files, b.data / "replicas") == a.programs.labels
    assert warnings(b) == ["deleted_games_set_aside"] and not (await b.peer.drain()).complete
    await b.peer.gc(force=True)
    assert not warnings(b) and (await b.peer.drain()).complete


@on(**PAIR)
async def test_drain_fails_for_a_predecessor_that_was_written_to(start: Start, a, b) -> None:
    await roll(a, 4)
    await roll(a)
    await b.stop(cleanly=True)
    with closing(sqlite3.connect(b.data / "replicas/games/a/s.db@1")) as reader:
        reader.execute("CREATE TABLE seen(game_id)")
    await start(b)
    await until_quiet()
    assert warnings(b) == ["deleted_games_set_aside"] and not (await b.peer.drain()).complete


async def stop_and_change_replica(trainer: Machine) -> None:
    await trainer.stop(cleanly=True)
    with closing(sqlite3.connect(trainer.work / "games/a/s.db")) as reader:
        reader.execute("ALTER TABLE games ADD COLUMN seen")


@on(**PAIR)
async def test_changed_replica_is_reported_if_its_successor_has_fewer_games(start: Start, a, b) -> None:
    await roll(a, 4)
    await stop_and_change_replica(b)
    await a.programs.save(a.work / "games/s.db", {"games": 1, "delete_games": 3})
    await until_quiet()
    await start(b)
    await trio.sleep(60)
    await b.peer.gc()
    [changed] = b.data.glob("damaged/*")
    assert labels_in(b.data / "replicas") < labels_in(changed, b.data / "replicas") == a.programs.labels
    assert warnings(b) == ["deleted_games_set_aside"] and not (await b.peer.drain()).complete
    changed.unlink()
    assert not warnings(b) and (await b.peer.drain()).complete


@on(**PAIR)
async def test_changed_replica_of_an_earlier_epoch_is_reported_unless_held_intact(start: Start, a, b) -> None:
    await roll(a, 4)
    await stop_and_change_replica(b)
    (a.work / "games/s.db").rename(a.work / "s.db")
    await a.programs.save(a.work / "games/s.db", {"games": 6})
    await until_quiet()
    await start(b)
    await trio.sleep(60)
    assert labels_in(b.data / "replicas") == a.programs.labels and not warnings(b)
    await a.stop()
    await b.stop()
    (b.data / "replicas/games/a/s.db@1").unlink()
    await start(b)
    await until_quiet()
    assert warnings(b) == ["deleted_games_set_aside"]


@on(**PAIR, c=PAIR["b"])
async def test_changed_last_copy_is_reported_while_an_older_version_has_its_path(start: Start, a, b, c):
    await roll(a)
    await c.stop(cleanly=True)
    await a.programs.save(a.work / "games/s.db", {"games": 2})
    await until_quiet()
    await a.stop(cleanly=True)
    await b.stop(cleanly=True)
    with closing(sqlite3.connect(b.work / "games/a/s.db")) as reader:
        reader.execute("ALTER TABLE games ADD COLUMN seen")
    await start(c)
    await start(b)
    await trio.sleep(60)
    await b.peer.gc()
    assert labels_in(b.data / "replicas") < a.programs.labels
    assert labels_in(*b.reported_last_copies()) == a.programs.labels
    assert not (await b.peer.drain()).complete
    await start(a)
    await trio.sleep(60)
    assert not b.reported_last_copies() and (await b.peer.drain()).complete


@on(**PAIR)
async def test_deleted_rows_stay_although_they_name_no_game(start: Start, a, b) -> None:
    with closing(sqlite3.connect(a.work / "games/s.db")) as writer, writer:
        writer.execute("CREATE TABLE games(id INTEGER PRIMARY KEY)")
        writer.execute("CREATE TABLE positions(board)")
        writer.executemany("INSERT INTO positions VALUES(?)", [(board,) for board in range(100)])
    await until_quiet()
    with closing(sqlite3.connect(a.work / "games/s.db")) as writer, writer:
        writer.execute("DELETE FROM positions")
    await trio.sleep(60)
    assert kept(b) == 1


TRIO = PAIR | {"c": {"deliver": [GAMES], "collect": {"enabled": True, "min_free_bytes": 0}}}


@pytest.mark.parametrize("deleted", [2, 3], ids=["as many games", "fewer games"])
def test_returning_collector_gets_the_deleted_games_that_another_holder_kept(tmp_path, deleted):
    @on(**TRIO)
    async def story(start: Start, a, b, c) -> None:
        await c.stop()
        await roll(a, 2 * deleted)
        for _ in range(3):
            await a.programs.save(a.work / "games/s.db", {"games": 2, "delete_games": deleted})
            await until_quiet()
        await start(c)
        await trio.sleep(90)
        assert labels_in(c.data / "replicas") == labels_in(b.data / "replicas") == a.programs.labels

    story(tmp_path)
