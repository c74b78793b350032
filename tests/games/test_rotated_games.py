"""Rotated files of games, on real peers in virtual time."""

import gzip
import shutil
from pathlib import Path
from random import Random

import pytest
import trio

from ringgossip.content.record import ArtifactKey
from tests.helpers.virtual.files import content, files_in, labels
from tests.helpers.virtual.game_pairs import PAIR, warnings
from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.scenarios import Start, on
from tests.helpers.virtual.virtual_time import next_tick

pytestmark = pytest.mark.slow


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
async def test_holder_stores_each_rotated_game_once(start: Start, a: Machine, b: Machine) -> None:
    await play(a)
    for _ in range(4):
        await trio.sleep(3)
        await a.programs.rotate(await play(a), "renaming")
        (a.work / "games/s.jsonl.3").unlink(missing_ok=True)
        await play(a)
    await trio.sleep(45)
    stored = [label for path in files_in(b.data / "replicas") for label in labels(content(path))]
    assert sorted(stored) == sorted(a.programs.labels)


@on(**PAIR)
async def test_truncation_while_the_peer_is_down_delivers_no_game_twice(start: Start, a, b) -> None:
    await play(a)
    await trio.sleep(3)
    await a.stop(cleanly=True)
    await a.programs.rotate(await play(a), "truncating")
    await start(a)
    await trio.sleep(25)
    assert delivered(b) == sorted(a.programs.labels)


@pytest.mark.parametrize("is_off", [False, True])
def test_name_ends_after_a_restart_although_its_copy_was_rotated(tmp_path, is_off):
    @on(**PAIR)
    async def story(start: Start, a, b) -> None:
        path = await play(a)
        await trio.sleep(3)
        await b.stop()
        await a.programs.rotate(path, "truncating")
        await trio.sleep(4)
        if is_off:
            await a.stop(cleanly=True)
        await a.programs.rotate(path, "truncating")
        await trio.sleep(4)
        if not is_off:
            await a.stop(cleanly=True)
        await start(a)
        await trio.sleep(3)
        await start(b)
        await trio.sleep(40)
        assert delivered(b) == sorted(a.programs.labels)

    story(tmp_path)


@pytest.mark.parametrize("pause", [1, 20])
def test_name_ends_although_its_copy_was_rotated_before_another_node_had_it(tmp_path, pause):
    @on(**PAIR)
    async def story(start: Start, a, b) -> None:
        await play(a)
        await trio.sleep(3)
        await b.stop()
        await a.programs.rotate(await play(a), "truncating")
        await trio.sleep(pause)
        (a.work / "games/s.jsonl.1").rename(a.work / "games/s.jsonl.2")
        await trio.sleep(2)  # The peer sees that rename before the next rotation.
        await a.programs.rotate(await play(a), "truncating")
        await trio.sleep(3)
        await start(b)
        await trio.sleep(40)
        assert delivered(b) == sorted(a.programs.labels)

    story(tmp_path)


@on(**PAIR)
async def test_name_ends_although_its_next_file_was_rotated_unpublished(start: Start, a, b) -> None:
    path = await play(a)
    await trio.sleep(3)
    await b.stop()  # The old name cannot end until another node has the new one.
    await a.programs.rotate(await play(a), "renaming")
    path.write_text('{"id": ')
    await trio.sleep(3)
    await a.programs.rotate(await play(a), "renaming")
    await trio.sleep(3)
    await start(b)
    await trio.sleep(25)
    assert delivered(b) == sorted(a.programs.labels)
    assert not a.peer.monitor._engine.core.query.is_current_name(ArtifactKey("games", "a", "s.jsonl"))


@on(**PAIR)
async def test_copy_is_found_among_the_files_of_other_workers(start: Start, a, b) -> None:
    for is_running in (True, False):
        paths = [await play(a, f"{worker}.jsonl") for worker in "xyz"]
        await trio.sleep(8)
        if not is_running:
            await a.stop(cleanly=True)
        for path in paths:
            await a.programs.rotate(path, "truncating")
        if not is_running:
            await start(a)
        await trio.sleep(25)
        assert delivered(b) == sorted(a.programs.labels), is_running


@on(a=PAIR["a"] | {"bandwidth": {"send_bytes_per_second": 20_000}}, b=PAIR["b"])
async def test_renamed_games_do_not_return_while_the_next_file_is_on_its_way(start: Start, a, b) -> None:
    path = await play(a)
    await trio.sleep(3)
    await a.programs.rotate(path, "renaming")
    await trio.sleep(15)
    path.write_text(f'["{Random(0).randbytes(1_000_000).hex()}"]\n')
    await trio.sleep(8)
    assert b.peer.missing and delivered(b) == sorted(a.programs.labels)


@on(**PAIR)
async def test_trainer_that_has_drained_gets_renamed_games_once(start: Start, a, b) -> None:
    paths = [await play(a, name) for name in ("early.jsonl", "last.jsonl")]
    await trio.sleep(3)
    await b.peer.drain(1)
    paths[0].rename(f"{paths[0]}.1")
    await trio.sleep(15)
    assert delivered(b) == sorted(a.programs.labels)
    paths[1].rename(f"{paths[1]}.1")
    await a.peer.drain(5)
    await a.stop(cleanly=True)
    await trio.sleep(3)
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


@pytest.mark.parametrize("how", ["truncating", "renaming"])
@pytest.mark.parametrize("is_published", [False, True])
def test_name_ends_although_it_was_rotated_before_its_version_was_signed(tmp_path, how, is_published):
    @on(**PAIR)
    async def story(start: Start, a, b) -> None:
        if is_published:
            await play(a)
            await trio.sleep(10)
        await b.stop()
        await a.stop()
        await start(a)  # It signs nothing while it waits for its seeds.
        await play(a)
        await trio.sleep(1)
        await a.programs.rotate(await play(a), how)
        await trio.sleep(3)
        await start(b)
        await trio.sleep(40)
        assert delivered(b) == sorted(a.programs.labels)

    story(tmp_path)
