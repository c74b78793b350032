"""A replica follows its database on a disk that has no room for a second copy."""

import fcntl
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from ringgossip.results import Artifact
from tests.helpers.cluster import Cluster, everywhere
from tests.helpers.waiting import until

# A peer on a disk of 12 MB, of which only its replicas take any.
SMALL_DISK = """
import runpy
from ringgossip.storage import layout
from ringgossip.storage.incoming import spares
from ringgossip.runtime import store
spares.clone = lambda *_: False
layout.free_bytes = lambda data: store.MIN_FREE_BYTES + 12_000_000 - layout.allocated(data / "replicas")
runpy.run_module("ringgossip", run_name="__main__")
"""


@pytest.mark.skipif(not hasattr(fcntl, "F_SETLEASE"), reason="only Linux has leases")
def test_delivered_replica_is_updated_in_place_unless_pinned(cluster: Cluster, tmp_path: Path) -> None:
    worker, rule = cluster.node("worker").start(), {"kind": "games", "folder": str(tmp_path / "in")}
    trainer = cluster.node("trainer", role="training", deliver=[rule]).start(program=("-c", SMALL_DISK))
    source, delivered = tmp_path / "selfplay.db", tmp_path / "in/worker/selfplay.db"

    def play(length: int) -> Artifact:
        with closing(sqlite3.connect(source, isolation_level=None)) as database:
            database.execute("CREATE TABLE IF NOT EXISTS games(moves)")
            database.execute("INSERT INTO games VALUES(randomblob(?))", (length,))
        return worker.client.publish("games", source).artifact

    first = play(8_000_000)
    until(delivered.exists, "the first version")
    inode = delivered.stat().st_ino
    trainer.client.pin(first.text)
    play(3000)
    until(lambda: "it is pinned; unpin it" in str(trainer.client.status()), "status to name the pin")
    trainer.client.unpin(first.text)
    everywhere([trainer], play(3000))
    with closing(sqlite3.connect(delivered)) as database:
        assert database.execute("SELECT count(*) FROM games").fetchone() == (3,)
    assert delivered.stat().st_ino == inode
