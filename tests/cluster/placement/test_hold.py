"""`hold: true` with real peers."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from tests.helpers.collected import make
from tests.helpers.waiting import TIMEOUT

pytestmark = pytest.mark.linux


def test_held_database_is_offloaded_with_its_last_commit(cluster, tmp_path):
    (folder := tmp_path / "games").mkdir()
    path = make(folder / "selfplay.db", range(20), "", "PRAGMA journal_mode = WAL")
    trainer = cluster.node("trainer", role="training").start()
    worker = cluster.node("worker", share=[{"kind": "games", "folder": str(folder), "hold": True}]).start()
    trainer.client.wait_for("games", path.name, timeout=TIMEOUT)
    with closing(sqlite3.connect(path, timeout=TIMEOUT)) as database:
        database.execute("PRAGMA user_version = 7")
    assert Path(f"{path}-wal").exists()

    worker.client.offload("games", path, copies=1, timeout=TIMEOUT)
    assert not list(folder.iterdir())
    replica = trainer.client.wait_for("games", path.name, timeout=TIMEOUT).path
    with closing(sqlite3.connect(f"file:{replica}?mode=ro", uri=True)) as database:
        assert database.execute("PRAGMA user_version").fetchone() == (7,)
