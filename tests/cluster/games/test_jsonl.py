"""A growing JSON Lines file in a shared folder, beside a collector."""

import json
import os
import random
from contextlib import closing
from pathlib import Path

from tests.helpers.cluster import Cluster, everywhere
from tests.helpers.games import add_games, create_games_db
from tests.helpers.waiting import until

KEY = "games/player/games.jsonl"


def games(count: int) -> bytes:
    return b"".join(json.dumps({"moves": os.urandom(5000).hex()}).encode() + b"\n" for _ in range(count))


def test_jsonl_grows_rotates_and_disturbs_no_collector(cluster: Cluster, tmp_path: Path) -> None:
    folder = tmp_path / "out"
    folder.mkdir()
    source = folder / "games.jsonl"
    source.touch()
    share = [{"kind": "games", "folder": str(folder)}]
    player = cluster.node("player", share=share, min_interval_seconds=0).start(wait=False)
    trainer = cluster.node("trainer", collect=True).start(wait=False)
    nodes = [node.ready() for node in (player, trainer)]
    cluster.meet(*nodes)
    assert player.client.status()["shared"]["skipped"] == 0
    replica = trainer.data / "replicas" / KEY

    def write(data: bytes, expected: bytes) -> None:
        with source.open("ab") as file:
            file.write(data)
        until(lambda: replica.exists() and replica.read_bytes() == expected)

    first, more, rotated = games(200), games(3), games(210)
    write(first + more[:100], first)
    received = trainer.counter("chunk_bytes_received")
    write(more[100:], first + more)
    assert trainer.counter("chunk_bytes_received") - received <= len(more) + 65536
    assert trainer.catalog()[KEY].metadata["games_total"] == 203

    # The new file has more games than the old one, so only its epoch shows that games were dropped.
    source.rename(tmp_path / "rotated")
    write(rotated, rotated)
    [kept] = until(lambda: trainer.client.status()["kept"]["versions"])
    assert (trainer.data / "replicas" / kept["artifact"]).read_bytes() == first + more

    with closing(create_games_db(tmp_path / "games.db")) as database:
        add_games(database, 20, random.Random(1))
    everywhere(nodes, player.client.publish("games", tmp_path / "games.db").artifact)
    until(lambda: trainer.client.status()["collected"]["databases"])
    assert trainer.client.status()["collected"]["troubles"] == {}

    assert [node.counter("protocol_errors") for node in nodes] == [0] * len(nodes)
