"""The collector is a process of its own, so its room is tested in real time, on a disk of a stated size."""

from contextlib import closing
from random import Random

from tests.helpers.games import add_games, create_games_db
from tests.helpers.waiting import until

MIB = 2**20


def test_history_makes_way_for_the_collector(cluster, tmp_path):
    (folder := tmp_path / "models").mkdir()
    author = cluster.node("author", share=[{"kind": "models", "folder": str(folder)}]).start()
    disk = {"min_free_bytes": 0, "floor_bytes": 0, "size_bytes": 1000 * MIB, "history_bytes": 100 * MIB}
    trainer = cluster.node(
        "trainer", role="training", disk=disk, collect={"min_free_bytes": 960 * MIB}
    ).start()
    for size in (50 * MIB, 1000, 1001, 1002):
        (tmp_path / "next").write_bytes(Random(size).randbytes(size))
        assert author.client.publish(
            "models", (tmp_path / "next").rename(folder / "best"), copies=1
        ).fulfilled
    until(lambda: trainer.client.gc(dry_run=True)["history"]["bytes"] >= 50 * MIB, "the history to fill")
    trainer.stop()  # A start measures the folders at once.
    trainer.start()
    with closing(create_games_db(tmp_path / "selfplay.db")) as database:
        add_games(database, 3, Random(1))
    author.client.publish("games", tmp_path / "selfplay.db")
    until(lambda: trainer.client.status()["collected"]["games"] == 3, "the games to be collected")
    assert trainer.client.gc(dry_run=True)["history"]["bytes"] < 50 * MIB
