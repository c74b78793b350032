#!/usr/bin/env python3
"""Measure how soon data written to a shared folder reaches another node.

files      3,000 files of 10 KB appear at once, one artifact each: seconds until the first and the last
           copy, versus `tar` and one `sync`. The files are complete, so `settle_seconds` is 0.
games      two nodes commit 5 games a second each to databases of 244 MB: the age of the oldest game
           that a third node cannot read yet. All settings are the defaults.

python benchmarks/latency_shared_folder.py                  both: 3 minutes
python benchmarks/latency_shared_folder.py --only files --files 30000 --rounds 1
python benchmarks/latency_shared_folder.py --quick          small sizes: a self-check
"""

import argparse
import contextlib
import os
import random
import sqlite3
import subprocess
import sys
import time
from pathlib import Path
from statistics import median

from _cluster import RunningPeer, cluster, scratch, table, wait_until
from _games import add_games

_FILE_BYTES = 10_000
_GAME_SECONDS = 0.2


def copies(peer: RunningPeer, folder: str) -> int:
    """Count the replicas on disk, pausing first so that polling takes little CPU from the peer."""
    time.sleep(0.04)
    try:
        return len(os.listdir(peer.data / "replicas/models/node-0" / folder))  # noqa: PTH208
    except FileNotFoundError:
        return 0


def share_files(folder: Path, peers: list[RunningPeer], name: str, count: int) -> list[float]:
    """Return seconds to the first and the last copy, seconds for `tar`, and CPU ms per file at both ends."""
    files, unpacked = folder / name, folder / f"{name}.unpacked"
    files.mkdir()
    unpacked.mkdir()
    for number in range(count):
        (files / f"{number}.bin").write_bytes(os.urandom(_FILE_BYTES))
    subprocess.run(["sync", "-f", files], check=True)
    start = time.monotonic()
    command = 'tar cf - -C "$1" . | tar xf - -C "$2" && sync -f "$2"'
    subprocess.run(["sh", "-c", command, "tar", files, unpacked], check=True)
    tar = time.monotonic() - start
    before = [peer.cpu() for peer in peers]
    files.rename(folder / "shared" / name)
    first = wait_until(lambda: copies(peers[1], name) > 0, 60, "the first copy")
    last = first + wait_until(lambda: copies(peers[1], name) == count, 600, "the last copy")
    return [first, last, tar, *(1000 * (peer.cpu() - cpu) / count for peer, cpu in zip(peers, before))]


def measure_files(folder: Path, count: int) -> list[float]:
    (folder / "shared").mkdir()
    share = f"share: [{{kind: models, folder: {folder}/shared, match: '*.bin', settle_seconds: 0}}]\n"
    with cluster(folder, 2, only_first=share) as peers:
        return share_files(folder, peers, "new", count)


def count_games(path: Path) -> int:
    with contextlib.closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as database:
        return int(database.execute("SELECT count(*) FROM games").fetchone()[0])


def measure_games(folder: Path, games: int, seconds: float) -> list[float]:
    """Return samples of the replication lag, without the first quarter (warm-up)."""
    rng, writers = random.Random(1), ("node-1", "node-2")
    sources = [folder / f"{name}-games" / "selfplay.db" for name in writers]
    own = [""]
    with contextlib.ExitStack() as held:
        for source in sources:
            source.parent.mkdir()
            add_games(source, games, rng)
            # A worker keeps its database open.
            held.enter_context(contextlib.closing(sqlite3.connect(source))).execute("PRAGMA schema_version")
            own.append(f"share: [{{kind: games, folder: {source.parent}, match: '*.db'}}]\n")
        reader = held.enter_context(cluster(folder, 3, own=own))[0]
        replicas = [reader.wait_complete("games", name, "selfplay.db", 1, 120) for name in writers]
        committed: list[float] = []
        ages, start = [], time.monotonic()
        while time.monotonic() < start + seconds:
            for source in sources:
                add_games(source, 1, rng)
            committed.append(time.monotonic())
            time.sleep(max(0.0, start + _GAME_SECONDS * len(committed) - time.monotonic()))
            for replica in replicas:
                missing = committed[count_games(replica) - games :]
                ages.append(time.monotonic() - missing[0] if missing else 0.0)
    return ages[len(ages) // 4 :]


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--only", choices=["files", "games"])
    parser.add_argument("--files", type=int)
    parser.add_argument("--rounds", type=int)
    parser.add_argument("--folder", help="where to work; default: the temporary folder")
    options = parser.parse_args()
    if options.only != "games":
        count, samples = options.files or (100 if options.quick else 3000), []
        for _ in range(options.rounds or (1 if options.quick else 3)):
            with scratch(options.folder) as folder:
                samples.append(measure_files(folder, count))
        head = ["files", "first copy, s", "last", "tar and sync", "CPU ms/file, author", "receiver"]
        print(table(head, [[str(count), *(f"{median(column):.2f}" for column in zip(*samples))]]))
        print("target: the first within 1 s, the last of 3,000 within 6 s (aim 3)")
    if options.only != "files":
        with scratch(options.folder) as folder:
            ages = measure_games(folder, *((100, 4.0) if options.quick else (10_000, 100.0)))
        print(f"Age of the oldest unreplicated game: {median(ages):.1f} s, worst {max(ages):.1f}")
        print("target: 2.5 s, worst 5")
    return 0


if __name__ == "__main__":
    sys.exit(main())
