#!/usr/bin/env python3
"""Measure one model from one peer to a whole cluster: the cost per byte as receivers are added.

Each row is a separate cluster. It shows the time until all have a verified, synced copy, the CPU seconds
of all peers per GB received, and how many copies the publisher sent. All peers share one disk, so the
baseline is as many threads that only write and sync the same bytes.

Every row receives the same total bytes, so small clusters run more rounds. Rows show means: in a VM a
round costs twice as much when the host must first supply page cache memory, and a median would jump
between the two values.

    python benchmarks/transfer_fan_out.py            9 and 39 receivers of 100 MB: 4 minutes
    python benchmarks/transfer_fan_out.py --quick    3 receivers of 20 MB: a self-check
"""

import argparse
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import mean
from typing import NamedTuple

from _cluster import RunningPeer, cluster, random_file, scratch
from _report import progress, table

_SMALL = 1_000_000  # bytes: one chunk
_IDLE = 0.01  # of a core


class Round(NamedTuple):
    """The cost of sending one file to all peers."""

    seconds: float  # until all have a copy
    cpu_per_gb: float  # CPU seconds of all peers, for each GB received
    copies: float  # sent by the publisher


def publish(peers: list[RunningPeer], source: Path) -> Round:
    """Send a file from the first peer to all others."""
    first, size, count = peers[0], source.stat().st_size, len(peers) - 1
    sent = first.client.status()["counters"]["chunk_bytes_sent"]
    before, start = [peer.cpu() for peer in peers], time.monotonic()
    receipt = first.client.publish("models", source, copies=count, timeout=600)
    seconds = time.monotonic() - start
    if receipt.copies < count:
        raise SystemExit(f"only {receipt.copies} of {count} have a copy")
    cpu = [peer.cpu() - was for peer, was in zip(peers, before, strict=True)]
    sent = first.client.status()["counters"]["chunk_bytes_sent"] - sent
    return Round(seconds, sum(cpu) / (count * size / 1e9), sent / size)


def weights_file(path: Path, size: int) -> None:
    """Write and sync random fp32 numbers with few exponents: like trained weights, they compress by 7 %."""
    data = bytearray(os.urandom(size))
    data[3::4] = data[3::4].translate(bytes((0x3D, 0xBD, 0x3C, 0xBC, 0x3D, 0xBD, 0x3B, 0xBE)) * 32)
    with path.open("wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())


def plain_write(folder: Path, count: int, size: int) -> float:
    """Return the seconds in which `count` threads each write and sync a file."""
    block = memoryview(os.urandom(2**20))

    def write(number: int) -> None:
        with (folder / f"plain-{number}").open("wb") as file:
            for at in range(0, size, len(block)):
                file.write(block[: size - at])
            file.flush()
            os.fsync(file.fileno())

    start = time.monotonic()
    with ThreadPoolExecutor(count) as pool:
        list(pool.map(write, range(count)))
    return time.monotonic() - start


def wait_until_idle(peers: list[RunningPeer]) -> None:
    """Wait for startup handshakes to finish, so that their CPU time is not counted as transfer."""
    for _ in range(30):
        before = sum(peer.cpu() for peer in peers)
        time.sleep(1.0)
        if sum(peer.cpu() for peer in peers) - before <= _IDLE * len(peers):
            return


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--receivers", type=int, nargs="+")
    parser.add_argument("--mb", type=int)
    parser.add_argument("--rounds", type=int)
    parser.add_argument("--folder", help="where to work; default: the temporary folder")
    options = parser.parse_args()
    counts = options.receivers or ([3] if options.quick else [9, 39])
    size = (options.mb or (20 if options.quick else 100)) * 1_000_000
    rounds = options.rounds or (1 if options.quick else 3)
    rows = []
    for count in counts:
        with scratch(options.folder) as folder:
            samples = []
            with cluster(folder, count + 1) as peers:
                wait_until_idle(peers)
                random_file(folder / "small.safetensors", _SMALL)
                publish(peers, folder / "small.safetensors")  # It opens the connections.
                for number in range(rounds * max(counts) // count):
                    source = folder / f"model-{number}.safetensors"
                    weights_file(source, size)
                    samples.append(publish(peers, source))
                    progress(f"{count}: {samples[-1]}")
                # Measure before the peers exit: the memory that they free would be cheaper than what they
                # got.
                write_seconds = plain_write(folder, count, size)
            means = Round(*map(mean, zip(*samples, strict=True)))
            figures = means.copies, means.seconds, write_seconds, means.cpu_per_gb
            rows.append([str(count), *(f"{figure:.1f}" for figure in figures)])
    head = [
        "receivers",
        "copies that the publisher sends",
        "last copy, s",
        "only writing, s",
        "CPU, s per GB",
    ]
    print(table(head, rows))
    return 0


if __name__ == "__main__":
    sys.exit(main())
