#!/usr/bin/env python3
"""Measure what the files of finished jobs cost a trainer and its players.

Each old job has a folder with 3 kB of JSON Lines, or for up to 500 jobs a database. The first player goes
on playing: a game into a database, a line into a file, and the file of a new job. Lags are medians.

first     until the trainer has delivered all old files
steady    it plays
idle      nobody plays
newcomer  a new player starts: the seconds until it has the trainer's model
restart   all peers stop and start again: the first games afterwards

python benchmarks/cost_many_files.py                             16,500 files of one player: 6 minutes
python benchmarks/cost_many_files.py --files 200000 --players 4  takes most of an hour
python benchmarks/cost_many_files.py --quick                     100 files: a self-check
"""

import argparse
import json
import os
import random
import sqlite3
import statistics
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext, suppress
from pathlib import Path

from _cluster import RunningPeer, cluster, resident_bytes, scratch, wait_until
from _games import add_games
from _report import progress, table

TIMEOUT = 900.0
CHANGES = ("game", "line", "file")
SETTINGS = "copies: 1\n"  # With more, the players would also hold each other's files.


def append(path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("a") as file:
        print(json.dumps({"moves": os.urandom(1500).hex()}), file=file)


def content(path: Path) -> int:
    """Return the games of a database, or the bytes of another file; 0 if it cannot be read yet."""
    with suppress(OSError, sqlite3.Error):
        if path.suffix != ".db":
            return path.stat().st_size
        with closing(sqlite3.connect(f"{path.as_uri()}?mode=ro", uri=True)) as database:
            return database.execute("SELECT count(*) FROM games").fetchone()[0]
    return 0


class Run:
    """A trainer, which is node 0, and its players. Like many users' trainers, it shares its inbox."""

    def __init__(self, folder: Path, files: int, players: int, seconds: float) -> None:
        self.folder, self.files, self.seconds = folder, files, seconds
        self.trees = [folder / f"games-{number}" for number in range(players + 1)]
        self.rng = random.Random()
        self.lags: dict[str, list[float]] = {}
        self.rows: list[list[str]] = []

    def fill(self) -> None:
        for tree in self.trees:
            (tree / "running").mkdir(parents=True)
        for job in range(self.files):
            folder = self.trees[1 + job % (len(self.trees) - 1)] / f"job-{job}"
            folder.mkdir()
            if job < min(500, 0.03 * self.files):
                add_games(folder / "games.db", 3, self.rng)
            else:
                append(folder / "games.jsonl")

    def peers(self) -> AbstractContextManager[list[RunningPeer]]:
        own = [f"share: [{{kind: games, folder: {tree}}}]\n" for tree in self.trees]
        own[0] += f"deliver: [{{kind: games, folder: {self.trees[0]}}}]\n"
        again = (self.folder / "authority").exists()
        return cluster(
            self.folder, len(own), SETTINGS, own=own, again=again, want="[models]", timeout=TIMEOUT
        )

    def play(self) -> None:
        """Make the three changes, wait until the trainer has them, and pause."""
        ours, theirs = self.trees[1], self.trees[0] / "node-1"
        names = {
            "game": "running/games.db",
            "line": "running/games.jsonl",
            "file": f"{uuid.uuid4()}/games.jsonl",
        }
        add_games(ours / names["game"], 1, self.rng)
        append(ours / names["line"])
        append(ours / names["file"])
        began = time.monotonic()
        awaited = {kind: content(ours / name) for kind, name in names.items()}

        def has_all() -> bool:
            for kind in [kind for kind in awaited if content(theirs / names[kind]) >= awaited[kind]]:
                self.lags.setdefault(kind, []).append(time.monotonic() - began)
                del awaited[kind]
            return not awaited

        wait_until(has_all, TIMEOUT, "the new games", 0.1)
        time.sleep(min(5.0, self.seconds / 2))

    def play_until(self, is_done: Callable[[], bool]) -> None:
        self.play()
        while not is_done():
            self.play()

    def play_a_while(self) -> None:
        end = time.monotonic() + self.seconds
        self.play_until(lambda: time.monotonic() >= end)

    @contextmanager
    def phase(self, title: str, peers: list[RunningPeer], *, from_start: bool = False) -> Iterator[None]:
        """Add a row with the lags, and with what the trainer and the first player have used."""
        self.lags, began = {}, time.monotonic()
        before = [0.0 if from_start else peer.cpu() for peer in peers[:2]]
        yield
        lags = "; ".join(f"{statistics.median(self.lags[kind]):.1f}" for kind in CHANGES if kind in self.lags)
        cpu = "; ".join(f"{peer.cpu() - earlier:.1f}" for peer, earlier in zip(peers, before))
        memory = "; ".join(str(resident_bytes(peer.process.pid) >> 20) for peer in peers[:2])
        self.rows.append([title, f"{time.monotonic() - began:.0f}", lags, cpu, memory])
        progress(", ".join(self.rows[-1]))

    def await_calm(self, peers: list[RunningPeer]) -> None:
        """Wait until the peers have caught up with each other, so that they use under a third of a core."""

        def is_calm() -> bool:
            before = sum(peer.cpu() for peer in peers)
            time.sleep(pause := self.seconds / 10)
            return sum(peer.cpu() for peer in peers) - before < pause / 3

        wait_until(is_calm, TIMEOUT, "the peers to calm down")

    def time_newcomer(self, trainer: RunningPeer) -> str:
        """Start a new player, and describe how soon it has the trainer's model."""
        (model := self.folder / "best.bin").write_bytes(os.urandom(1 << 20))
        trainer.client.publish("models", model)
        port = int(trainer.client.status()["address"].rpartition(":")[2])
        joining = {"prefix": f"new{os.getpid()}", "seed": port, "settle": 0, "waits_for_members": False}
        with cluster(self.folder, 1, SETTINGS, want="[models]", **joining) as (player,):
            player.client.wait_for("models", "best.bin", timeout=TIMEOUT)
            seconds, known = time.monotonic() - player.answered, player.client.status()["sync"]["artifacts"]
        return f"A new player had its model after {seconds:.1f} s, when it knew {known:,} records."

    def measure(self) -> None:
        if not self.trees[0].exists():
            self.fill()
        with self.peers() as peers:
            with self.phase("first", peers, from_start=True):
                self.play_until(lambda: peers[0].client.status()["delivered"]["count"] >= self.files)
                self.await_calm(peers)
            with self.phase("steady", peers):
                self.play_a_while()
            with self.phase("idle", peers):
                time.sleep(self.seconds)
            newcomer = self.time_newcomer(peers[0])
        with self.peers() as peers, self.phase("restart", peers, from_start=True):
            self.play_a_while()
        head = [
            "phase",
            "seconds",
            "lag of a game; a line; a file, s",
            "CPU of the trainer; the player, s",
            "their memory, MiB",
        ]
        print(table(head, self.rows), newcomer, sep="\n\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--files", type=int, default=16_500)
    parser.add_argument("--players", type=int, default=1)
    parser.add_argument("--keep", type=Path, help="a folder for the cluster, which the next run resumes")
    options = parser.parse_args()
    files, seconds = (100, 2.0) if options.quick else (options.files, 30.0)
    with nullcontext(options.keep.absolute()) if options.keep else scratch(None) as folder:
        Run(folder, files, options.players, seconds).measure()


if __name__ == "__main__":
    main()
