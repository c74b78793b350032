#!/usr/bin/env python3
"""Measure what an append to a large JSON Lines file, or to a log, costs its author and a receiver.

Two peers run on this machine. Each round appends 1 MB of games and publishes the file. Bytes read and
written are those of all system calls on files (`/proc/PID/io`), so they include the page cache and the index.
The last row publishes the same file as the kind `files`, which the receiver also delivers as a copy.

    python benchmarks/delta_append.py             files of 100 MB and 1 GB: 2 minutes
    python benchmarks/delta_append.py --quick     10 MB: a self-check
"""

import argparse
import filecmp
import json
import random
import sys
import time
from pathlib import Path
from statistics import median

from _cluster import RunningPeer, cluster, io_bytes, scratch
from _report import table

_APPENDED = 1_000_000
_WARM_UP = 3  # The first versions create the files that later ones reuse.


def append(path: Path, size: int, rng: random.Random) -> None:
    """Append games of 10 KB, which compress to about half."""
    with path.open("a") as file:
        for _ in range(size // 10_000):
            file.write(json.dumps({"moves": rng.randbytes(4993).hex()}) + "\n")


def costs(peer: RunningPeer) -> list[float]:
    """Return a peer's MB read, MB written and CPU seconds so far."""
    read, written = io_bytes(peer.process.pid)
    return [read / 1e6, written / 1e6, peer.cpu()]


def measure(folder: Path, kind: str, size: int, rounds: int) -> list[str]:
    source, rng, samples = folder / "games.jsonl", random.Random(1), []
    append(source, size, rng)
    is_log = kind == "files"
    deliver = f"deliver: [{{kind: files, folder: {folder / 'logs'}}}]\n" if is_log else ""
    with cluster(folder, 2, own=("", deliver)) as (author, receiver):

        def totals() -> list[float]:
            wire = receiver.client.status()["counters"]["chunk_bytes_received"] / 1e6
            return [*costs(author), *costs(receiver), wire, time.monotonic()]

        for _ in range(_WARM_UP + rounds):
            append(source, _APPENDED, rng)
            time.sleep(1.0)
            before = totals()
            artifact = author.client.publish(kind, source, copies=1, timeout=600).artifact
            older = artifact.sequence - 1
            copy = receiver.client.wait_for(
                kind, source.name, newer_than=older, timeout=600, delivered=is_log
            )
            samples.append([after - earlier for earlier, after in zip(before, totals())])
        if not filecmp.cmp(source, str(copy.path), shallow=False):
            raise SystemExit("the copy differs")
    read, written, cpu, _, receiver_written, _, sent, seconds = map(median, zip(*samples[_WARM_UP:]))
    title = f"{'a log' if is_log else 'JSON Lines'} of {size // 10**6:,} MB"
    return [title, *(f"{figure:.2f}" for figure in (sent, seconds, read, written, cpu, receiver_written))]


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--folder", help="where to work; default: the temporary folder")
    options = parser.parse_args()
    rows = []
    sizes = (10**7,) if options.quick else (10**8, 10**9)
    for kind, size in (*(("games", size) for size in sizes), ("files", sizes[-1])):
        with scratch(options.folder) as folder:
            rows.append(measure(folder, kind, size, 1 if options.quick else 9))
    head = [
        "file",
        "sent, MB",
        "time, s",
        "author reads, MB",
        "writes, MB",
        "its CPU, s",
        "receiver writes, MB",
    ]
    print(table(head, rows))
    return 0


if __name__ == "__main__":
    sys.exit(main())
