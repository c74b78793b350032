"""Files that leave their shared folder, or come back from a backup, on real peers in virtual time."""

import os
from pathlib import Path
from unittest import mock

import trio

from ringgossip.node.sharing.attempts import Attempts
from tests.search.files import labels_in
from tests.search.machine import Machine
from tests.search.test_delivering import MODELS, Start, on
from tests.search.virtual_time import next_tick

GAMES = {"kind": "games"}
PAIR = {"a": {"share": [GAMES]}, "b": {"deliver": [GAMES]}}


def warnings(machine: Machine, code: str = "not_published") -> str:
    return "".join(str(found) for found in machine.peer.status()["problems"] if found["code"] == code)


def record(machine: Machine, path: Path, **keys: bool) -> set[str]:
    """Add games without letting a scan begin; return all games of the file."""
    machine.programs.recorders.record(path, {"games": 2, "wal": True, **keys})
    return labels_in(path)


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
    assert labels_in(b.work / "games/a/r.db") == labels_in(rotated)
    assert (b.work / "games/a/l.jsonl").read_text() == "[1]\n[2]\n"
    assert open_files(a.work) == [str(rotated)]
    assert not warnings(a)


@on(**PAIR)
async def test_file_that_was_empty_is_followed_until_it_is_compressed(
    start: Start, a: Machine, b: Machine
) -> None:
    path, away = a.work / "games/l.jsonl", a.work / "l.jsonl"
    publish = Attempts.publish_departed

    async def delete_first(attempts: Attempts, name: str, readable_at: Path) -> str:
        away.unlink(missing_ok=True)
        return await publish(attempts, name, readable_at)

    path.touch()
    await trio.sleep(5)
    with mock.patch.object(Attempts, "publish_departed", delete_first):
        path.write_text("[1]\n")
        path.rename(away)
        await trio.sleep(15)
    assert (b.work / "games/a/l.jsonl").read_text() == "[1]\n"
    assert not warnings(a) and not open_files(a.work)


@on(**PAIR)
async def test_database_without_its_wal_is_named_until_it_is_back(
    start: Start, a: Machine, b: Machine
) -> None:
    path, away = a.work / "games/s.db", a.work / "s.db"
    record(a, path, connected=True)
    await trio.sleep(15)
    games = record(a, path, connected=True)
    path.rename(away)
    assert list((await a.peer.drain()).unpublished) == [str(away)]
    assert str(away) in warnings(a)

    away.rename(path)
    a.programs.recorders.close()
    assert (await a.peer.drain(30)).complete
    assert labels_in(b.data / "replicas") == games and not warnings(a)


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
