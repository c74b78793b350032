#!/usr/bin/env python3
"""Measure one model from one peer to a whole cluster: the cost per byte as receivers are added.

Each row is a separate cluster. It shows the time until all have a verified, synced copy, the CPU seconds
of all peers per GB received, and how many copies the publisher sent. The cost per byte should not grow
with the peers; the ideal time is receivers / cores, times the CPU cost of one copy in the first row.
There are two baselines: as many concurrent rsync clients of one daemon (no encryption, verification or
fsync), and as many threads that only write and sync the same bytes, since all peers share one disk.

Every row receives the same total bytes, so small clusters run more rounds. Rows show means: in a VM a
round costs twice as much when the host must first supply page cache memory, and a median would jump
between the two values. The first round, which opens the connections, is also shown separately.

    python benchmarks/transfer_fan_out.py
        2, 9, 19 and 39 receivers of 100 MB and of 1 MB
    python benchmarks/transfer_fan_out.py --quick               3 receivers of 20 MB: a self-check
    python benchmarks/transfer_fan_out.py --receivers 19 --rounds 1 --no-compare
"""

import argparse
import os
import shutil
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import mean
from typing import NamedTuple

from _cluster import RunningPeer, cluster, random_file, scratch, table
from transfer_swarm import rsync

_SMALL = 1_000_000  # bytes: one chunk
_IDLE = 0.01  # of a core


class Round(NamedTuple):
    """The cost of sending one file to all peers."""

    seconds: float  # until all have a copy
    cpu_a_gb: float  # CPU seconds of all peers, for each GB received
    cpu_a_receiver: float  # mean CPU seconds per receiver, including its uploads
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
    return Round(seconds, sum(cpu) / (count * size / 1e9), mean(cpu[1:]), sent / size)


def weights_file(path: Path, size: int) -> None:
    """Write and sync random fp32 numbers with few exponents: like trained weights, they compress by 7 %."""
    data = bytearray(os.urandom(size))
    data[3::4] = data[3::4].translate(bytes((0x3D, 0xBD, 0x3C, 0xBC, 0x3D, 0xBD, 0x3B, 0xBE)) * 32)
    with path.open("wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())


def plain_write(folder: Path, count: int, size: int) -> tuple[float, float]:
    """Return the seconds and CPU seconds in which `count` threads each write and sync a file."""
    block = memoryview(os.urandom(2**20))

    def write(number: int) -> None:
        with (folder / f"plain-{number}").open("wb") as file:
            for at in range(0, size, len(block)):
                file.write(block[: size - at])
            file.flush()
            os.fsync(file.fileno())

    start, cpu = time.monotonic(), time.process_time()
    with ThreadPoolExecutor(count) as pool:
        list(pool.map(write, range(count)))
    return time.monotonic() - start, time.process_time() - cpu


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
    parser.add_argument("--no-compare", action="store_true", help="without rsync")
    parser.add_argument("--folder", help="where to work; default: the temporary folder")
    options = parser.parse_args()
    counts = options.receivers or ([3] if options.quick else [2, 9, 19, 39])
    size = (options.mb or (20 if options.quick else 100)) * 1_000_000
    compare = not options.no_compare and shutil.which("rsync") is not None
    rounds = options.rounds or (1 if options.quick else 3)
    rows, fewest = [], 0.0
    cores = len(os.sched_getaffinity(0))
    for count in counts:
        with scratch(options.folder) as folder:
            samples = []
            with cluster(folder, count + 1) as peers:
                wait_until_idle(peers)
                random_file(folder / "small.safetensors", _SMALL)
                small = publish(peers, folder / "small.safetensors")
                for number in range(rounds * max(counts) // count):
                    source = folder / f"model-{number}.safetensors"
                    weights_file(source, size)
                    samples.append(publish(peers, source))
                    print(f"  {count}: {samples[-1]}", file=sys.stderr)
                # Measure before the peers exit: the memory that they free would be cheaper than what they
                # got.
                write_seconds, write_cpu = plain_write(folder, count, size)
            usual, first = Round(*map(mean, zip(*samples, strict=True))), samples[0]
            fewest = fewest or usual.cpu_a_gb
            least = count * size / 1e9 * fewest / cores  # if no byte cost more than in the first row
            row = {
                "receivers": str(count),
                "last copy, s": f"{usual.seconds:.1f}",
                "of ideal": f"{usual.seconds / least:.2f}",
                "CPU s/GB": f"{usual.cpu_a_gb:.1f}",
                f"of {counts[0]}'s": f"{usual.cpu_a_gb / fewest:.2f}",
                "CPU s/receiver": f"{usual.cpu_a_receiver:.2f}",
                "copies from first": f"{usual.copies:.1f}",
                "first round, s": f"{first.seconds:.1f}",
                "its CPU s/GB": f"{first.cpu_a_gb:.1f}",
                "1 MB, s": f"{small.seconds:.1f}",
                "its copies": f"{small.copies:.1f}",
                "plain write, s": f"{write_seconds:.1f}",
                "write, CPU s/GB": f"{write_cpu / (count * size / 1e9):.1f}",
            }
            if compare:
                seconds, cpu = rsync(folder / "rsync", count, size)
                row |= {"rsync, s": f"{seconds:.1f}", "rsync, CPU s/GB": f"{cpu / (count * size / 1e9):.1f}"}
            rows.append(row)
    print(f"One file of {size / 1e6:.0f} MB to all of a cluster, {rounds} round(s) at {max(counts)}, means")
    print(table(list(rows[0]), [list(row.values()) for row in rows]))
    print("Targets at 39 receivers of 100 MB: both ratios 1.5, 0.5 CPU s/receiver, 2 copies from the first")
    return 0


if __name__ == "__main__":
    sys.exit(main())
