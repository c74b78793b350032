#!/usr/bin/env python3
"""One model from one peer to all of a cluster: what does a byte cost, however many want it?

Every row is a cluster of its own: the time until all have a verified and synced copy, the CPU seconds of
all peers for each GB that was received, and how many copies the first one sent. With more peers a byte
should cost no more; the time then grows as their number over the cores. Beside it stand as many plain
rsync clients of one daemon, all at once: neither encrypted nor verified nor synced, and all from the first.

Every row receives as many bytes, so a small cluster has more rounds. In a virtual machine the first gigabyte
of page cache can be five times cheaper than the rest, and only a small cluster would get by with that. The
first round, in which connections are opened, is also shown by itself.

    python benchmarks/many_peers.py                       2, 9, 19 and 39 receivers of 100 MB and of 1 MB
    python benchmarks/many_peers.py --quick               3 receivers of 20 MB: a self-check
    python benchmarks/many_peers.py --receivers 19 --rounds 1 --no-compare
"""

import argparse
import shutil
import sys
import time
from pathlib import Path
from statistics import median

from _cluster import RunningPeer, cluster, random_file, scratch, table
from swarm import rsync

_SMALL = 1_000_000  # bytes: one chunk
_IDLE = 0.01  # of a core


def publish(peers: list[RunningPeer], source: Path, name: str) -> tuple[float, float, float]:
    """Return the seconds until all have a copy, all CPU seconds, and the copies that the first sent."""
    first, size = peers[0], source.stat().st_size
    sent = first.client.status()["counters"]["chunk_bytes_sent"]
    start, cpu = time.monotonic(), sum(peer.cpu() for peer in peers)
    receipt = first.client.publish("models", source, name=name, copies=len(peers) - 1, timeout=600)
    seconds = time.monotonic() - start
    if receipt.copies < len(peers) - 1:
        raise SystemExit(f"only {receipt.copies} of {len(peers) - 1} have a copy")
    cpu = sum(peer.cpu() for peer in peers) - cpu
    return seconds, cpu, (first.client.status()["counters"]["chunk_bytes_sent"] - sent) / size


def wait_until_idle(peers: list[RunningPeer]) -> None:
    """Forty peers that were started at once on one machine shake hands for a while: that is no transfer."""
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
    rows, cheapest = [], 0.0
    for count in counts:
        with scratch(options.folder) as folder:
            samples = []
            with cluster(folder, count + 1, settle=0.5 if options.quick else 3.0) as peers:
                wait_until_idle(peers)
                small = folder / "small.safetensors"
                random_file(small, _SMALL)
                small_seconds, _, small_copies = publish(peers, small, small.name)
                for number in range(rounds * max(counts) // count):
                    source = folder / f"model-{number}.safetensors"
                    random_file(source, size)
                    samples.append(publish(peers, source, source.name))
                    print(f"  {count}: {samples[-1]}", file=sys.stderr)
            seconds, cpu, copies = (median(values) for values in zip(*samples, strict=True))
            a_gb = cpu / (count * size / 1e9)
            cheapest = cheapest or a_gb
            row = [str(count), f"{seconds:.1f}", f"{a_gb:.1f}", f"{a_gb / cheapest:.2f}", f"{copies:.1f}"]
            row += [f"{samples[0][0]:.1f}", f"{samples[0][1] / (count * size / 1e9):.1f}"]
            row += [f"{small_seconds:.1f}", f"{small_copies:.1f}"]
            if compare:
                seconds, cpu = rsync(folder / "rsync", count, size)
                row += [f"{seconds:.1f}", f"{cpu / (count * size / 1e9):.1f}"]
            rows.append(row)
    head = ["receivers", "last copy, s", "CPU s/GB", f"of {counts[0]}'s", "copies from first"]
    head += [
        "first round, s",
        "CPU s/GB",
        "1 MB, s",
        "copies",
        *(["rsync, s", "CPU s/GB"] if compare else []),
    ]
    print(f"One file of {size / 1e6:.0f} MB to all of a cluster, {rounds} round(s) at {max(counts)}, medians")
    print(table(head, rows))
    return 0


if __name__ == "__main__":
    sys.exit(main())
