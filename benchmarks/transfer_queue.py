#!/usr/bin/env python3
"""Rollouts from eight workers to one trainer, through a queue and through a loop of rsync over ssh.

Each worker writes incompressible items of 100 KB under a temporary name, and renames them into place. The
trainer lists its folder every 10 ms, and deletes what it finds. An item's delay ends there. The baseline is
one loop of `rsync -a --remove-source-files` for each worker, without a pause, each run with a new connection.

At the steady rate all workers together write 100 items a second. At full load each writes whenever its folder
has fewer than 1,000. Each item must arrive exactly once, and the workers' folders must end up empty.
"""

import argparse
import contextlib
import os
import shlex
import signal
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from _cluster import RunningPeer, allocated_bytes, cluster, resident_bytes, scratch, wait_until
from _report import progress, skipped, table
from _rsync import ssh_server

WORKERS, ITEM_BYTES, STEADY_RATE, BACKLOG = 8, 100_000, 100, 1000


class Run(NamedTuple):
    delays: list[float]
    seconds: float


def write(outboxes: list[Path], count: int, rate: float, written: dict[str, float], tag: str) -> None:
    """Write items in turn; without a `rate`, as fast as the outboxes drain."""
    began = time.monotonic()
    for number in range(count):
        outbox = outboxes[number % WORKERS]
        if rate:
            time.sleep(max(0.0, began + number / rate - time.monotonic()))
        elif number % (50 * WORKERS) < WORKERS:
            wait_until(lambda outbox=outbox: len(list(outbox.iterdir())) < BACKLOG, 600, "an outbox to drain")
        (outbox / "new.tmp").write_bytes(os.urandom(ITEM_BYTES))
        name = f"{tag}-{number}.bin"
        written[name] = time.monotonic()
        (outbox / "new.tmp").rename(outbox / name)


def run(outboxes: list[Path], inbox: Path, count: int, rate: float, each_tenth: Callable[[], None]) -> Run:
    written: dict[str, float] = {}
    tag = "steady" if rate else "full"
    threading.Thread(target=write, args=(outboxes, count, rate, written, tag), daemon=True).start()
    delays: list[float] = []
    began = last = time.monotonic()
    while len(delays) < count:
        for file in inbox.glob("*/[!.]*.bin"):
            last = time.monotonic()
            if file.name not in written or file.stat().st_size != ITEM_BYTES:
                raise SystemExit(f"{file} has arrived twice, or in part")
            delays.append(last - written.pop(file.name))
            file.unlink()
            if len(delays) % (count // 10) == 0:
                each_tenth()
        if time.monotonic() > last + 120:
            raise SystemExit(f"only {len(delays)} of {count} items have arrived")
        time.sleep(0.01)
    wait_until(lambda: not any(map(os.listdir, outboxes)), 120, "empty outboxes")
    return Run(delays, last - began)


@contextlib.contextmanager
def rsync_loops(outboxes: list[Path], inbox: Path, ssh: str) -> Iterator[None]:
    loops = []
    for outbox in outboxes:
        command = ["rsync", "-a", "--remove-source-files", "--exclude=*.tmp", "-e", ssh, f"{outbox}/"]
        loop = f"while :; do {shlex.join([*command, f'127.0.0.1:{inbox / outbox.name}/'])}; done"
        loops.append(subprocess.Popen(["sh", "-c", loop], start_new_session=True, stderr=subprocess.DEVNULL))
    try:
        yield
    finally:
        for process in loops:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def footprint(peers: list[RunningPeer]) -> list[str]:
    """Return the trainer's and a worker's memory and data folder, and the records in the catalog."""
    row = []
    for peer in peers[:2]:
        row += [f"{resident_bytes(peer.process.pid) / 2**20:.0f}", f"{allocated_bytes(peer.data) / 1e6:.0f}"]
    return [*row, str(len(peers[0].client.artifacts(unlisted=True)))]


def figures(name: str, steady: Run, full: Run) -> list[str]:
    delays = sorted(steady.delays)
    quantiles = statistics.median(delays), delays[len(delays) * 99 // 100]
    return [name, *(f"{delay:.2f}" for delay in quantiles), f"{len(full.delays) / full.seconds:.0f}"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true", help="only check that this works")
    parser.add_argument("--items", type=int, default=100_000, help="at full load")
    parser.add_argument("--seconds", type=int, default=60, help="at the steady rate")
    parser.add_argument("--where", help="the folder for temporary files")
    given = parser.parse_args()
    steady, full = (100, 400) if given.quick else (STEADY_RATE * given.seconds, given.items)
    rows, tenths = [], []
    with scratch(given.where) as top:
        inbox, outboxes = top / "inbox", [top / f"worker-{number}" for number in range(WORKERS)]
        for folder in (inbox, *outboxes):
            folder.mkdir()
        own = [f"deliver: [{{kind: rollouts, folder: {inbox}, once: true, by_node: true}}]\n"]
        own += [f"share: [{{kind: rollouts, folder: {outbox}, outbox: true}}]\n" for outbox in outboxes]
        with cluster(top, 1 + WORKERS, own=own, want="") as peers:
            cpu = [peer.cpu() for peer in peers]
            at_rate = run(outboxes, inbox, steady, STEADY_RATE, lambda: None)
            progress(f"CPU seconds: {[round(peer.cpu() - before, 1) for peer, before in zip(peers, cpu)]}")
            at_load = run(outboxes, inbox, full, 0, lambda: tenths.append(footprint(peers)))
            rows.append(figures("ringgossip", at_rate, at_load))
        with ssh_server(top) as ssh, rsync_loops(outboxes, inbox, ssh) if ssh else contextlib.nullcontext():
            if ssh:
                runs = (
                    run(outboxes, inbox, count, rate, int)
                    for count, rate in ((steady, STEADY_RATE), (full, 0))
                )
                rows.append(figures("rsync over ssh", *runs))
            else:
                skipped("there is no sshd")
    print(table(["", "median delay, s", "99th percentile, s", f"items a second, of {full:,}"], rows))
    head = ["after", "trainer, MiB", "its data folder, MB", "a worker, MiB", "its data folder, MB", "records"]
    print()
    print(table(head, [[f"{10 * (tenth + 1)} %", *tenths[tenth]] for tenth in (0, 4, 9)]))


if __name__ == "__main__":
    sys.exit(main())
