#!/usr/bin/env python3
"""Measure how long live databases stand still on a trainer whose disk is busy.

A player adds a game a second to each of 30 databases, which a trainer gets delivered, with default settings.
A preloaded library (`_slow_sync.c`) delays each sync of the trainer's peer. The syncs of
several threads overlap, as on a network disk. Each delay gets a new cluster, and begins once the first copies
have arrived. A database's standstill is the longest time in which the trainer's copy gained no game. Needs
Linux and a C compiler.

    python benchmarks/delta_busy_disk.py                    three delays: 2 minutes
    python benchmarks/delta_busy_disk.py --delays 2 --databases 3 --seconds 90
    python benchmarks/delta_busy_disk.py --quick            2 databases: a self-check
"""

import argparse
import contextlib
import os
import random
import shutil
import sqlite3
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median
from unittest import mock

from _cluster import cluster, scratch, wait_until
from _games import SCHEMA, insert_game
from _report import progress, skipped, table

_TIMEOUT = 120.0


@contextlib.contextmanager
def slowed_trainer(work: Path) -> Iterator[Path]:
    """Run a trainer and a player; yield the file whose content is the trainer's delay in microseconds."""
    library, delay = work / "slow_sync.so", work / "delay"
    source = Path(__file__).with_name("_slow_sync.c")
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source], check=True)
    trainer = f"drain_seconds: 0\ndeliver: [{{kind: games, folder: {work}/learned}}]\n"
    player = f"drain_seconds: 0\nshare: [{{kind: games, folder: {work}/played}}]\n"
    with contextlib.ExitStack() as stack:
        with mock.patch.dict(os.environ, LD_PRELOAD=str(library), SYNC_DELAY_FILE=str(delay)):
            [first] = stack.enter_context(cluster(work, 1, trainer, prefix="trainer", settle=0.0))
        port = int(first.client.members()[0]["address"].rpartition(":")[2])
        stack.enter_context(cluster(work, 1, player, prefix="player", seed=port, want="", settle=0.0))
        yield delay


def games_in(folder: Path) -> dict[str, int]:
    """Return the number of games in each delivered database."""
    counts = {}
    for path in folder.glob("*/*.db"):
        with contextlib.closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as database:
            counts[path.name] = database.execute("SELECT count(*) FROM games").fetchone()[0]
    return counts


def standstills(work: Path, delay: float, databases: int, seconds: float) -> list[float]:
    """Return the longest standstill of each database."""
    rng = random.Random(0)
    (work / "played").mkdir()
    with contextlib.ExitStack() as stack:
        writers = []
        for number in range(databases):
            writer = stack.enter_context(contextlib.closing(sqlite3.connect(work / f"played/{number}.db")))
            writer.executescript(f"PRAGMA journal_mode=WAL; PRAGMA synchronous=OFF; {SCHEMA}")
            writers.append(writer)

        def play() -> None:
            for writer in writers:
                insert_game(writer, rng)
                writer.commit()

        play()
        delay_file = stack.enter_context(slowed_trainer(work))
        wait_until(lambda: len(games_in(work / "learned")) == databases, _TIMEOUT, "the first copies", 0.2)
        delay_file.write_text(str(round(delay * 1e6)))
        stack.callback(delay_file.unlink)

        began = time.monotonic()
        counts = games_in(work / "learned")
        grew_at = dict.fromkeys(counts, began)
        longest = dict.fromkeys(counts, 0.0)
        while time.monotonic() < began + seconds:
            play()
            time.sleep(1.0)
            now = time.monotonic()
            for name, count in games_in(work / "learned").items():
                longest[name] = max(longest[name], now - grew_at[name])
                if count > counts[name]:
                    counts[name] = count
                    grew_at[name] = now
    return list(longest.values())


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--delays", type=float, nargs="+", default=[0.0, 0.1, 0.5], metavar="SECONDS")
    parser.add_argument("--databases", type=int, default=30)
    parser.add_argument("--seconds", type=float, default=30.0, help="of play with each delay")
    if parser.parse_args().quick:
        parser.set_defaults(delays=[0.01], databases=2, seconds=2.0)
    options = parser.parse_args()
    if not shutil.which("cc"):
        skipped("it needs a C compiler")
        return 0
    rows = []
    for delay in options.delays:
        with scratch(None) as work:
            longest = standstills(work, delay, options.databases, options.seconds)
        rows.append([f"{delay:g}", f"{median(longest):.1f}", f"{max(longest):.1f}"])
        progress(", ".join(rows[-1]))
    print(table(["delay of each sync, s", "median database's standstill, s", "worst, s"], rows))
    return 0


if __name__ == "__main__":
    sys.exit(main())
