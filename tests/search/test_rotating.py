"""Rotated files of games, on real peers in virtual time."""

import gzip
import shutil
from pathlib import Path
from unittest import mock

import trio

from ringgossip.protocol.peer import queries
from tests.search.files import content, files_in, labels
from tests.search.machine import Machine
from tests.search.test_delivering import Start, on
from tests.search.test_departing import PAIR, warnings
from tests.search.virtual_time import next_tick


def delivered(trainer: Machine) -> list[str]:
    return sorted(label for path in files_in(trainer.work / "games") for label in labels(content(path)))


async def play(player: Machine, name: str = "s.jsonl") -> Path:
    await next_tick()
    await player.programs.save(path := player.work / "games" / name, {"games": 2})
    return path


@on(**PAIR)
async def test_each_rotated_game_is_delivered_once(start: Start, a: Machine, b: Machine) -> None:
    for how in ("truncating", "renaming", "renaming", "truncating"):
        await play(a)
        await trio.sleep(2)
        await a.programs.rotate(await play(a), how)
        await trio.sleep(15)
        assert delivered(b) == sorted(a.programs.labels), how
    assert not warnings(a)


@on(**PAIR)
async def test_truncation_while_the_peer_is_down_delivers_no_game_twice(start: Start, a, b) -> None:
    await play(a)
    await trio.sleep(3)
    await a.stop(cleanly=True)
    await a.programs.rotate(await play(a), "truncating")
    await start(a)
    await trio.sleep(25)
    assert delivered(b) == sorted(a.programs.labels)


@on(**PAIR)
async def test_compressed_rotation_is_named_and_its_games_stay(start: Start, a: Machine, b: Machine) -> None:
    await play(a)
    await trio.sleep(3)
    path = await play(a)
    path.with_name("s.jsonl.1.gz").write_bytes(gzip.compress(path.read_bytes(), 0))
    path.unlink()
    await trio.sleep(5)
    assert delivered(b) == sorted(a.programs.labels)
    assert "s.jsonl.1.gz" in warnings(a) and "gzip" in warnings(a)


@on(**PAIR)
async def test_name_may_change_between_lines_and_a_database(start: Start, a: Machine, b: Machine) -> None:
    shared, formats = a.work / "games/s.jsonl", []
    (a.disk / "games").mkdir()
    for name in ("1.db", "2.jsonl", "3.db"):
        await next_tick()
        await a.programs.save(path := a.disk / "games" / name, {"games": 2})
        shutil.move(path, shared)
        await trio.sleep(8)
        assert delivered(b) == sorted(labels(content(shared)))
        formats += [record.is_jsonl for record in b.peer.monitor._engine.core.query.listed("games")]
    assert formats == [False, True, False]
    assert b.peer.status()["kept"]["count"] == 2


@on(**PAIR)
async def test_rotated_file_waits_for_members_that_go_by_its_suffix(start: Start, a, b) -> None:
    with mock.patch.object(queries, "FORMATS", "unknown to all"):
        await play(a, "s.jsonl")
        (a.work / "games/t.jsonl.1").write_text('{"id": "<a:t:9>"}\n')
        await trio.sleep(3)
        assert delivered(b) == sorted(a.programs.labels) and "upgrade them" in warnings(a)
    await trio.sleep(10)
    assert "<a:t:9>" in delivered(b)
