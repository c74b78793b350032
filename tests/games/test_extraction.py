"""Clean-ups on real peers whose disks are short, in virtual time."""

import os
import sqlite3
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

import pytest
import trio

from ringgossip.games import extracting
from ringgossip.games.extracting import Extractor
from tests.helpers.virtual.files import labels_in
from tests.helpers.virtual.game_pairs import GAMES, PAIR
from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.scenarios import Start, on
from tests.helpers.virtual.virtual_time import real_sleep

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def no_room_for_another_copy(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the node `b` is short of room."""
    begin = Extractor._begin
    monkeypatch.setattr(extracting, "MIN_FREE_BYTES", 2**60)
    monkeypatch.setattr(Extractor, "_begin", lambda self: begin(self) if self._core.name == "b" else None)


async def clean_up(player: Machine) -> set[str]:
    """Record games, and delete some once they have spread; return those."""
    path = player.work / "games/s.db"
    await player.programs.save(path, {"games": 8, "size": 1_100_000})
    await trio.sleep(15)
    before = labels_in(path)
    await player.programs.save(path, {"games": 1, "delete_games": 3})
    await trio.sleep(25)
    return before - labels_in(path)


def predecessors(machine: Machine) -> list[Path]:
    return list(machine.data.glob("replicas/games/a/s.db@*"))


@pytest.mark.parametrize("step", ["_write", "_publish"])
def test_crash_after_a_step_loses_and_leaves_nothing(tmp_path: Path, step: str) -> None:
    original = getattr(Extractor, step)

    async def hang_afterwards(*arguments: object) -> None:
        await original(*arguments)
        await trio.sleep_forever()

    async def story(start: Start, a: Machine, b: Machine) -> None:
        with patch.object(Extractor, step, hang_afterwards):
            deleted = await clean_up(a)
            await b.stop()
        assert deleted <= labels_in(*predecessors(b)) and any(b.data.glob("published/*"))
        await start(b)
        await trio.sleep(20)
        [name] = (artifact.name for artifact in b.peer.artifacts() if artifact.origin == "b")
        with closing(sqlite3.connect((await b.peer.wait_for("games", name)).path)) as reader, reader:
            assert reader.execute("DELETE FROM games").rowcount == len(deleted)
        [extract] = b.data.glob("published/*")
        assert labels_in(extract) == deleted and not predecessors(b)

    on(**PAIR)(story)(tmp_path)


@pytest.mark.essential
@on(**PAIR)
async def test_successor_that_changes_during_the_comparison_proves_nothing(start: Start, a, b) -> None:
    def find_nothing_lacking(*_: object, **limits: int) -> int:
        replica = b.data / "replicas/games/a/s.db"
        os.utime(replica, (0, replica.stat().st_mtime + 10))
        return 0

    with patch.object(extracting, "write_extract", find_nothing_lacking):
        assert await clean_up(a) <= labels_in(*predecessors(b))
    assert "predecessors_kept" in [problem["code"] for problem in b.peer.status()["problems"]]


@on(**PAIR, c={"deliver": [GAMES], "collect": {"enabled": True, "min_free_bytes": 0}})
async def test_drain_hands_deleted_games_to_a_collector_that_does_not_deliver_them(
    start: Start, a, b, c
) -> None:
    await c.stop()
    deleted = await clean_up(a)
    await a.stop()
    await start(c)
    await trio.sleep(15)
    assert not predecessors(b) and (await b.peer.drain(60)).complete
    await b.stop()
    for _ in range(600):  # The collector is a process, so it needs real time.
        if c.peer.status()["collected"]["games"] < 9:
            await real_sleep(0.1)
            await trio.sleep(0.2)
    with closing(sqlite3.connect(c.data / "collected/hex8_2p.db")) as collected:
        assert deleted < {label for (label,) in collected.execute("SELECT label FROM games")}
    assert len(labels_in(c.work)) == 6 and not deleted & labels_in(c.work)


@on(a=PAIR["a"], c=PAIR["b"])
async def test_games_that_new_ones_replace_stay_also_across_restarts(start: Start, a, c) -> None:
    path = a.work / "games/s.db"
    await a.programs.save(path, {"games": 6, "size": 1_100_000, "wal": True})
    recorded = labels_in(path)
    for step in range(4):
        await trio.sleep(15)
        if step == 3:
            await a.stop()
        await a.programs.save(path, {"games": 2, "delete_games": 2, "wal": True})
        recorded |= labels_in(path)
    await start(a)
    await trio.sleep(20)
    assert labels_in(c.work) == labels_in(path)
    assert len(predecessors(c)) == 2 and labels_in(c.work, *predecessors(c)) == recorded


@on(**PAIR)
async def test_filtered_json_lines_cost_only_the_deleted_lines(start: Start, a: Machine, b: Machine) -> None:
    lines = [f'["{number // 2}{"é" * 30_000}"]\n' for number in range(21)]
    for kept in (lines[:20], lines[1:9] + lines[10:]):
        (a.work / "games/s.jsonl").write_text("".join(kept))
        await trio.sleep(25)
    [extract] = b.data.glob("published/*")
    with closing(sqlite3.connect(extract)) as reader:
        assert reader.execute("SELECT * FROM lines").fetchall() == [(2, lines[0]), (10, lines[9])]
    assert not any(b.data.glob("replicas/games/a/*@*"))


@on(**PAIR)
async def test_drain_ignores_files_that_hold_no_games(start: Start, a: Machine, b: Machine) -> None:
    for name, text in {"new.db": "", "s.db.writing": "1767.5", "damaged.db": "games"}.items():
        (a.work / "games" / name).write_text(text)
    await trio.sleep(5)
    assert list((await a.peer.drain()).unpublished) == [str(a.work / "games/damaged.db")]
