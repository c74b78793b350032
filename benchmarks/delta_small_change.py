#!/usr/bin/env python3
"""Measure the wire bytes and latency of a small change, compared with rsync.

Two peers run in a private network namespace with a 1 Gbit/s link. The interface counter covers all
traffic in both directions, including gossip and TCP headers. The cases:

    games      a database of 10,000 self-play games (244 MB) gets 100 more
    pages      1 % of the 4 KiB pages of a 1 GiB database get random bytes
    llm        1 % of 4 GB of random bf16 weights change, and are renamed into place. It shows the peers'
               memory, without rsync; only with `--only llm`

Time runs from the `publish` call, snapshot included, to the receipt for the verified copy. rsync (a
daemon, 4 KiB blocks, `--inplace`) transfers the same change between the old and the new replica.

    python benchmarks/delta_small_change.py                 3 rounds: 3 minutes
    python benchmarks/delta_small_change.py --only games    one case
    python benchmarks/delta_small_change.py --quick         a tenth of the sizes, 1 round: a self-check
"""

import argparse
import filecmp
import os
import random
import shutil
import sqlite3
import subprocess
import sys
import time
from pathlib import Path
from statistics import median
from typing import Any

from _cluster import RunningPeer, cluster, enter_namespace, loopback_bytes, scratch
from _games import add_games
from _report import progress, skipped, table
from _rsync import rsync_daemon

_LIMIT_LINK = "tc qdisc add dev lo root tbf rate 1gbit burst 1mb latency 50ms"

Sample = tuple[float, int]  # seconds, bytes

PAGE = 4096


def make_database(path: Path, size: int) -> sqlite3.Connection:
    """Return an open WAL database of about `size` bytes whose rows are one incompressible page each."""
    database = sqlite3.connect(path)
    database.execute("PRAGMA journal_mode=WAL")
    database.execute("CREATE TABLE rows (id INTEGER PRIMARY KEY, body BLOB)")
    rows = size // PAGE
    for start in range(0, rows, 4096):
        with database:
            database.executemany(
                "INSERT INTO rows VALUES (?, ?)",
                ((row, os.urandom(PAGE - 64)) for row in range(start, min(rows, start + 4096))),
            )
    database.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    return database


def change(database: sqlite3.Connection, share: float, rng: random.Random) -> None:
    """Rewrite the fraction `share` of the rows; each row fills one page."""
    (rows,) = database.execute("SELECT count(*) FROM rows").fetchone()
    chosen = rng.sample(range(rows), int(rows * share))
    with database:
        database.executemany(
            "UPDATE rows SET body = ? WHERE id = ?", ((os.urandom(PAGE - 64), row) for row in chosen)
        )


# --- the transfer tools ---------------------------------------------------------------------------


def ours(peers: list[RunningPeer], kind: str, source: Path) -> Sample:
    """Publish, and wait for the receipt of one copy."""
    start, before = time.monotonic(), loopback_bytes()
    receipt = peers[0].client.publish(kind, source, copies=1, timeout=600)
    if receipt.copies < 1:
        raise SystemExit(f"no peer has a copy of {source.name}")
    return time.monotonic() - start, loopback_bytes() - before


def rsync(url: str, source: Path, target: Path) -> Sample:
    start, before = time.monotonic(), loopback_bytes()
    options = ["--inplace", "--no-whole-file", "--block-size=4096", "--fsync", "--ignore-times"]
    subprocess.run(["rsync", *options, url + source.name, target], check=True)
    return time.monotonic() - start, loopback_bytes() - before


# --- the workloads --------------------------------------------------------------------------------


class Games:
    kind, file, title = "games", "selfplay.db", "100 more games in a database of 244 MB"

    def __init__(self, path: Path, scale: float) -> None:
        self._path, self._rng, self._more = path, random.Random(1), int(100 * scale)
        add_games(path, int(10_000 * scale), self._rng)

    def change(self) -> None:
        add_games(self._path, self._more, self._rng)


class LanguageModel:
    _BLOCK = 4_000_000  # weights

    def __init__(self, path: Path, scale: float) -> None:
        import numpy as np

        self._path, self._np, self._rng = path, np, np.random.default_rng(1)
        with path.open("wb") as file:
            for _ in range(int(500 * scale)):
                file.write(self._bf16(self._BLOCK))

    def _bf16(self, count: int) -> Any:
        return ((0.02 * self._rng.standard_normal(count, "float32")).view("uint32") >> 16).astype("uint16")

    def change(self) -> None:
        saving = self._path.with_suffix(".tmp")
        with self._path.open("rb") as old, saving.open("wb") as new:
            while len(block := self._np.fromfile(old, "uint16", self._BLOCK)):
                chosen = self._rng.integers(len(block), size=len(block) // 100)
                block[chosen] = self._bf16(len(chosen))
                new.write(block)
        saving.replace(self._path)


class Pages:
    kind, file, title = "games", "pages.db", "random bytes in 1 % of a database of 1 GiB"

    def __init__(self, path: Path, scale: float) -> None:
        self._rng = random.Random(1)
        self._database = make_database(path, int(2**30 * scale))

    def change(self) -> None:
        change(self._database, 0.01, self._rng)


CASES = {"games": Games, "pages": Pages}


def measure(case: str, folder: Path, rounds: int, scale: float) -> list[str]:
    """Change a file repeatedly and transfer each change with both tools, after two warm-up versions."""
    what = CASES[case]
    source = folder / what.file
    changing = what(source, scale)
    by_ringgossip, by_rsync = [], []
    with cluster(folder, 2) as peers, rsync_daemon(folder) as (_, url):
        ours(peers, what.kind, source)
        # A publisher starts tracking changes only with the second version of a file.
        changing.change()
        ours(peers, what.kind, source)
        resting, target = folder / "resting", folder / "target"
        for number in range(rounds):
            before = peers[1].wait_complete(what.kind, "node-0", what.file, 1, 60)
            shutil.copyfile(before, target)
            changing.change()
            time.sleep(1.0)
            by_ringgossip.append(ours(peers, what.kind, source))
            after = peers[1].wait_complete(what.kind, "node-0", what.file, 1, 60)
            shutil.copyfile(after, resting)
            by_rsync.append(rsync(url, resting, target))
            progress(f"{case} {number + 1}: {by_ringgossip[-1]}")
    return [what.title, *medians(by_ringgossip), *medians(by_rsync)]


def measure_llm(folder: Path, rounds: int, scale: float) -> list[str]:
    """Measure steps of a language model, and print the peak memory of both peers."""
    model, samples = LanguageModel(source := folder / "weights.bin", scale), []
    with cluster(folder, 2) as peers:
        ours(peers, "models", source)
        for _ in range(rounds):
            model.change()
            time.sleep(1.0)
            samples.append(ours(peers, "models", source))
            copy = peers[1].wait_complete("models", "node-0", source.name, 1, 60)
            if not filecmp.cmp(source, copy, shallow=False):
                raise SystemExit("the copy differs")
        sender, receiver = (peer.peak() / 1e6 for peer in peers)
    print(f"Peak memory: the sender {sender:.0f} MB, the receiver {receiver:.0f} MB\n")
    return ["new values in 1 % of 4 GB of bf16 weights", *medians(samples), "", ""]


def medians(samples: list[Sample]) -> list[str]:
    """Return the cells for the MB sent, and for the seconds."""
    seconds, sent = map(median, zip(*samples))
    return [f"{sent / 1e6:.2f}", f"{seconds:.2f}"]


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--only", choices=[*CASES, "llm"])
    parser.add_argument("--rounds", type=int)
    parser.add_argument("--folder", help="where to work; default: the temporary folder")
    options = parser.parse_args()
    if not (shutil.which("tc") and shutil.which("rsync") and enter_namespace()):
        skipped("it needs `tc`, rsync and a network namespace")
        return 0
    subprocess.run(_LIMIT_LINK.split(), check=True)
    rounds, scale = options.rounds or (1 if options.quick else 3), 0.1 if options.quick else 1.0
    rows = []
    for case in [options.only] if options.only else CASES:
        with scratch(options.folder) as folder:
            if case == "llm":
                rows.append(measure_llm(folder, rounds, scale))
            else:
                rows.append(measure(case, folder, rounds, scale))
    print(table(["change", "ringgossip sends, MB", "its time, s", "rsync sends, MB", "its time, s"], rows))
    return 0


if __name__ == "__main__":
    sys.exit(main())
