"""Records between real peers: of a kind that not all members know, and too full for all their terms."""

import os
import sqlite3
from contextlib import closing
from pathlib import Path

from tests.helpers.cluster import Cluster, Node, everywhere
from tests.helpers.games import large_games
from tests.helpers.waiting import TIMEOUT

# A peer program that registers an extra kind.
WITH_REPLAYS = """
import sys
from ringgossip.cli import main
from ringgossip.kinds import Kind, register_kind

register_kind(Kind("replays"))
if __name__ == "__main__":
    sys.exit(main())
"""


def uncopied_after_drain(node: Node) -> set[str]:
    return {short["artifact"] for short in node.client.drain(TIMEOUT).below if not short["copies"]}


def test_registered_kind_goes_only_to_members_that_know_it(cluster: Cluster, tmp_path: Path) -> None:
    (program := tmp_path / "with_replays.py").write_text(WITH_REPLAYS)
    author, holder = (cluster.node(name).start(program=(str(program),)) for name in ("author", "holder"))
    other = cluster.node("other").start()
    cluster.meet(author, holder, other)
    (replay := tmp_path / "first").write_bytes(os.urandom(1000))
    assert author.client.publish("replays", replay, copies=1, timeout=TIMEOUT).holders == ("holder",)
    assert author.client.status()["kinds"]["unknown_at"] == {"replays": ["other"]}
    assert uncopied_after_drain(holder) == set()
    assert uncopied_after_drain(author) == {"replays/author/first"}
    assert other.counter("protocol_errors") == 0


def test_full_record_warns_of_what_it_drops(cluster: Cluster, tmp_path: Path) -> None:
    author = cluster.node("a" * 60).start()
    holder = cluster.node("holder").start()
    cluster.meet(author, holder)
    path, name = tmp_path / "games.db", "/".join(["n" * 125] * 2) + ".db"
    large_games(path, 1)

    def publish(padding: int) -> tuple[str, ...]:
        with closing(sqlite3.connect(path)) as database, database:
            database.execute("UPDATE games SET body = randomblob(100)")
        receipt = author.client.publish("games", path, name=name, metadata={"note": "x" * padding})
        everywhere((holder,), receipt.artifact)
        return receipt.warnings

    def codes() -> list[str]:
        return [found["code"] for found in author.client.status()["problems"]]

    assert publish(453)
    [warning] = publish(453)  # The second version has more to say, and so drops more.
    assert publish(453) == (warning,) and len(author.logs(warning)) == 1
    assert "protection_dropped" in codes()
    assert not publish(0) and "protection_dropped" not in codes()
