#!/usr/bin/env python3
"""What do records cost whose artifacts are expired or lost?

python benchmarks/cost_lost_and_expired.py            100,000 of each
python benchmarks/cost_lost_and_expired.py --quick    1,000: a self-check

Two real peers, measured three times in one run: with an empty catalog, with expired artifacts, and with
lost ones. The records are signed by a node that never runs, and written straight into both indexes.
"A member leaves" is the CPU time that one peer spends, beyond idling, after the other has stopped.
"""

import argparse
import os
import sqlite3
import sys
import time
from contextlib import closing
from pathlib import Path

from _cluster import RunningPeer, cluster, resident_bytes, scratch, table, wait_until

from ringgossip.content.record import Life, make_record
from ringgossip.identity.authority import enroll
from ringgossip.identity.credentials import Credentials
from ringgossip.storage.index import tables

DAY = 86400


def write_records(folder: Path, count: int, lifetime: int) -> None:
    """Put `count` records, published two days ago, into the index of each peer."""
    author = Credentials.load(enroll(folder / "authority", "gone", folder / "gone"))
    life = Life(published_at=1000 * int(time.time() - 2 * DAY), lifetime=lifetime)
    records = [
        make_record(
            kind="games", origin="gone", name=f"selfplay-{number}.db", sequence=1, stamp=1, store=bytes(8),
            size=10**8, chunk_size=65536, root=os.urandom(32), life=life,
            metadata={"board_type": "hex8", "num_players": 2, "games_total": number},
            signer=author.certificate.peer_id, cluster=author.cluster, sign=author.sign,
        )
        for number in range(count)
    ]  # fmt: skip
    for index in folder.glob("node-*/index.db"):
        with closing(sqlite3.connect(index)) as database, database:
            tables.put_certificate(database, author.certificate.der)
            for record in records:
                tables.put_record(database, record)


def cpu_during(peer: RunningPeer, seconds: float) -> float:
    before = peer.cpu()
    time.sleep(seconds)
    return peer.cpu() - before


def measure(count: int, state: str, seconds: float) -> list[float]:
    """Return CPU seconds to start, idle % of a core, CPU seconds for a leave, and resident MiB."""
    with scratch(None) as folder:
        with cluster(folder, 2, settle=0.0):
            pass
        write_records(folder, count, DAY if state == "expired" else 0)
        listed = count if state == "lost" else 0
        with cluster(folder, 2, again=True, settle=0.0) as (peer, other):

            def settled() -> bool:
                time.sleep(0.5)
                sync = peer.client.status()["sync"]
                return (sync["artifacts"], sync["lost"], sync["missing"]) == (listed, listed, 0)

            wait_until(settled, 900.0, f"the artifacts to be {state}")
            time.sleep(seconds / 3)
            start, idle = peer.cpu(), cpu_during(peer, seconds)
            memory = resident_bytes(peer.process.pid)
            other.process.terminate()
            return [start, 100 * idle / seconds, max(0.0, cpu_during(peer, seconds) - idle), memory / 2**20]


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--artifacts", type=int)
    options = parser.parse_args()
    count = options.artifacts or (1000 if options.quick else 100_000)
    seconds = 0.3 if options.quick else 90.0
    none = measure(0, "none", seconds)
    rows = [["none", *(f"{value:.2f}" for value in none), ""]]
    for state in ("expired", "lost"):
        found = measure(count, state, seconds)
        each = (found[-1] - none[-1]) * 2**20 / count
        rows.append([f"{count:,} {state}", *(f"{value:.2f}" for value in found), f"{each:.0f}"])
    head = ["artifacts", "CPU s to start", "idle % of a core", "CPU s, a member leaves", "MiB", "bytes each"]
    print(table(head, rows))
    return 0


if __name__ == "__main__":
    sys.exit(main())
