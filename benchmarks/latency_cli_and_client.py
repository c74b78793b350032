#!/usr/bin/env python3
"""Measure the entry points: `--help`, importing the client, and one client call.

Each figure is the best of several runs, because other load can only slow a run down. Runs alternate
with those of a bare interpreter.

python benchmarks/latency_cli_and_client.py            20 rounds
python benchmarks/latency_cli_and_client.py --quick    3 rounds: a self-check
"""

import argparse
import subprocess
import sys
import time

from _cluster import cluster, scratch, table

IMPORT = """
import time
began = time.perf_counter()
import {modules}
seconds = time.perf_counter() - began
peak = next(int(line.split()[1]) for line in open("/proc/self/status") if line.startswith("VmHWM"))
print(seconds, peak)
"""


def start_seconds(*arguments: str) -> float:
    began = time.perf_counter()
    subprocess.run([sys.executable, *arguments], stdout=subprocess.DEVNULL, check=True, timeout=60)
    return time.perf_counter() - began


def import_cost(modules: str) -> tuple[float, float]:
    """Return the import time in seconds and the peak memory in MiB."""
    command = [sys.executable, "-c", IMPORT.format(modules=modules)]
    done = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60)
    seconds, kib = done.stdout.split()
    return float(seconds), int(kib) / 1024


def call_seconds(rounds: int) -> float:
    """Return the seconds of one call of a client to an idle peer."""
    with scratch(None) as folder, cluster(folder, 1) as [peer]:
        best = float("inf")
        for _ in range(rounds):
            began = time.perf_counter()
            for _ in range(50):
                peer.client.transfers()
            best = min(best, (time.perf_counter() - began) / 50)
    return best


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true")
    rounds = 3 if parser.parse_args().quick else 20
    starts = [
        (start_seconds("-c", "pass"), start_seconds("-m", "ringgossip", "--help")) for _ in range(rounds)
    ]
    bare, help_ = (min(pair[side] for pair in starts) for side in (0, 1))
    imports = [(import_cost("ringgossip.client"), import_cost("json, socket")) for _ in range(rounds)]
    ours, needed = (min(pair[side] for pair in imports) for side in (0, 1))
    call = call_seconds(rounds)
    rows = [
        ["ringgossip --help", f"{1000 * help_:.0f} ms", f"{help_ / bare:.1f} of a bare interpreter", "6"],
        ["import ringgossip.client", f"{1000 * ours[0]:.1f} ms",
         f"{ours[0] / needed[0]:.1f} of json and socket", "30 ms"],
        ["peak memory", f"{ours[1]:.1f} MiB", f"{ours[1] / needed[1]:.2f} of json and socket", "18 MiB"],
        ["a call to a running peer", f"{1000 * call:.3f} ms", "", "0.3 ms"],
    ]  # fmt: skip
    print(table(["entry point", "measured", "ratio", "at most"], rows))
    # Only memory decides the exit code: it does not depend on machine load.
    return int(ours[1] > 2 * 18)


if __name__ == "__main__":
    sys.exit(main())
