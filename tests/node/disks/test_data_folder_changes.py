"""What other programs and `gc` do to the data folder of real peers, in virtual time."""

import os
import sqlite3
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

import pytest
import trio

from ringgossip.errors import TimedOut
from tests.helpers.stores import MIB, content, fill, manifest_of, record_of
from tests.helpers.virtual.quiet import until_quiet
from tests.helpers.virtual.scenarios import Start, on

pytestmark = pytest.mark.slow

GAMES = {"kind": "games"}
PLAY = "CREATE TABLE IF NOT EXISTS games(game_id INTEGER PRIMARY KEY); INSERT INTO games DEFAULT VALUES"


def games_after(path: Path, script: str = "") -> int:
    with closing(sqlite3.connect(path)) as database:
        return database.executescript(script).execute("SELECT count(*) FROM games").fetchone()[0]


@on(a={"share": [GAMES]}, b={"deliver": [GAMES]})
async def test_database_that_a_reader_wrote_to_stays_delivered_during_its_repair(start: Start, a, b) -> None:
    games_after(a.work / "games/s.db", PLAY)
    await until_quiet(60)
    await a.stop()
    path = b.work / "games/a/s.db"
    games_after(path, "ALTER TABLE games ADD COLUMN excluded")
    await trio.sleep(30)
    assert games_after(path) == 1
    assert "replica_written" in [problem["code"] for problem in b.peer.status()["problems"]]
    games_after(a.work / "games/s.db", PLAY)
    await start(a)
    await trio.sleep(90)
    assert games_after(path) == 2


@on(a={"share": [GAMES]}, b={"deliver": [GAMES]})
async def test_stop_names_a_changed_copy_whose_other_holder_has_just_died(start: Start, a, b) -> None:
    games_after(a.work / "games/s.db", PLAY)
    await until_quiet(60)
    await a.stop()
    games_after(b.work / "games/a/s.db", "ALTER TABLE games ADD COLUMN excluded")
    said = []
    with patch.object(b.peer._engine.core.query, "is_held_elsewhere", return_value=True):  # as if undetected
        await trio.sleep(30)
        await b.peer.hand_over(lambda text, level: said.append(text))
    assert any("changed last copy" in text and "s.db" in text for text in said)


@on(a={"share": [GAMES]}, b={"deliver": [GAMES]})
async def test_changed_last_copy_is_usable_but_fails_a_drain_until_moved(start: Start, a, b) -> None:
    games_after(a.work / "games/s.db", PLAY)
    await until_quiet(60)
    await a.stop()
    games_after(b.work / "games/a/s.db", "ALTER TABLE games ADD COLUMN excluded")
    await trio.sleep(30)
    await b.stop()
    await start(b)
    [found] = await b.peer.wait_for_all("games")
    assert games_after(Path(found.path)) == 1 and "was changed" in found.warning
    result = await b.peer.drain(1)
    [path] = result.unpublished
    assert not result.complete and path in str(b.peer.status()["problems"])
    assert games_after(Path(path).rename(b.work / "saved.db")) == 1
    assert (await b.peer.drain(1)).complete


@on(a={"share": [GAMES]}, b={"deliver": [GAMES]})
async def test_wait_for_a_delivered_name_takes_a_changed_copy_only_as_the_last(start: Start, a, b) -> None:
    games_after(a.work / "games/s.db", PLAY)
    await until_quiet(60)
    path = b.work / "games/a/s.db"
    games_after(path, PLAY)
    repaired = await b.peer.wait_for("games", "s.db", delivered=True)
    assert not repaired.warning and games_after(path) == 1
    await a.stop()
    games_after(path, PLAY)
    for timeout in 3600, 0:
        with trio.fail_after(120):
            found = await b.peer.wait_for("games", "s.db", delivered=True, timeout=timeout)
        assert found.path == str(path) and "was changed" in found.warning
    for stricter in {"newer_than": found.sequence}, {"version": found.sequence}, {"origin": "c"}:
        with pytest.raises(TimedOut):
            await b.peer.wait_for("games", "s.db", delivered=True, timeout=3, **stricter)
    with pytest.raises(TimedOut, match="was changed on this node"):
        await b.peer.wait_for("games", "s.db", timeout=3)


@on(a={"share": [GAMES]}, b={"deliver": [GAMES | {"link": False}]})
async def test_status_warns_of_a_replaced_copy_only_if_readers_use_a_wal(start: Start, a, b) -> None:
    games_after(a.work / "games/s.db", PLAY)
    await until_quiet(60)
    for script, warns in ("", False), ("PRAGMA journal_mode=WAL", True):
        games_after(b.work / "games/a/s.db", script)
        games = games_after(a.work / "games/s.db", PLAY)
        await trio.sleep(60)
        assert games_after(b.work / "games/a/s.db") == games
        assert ("journals_shared" in [problem["code"] for problem in b.peer.status()["problems"]]) == warns


@on(a={"share": [GAMES]}, b={"deliver": [GAMES]}, c={})
async def test_status_tells_a_backup_copy_from_a_wanted_one(start: Start, a, b, c) -> None:
    games_after(a.work / "games/s.db", PLAY)
    await trio.sleep(150)
    size = (a.work / "games/s.db").stat().st_size
    assert b.peer.status()["stored"] == {"own_bytes": size, "backup_bytes": 0, "reserve_bytes": 0}
    assert c.peer.status()["stored"] == {"own_bytes": 0, "backup_bytes": size, "reserve_bytes": 0}


@on(a={})
async def test_only_forced_gc_deletes_an_interrupted_download(start: Start, a) -> None:
    data = content(3 * MIB)
    manifest = manifest_of(data, MIB)
    store = a.peer._engine.store
    fill(store, record_of(manifest, "lost.pth"), manifest, data, [0])
    store.abandon(manifest.root, keep=True)
    assert [item["what"] for item in (await a.peer.gc())["kept"]] == ["partial/models/alice/lost.pth"]
    assert (await a.peer.gc(force=True, dry_run=True))["removed"] and any(a.data.glob("partial/*"))
    assert (await a.peer.gc(force=True))["removed_bytes"] >= MIB and not any(a.data.glob("partial/*"))


@pytest.mark.linux
@on(a={"share": [GAMES]}, b={"deliver": [GAMES]})
async def test_replica_that_was_named_in_another_locale_stops_no_peer(start: Start, a, b) -> None:
    await b.stop(cleanly=True)
    (folder := b.data / "replicas/games/a").mkdir(parents=True)
    (folder / os.fsdecode(b"caf\xe9.jsonl")).write_text("[1]\n")
    await start(b)
    assert not (await b.peer.drain(5)).complete  # It may be the last copy.


@on(a={"share": [GAMES]}, b={"deliver": [GAMES]})
async def test_link_to_lines_leads_to_the_replica_also_for_a_superseded_version(start: Start, a, b) -> None:
    for text in "[1]\n[2]\n", "[3]\n":
        (a.work / "games/g.jsonl").write_text(text)
        await trio.sleep(10)
    engine = b.peer._engine
    [earlier] = engine.core.query.predecessors()
    assert engine.store.link_target(earlier) == b.data / "replicas/games/a/g.jsonl"
