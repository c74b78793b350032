#!/usr/bin/env python3
"""Measure the main path, from a shared folder on A to a delivered folder on B, beside Syncthing 2.

Finished files are renamed into the shared folder. Time runs until the last one has its name at B, where both
programs have verified and synced it. Every run starts new processes, the two programs alternate, and the
delivered bytes are compared with the source afterwards. CPU seconds are those of both ends.

Neither program waits for files to settle. ringgossip scans twice a second, so it notices a file after 0.25 s
on average; Syncthing's watcher gets that delay (default: 10 s), and its puller none (default: 1 s).

Syncthing is `--syncthing`, or found on the PATH. The benchmark then moves into a network namespace of its
own (`unshare`, `ip`). Without Syncthing, ringgossip is measured alone.

    python benchmarks/transfer_share_to_deliver.py
        1 GiB, and 5,000 files of 10 KB; 3 rounds: 9 minutes
    python benchmarks/transfer_share_to_deliver.py --quick    16 MiB and 100 files, 1 round: a self-check
"""

import argparse
import contextlib
import filecmp
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from statistics import median

import _syncthing
from _cluster import cluster, cpu_seconds, enter_namespace, random_file, scratch, wait_until
from _report import progress, skipped, table

from ringgossip.folders.sharing.watcher import POLL_INTERVAL

_SMALL_BYTES = 10_000
_WATCH_DELAY = POLL_INTERVAL / 2
_TIMEOUT = 600.0

# Starts two nodes in a work folder, for (shared folder, delivered folder); yields their process ids.
Program = Callable[[Path, Sequence[Path]], contextlib.AbstractContextManager[list[int]]]


@contextlib.contextmanager
def ringgossip_pair(work: Path, folders: Sequence[Path]) -> Iterator[list[int]]:
    own = [
        f"share: [{{kind: models, folder: {folders[0]}, match: '*.bin', settle_seconds: 0}}]\n",
        f"deliver: [{{kind: models, folder: {folders[1]}}}]\n",
    ]
    with cluster(work, 2, own=own, settle=2.0) as peers:
        yield [peer.process.pid for peer in peers]


def run(program: Program, source: Path) -> list[float]:
    """Send the files of `source`; return the seconds, and the CPU seconds of the sender and the receiver."""
    missing = sorted(path.name for path in source.iterdir())
    names = list(missing)
    with scratch(str(source.parent)) as work:
        shared, delivered = work / "shared", work / "delivered"
        shared.mkdir()
        delivered.mkdir()

        def has_arrived() -> bool:
            while missing and (delivered / source.name / missing[-1]).exists():
                missing.pop()
            return not missing

        with program(work, (shared, delivered)) as processes:
            subprocess.run(["sync", "-f", work], check=True)
            before = [cpu_seconds(pid) for pid in processes]
            source.rename(shared / source.name)
            seconds = wait_until(has_arrived, _TIMEOUT, "the last file")
            time.sleep(0.3)  # Count the bookkeeping after the last file too.
            cpu = [cpu_seconds(pid) - earlier for pid, earlier in zip(processes, before)]
        (shared / source.name).rename(source)
        if filecmp.cmpfiles(source, delivered / source.name, names, shallow=False)[0] != names:
            raise SystemExit("a delivered file differs from its source")
    return [seconds, *cpu]


def measure(programs: dict[str, Program], source: Path, rounds: int, title: str) -> list[list[str]]:
    """Return a row for each program: the medians of its alternating runs, and the range of its times."""
    samples: dict[str, list[list[float]]] = {name: [] for name in programs}
    for _ in range(rounds):
        for name, program in programs.items():
            samples[name].append(run(program, source))
            progress(f"{title}, {name}: {samples[name][-1][0]:.1f} s")
    rows = []
    for name, runs in samples.items():
        times, *cpu_times = zip(*runs)
        span = f"{min(times):.1f} to {max(times):.1f}"
        rows.append([title, name, f"{median(times):.1f}", span, *(f"{median(cpu):.1f}" for cpu in cpu_times)])
    return rows


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--only", choices=["large", "small"])
    parser.add_argument("--mib", type=int)
    parser.add_argument("--files", type=int)
    parser.add_argument("--rounds", type=int)
    parser.add_argument("--syncthing", default=shutil.which("syncthing"), help="the program; '' for none")
    parser.add_argument("--folder", help="where to work; default: the temporary folder")
    options = parser.parse_args()
    programs: dict[str, Program] = {"ringgossip": ringgossip_pair}
    if options.syncthing and enter_namespace():
        version = subprocess.check_output([options.syncthing, "--version"], text=True).split()[1]
        programs[f"Syncthing {version}"] = partial(
            _syncthing.pair, options.syncthing, watch_delay=_WATCH_DELAY
        )
    else:
        skipped("the baseline needs `syncthing` and a network namespace")
    rounds = options.rounds or (1 if options.quick else 3)
    rows = []
    with scratch(options.folder) as folder:
        if options.only != "small":
            mib = options.mib or (16 if options.quick else 1024)
            (folder / "large").mkdir()
            random_file(folder / "large" / "0.bin", mib * 2**20)
            rows += measure(programs, folder / "large", rounds, f"one file of {mib:,} MiB")
        if options.only != "large":
            count = options.files or (100 if options.quick else 5000)
            (folder / "small").mkdir()
            for number in range(count):
                (folder / "small" / f"{number}.bin").write_bytes(os.urandom(_SMALL_BYTES))
            rows += measure(programs, folder / "small", rounds, f"{count:,} files of 10 KB")
    print(table(["files", "program", "median, s", "range, s", "sender's CPU, s", "receiver's CPU, s"], rows))
    return 0


if __name__ == "__main__":
    sys.exit(main())
