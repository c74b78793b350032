#!/usr/bin/env python3
"""What do ended records cost a peer, and do they delay a new node's first model?

python benchmarks/cost_archived_records.py                   1,000,000 records; needs 1 GB of disk
python benchmarks/cost_archived_records.py --quick           2,000: a self-check

One real peer starts three times with an empty catalog, and three times with the records of 40 workers: npz
that expired by age, and every fourth one withdrawn. They are written straight into its index as a peer
archives them. A start does not verify them, so they are not signed. CPU time is read five seconds after the
peer has answered `status` and `artifacts`. Then a new node joins a peer that has a model and `--signed`
records with real signatures.
"""

import argparse
import os
import sqlite3
import statistics
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

from _cluster import cluster, random_file, resident_bytes, scratch
from _report import table

from ringgossip.config import load_config
from ringgossip.content.archive import ArchiveReason, entry_for
from ringgossip.content.record import Record, VersionAttributes, make_record
from ringgossip.identity.authority import enroll
from ringgossip.identity.credentials import Credentials
from ringgossip.protocol.flag_rows import store_expiry_horizon
from ringgossip.storage.index import tables

DAY = 86400
WORKERS = 40


def records_of(author: Credentials, count: int, signed: bool) -> Iterator[Record]:
    attrs = VersionAttributes(published_at=1000 * int(time.time() - 2 * DAY), lifetime=DAY)
    for number in range(count):
        yield make_record(
            kind="npz", origin=author.name, name=f"{author.name}/batch-{number:07}.npz", sequence=2, stamp=1,
            store=bytes(8), size=10**7, chunk_size=65536, root=os.urandom(32), withdrawn=number % 4 == 0,
            metadata={"board_type": "hex8", "num_players": 2, "samples": number}, attrs=attrs,
            signer=author.certificate.peer_id, cluster=author.cluster,
            sign=author.sign if signed else lambda _: os.urandom(64),
        )  # fmt: skip


def write_records(folder: Path, count: int, signed: bool) -> None:
    """Put `count` archived records into the index of the first peer."""
    with closing(sqlite3.connect(folder / "node-0" / "index.db")) as database, database:
        database.execute("PRAGMA cache_size=-300000")
        horizon = store_expiry_horizon(int(time.time()))
        tables.put_flag(database, horizon.key, horizon.flag, horizon.sequence)
        for name in (f"worker-{number}" for number in range(WORKERS)):
            author = Credentials.load(enroll(folder / "authority", name, folder / name))
            tables.put_certificate(database, author.certificate.der)
            records = list(records_of(author, count // WORKERS, signed))
            rows = ((one.hash, *one.key, one.sequence, one.store, one.packed) for one in records)
            database.executemany("INSERT INTO records VALUES(?, ?, ?, ?, ?, ?, ?)", rows)
            entries = (
                entry_for(one, "npz", ArchiveReason.WITHDRAWN if one.withdrawn else ArchiveReason.AGED)
                for one in records
            )
            database.executemany("INSERT INTO archive VALUES(?, ?, ?)", entries)


def start(folder: Path, count: int, pause: float, rounds: int) -> list[float]:
    """Return the medians of CPU seconds to start, and of resident and peak MB."""
    found = []
    for _ in range(rounds):
        with cluster(folder, 1, again=True, settle=0.0) as (peer,):
            assert peer.client.status()["sync"]["artifacts"] == 0 and not peer.client.artifacts()
            time.sleep(pause)
            found.append((peer.cpu(), resident_bytes(peer.process.pid) / 1e6, peer.peak() / 1e6))
            last = peer.client.artifact("npz", "worker-7", f"worker-7/batch-{count // WORKERS - 1:07}.npz")
            assert (last is not None and bool(last.unlisted)) == bool(count)
    return [statistics.median(column) for column in zip(*found, strict=True)]


def first_model(count: int) -> list[float]:
    """Return the seconds from a new node's first answer to its model, and the records that it had by then."""
    with scratch(None) as folder:
        with cluster(folder, 1, settle=0.0):
            pass
        write_records(folder, count, signed=True)
        random_file(folder / "model.pth", 2**20)
        with cluster(folder, 1, again=True, settle=0.0) as (old,):
            old.client.publish("models", folder / "model.pth", copies=0, timeout=60.0)
            seed = load_config(folder / "node-0.yaml").listen.port
            with cluster(folder, 1, settle=0.0, prefix="new", seed=seed) as (new,):
                new.client.wait_for("models", "model.pth", timeout=600.0)
                return [
                    time.monotonic() - new.answered,
                    new.client.status()["counters"]["records_admitted"] - 1,
                ]


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--records", type=int)
    parser.add_argument("--signed", type=int, help="0 skips the new node")
    options = parser.parse_args()
    count = options.records or (2000 if options.quick else 1_000_000)
    signed = options.signed if options.signed is not None else 2000 if options.quick else 200_000
    pause, rounds = (0.5, 1) if options.quick else (5.0, 3)
    with scratch(None) as folder:
        with cluster(folder, 1, settle=0.0):
            pass
        empty = start(folder, 0, pause, rounds)
        write_records(folder, count, signed=False)
        old = start(folder, count, pause, rounds)
    rows = [[name, *(f"{value:.2f}" for value in row)] for name, row in (("0", empty), (f"{count:,}", old))]
    rows.append(
        ["against 0", f"{old[0] / empty[0]:.1f} times", *(f"+{old[at] - empty[at]:.0f}" for at in (1, 2))]
    )
    print(table(["ended records", "CPU s to start", "MB", "peak MB"], rows))
    if signed:
        rows = [[f"{one:,}", *(f"{value:.1f}" for value in first_model(one))] for one in (0, signed)]
        print()
        print(table(["ended records", "s to a new node's model", "records that it had by then"], rows))
    return 0


if __name__ == "__main__":
    sys.exit(main())
