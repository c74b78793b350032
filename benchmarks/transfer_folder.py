#!/usr/bin/env python3
"""Measure a folder transfer from A to B, compared with single files and with tar over a socket.

Time runs from the `publish` call until the copy is verified, synced and visible at B, over TLS.
Each case alternates with its baseline, because machine load varies: compare ratios.

    8 shards             a folder, versus one file of the same size
    one shard changed    the next version of that folder, versus that shard as a separate file
    10,000 small files   a folder, versus `tar | socket | tar` (no hashing) and one `sync -f`

    python benchmarks/transfer_folder.py            1 GiB, 4 rounds
    python benchmarks/transfer_folder.py --quick    64 MiB and 1,000 files, 1 round: a self-check
"""

import argparse
import os
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median

from _cluster import RunningPeer, cluster, random_file, scratch, table

SHARDS = 8
SMALL = 10_000  # bytes

Sample = tuple[float, float]  # wall seconds, CPU seconds of both ends


def ours(peers: list[RunningPeer], source: Path, name: str, sequence: int = 1) -> Sample:
    """Publish `source` and wait until B has it."""
    start, cpu = time.monotonic(), sum(peer.cpu() for peer in peers)
    peers[0].client.publish("models", source, name=name, timeout=600)
    copy = peers[1].wait_complete("models", "node-0", name, sequence, 600)
    sample = time.monotonic() - start, sum(peer.cpu() for peer in peers) - cpu
    subprocess.run(["diff", "-r", source, copy], check=True)
    return sample


def tar(source: Path, target: Path) -> Sample:
    """Copy a folder with tar over a socket, then sync it."""
    target.mkdir()
    used = os.times()
    start, cpu = time.monotonic(), used.children_user + used.children_system
    near, far = socket.socketpair()
    with near, far:
        pack = subprocess.Popen(["tar", "-C", source, "-cf", "-", "."], stdout=near)
        near.close()
        subprocess.run(["tar", "-C", target, "-xf", "-"], stdin=far, check=True)
        assert pack.wait() == 0
    subprocess.run(["sync", "-f", target], check=True)
    used = os.times()
    return time.monotonic() - start, used.children_user + used.children_system - cpu


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--mib", type=int)
    parser.add_argument("--files", type=int)
    parser.add_argument("--rounds", type=int)
    parser.add_argument("--folder", help="where to work; default: the temporary folder")
    options = parser.parse_args()
    shard = (options.mib or (64 if options.quick else 1024)) * 2**20 // SHARDS
    count = options.files or (1000 if options.quick else 10_000)
    rounds = options.rounds or (1 if options.quick else 4)
    samples: dict[str, list[tuple[Sample, Sample]]] = {}

    def pair(row: str, number: int, one: Callable[[], Sample], other: Callable[[], Sample]) -> None:
        found: list[Sample] = []
        # Alternate the order to avoid bias, and sync first so that earlier writes do not slow a run.
        for run in (one, other) if number % 2 else (other, one):
            os.sync()
            found.append(run())
        found = found if number % 2 else found[::-1]
        samples.setdefault(row, []).append((found[0], found[1]))
        print(f"  {row}: {found[0][0]:.2f} s, baseline {found[1][0]:.2f} s", file=sys.stderr)

    with scratch(options.folder) as folder, cluster(folder, 2) as peers:
        for number in range(rounds):
            top, single, small = folder / "shards", folder / "single.pth", folder / "small"
            top.mkdir()
            for place in range(SHARDS):
                random_file(top / f"shard-{place}.pth", shard)
            random_file(single, SHARDS * shard)
            pair(
                f"{SHARDS} shards, {SHARDS * shard >> 20} MiB",
                number,
                partial(ours, peers, top, f"shards-{number}/"),
                partial(ours, peers, single, f"single-{number}"),
            )
            random_file(top / "shard-3.pth", shard)
            shutil.copy(top / "shard-3.pth", single)
            with single.open("r+b") as file:  # Modify every chunk: chunks that B already has are not sent.
                for at in range(0, shard, 2**20):
                    os.pwrite(file.fileno(), os.urandom(16), at)
            pair(
                "one shard changed",
                number,
                partial(ours, peers, top, f"shards-{number}/", 2),
                partial(ours, peers, single, f"shard-{number}"),
            )
            small.mkdir()
            for place in range(count):
                inner = small / f"{place // 1000:03}"
                inner.mkdir(exist_ok=True)
                (inner / f"{place:05}.json").write_bytes(os.urandom(SMALL))
            pair(
                f"{count} files of {SMALL // 1000} KB",
                number,
                partial(ours, peers, small, f"small-{number}/"),
                partial(tar, small, folder / f"untarred-{number}"),
            )
            for gone in (top, small, folder / f"untarred-{number}"):
                shutil.rmtree(gone)
            single.unlink()
    limits = (1.1, 1.2, 2.0)
    rows = []
    for (row, runs), limit in zip(samples.items(), limits, strict=True):
        wall = [median(run[side][0] for run in runs) for side in (0, 1)]
        cpu = [median(run[side][1] for run in runs) for side in (0, 1)]
        ratio = median(run[0][0] / run[1][0] for run in runs)
        rows.append(
            [
                row,
                *(f"{value:.2f}" for value in (*wall, ratio)),
                f"{limit}",
                *(f"{value:.2f}" for value in cpu),
            ]
        )
    print(f"A folder from A to B, {rounds} round(s), medians")
    print(table(["folder", "wall s", "baseline", "ratio", "target", "CPU s", "baseline"], rows))
    return 0


if __name__ == "__main__":
    sys.exit(main())
