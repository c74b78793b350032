#!/usr/bin/env python3
"""Measure the memory, CPU time and packets of an idle peer.

python benchmarks/cost_idle_peer.py            50 peers, 30 seconds
python benchmarks/cost_idle_peer.py --quick    3 peers, 5 seconds: a self-check

The cost is that of about four wakeups a second. SWIM itself needs three (two datagrams and the probe), which
is the floor for this design. The rest maintains links, and compares holder lists and catalogs.
"""

import argparse
import sys
import time
from statistics import median

from _cluster import cluster, resident_bytes, scratch
from _report import table


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--peers", type=int)
    parser.add_argument("--seconds", type=float)
    options = parser.parse_args()
    count = options.peers or (3 if options.quick else 50)
    seconds = options.seconds or (5.0 if options.quick else 30.0)
    with scratch(None) as folder, cluster(folder, count) as peers:
        time.sleep(2.0 if options.quick else 10.0)
        before = [(peer.cpu(), peer.client.status()["counters"]) for peer in peers]
        start = time.monotonic()
        time.sleep(seconds)
        passed = time.monotonic() - start
        rows = []
        for peer, (cpu, counters) in zip(peers, before):
            now = peer.client.status()["counters"]
            rows.append(
                (
                    resident_bytes(peer.process.pid) / 2**20,
                    100 * (peer.cpu() - cpu) / passed,
                    (now["datagrams_sent"] - counters["datagrams_sent"]) / passed,
                    (now["datagram_bytes_sent"] - counters["datagram_bytes_sent"]) / passed,
                )
            )
    figures = [
        [
            f"{title} of {count} peers",
            *(f"{choose(column):.{places}f}" for column, places in zip(zip(*rows), (0, 1, 1, 0))),
        ]
        for title, choose in (("median", median), ("highest", max))
    ]
    print(
        table(["", "memory, MiB", "% of a core", "datagrams per second", "their bytes per second"], figures)
    )
    return 0


if __name__ == "__main__":
    sys.exit(main())
