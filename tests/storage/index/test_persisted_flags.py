"""Per-artifact flags survive a restart, also in a store created before flags existed."""

import sqlite3
from pathlib import Path

from ringgossip.content.record import ArtifactKey
from ringgossip.runtime.store import Store
from tests.helpers.old_formats import as_format_2

KEY = ArtifactKey("games", "alice", "games.db")
OTHER = ArtifactKey("npz", "bob", "x.npz")


def test_flags_survive_a_restart_and_can_be_cleared(tmp_path: Path) -> None:
    with Store.open(tmp_path / "data") as store:
        store.remember(KEY, "asked", 3)
        store.remember(OTHER, "evicted", 1)
        store.remember(OTHER, "evicted", 0)
    with Store.open(tmp_path / "data") as store:
        assert store.restored.flags == ((KEY, "asked", 3),)


def test_old_index_gets_the_flags_table(tmp_path: Path) -> None:
    Store.open(tmp_path / "data").close()
    database = sqlite3.connect(tmp_path / "data" / "index.db")
    database.execute("DROP TABLE marks")
    as_format_2(database)
    database.commit()
    database.commit()
    database.close()
    with Store.open(tmp_path / "data") as store:
        store.remember(KEY, "asked", 1)
        assert store.restored.flags == ()
