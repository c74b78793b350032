"""`offload --dry-run` refuses what `offload` refuses, and changes nothing."""

import sqlite3
from contextlib import closing

import pytest
import trio

from ringgossip.errors import RinggossipError
from tests.helpers.virtual.scenarios import on

pytestmark = [pytest.mark.slow, pytest.mark.linux]
REFUSED = [
    ("games", "cut.jsonl", b'{"game": 1}\n{"ga'),
    ("games", "broken.db", b"no database"),
    ("npz", "broken.npz", b"no archive"),
]


@on(a={}, b={})
async def test_dry_run_fails_as_the_real_one_does(start, a, b):
    await trio.sleep(10)
    (a.work / "step").mkdir(parents=True)
    (a.work / "step/weights").write_text("whole")
    assert (await a.peer.offload("models", a.work / "step", copies=1, dry_run=True))["holders"] == ["b"]
    for kind, name, content in REFUSED:
        (a.work / name).write_bytes(content)
        errors = []
        for dry_run in True, False:
            with pytest.raises(RinggossipError) as error:
                await a.peer.offload(kind, a.work / name, copies=1, dry_run=dry_run)
            errors.append(repr(error.value))
        assert errors[0] == errors[1]


@on(a={}, b={"role": "training"})
async def test_dry_run_publishes_nothing_and_hides_no_deleted_game(start, a, b):
    def run(script: str) -> None:
        with closing(sqlite3.connect(path)) as database:
            database.executescript(script)

    (path := a.work / "job.db").parent.mkdir(exist_ok=True)
    run("CREATE TABLE games(game_id TEXT PRIMARY KEY); INSERT INTO games VALUES('x'), ('y')")
    await a.peer.publish("games", path, copies=1)
    run("INSERT INTO games VALUES('z'), ('zz'); DELETE FROM games WHERE game_id = 'x'")
    await a.peer.offload("games", path, copies=1, dry_run=True)
    await trio.sleep(10)
    query = b.peer._engine.core.query
    assert path.exists() and [record.sequence for record in query.listed("games")] == [1]
    await a.peer.offload("games", path, copies=1)
    await trio.sleep(60)
    assert not path.exists() and 1 in [record.sequence for record in query.inventory_versions()]
