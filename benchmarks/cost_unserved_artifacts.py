#!/usr/bin/env python3
"""What do wanted artifacts cost whose only holder is dead?

python benchmarks/cost_unserved_artifacts.py            10,000 artifacts
python benchmarks/cost_unserved_artifacts.py --quick    200: a self-check

Three real peers. The receiver is measured twice in one run, without and with the dead node's artifacts:
the time from `publish` on a living node to the verified copy, and its idle CPU time from /proc.
"""

import argparse
import os
import sys
import time
from pathlib import Path
from statistics import median

from _cluster import RunningPeer, cluster, random_file, resident_bytes, scratch, table, wait_until


def measure(folder: Path, author: RunningPeer, receiver: RunningPeer, seconds: float) -> tuple[float, ...]:
    """Return the median milliseconds for a 10 MB model, idle % of a core, and resident MiB."""
    cpu, start = receiver.cpu(), time.monotonic()
    time.sleep(seconds)
    idle = 100 * (receiver.cpu() - cpu) / (time.monotonic() - start)
    took = []
    for _ in range(9):
        path = folder / f"{os.urandom(4).hex()}.bin"
        random_file(path, 10_000_000)
        start = time.monotonic()
        author.client.publish("models", path)
        receiver.wait_complete("models", author.name, path.name, 1, 60.0)
        took.append(1000 * (time.monotonic() - start))
    return median(took), idle, resident_bytes(receiver.process.pid) / 2**20


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--artifacts", type=int)
    options = parser.parse_args()
    count = options.artifacts or (200 if options.quick else 10_000)
    seconds = 0.5 if options.quick else 30.0
    with scratch(None) as folder:
        shared = folder / "shared"
        shared.mkdir()
        with cluster(folder, 3) as (author, receiver, _):
            without = measure(folder, author, receiver, seconds)

        # The other peers learn the records but download nothing while the holder is alive.
        for number in range(count):
            (shared / f"{number}.bin").write_bytes(os.urandom(1000))
        share = f"share: [{{kind: models, folder: {shared}, settle_seconds: 0.1}}]\n"
        with cluster(folder, 3, again=True, own=("receive: []\n", "receive: []\n", share)) as peers:
            for peer in peers:
                while peer.client.status()["sync"]["artifacts"] < count + 9:
                    time.sleep(1.0)

        with cluster(folder, 2, again=True) as (author, receiver):
            wait_until(lambda: receiver.client.status()["sync"]["lost"] == count, 60.0, "the loss")
            time.sleep(seconds / 3)
            with_them = measure(folder, author, receiver, seconds)
            slots = receiver.client.status()["sync"]["transfers"]
    rows = [
        [name, *(f"{value:.1f}" for value in row)]
        for name, row in (("0", without), (f"{count:,}", with_them))
    ]
    print(table(["unserved artifacts", "ms for a 10 MB model", "idle % of a core", "resident MiB"], rows))
    print(f"time ratio {with_them[0] / without[0]:.2f}, slots in use {slots}; target: idle below 3 %")
    return int(slots > 0)


if __name__ == "__main__":
    sys.exit(main())
