#!/usr/bin/env python3
"""Measure how much of a file is sent twice when its receiver is killed during the transfer.

The kills are spread evenly over the bytes sent, and the receiver is restarted at once.

    python benchmarks/transfer_resume.py            300 MB, 5 kills, 3 rounds
    python benchmarks/transfer_resume.py --quick    16 MB, 1 kill, 1 round: a self-check
"""

import argparse
import subprocess
import sys
from functools import partial
from pathlib import Path
from statistics import median

from _cluster import cluster, random_file, scratch, wait_until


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
    parser.add_argument("--folder", help="where to work; default: the temporary folder")
    options = parser.parse_args()
    megabytes, kills, rounds = (16, 1, 1) if options.quick else (300, 5, 3)
    twice = []
    for _ in range(rounds):
        with scratch(options.folder) as folder:
            twice.append(kill(folder, megabytes * 10**6, kills))
    print(f"{megabytes} MB, its receiver killed {kills} times: {median(twice):.1%} sent twice {twice}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
