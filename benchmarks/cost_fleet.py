#!/usr/bin/env python3
"""Measure a trainer and its players, set up with the README's two commands and nothing else.

python benchmarks/cost_fleet.py                 40 players, two rounds: 10 minutes
python benchmarks/cost_fleet.py --players 10 --rounds 60 --seconds 60 --replace 1    an hour of churn
python benchmarks/cost_fleet.py --quick         3 players: a self-check

Each player starts with a database of 20 MB, and adds a game of 24 KB every 30 s through a new connection.
Each round begins with a checkpoint of 1 MB. In every round but the first, the oldest players get SIGTERM and
lose their disks, and new ones join.

lag        from a game's commit until a query finds it in the trainer's folder
CPU        of all peers and their helpers. They share this machine, so lags mean little once it is saturated.
sent       all traffic with its IP headers, less one checkpoint for each download. Needs a network namespace.
disk       the players' data folders, in multiples of their own databases
holders    of a database, besides its author

Exits 1 unless every game and the last checkpoint arrive.
"""

import argparse
import contextlib
import os
import random
import shutil
import signal
import sqlite3
import statistics
import subprocess
import sys
import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Lock

from _cluster import (
    _connect,
    allocated_bytes,
    cpu_seconds,
    enter_namespace,
    free_port,
    loopback_bytes,
    resident_bytes,
    scratch,
    wait_until,
)
from _games import add_games
from _report import progress, skipped, table

TRAINER = "start --mirror models=./checkpoints --deliver games=./games"
PLAYER = "join @join.token --deliver models=./checkpoints --share games=./games"
GAME_BYTES = 24_000
MODEL_BYTES = 10**6
TIMEOUT = 400.0


class Machine:
    """A folder, and the peer that runs in it."""

    def __init__(self, folder: Path, command: str, cleanup: contextlib.ExitStack) -> None:
        self.folder = folder
        self.data = folder / "data"
        with (folder / "data.log").open("wb") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "ringgossip", *command.split(), "--data", self.data],
                cwd=folder,
                env=os.environ | {"RINGGOSSIP_LISTEN": f"127.0.0.1:{free_port()}"},
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        cleanup.callback(self.kill)
        self.client = _connect("data", folder, self.process, TIMEOUT).client
        self.name = self.client.status()["node"]
        self._cpu = 0.0

    def cpu(self) -> float:
        """Return the CPU seconds so far; after the peer's end, those last seen."""
        if self.process.returncode is None:
            self._cpu = max(self._cpu, cpu_seconds(self.process.pid))
        return self._cpu

    def memory(self) -> str:
        return f"{resident_bytes(self.process.pid) >> 20} MiB"

    def kill(self) -> None:
        if self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()


class Player(Machine):
    """A machine that writes games."""

    def __init__(self, folder: Path, cleanup: contextlib.ExitStack) -> None:
        super().__init__(folder, PLAYER, cleanup)
        self.games = self.size = 0
        self.under_way: deque[tuple[int, float]] = deque()  # each commit's last game, and its time
        self._rng = random.Random(folder.name)

    def play(self, games: int = 1) -> None:
        database = self.folder / "games" / "selfplay.db"
        add_games(database, games, self._rng)
        self.games += games
        self.under_way.append((self.games, time.monotonic()))
        self.size = database.stat().st_size


def games_in(path: Path) -> int:
    try:
        with contextlib.closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as database:
            return database.execute("SELECT max(rowid) FROM games").fetchone()[0] or 0
    except sqlite3.OperationalError:  # It has not arrived yet.
        return 0


class Fleet:
    """The machines, and the programs that run on them."""

    def __init__(self, folder: Path, options: argparse.Namespace, cleanup: contextlib.ExitStack) -> None:
        self._folder = folder
        self._options = options
        self._cleanup = cleanup
        self._step = 0
        self._playing = Lock()
        (folder / "trainer" / "checkpoints").mkdir(parents=True)
        self.trainer = Machine(folder / "trainer", TRAINER, cleanup)
        wait_until((self.trainer.data / "join.token").exists, TIMEOUT, "the token")
        self.running: deque[Player] = deque()
        self.players: list[Player] = []  # also those that are gone

    def join(self, games: int) -> None:
        home = self._folder / f"player-{len(self.players)}"
        (home / "games").mkdir(parents=True)
        shutil.copy(self.trainer.data / "join.token", home)
        player = Player(home, self._cleanup)
        player.play(games)
        with self._playing:
            self.players.append(player)
            self.running.append(player)

    def _replace(self, count: int) -> None:
        for _ in range(count):
            with self._playing:
                oldest = self.running.popleft()
            if self._options.quick:  # On a loaded machine, a stop may run out of time.
                wait_until(lambda player=oldest: not player.under_way, TIMEOUT, "its last game")
            oldest.cpu()
            oldest.process.terminate()
            oldest.process.wait(TIMEOUT)
            shutil.rmtree(oldest.folder, ignore_errors=True)
            self.join(games=1)

    def _save_checkpoint(self) -> None:
        self._step += 1
        checkpoints = self.trainer.folder / "checkpoints"
        (checkpoints / "next.tmp").write_bytes(os.urandom(MODEL_BYTES))
        (checkpoints / "next.tmp").rename(checkpoints / f"step-{self._step}.pth")
        (checkpoints / f"step-{self._step - 2}.pth").unlink(missing_ok=True)

    def _take_lags(self) -> list[float]:
        """Return the lags of the commits that have reached the trainer since the last call."""
        lags = []
        for player in [player for player in self.players if player.under_way]:
            arrived = games_in(self.trainer.folder / "games" / player.name / "selfplay.db")
            while player.under_way and player.under_way[0][0] <= arrived:
                lags.append(time.monotonic() - player.under_way.popleft()[1])
        return lags

    def has_all_games(self) -> bool:
        self._take_lags()
        return not any(player.under_way for player in self.players)

    def has_checkpoint(self) -> bool:
        return all(
            (player.folder / "checkpoints" / f"step-{self._step}.pth").exists() for player in self.running
        )

    def _replicas(self, player: Player) -> list[Path]:
        others = (machine for machine in (self.trainer, *self.running) if machine is not player)
        paths = (machine.data / "replicas" / "games" / player.name / "selfplay.db" for machine in others)
        return [path for path in paths if path.exists()]

    def holders(self) -> list[int]:
        """Return the number of replicas of each database."""
        return [len(self._replicas(player)) for player in self.players]

    def are_replicas_current(self) -> bool:
        return all(
            games_in(path) == player.games for player in self.players for path in self._replicas(player)
        )

    def _totals(self) -> tuple[float, ...]:
        players_cpu = sum(player.cpu() for player in self.players)
        return self.trainer.cpu(), players_cpu, loopback_bytes(), sum(player.size for player in self.players)

    def _play(self, replaced: int) -> tuple[int, list[float]]:
        """Play for one round; return the number of games, and their lags."""
        options = self._options
        began = time.monotonic()
        games = 0
        lags: list[float] = []
        with ThreadPoolExecutor(1) as thread:
            replacing = thread.submit(self._replace, replaced)
            while not games or time.monotonic() < began + options.seconds or not replacing.done():
                if time.monotonic() >= began + games * options.every / options.players:
                    with self._playing:
                        self.running[games % len(self.running)].play()
                    games += 1
                else:
                    time.sleep(0.1)
                lags += self._take_lags()
            replacing.result()
        # A game that is still under way is at least this late.
        return games, lags + [time.monotonic() - at for player in self.players for _, at in player.under_way]

    def measure_round(self, replaced: int) -> dict[str, str]:
        before = self._totals()
        self._save_checkpoint()
        games, lags = self._play(replaced)
        trainer_cpu, players_cpu, sent, grown = (new - old for new, old in zip(self._totals(), before))
        models = MODEL_BYTES * (len(self.running) + replaced)  # A new player gets both checkpoints.
        stored = sum(allocated_bytes(player.data) for player in self.running)
        own = sum(player.size for player in self.running)
        return {
            "round": str(self._step),
            "players replaced": str(replaced),
            "median lag of a game": f"{statistics.median(lags):.1f} s",
            "worst lag": f"{max(lags):.1f} s",
            "CPU of all peers for one game": f"{1000 * (trainer_cpu + players_cpu) / games:.0f} ms",
            "of that, on the trainer": f"{1000 * trainer_cpu / games:.0f} ms",
            "bytes sent for a byte of games": f"{max(0, sent - models) / max(1, grown):.1f}",
            "a player's data folder, in databases": f"{stored / own:.1f}",
            "holders of a database, besides its author": f"{statistics.mean(self.holders()):.1f}",
            "memory of the trainer": self.trainer.memory(),
            "memory of the oldest player": self.running[0].memory(),
        }


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--players", type=int, default=40)
    parser.add_argument("--mb", type=float, default=20, help="of each of the first databases")
    parser.add_argument("--every", type=float, default=30, help="seconds between two games of a player")
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--seconds", type=float, default=90, help="of a round")
    parser.add_argument("--replace", type=int, default=4, help="players in each later round")
    if "--quick" in sys.argv:
        parser.set_defaults(players=3, mb=0.5, every=2, seconds=4, replace=1)
    options = parser.parse_args()
    if not enter_namespace():
        skipped("without a network namespace, the bytes sent include those of other programs")

    with scratch(None) as folder, contextlib.ExitStack() as cleanup:
        fleet = Fleet(folder, options, cleanup)
        for _ in range(options.players):
            fleet.join(games=1 + int(options.mb * 10**6) // GAME_BYTES)
        wait_until(fleet.has_all_games, TIMEOUT, "the first games", pause=0.5)
        copies = min(3, options.players)
        wait_until(lambda: min(fleet.holders()) >= copies, TIMEOUT, "the first copies", pause=0.5)
        if not options.quick:  # A backup copy may still be of the empty database, and follow a minute later.
            wait_until(fleet.are_replicas_current, TIMEOUT, "the backup copies", pause=2.0)
        rounds = []
        for number in range(options.rounds):
            rounds.append(fleet.measure_round(options.replace if number else 0))
            progress(", ".join(f"{title} {figure}" for title, figure in rounds[-1].items()))
        head, *rows = ([title, *(figures[title] for figures in rounds)] for title in rounds[0])
        print(table(head, rows), flush=True)
        wait_until(fleet.has_all_games, TIMEOUT, "the last games", pause=0.5)
        wait_until(fleet.has_checkpoint, TIMEOUT, "the last checkpoint", pause=0.5)
        print(
            f"\nAll {sum(player.games for player in fleet.players):,} games and the last checkpoint arrived."
        )


if __name__ == "__main__":
    main()
