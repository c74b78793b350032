"""The first version of a database after an upgrade is compared as closely as any other."""

import sqlite3
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from ringgossip.runtime.store import Store
from tests.helpers.old_formats import as_format_2
from tests.helpers.stores import publish
from tests.storage.sql_scripts import fill_sql, run

FIELDS_OF_0_5 = 8
CHANGES = {
    "grown.db": "",
    "few.db": "DELETE FROM games WHERE id BETWEEN 3 AND 6;",
    "positions.db": "DELETE FROM positions WHERE id < 100;",
}


@pytest.mark.slow
@pytest.mark.linux
def test_deletions_are_found_that_a_sample_of_0_5_does_not_show(tmp_path: Path) -> None:
    with Store.open(tmp_path / "data") as store:
        for name in CHANGES:
            for table in ("games", "positions"):
                run(tmp_path / name, f"CREATE TABLE {table}(id INTEGER PRIMARY KEY, data)")
                run(tmp_path / name, fill_sql(table, "NULL, printf('%200d', i)"))
            publish(store, tmp_path / name, "games")
    with closing(sqlite3.connect(tmp_path / "data/index.db")) as index, index:
        for name, sample in index.execute("SELECT name, sample FROM samples").fetchall():
            old = msgspec.msgpack.encode(msgspec.msgpack.decode(sample)[:FIELDS_OF_0_5])
            index.execute("UPDATE samples SET sample = ? WHERE name = ?", (old, name))
        as_format_2(index)
    with Store.open(tmp_path / "data") as store:
        for name, deletion in CHANGES.items():
            run(tmp_path / name, deletion + fill_sql("games", "NULL, i", 10))
            prepared = store.prepare("games", tmp_path / name, name)
            assert (bool(prepared.deletion.games), prepared.recreated) == (bool(deletion), False), name
