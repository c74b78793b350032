"""Run the manual's self-play loop as it is written, on three peers."""

import hashlib
import json
import re
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import yaml

from ringgossip.examples import tictactoe
from tests.helpers.cluster import Cluster
from tests.helpers.manual import TEXTS
from tests.helpers.waiting import until

PAGE = TEXTS["run-unchanged-programs.md"].split("## A self-play loop")[1].split("\n## ")[0]
RULES = dict(re.findall(r"<!-- file: (\S+)\.yaml -->\n```yaml\n(.*?)```", PAGE, re.DOTALL))
STARTED = {"gpu-1": "play", "gpu-2": "play", "trainer": "train"}


def has_games_of_a_trained_model(path: Path) -> bool:
    if not path.exists():
        return False
    with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as database:
        return bool(database.execute("SELECT max(model) FROM games").fetchone()[0])


def test_promoted_model_reaches_the_players_and_their_games_reach_the_trainer(
    cluster: Cluster, tmp_path: Path
) -> None:
    homes = {name: tmp_path / f"{name}-loop" for name in RULES}
    for name, home in homes.items():
        for folder in ("games", "models", "candidates"):
            (home / folder).mkdir(parents=True)
        rules = RULES[name].replace("folder: .", f"folder: {home}").replace("[python3", f"[{sys.executable}")
        cluster.node(name, want=None, **yaml.safe_load(rules)).start(wait=False)
        # Without site-packages, the program could not import ringgossip.
        cluster.others.append(
            subprocess.Popen([sys.executable, "-S", "-I", tictactoe.__file__, STARTED[name]], cwd=home)
        )

    for player in ("gpu-1", "gpu-2"):
        synced = homes["trainer"] / "synced" / player / "games.db"
        until(lambda path=synced: has_games_of_a_trained_model(path), f"{player}'s games with a model")

    def verified_model() -> bytes | None:
        best = homes["gpu-1"] / "models/best.json"
        try:
            data, digest = best.read_bytes(), Path(f"{best}.sha256").read_text()
        except FileNotFoundError:
            return None
        return data if hashlib.sha256(data).hexdigest() == digest else None

    model = json.loads(until(verified_model))
    play, untrained = tictactoe.play_game, tictactoe.UNTRAINED
    assert sum(play(model, untrained)[1] - play(untrained, model)[1] for _ in range(500)) > 100
    assert [process.poll() for process in cluster.others] == [None] * 3
    for node in cluster.nodes.values():
        delivered = node.client.status()["delivered"]
        assert (delivered["files"], delivered["commands_failed"]) == ([], [])
