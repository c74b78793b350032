#!/usr/bin/env python3
"""Measure one file from one seed to many peers, and how much of the upload the swarm takes over.

- C: 512 MiB to four peers without limits, so CPU-bound. The baseline is four rsync clients of one daemon;
  the target was set on a machine where they took 1.35 s.
- D: 256 MiB to eight peers, every upload capped at 20 MB/s. The fluid bound is
  max(F / u, N F / (u + N u)) (Mundinger, Weber, Weiss 2008): no scheme is faster.

In C, about half of the CPU time goes to the receiving threads, mostly to the kernel's page cache, and a third
to the event loops: each chunk costs a request, a reply and announcements.

    python benchmarks/transfer_swarm.py            C, then D
    python benchmarks/transfer_swarm.py --quick    D with 16 MiB and three peers: a self-check
"""

import argparse
import resource
import shutil
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from _cluster import RunningPeer, cluster, cpu_seconds, random_file, scratch, table
from _rsync import rsync_daemon

_TARGET, _RSYNC = 4.0, 1.35  # seconds for C: our target, and rsync on the same machine


def children_cpu() -> float:
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


def rsync(folder: Path, count: int, size: int) -> tuple[float, float]:
    """Return the seconds and CPU seconds of `count` rsync clients at once; unencrypted, not synced."""
    folder.mkdir()
    random_file(folder / "source", size)
    with rsync_daemon(folder) as (daemon, url):
        start, cpu, served = time.monotonic(), children_cpu(), cpu_seconds(daemon)
        command = ["rsync", "-W", f"{url}source"]
        clients = [subprocess.Popen([*command, folder / f"copy-{number}"]) for number in range(count)]
        codes = [client.wait() for client in clients]
        seconds = time.monotonic() - start
        time.sleep(0.1)
        used = children_cpu() - cpu + cpu_seconds(daemon) - served
    shutil.rmtree(folder)
    if any(codes):
        raise SystemExit(f"rsync failed: {codes}")
    return seconds, used


def spread(folder: Path, count: int, size: int, cap: int | None) -> tuple[float, float, float]:
    """Return the seconds until the last of `count` has its copy, CPU seconds, and the seed's copies."""
    extra = "" if cap is None else f"bandwidth: {{send_bytes_per_second: {cap}}}\n"
    folder.mkdir()
    with cluster(folder, count + 1, extra) as peers:
        source = folder / "source.pth"
        random_file(source, size)
        receivers = peers[1:]

        def complete(peer: RunningPeer) -> float:
            peer.wait_complete("models", "node-0", "source.pth", 1, 900)
            return time.monotonic()

        with ThreadPoolExecutor(count) as pool:
            waiting = [pool.submit(complete, peer) for peer in receivers]
            receipt = peers[0].client.publish("models", source)
            start, cpu = time.monotonic(), sum(peer.cpu() for peer in peers)
            del receipt
            last = max(future.result() for future in waiting)
        cpu = sum(peer.cpu() for peer in peers) - cpu
        sent = peers[0].client.status()["counters"]["chunk_bytes_sent"]
        return last - start, cpu, sent / size


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--folder", help="where to work; default: the temporary folder")
    options = parser.parse_args()
    cap = 20_000_000
    runs: list[tuple[str, int, int, int | None]] = (
        [("D, small", 3, 16 * 2**20, cap)]
        if options.quick
        else [("C", 4, 512 * 2**20, None), ("D", 8, 256 * 2**20, cap)]
    )
    rows, failed, beside = [], False, ""
    with scratch(options.folder) as folder:
        for name, count, size, limit in runs:
            gib = count * size / 2**30
            seconds, cpu, copies = spread(folder / name[0], count, size, limit)
            bound = 0.0 if limit is None else max(size / limit, count * size / (limit + count * limit))
            start = [name, str(count), f"{size / 2**20:.0f}"]
            of_bound = f"{seconds / bound:.2f}" if bound else ""
            rows.append([*start, f"{seconds:.2f}", of_bound, f"{copies:.2f}", f"{cpu / gib:.1f}"])
            # Beating the bound means that the upload limit is not enforced.
            failed = failed or (bound > 0 and seconds < 0.9 * bound)
            if limit is None and shutil.which("rsync") is not None:
                least, cpu = rsync(folder / "rsync", count, size)
                rows.append(
                    ["rsync, plain", *start[1:], f"{least:.2f}", "", f"{count:.2f}", f"{cpu / gib:.1f}"]
                )
                beside = (
                    f"; C took {seconds / least:.2f} of rsync, at most {_TARGET / _RSYNC:.2f} are allowed"
                )
    head = ["", "receivers", "MiB", "last copy, s", "of the bound", "copies from seed", "CPU s/GiB"]
    print(table(head, rows))
    print(
        f"target: C at most {_TARGET:.0f} s where rsync takes {_RSYNC} s, and 1.3 copies from the seed; "
        f"D at most 1.3 of the bound and 1.2 copies{beside}"
    )
    if failed:
        print("faster than the upload limit allows", file=sys.stderr)
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
