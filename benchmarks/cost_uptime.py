#!/usr/bin/env python3
"""Check that the memory of a peer levels off, however many versions pass through it.

A player appends to 60 files of JSON Lines and 10 databases as fast as its peer publishes them. A trainer
delivers them, and another player holds their backup copies. A line is fitted to the resident memory of each
peer and its helper, from 45,000 versions on. Exits with 1 if a slope is above 100 bytes a version.

python benchmarks/cost_uptime.py            100,000 versions: half an hour
python benchmarks/cost_uptime.py --quick    a self-check
"""

import argparse
import json
import os
import sqlite3
import statistics
import time
from contextlib import ExitStack, closing
from pathlib import Path

from _cluster import RunningPeer, cluster, resident_bytes, scratch
from _report import progress, table

JSONL_FILES = 60
DATABASES = 10
FLAT_FROM = 45_000  # versions
MAX_SLOPE = 100  # bytes a version
PAUSE = 0.5  # seconds between two games in each file
SAMPLES = 100
ROLES = ("author", "trainer", "backup holder")
SETTINGS = f"copies: 2\nmin_interval_seconds: {PAUSE}\n"
SCHEMA = "CREATE TABLE games(game_id INTEGER PRIMARY KEY, game_status, moves)"


def open_database(path: Path) -> sqlite3.Connection:
    database = sqlite3.connect(path, isolation_level=None)
    database.executescript(f"PRAGMA journal_mode=WAL; PRAGMA synchronous=OFF; {SCHEMA}")
    return database


def play(folder: Path, databases: list[sqlite3.Connection]) -> None:
    """Add a small game to each file, so that their sizes hardly matter."""
    for number in range(JSONL_FILES):
        with (folder / f"job-{number}.jsonl").open("a") as file:
            print(json.dumps({"moves": os.urandom(20).hex()}), file=file)
    for database in databases:
        database.execute("INSERT INTO games VALUES (NULL, 'completed', randomblob(40))")


def published_versions(author: RunningPeer) -> int:
    return sum(artifact.sequence for artifact in author.client.artifacts("games"))


def measure(folder: Path, versions: int) -> dict[int, list[int]]:
    """Return the memory of the three peers, by the number of versions so far."""
    (played := folder / "played").mkdir()
    own = [
        f"want: [models]\nshare: [{{kind: games, folder: {played}}}]\n",
        f"want: [games]\ndeliver: [{{kind: games, folder: {folder / 'inbox'}}}]\n",
        "want: [models]\n",
    ]
    memory: dict[int, list[int]] = {}
    with cluster(folder, len(own), SETTINGS, own=own, want="") as peers, ExitStack() as stack:
        paths = [played / f"job-{number}.db" for number in range(DATABASES)]
        databases = [stack.enter_context(closing(open_database(path))) for path in paths]
        count = 0
        while count < versions:
            for _ in range(max(1, versions // SAMPLES // (JSONL_FILES + DATABASES))):
                play(played, databases)
                time.sleep(PAUSE)
            count = published_versions(peers[0])
            memory[count] = [resident_bytes(peer.process.pid) for peer in peers]
            progress(f"{count:,} versions: {', '.join(f'{size / 2**20:.1f}' for size in memory[count])} MiB")
    return memory


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--versions", type=int, default=100_000)
    options = parser.parse_args()
    versions = 500 if options.quick else options.versions
    with scratch(None) as folder:
        memory = measure(folder, versions)
    late = [count for count in memory if count >= min(FLAT_FROM, versions // 2)]
    shown = [min(memory), late[0], late[-1]]
    rows = []
    slopes = []
    for number, role in enumerate(ROLES):
        slopes.append(statistics.linear_regression(late, [memory[count][number] for count in late]).slope)
        sizes = [f"{memory[count][number] / 2**20:.0f}" for count in shown]
        rows.append([role, *sizes, f"{slopes[-1]:.0f}"])
    print(table(["peer", *(f"MiB at {count:,} versions" for count in shown), "slope, bytes a version"], rows))
    if versions >= 2 * FLAT_FROM and max(slopes) > MAX_SLOPE:
        raise SystemExit(f"a peer gains more than {MAX_SLOPE} bytes with each version")


if __name__ == "__main__":
    main()
