#!/usr/bin/env python3
"""Measure what 100 new games cost the sender and the receiver, for different database sizes.

The database is that of `changes.py`, kept open in WAL mode as by a self-play worker. Time runs from the
`publish` call until the new version is verified, synced and visible at the other peer. Written bytes
are counted on a loop device for the receiver (`--disk`, needs root), because /proc/PID/io counts up to
2 MB for a 4 KiB block (measured: 33.6 MB reported for 0.5 MB written).

    python benchmarks/new_versions.py                       1 GiB and 250 MB, 3 versions of each
    python benchmarks/new_versions.py --mb 5000 --mb 250    other sizes
    python benchmarks/new_versions.py --kills 5             one file of 300 MB, its receiver killed 5 times
    python benchmarks/new_versions.py --quick               64 and 16 MB: a self-check
"""

import argparse
import contextlib
import itertools
import os
import random
import sqlite3
import subprocess
import sys
import time
import uuid
from collections.abc import Generator, Iterator
from functools import partial
from pathlib import Path
from statistics import median

from _cluster import RunningPeer, cluster, random_file, scratch, table, wait_until
from changes import add_games

GAME_BYTES = 23_200
_TABLES = ("games", "game_players", "game_initial_state", "game_moves")


def make_database(path: Path, size: int) -> sqlite3.Connection:
    """Return an open WAL database of about `size` bytes: 100 games, repeated under new keys."""
    add_games(path, 100, random.Random(1))
    with contextlib.closing(sqlite3.connect(path)) as database:
        for pragma in ("journal_mode=OFF", "synchronous=OFF", "cache_size=-2000000"):
            database.execute(f"PRAGMA {pragma}")
        copies = []
        for name in _TABLES:
            columns = ", ".join(row[1] for row in database.execute(f"PRAGMA table_info({name})") if row[0])
            database.execute(f"CREATE TEMP TABLE first_{name} AS SELECT * FROM {name}")
            database.execute(f"CREATE INDEX temp.by_{name} ON first_{name}(game_id)")
            copies.append(f"INSERT INTO {name} SELECT ?, {columns} FROM first_{name} WHERE game_id = ?")
        first = [game for (game,) in database.execute("SELECT game_id FROM games")]
        with database:
            for number in range(100, size // GAME_BYTES):
                keys = str(uuid.uuid4()), first[number % 100]
                for copy in copies:
                    database.execute(copy, keys)
    database = sqlite3.connect(path)
    database.execute("PRAGMA journal_mode=WAL")
    database.execute("PRAGMA schema_version").fetchone()
    return database


def play(path: Path, games: int) -> None:
    """Commit each game separately, as workers do, so that SQLite restarts its WAL several times."""
    for _ in range(games):
        add_games(path, 1, random.Random())


@contextlib.contextmanager
def own_disk(folder: Path, size: int) -> Iterator[Path]:
    """Mount a loop device at `folder`; yield the path of its I/O statistics."""
    image = folder.with_suffix(".img")
    folder.mkdir()
    with image.open("wb") as file:
        file.truncate(size)
    subprocess.run(["mkfs.ext4", "-q", image], check=True)
    subprocess.run(["mount", "-o", "loop", image, folder], check=True)
    try:
        device = folder.stat().st_dev
        yield Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
    finally:
        subprocess.run(["umount", folder], check=True)


def written(disk: Path | None) -> int:
    """Return how many bytes were written to a disk."""
    return 512 * int(disk.read_text().split()[6]) if disk else 0


def received(peer: RunningPeer) -> int:
    return int(peer.client.status()["counters"].get("chunk_bytes_received", 0))


def grow(folder: Path, size: int, disk: Path | None) -> Generator[tuple[float, ...], None, None]:
    """Yield for each version: seconds, CPU seconds at the author and the receiver, bytes written and sent."""
    source = folder / "games.db"
    with cluster(folder, 2) as peers, contextlib.closing(make_database(source, size)):
        author, receiver = peers
        for number in itertools.count():
            play(source, 100)
            already, sent = written(disk), received(receiver)
            start, cpu = time.monotonic(), [peer.cpu() for peer in peers]
            artifact = author.client.publish("games", source, timeout=600).artifact
            published = time.monotonic() - start
            receiver.wait_complete("games", "node-0", "games.db", artifact.sequence, 600)
            wall = time.monotonic() - start
            cpu = [peer.cpu() - before for peer, before in zip(peers, cpu, strict=True)]
            time.sleep(3.0)  # Include background writes.
            amount = written(disk) - already
            sent = received(receiver) - sent
            print(
                f"  {size / 1e6:.0f} MB, version {number + 1}: {wall:.2f} s, published at {published:.2f}, "
                f"CPU {cpu[0]:.2f} + {cpu[1]:.2f} s, {amount / 1e6:.1f} MB written, {sent / 1e6:.1f} sent",
                file=sys.stderr,
            )
            yield wall, *cpu, amount, sent


def kill(folder: Path, size: int, kills: int) -> float:
    """Return the fraction of a file that is sent twice when its receiver is killed `kills` times."""
    source = folder / "net.bin"
    random_file(source, size)
    with cluster(folder, 2) as [author, receiver]:

        def sent() -> int:
            return int(author.client.status()["counters"].get("chunk_bytes_sent", 0))

        def is_sent(amount: int) -> bool:
            return sent() >= amount

        command = [sys.executable, "-m", "ringgossip", "peer", "--config", folder / "node-1.yaml"]
        process = receiver.process
        try:
            author.client.publish("models", source, timeout=600)
            for number in range(kills):
                at = size * (number + 1) // (kills + 1)
                wait_until(partial(is_sent, at), 60, "the transfer")
                process.kill()
                process.wait()
                with (folder / "node-1.log").open("ab") as log:
                    process = subprocess.Popen(command, stdout=log, stderr=log)
                print(f"  killed after {sent() / 1e6:.0f} MB", file=sys.stderr)
            replica = receiver.data / "replicas/models/node-0/net.bin"
            wait_until(replica.exists, 120, "the file")
            return sent() / size - 1
        finally:
            process.terminate()
            process.wait()


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--kills", type=int, help="how many times to kill the receiver of a 300 MB file")
    parser.add_argument("--mb", type=int, action="append")
    parser.add_argument("--rounds", type=int)
    parser.add_argument("--disk", action="store_true", help="count what the receiver writes; needs root")
    parser.add_argument("--folder", help="where to work; default: the temporary folder")
    options = parser.parse_args()
    if options.kills:
        twice = []
        for _ in range(options.rounds or 3):
            with scratch(options.folder) as folder:
                twice.append(kill(folder, 300 * 10**6, options.kills))
        print(f"300 MB, its receiver killed {options.kills} times: {median(twice):.1%} sent twice {twice}")
        return 0
    sizes = options.mb or ([64, 16] if options.quick else [1074, 250])
    rounds = options.rounds or (1 if options.quick else 3)
    with contextlib.ExitStack() as held:
        databases = []
        for size in sizes:
            folder, disk = held.enter_context(scratch(options.folder)), None
            if options.disk:
                disk = held.enter_context(own_disk(folder / "node-1", 3 * size * 10**6 + 2**32))
            databases.append(held.enter_context(contextlib.closing(grow(folder, size * 10**6, disk))))
        # Alternate the sizes, because the speed of a shared host changes within minutes.
        turns = [[next(versions) for versions in databases] for _ in range(2 + rounds)][2:]
    found = [[median(column) for column in zip(*one, strict=True)] for one in zip(*turns, strict=True)]
    rows = [
        [f"{size} MB", *(f"{value:.2f}" for value in one[:3]), *(f"{value / 1e6:.1f}" for value in one[3:])]
        for size, one in zip(sizes, found, strict=True)
    ]
    if len(found) > 1:
        ratios = [f"{first / max(last, 0.01):.2f}" for first, last in zip(found[0], found[-1], strict=True)]
        rows.append(["ratio, first to last", *ratios])
    print(f"A database and 100 more games, from the third version on, median of {rounds}")
    print(table(["size", "s", "CPU s, author", "CPU s, receiver", "MB written", "MB received"], rows))
    return 0


if __name__ == "__main__":
    sys.exit(main())
