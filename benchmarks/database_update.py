#!/usr/bin/env python3
"""Measure updating a replica after 1 % of a game database's pages changed.

This process keeps the database open in WAL mode, like a self-play worker. "Ours" runs from the
`publish` call (snapshot included) until the new version is verified, synced and visible at the other
peer. The baselines are `cp` with fsync, and rsync in its cheapest safe mode for an idle file.

Both peers reuse the file of the version before last. The second version has no such file and costs a
full write at each end, so it gets a separate row.

    python benchmarks/database_update.py           1 GiB, 3 rounds
    python benchmarks/database_update.py --quick   64 MiB, 1 round: a self-check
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
from pathlib import Path
from statistics import median

from _cluster import cluster, scratch, table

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


def timed(*command: str | Path) -> float:
    start = time.monotonic()
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    return time.monotonic() - start


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--mib", type=int)
    parser.add_argument("--rounds", type=int)
    parser.add_argument("--folder", help="where to work; default: the temporary folder")
    options = parser.parse_args()
    size = (options.mib or (64 if options.quick else 1024)) * 2**20
    rounds = options.rounds or (1 if options.quick else 3)
    rng = random.Random(1)
    walls: list[float] = []
    cpus: list[float] = []
    wires: list[float] = []
    copies: list[float] = []
    rsyncs: list[float] = []
    with scratch(options.folder) as folder, cluster(folder, 2) as peers:
        source = folder / "games.db"
        with contextlib.closing(make_database(source, size)) as database:
            first, second = peers[0].client, peers[1].client
            first.publish("games", source, timeout=600)
            replica = peers[1].wait_complete("games", "node-0", "games.db", 1, 600)
            resting = folder / "resting.db"
            shutil.copyfile(replica, resting)
            for number in range(1 + rounds):
                change(database, 0.01, rng)
                before = second.status()["counters"]["chunk_bytes_received"]
                start, cpu = time.monotonic(), sum(peer.cpu() for peer in peers)
                receipt = first.publish("games", source, timeout=600)
                replica = peers[1].wait_complete(
                    "games", "node-0", "games.db", receipt.artifact.sequence, 600
                )
                walls.append(time.monotonic() - start)
                cpus.append(sum(peer.cpu() for peer in peers) - cpu)
                wires.append(second.status()["counters"]["chunk_bytes_received"] - before)
                print(f"  version {number + 2}: {walls[-1]:.2f} s", file=sys.stderr)
                with contextlib.closing(sqlite3.connect(f"file:{replica}?mode=ro", uri=True)) as check:
                    if check.execute("PRAGMA integrity_check").fetchone() != ("ok",):
                        print("the replica is damaged", file=sys.stderr)
                        return 1
                copy = folder / "copy.db"
                copies.append(timed("cp", "--reflink=never", replica, copy) + timed("sync", copy))
                copy.unlink()
                if shutil.which("rsync"):
                    rsyncs.append(timed("rsync", "--no-whole-file", "--fsync", replica, resting))
    base = median(copies)
    rows = [["cp + fsync of the file", f"{base:.2f}", "1.00", "", f"{size / 1e6:.1f}"]]
    if rsyncs:
        rows.append(
            ["rsync + fsync (file at rest)", f"{median(rsyncs):.2f}", f"{median(rsyncs) / base:.2f}", "", ""]
        )
    for name, versions in (("ours, second version", slice(1)), ("ours, later ones", slice(1, None))):
        wall, cpu, wire = (median(values[versions]) for values in (walls, cpus, wires))
        rows.append([name, f"{wall:.2f}", f"{wall / base:.2f}", f"{cpu:.2f}", f"{wire / 1e6:.1f}"])
    print(f"A database of {size / 2**20:.0f} MiB with 1 % of its pages changed, {rounds} round(s), medians")
    print(table(["tool", "wall s", "of cp", "CPU s", "chunks, MB"], rows))
    print("target: at most 1.0 of cp + fsync (aim 0.6)")
    # The expected dirty share of 64 KiB chunks, with a margin for interior pages.
    bound = size * (1 - 0.99**16) * 1.15 + 2**20
    if median(wires) > bound:
        print(f"moved {median(wires)} bytes of chunks where {bound:.0f} would do", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
