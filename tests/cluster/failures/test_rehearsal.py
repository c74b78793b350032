"""A whole self-play cluster with its features on, and faults in random order.

Players write games and load the best model; a trainer saves it and rotates checkpoints; a store collects the
games and fills a bucket. Every fault happens once or twice, between two rounds of their work.
`RINGGOSSIP_SEED` chooses another order and other victims.
"""

import hashlib
import os
import random
import shutil
import signal
import sqlite3
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from ringgossip.identity.tokens import join, make_token
from tests.helpers.cluster import Cluster, Node, each, probe_rounds
from tests.helpers.games import add_games, create_games_db
from tests.helpers.waiting import TIMEOUT, until

SEED = int(os.environ.get("RINGGOSSIP_SEED", 1))
BEST = {"kind": "models", "match": "best.pth"}
CHECKPOINTS = {"kind": "models", "match": "checkpoint-*"}


def weights(step: int) -> bytes:
    return step.to_bytes(4, "big") + random.Random(step).randbytes(200_000)


def digest(step: int) -> bytes:
    return hashlib.sha256(weights(step)).hexdigest().encode()


def content(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return b""


def collected(node: Node) -> set[str]:
    path = node.data / "collected/hex8_2p.db"
    if not path.exists():
        return set()
    with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True, timeout=TIMEOUT)) as database:
        return {id_ for (id_,) in database.execute("SELECT game_id FROM games")}


class Rehearsal:
    """The machines, the programs on them, and what the cluster has promised to keep."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster, self.rng, self.step = cluster, random.Random(SEED), 0
        self.homes: dict[Node, Path] = {}
        self.played: dict[Node, set[str]] = {}  # the games in each player's present database
        self.loaded: dict[Node, int] = {}  # the last step that each player has loaded
        self.promised: set[str] = set()
        (cluster.folder / "bucket").mkdir()
        self.store = self.new_store()
        self.archive = self.machine("archive", lambda _: {})
        seeds = (self.store.address, self.archive.address)
        self.token = make_token(cluster.authority, seeds=seeds, ephemeral=True, reads=("models",))
        self.trainer = self.new_trainer()
        self.players = [self.new_player() for _ in range(2)]
        cluster.meet(*self.running())

    # --- machines ---------------------------------------------------------------------------------

    def machine(self, role: str, keys: Callable[[Path], dict[str, Any]]) -> Node:
        name = f"{role}-{len(self.homes)}"
        home = self.cluster.folder / f"{name}-home"
        for folder in ("games", "models", "run"):
            (home / folder).mkdir(parents=True)
        node = self.cluster.node(name, **keys(home))
        if role == "player":
            node.name = join(self.token, home / "joined").name
            node.keys |= {"node": node.name, "credentials": str(home / "joined")}
        self.homes[node] = home
        return node.start()

    def new_store(self) -> Node:
        def keys(home: Path) -> dict[str, Any]:
            bucket = {"url": f"file://{self.cluster.folder}/bucket", "interval_seconds": 2, "prune": True}
            deliver = [BEST | {"folder": f"{home}/models"}, CHECKPOINTS | {"folder": f"{home}/run"}]
            return {"collect": True, "bucket": bucket, "deliver": deliver, "seeds": []}

        return self.machine("store", keys)

    def new_trainer(self) -> Node:
        def keys(home: Path) -> dict[str, Any]:
            best = BEST | {"folder": f"{home}/models", "sidecars": [".sha256"]}
            run = CHECKPOINTS | {"folder": f"{home}/run", "folders": True}
            return {
                "share": [entry | {"settle_seconds": 0.2} for entry in (best, run)],
                "retention": [BEST | {"versions": 3}, CHECKPOINTS | {"newest": 2, "authors": "all"}],
            }

        return self.machine("trainer", keys)

    def new_player(self) -> Node:
        def keys(home: Path) -> dict[str, Any]:
            return {
                "ephemeral": True,
                "want": None,
                "drain_seconds": TIMEOUT - 20,
                "min_interval_seconds": 0,
                "share": [{"kind": "games", "folder": f"{home}/games", "match": "*.db"}],
                "deliver": [BEST | {"folder": f"{home}/models"}],
            }

        player = self.machine("player", keys)
        self.played[player], self.loaded[player] = set(), 0
        return player

    def running(self) -> list[Node]:
        return [self.store, self.archive, self.trainer, *self.players]

    # --- programs ---------------------------------------------------------------------------------

    def work(self) -> None:
        """Run every machine's program for one round."""
        self.train()
        for player in self.players:
            with closing(create_games_db(self.database(player))) as database:
                self.played[player].update(add_games(database, 5, self.rng, moves=8))
            if best := content(self.homes[player] / "models/best.pth"):
                step = int.from_bytes(best[:4], "big")
                assert best == weights(step) and step >= self.loaded[player]
                self.loaded[player] = step

    def train(self) -> None:
        self.step += 1
        home = self.homes[self.trainer]
        for name, data in (("best.pth", weights(self.step)), ("best.pth.sha256", digest(self.step))):
            (home / "saving").write_bytes(data)
            (home / "saving").rename(home / "models" / name)
        (home / "saving").mkdir()
        (home / "saving/weights.bin").write_bytes(weights(self.step))
        (home / "saving").rename(home / f"run/checkpoint-{self.step}")
        shutil.rmtree(home / f"run/checkpoint-{self.step - 2}", ignore_errors=True)

    def database(self, player: Node) -> Path:
        return self.homes[player] / "games/selfplay.db"

    # --- faults -----------------------------------------------------------------------------------

    def crash(self, node: Node) -> None:
        node.kill()
        self.work()
        node.start()

    def freeze(self) -> None:
        node = self.rng.choice(self.running())
        node.send(signal.SIGSTOP)
        self.work()
        probe_rounds([other for other in self.running() if other is not node][:1], 3)
        node.send(signal.SIGCONT)

    def restart(self) -> None:
        node = self.rng.choice(self.running())
        node.stop()
        node.start()

    def replace_player(self, drained: bool) -> None:
        player = self.players.pop(self.rng.randrange(len(self.players)))
        if drained:
            player.stop()
            self.promised |= self.played[player]
        player.kill()
        self.players.append(self.new_player())

    def replace_trainer(self) -> None:
        until(lambda: self.checkpoints(self.store), "a checkpoint that outlives its trainer")
        self.trainer.kill()
        self.trainer = self.new_trainer()

    def offload(self) -> None:
        """The next round begins a new database under the same name."""
        player = self.rng.choice(self.players)
        self.cluster.meet(player, self.store, self.archive)
        assert player.client.offload("games", self.database(player), copies=2, timeout=TIMEOUT)["deleted"]
        self.promised |= self.played[player]
        self.played[player] = set()

    def tidy(self) -> None:
        for node in self.running():
            node.send(signal.SIGHUP)
            node.client.gc()

    def faults(self, times: int) -> list[Callable[[], None]]:
        faults: list[Callable[[], None]] = [
            partial(self.crash, self.store),
            lambda: self.crash(self.rng.choice(self.running()[1:])),
            partial(self.replace_player, drained=True),
            partial(self.replace_player, drained=False),
            *(self.freeze, self.restart, self.replace_trainer, self.offload, self.tidy),
        ]
        return self.rng.sample(times * faults, times * len(faults))

    # --- checks -----------------------------------------------------------------------------------

    def checkpoints(self, node: Node) -> set[str]:
        return {path.name for path in (self.homes[node] / "run").glob("checkpoint-*")}

    def has_best(self, node: Node) -> bool:
        best = self.homes[node] / "models/best.pth"
        return (content(best), content(Path(f"{best}.sha256"))) == (weights(self.step), digest(self.step))

    def check_store(self, store: Node) -> None:
        until(lambda: self.promised <= collected(store), f"{store.name} to collect every promised game")
        until(partial(self.has_best, store), f"{store.name} to deliver the last model")
        last = {f"checkpoint-{self.step - 1}", f"checkpoint-{self.step}"}
        until(lambda: self.checkpoints(store) == last, f"{store.name} to deliver only {last}")
        assert content(self.homes[store] / f"run/checkpoint-{self.step}/weights.bin") == weights(self.step)


@pytest.mark.parametrize("times", [1, pytest.param(2, marks=pytest.mark.release)])
def test_no_promised_game_and_no_last_model_is_lost(cluster: Cluster, times: int) -> None:
    show = Rehearsal(cluster)
    for fault in show.faults(times):
        show.work()
        fault()
        show.promised |= collected(show.store)
    for _ in range(2):
        show.work()
    show.promised.update(*(show.played[player] for player in show.players))

    show.check_store(show.store)
    each(show.players, show.has_best, "to deliver the last model")
    archived = show.archive.data / f"replicas/models/{show.trainer.name}/best.pth"
    until(lambda: content(archived) == weights(show.step), "the older peer to hold the last model")
    each(show.running(), lambda node: node.client.health_check().status == "healthy", "to be healthy")
    assert [node.counter("protocol_errors") for node in show.running()] == [0] * 5

    # Every machine is given back, and a new one starts with only the bucket.
    for node in show.running()[1:]:
        node.kill()
    assert show.store.client.drain(TIMEOUT)["below"] == []
    show.store.kill()
    show.check_store(show.new_store())
