#!/usr/bin/env python3
"""Measure one incompressible file from A to B with cp, an rsync daemon, and ringgossip.

"Ours" runs from the `publish` call until the copy is verified, synced and visible at B, over TLS. CPU
seconds cover both ends. The tools alternate, because machine load varies: compare ratios, not seconds.
Each tool's output is dropped from the page cache before the next starts: in a VM, growing the page
cache is expensive for any writer.

Unlike rsync's daemon, we hash each byte three times (to publish, send and receive it) and encrypt it. That
is over a third of our CPU time; the event loops take a fifth. Two things do not help: passing a chunk between
threads, which loses the cache of its core, and chunks of 2 or 4 MiB, although they need fewer Python calls.

    python benchmarks/transfer_one_file.py               2 GiB, 3 rounds
    python benchmarks/transfer_one_file.py --quick       64 MiB, 1 round: a self-check
    python benchmarks/transfer_one_file.py --no-compare  ours alone, for profiling
    python benchmarks/transfer_one_file.py --kills 5     what is sent twice of 300 MB if B is killed 5 times
"""

import argparse
import os
import resource
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median

from _cluster import (
    RSYNC_ACCOUNT,
    RunningPeer,
    cluster,
    cpu_seconds,
    free_port,
    random_file,
    scratch,
    table,
    wait_until,
)

Sample = tuple[float, float, float]  # wall seconds, CPU seconds, peak bytes


def children_cpu() -> float:
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


def forget_cache(path: Path) -> None:
    with path.open("rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def copy_and_sync(source: Path, target: Path) -> Sample:
    start, cpu = time.monotonic(), children_cpu()
    subprocess.run(["cp", "--reflink=never", source, target], check=True)
    subprocess.run(["sync", target], check=True)
    return time.monotonic() - start, children_cpu() - cpu, 0.0


def rsync_daemon(folder: Path) -> tuple[subprocess.Popen[bytes], str]:
    port = free_port()
    config = folder / "rsyncd.conf"
    config.write_text(
        f"port = {port}\naddress = 127.0.0.1\nuse chroot = no\n[files]\npath = {folder}\nread only = yes\n"
        + RSYNC_ACCOUNT
    )
    process = subprocess.Popen(["rsync", "--daemon", "--no-detach", f"--config={config}"])
    time.sleep(0.3)
    return process, f"rsync://127.0.0.1:{port}/files/"


def rsync_and_sync(daemon: subprocess.Popen[bytes], url: str, source: Path, target: Path) -> Sample:
    # The daemon serves each client in a child that is reaped when it ends: its time is in cutime.
    start, cpu, served = time.monotonic(), children_cpu(), cpu_seconds(daemon.pid)
    subprocess.run(["rsync", "-W", "--fsync", url + source.name, target], check=True)
    wall = time.monotonic() - start
    time.sleep(0.1)
    return wall, children_cpu() - cpu + cpu_seconds(daemon.pid) - served, 0.0


def ours(peers: list[RunningPeer], source: Path, number: int) -> Sample:
    start, cpu = time.monotonic(), sum(peer.cpu() for peer in peers)
    name = f"{'x' * (number + 1)}.pth"  # A name that differs only in digits would be sent as a delta.
    peers[0].client.publish("models", source, name=name, timeout=600)
    copy = peers[1].wait_complete("models", "node-0", name, 1, 600)
    wall = time.monotonic() - start
    cpu = sum(peer.cpu() for peer in peers) - cpu
    subprocess.run(["cmp", source, copy], check=True)
    forget_cache(copy)
    if peers[1].client.status()["counters"]["chunk_bytes_received"] < (number + 1) * source.stat().st_size:
        raise SystemExit("the file was not sent whole")
    return wall, cpu, float(max(peer.peak() for peer in peers))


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
    parser.add_argument("--no-compare", action="store_true")
    parser.add_argument("--mib", type=int)
    parser.add_argument("--rounds", type=int)
    parser.add_argument("--folder", help="where to work; default: the temporary folder")
    parser.add_argument("--kills", type=int, help="how many times to kill the receiver of a 300 MB file")
    options = parser.parse_args()
    if options.kills:
        twice = []
        for _ in range(options.rounds or 3):
            with scratch(options.folder) as folder:
                twice.append(kill(folder, 300 * 10**6, options.kills))
        print(f"300 MB, its receiver killed {options.kills} times: {median(twice):.1%} sent twice {twice}")
        return 0
    size = (options.mib or (64 if options.quick else 2048)) * 2**20
    rounds = options.rounds or (1 if options.quick else 3)
    samples: dict[str, list[Sample]] = {}

    def run(tool: str, action: Callable[[], Sample], target: Path | None = None) -> None:
        samples.setdefault(tool, []).append(action())
        print(f"  {tool}: {samples[tool][-1][0]:.2f} s", file=sys.stderr)
        if target is not None:
            target.unlink()

    with scratch(options.folder) as folder, cluster(folder, 2) as peers:
        source, target = folder / "source.pth", folder / "copy"
        random_file(source, size)
        with_rsync = not options.no_compare and shutil.which("rsync") is not None
        daemon, url = rsync_daemon(folder) if with_rsync else (None, "")
        try:
            for number in range(rounds):
                if not options.no_compare:
                    run("cp + fsync", partial(copy_and_sync, source, target), target)
                if daemon is not None:
                    run("rsync + fsync", partial(rsync_and_sync, daemon, url, source, target), target)
                # Known chunks are not downloaded again, so each round has new content. It is a new file: a
                # peer repairs a published file that is overwritten, which would be measured too.
                forget_cache(source)
                source = folder / f"source-{number}.pth"
                random_file(source, size)
                run("ours (TLS, verified, fsync)", partial(ours, peers, source, number))
        finally:
            if daemon is not None:
                daemon.terminate()
                daemon.wait()
    rows = []
    base = samples.get("rsync + fsync")
    for tool, runs in samples.items():
        wall, cpu = median(run[0] for run in runs), median(run[1] for run in runs)
        ratio = "" if base is None else f"{wall / median(run[0] for run in base):.2f}"
        cpu_ratio = "" if base is None else f"{cpu / median(run[1] for run in base):.2f}"
        peak = max(run[2] for run in runs)
        rows.append(
            [
                tool,
                f"{wall:.2f}",
                ratio,
                f"{cpu:.2f}",
                cpu_ratio,
                f"{peak / 1e6:.0f}" if peak else "",
                f"{size / wall / 1e6:.0f}",
            ]
        )
    head = ["tool", "wall s", "of rsync", "CPU s", "of rsync", "peak MB", "MB/s"]
    print(f"One file of {size / 2**20:.0f} MiB from A to B, {rounds} round(s), medians")
    print(table(head, rows))
    print("target: wall and CPU at most 1.5 (aim 1.0 and 1.2) of rsync + fsync, peak at most 120 MB")
    return 0


if __name__ == "__main__":
    sys.exit(main())
