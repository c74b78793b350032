"""Files that leave their shared folder, or come back from a backup, on real peers in virtual time."""

import os
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from unittest import mock

import pytest
import trio

from ringgossip.folders.sharing.attempts import Attempts
from ringgossip.games.leaving.followed_files import FollowedFiles
from tests.helpers.virtual.files import labels_in
from tests.helpers.virtual.game_pairs import PAIR, warnings
from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.scenarios import MODELS, Start, on
from tests.helpers.virtual.virtual_time import next_tick

pytestmark = pytest.mark.slow


def record(machine: Machine, path: Path, **keys: bool) -> set[str]:
    """Add games without letting a scan begin; return all games of the file."""
    machine.programs.recorders.record(path, {"games": 2, "wal": True, **keys})
    return labels_in(path)


@contextmanager
def following_database(path: Path, rotated: Path) -> Iterator[None]:
    """Keep a new database open, whose WAL is newer than the rotated file."""
    with closing(sqlite3.connect(path)) as following:
        following.executescript("PRAGMA journal_mode=WAL; CREATE TABLE games(game_id)")
        later = rotated.stat().st_mtime_ns + 10**9
        os.utime(f"{path}-wal", ns=(later, later))
        yield


def open_files(folder: Path) -> list[str]:
    paths = map(os.path.realpath, Path("/proc/self/fd").iterdir())
    return [path for path in paths if path.startswith(f"{folder}/")]


@on(**PAIR)
async def test_last_games_arrive_from_files_that_have_left(start: Start, a: Machine, b: Machine) -> None:
    moved, deleted, rotated, lines = (a.work / "games" / name for name in ("m.db", "d.db", "r.db", "l.jsonl"))
    for path in (moved, deleted, rotated):
        record(a, path, connected=path == deleted)
    lines.write_text("[1]\n")
    await trio.sleep(15)
    await next_tick()

    games = record(a, moved) | record(a, deleted) | record(a, rotated)
    with lines.open("a") as file:
        file.write("[2]\n")
    for path in (moved, rotated):
        path.rename(a.work / path.name)
    for path in (deleted, lines):
        path.unlink()
    games |= record(a, rotated)
    assert (await a.peer.drain(30)).complete
    await trio.sleep(5)

    assert labels_in(b.data / "replicas") == games
    assert labels_in(b.work / "games") == games
    assert (b.work / "games/a/l.jsonl").read_text() == "[1]\n[2]\n"
    assert open_files(a.work) == [str(rotated)]
    assert not warnings(a)


@on(**PAIR)
async def test_last_games_arrive_from_a_hundred_writers_that_move_their_files(start: Start, a, b) -> None:
    paths = [a.work / f"games/{core}.jsonl" for core in range(100)]
    for path in paths:
        path.write_text(f"[{path.stem}]\n")
    await trio.sleep(15)
    await next_tick()
    for path in paths:
        with path.open("a") as file:
            file.write("[-1]\n")
        path.rename(a.work / path.name)
    assert (await a.peer.drain(60)).complete
    await trio.sleep(5)
    assert [path.name for path in paths if "[-1]" not in (b.work / "games/a" / path.name).read_text()] == []


@on(**PAIR)
async def test_drain_fails_while_a_wal_has_no_database(start: Start, a: Machine, b: Machine) -> None:
    wal = a.work / "games/renamed.db-wal"
    wal.write_bytes(b"the last games")
    await trio.sleep(15)
    result = await a.peer.drain(30)
    assert not result.complete and str(wal) in str(result)
    wal.unlink()
    assert (await a.peer.drain(30)).complete


@on(**PAIR)
async def test_file_that_was_empty_is_followed_until_it_is_compressed(
    start: Start, a: Machine, b: Machine
) -> None:
    path, away = a.work / "games/l.jsonl", a.work / "l.jsonl"
    publish = Attempts.publish_departed

    async def delete_first(attempts: Attempts, name: str, reading):
        away.unlink(missing_ok=True)
        return await publish(attempts, name, reading)

    path.touch()
    await trio.sleep(5)
    with mock.patch.object(Attempts, "publish_departed", delete_first):
        path.write_text("[1]\n")
        path.rename(away)
        await trio.sleep(15)
    assert (b.work / "games/a/l.jsonl").read_text() == "[1]\n"
    assert not warnings(a) and not open_files(a.work)


@on(**PAIR)
async def test_database_that_is_moved_without_its_wal_is_read_with_it(start: Start, a, b) -> None:
    path = a.work / "games/s.db"
    record(a, path, connected=True)
    await trio.sleep(15)
    await next_tick()
    games = record(a, path, connected=True)
    path.rename(a.work / "s.db")
    assert (await a.peer.drain(30)).complete
    assert labels_in(b.data / "replicas") == games and not warnings(a)
    a.programs.recorders.close()


@on(**PAIR)
async def test_database_that_is_deleted_under_its_writer_is_named(start: Start, a, b) -> None:
    path = a.work / "games/s.db"
    record(a, path, connected=True)
    await trio.sleep(15)
    await next_tick()
    record(a, path, connected=True)
    for file in list(a.work.glob("games/*")):
        file.unlink()
    assert list((await a.peer.drain(30)).unpublished) == [str(path)]
    a.programs.recorders.close()


@on(**PAIR)
async def test_last_games_arrive_before_a_new_database_of_the_same_size(start: Start, a, b) -> None:
    path, games = a.work / "games/s.db", set()
    record(a, path)
    for _ in range(3):
        await trio.sleep(3)
        await next_tick()
        games |= record(a, path)
        path.unlink()
        games |= record(a, path)
    assert (await a.peer.drain(30)).complete
    await b.peer.wait_for_all("games")
    assert labels_in(b.work / "games") == games


@on(**PAIR)
async def test_writer_that_keeps_renaming_files_over_one_name_holds_no_space(start: Start, a, b) -> None:
    a.jobs.sync_delay = 1.0
    path, lines = a.work / "games/s.jsonl", ""
    for number in range(100):
        lines += f"[{number}]\n"
        (a.work / "next").write_text(lines)
        (a.work / "next").rename(path)
        await trio.sleep(0.3)
        assert len(open_files(a.work)) <= 5
    assert (await a.peer.drain(60)).complete
    await b.peer.wait_for_all("games")
    assert (b.work / "games/a/s.jsonl").read_text() == lines


@on(a=PAIR["a"])
async def test_published_database_is_deleted_with_its_wal_without_a_warning(start: Start, a: Machine) -> None:
    record(a, a.work / "games/s.db", connected=True)
    await trio.sleep(15)
    for path in list(a.work.glob("games/*")):
        path.unlink()
    await trio.sleep(2)
    a.programs.recorders.close()
    assert not warnings(a) and not open_files(a.work)


@on(a=PAIR["a"])
async def test_truncated_database_is_named(start: Start, a: Machine) -> None:
    record(a, path := a.work / "games/s.db")
    await trio.sleep(15)
    os.truncate(path, 0)
    await trio.sleep(2)
    assert str(path) in warnings(a)


@on(a={"share": [MODELS | {"mirror": True}]}, b={"deliver": [MODELS]})
async def test_newest_model_outlasts_a_restore_and_later_saves(start: Start, a: Machine, b: Machine) -> None:
    async def save(letters: str) -> None:
        for letter in letters:
            (a.work / "models/model.pth").write_text(2000 * letter)
            await trio.sleep(12)

    async def restart(machine: Machine) -> None:
        await machine.stop(cleanly=True)
        await start(machine)

    await save("ABC")
    assert not warnings(a, "model_went_back")
    await restart(a)
    await save("ABDE")
    await restart(a)
    await restart(b)
    await trio.sleep(15)
    assert "rollback models model.pth --to 3" in warnings(a, "model_went_back")

    await a.peer.rollback("models", "model.pth", 3, origin="a")
    await trio.sleep(5)
    assert (b.work / "models/model.pth").read_text() == 2000 * "C"
    assert not warnings(a, "model_went_back")


@on(**PAIR)
async def test_database_that_is_rotated_during_a_scan_does_not_get_the_next_wal(start: Start, a, b) -> None:
    path, rotated = a.work / "games/s.db", a.work / "games/s-1.db"
    hold = FollowedFiles._hold

    def rotate_first(self: FollowedFiles, held: Path, kind: type):
        if held.name != "s.db-wal" or rotated.exists():
            return hold(self, held, kind)
        path.rename(rotated)
        with following_database(path, rotated):
            return hold(self, held, kind)

    record(a, path)
    await trio.sleep(15)
    await next_tick()
    with mock.patch.object(FollowedFiles, "_hold", rotate_first):
        games = record(a, path)
        await trio.sleep(30)
    assert labels_in(b.work / "games/a/s-1.db") == games


@pytest.mark.parametrize("pause", [0, 3])
def test_empty_wal_that_the_next_database_took_over_is_not_read(tmp_path, pause):
    @on(**PAIR)
    async def story(start: Start, a, b) -> None:
        path, rotated = a.work / "games/s.db", a.work / "games/s-1.db"
        games = record(a, path)
        with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as reader:
            reader.execute("SELECT * FROM games").fetchall()
        await trio.sleep(15)
        path.rename(rotated)
        if pause:
            await trio.sleep(pause)
        with following_database(path, rotated):
            pass
        await trio.sleep(30)
        assert labels_in(b.work / "games/a/s-1.db") == games

    story(tmp_path)


@on(**PAIR)
async def test_wal_that_the_next_database_deleted_is_read_with_the_renamed_one(start: Start, a, b) -> None:
    path, rotated = a.work / "games/s.db", a.work / "games/s-1.db"
    record(a, path, connected=True)
    await trio.sleep(15)
    await next_tick()
    games = record(a, path, connected=True)
    path.rename(rotated)
    Path(f"{path}-shm").unlink()
    with following_database(path, rotated):
        pass
    await trio.sleep(30)
    assert labels_in(b.work / "games/a/s-1.db") == games
