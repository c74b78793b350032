#!/usr/bin/env python3
"""Measure the CPU time of a trainer's restart, beside another release.

A player has files of JSON Lines, and goes on running. The trainer has delivered them all. The two
releases start it in turn, on the same folders. Each start counts until the peer is nearly idle.

python benchmarks/cost_restart.py --other VENV/bin/python    10,000 files: 5 minutes
python benchmarks/cost_restart.py --quick                    100 files: a self-check
"""

import argparse
import json
import os
import statistics
import time
from contextlib import nullcontext
from pathlib import Path

from _cluster import RunningPeer, cluster, scratch, wait_until
from _report import progress, table

TIMEOUT = 900.0
SETTINGS = "copies: 1\n"
IDLE_SHARE = 0.05  # of a core


def fill(folder: Path, files: int) -> None:
    for job in range(files):
        (folder / f"job-{job}").mkdir(parents=True)
        (folder / f"job-{job}/games.jsonl").write_text(json.dumps({"moves": os.urandom(1500).hex()}) + "\n")


def cpu_until_idle(trainer: RunningPeer, files: int, pause: float) -> float:
    """Wait until the trainer has all files and nothing left to do; return its CPU time."""

    def is_idle() -> bool:
        before = trainer.cpu()
        time.sleep(pause)
        return trainer.cpu() - before < IDLE_SHARE * pause

    wait_until(lambda: is_idle() and trainer.client.status()["delivered"]["count"] >= files, TIMEOUT, "calm")
    return trainer.cpu()


def measure(folder: Path, files: int, other: str, rounds: int, pause: float) -> None:
    is_resumed = (folder / "played").exists()
    if not is_resumed:
        fill(folder / "played", files)
    plays = f"{SETTINGS}share: [{{kind: games, folder: {folder / 'played'}}}]\n"
    trains = f"{SETTINGS}deliver: [{{kind: games, folder: {folder / 'inbox'}}}]\n"
    pythons = {"this one": "", **({"the other": other} if other else {})}
    seconds: dict[str, list[float]] = {release: [] for release in pythons}
    with cluster(folder, 1, plays, prefix="player", want="[models]", again=is_resumed, timeout=TIMEOUT) as (
        player,
    ):
        port = int(player.client.status()["address"].rpartition(":")[2])

        def start(python: str, *, again: bool) -> float:
            joining = {"prefix": "trainer", "seed": port, "settle": 0, "timeout": TIMEOUT}
            with cluster(folder, 1, trains, want="[games]", again=again, python=python, **joining) as (
                trainer,
            ):
                return cpu_until_idle(trainer, files, pause)

        start(other, again=is_resumed)
        for _ in range(rounds):
            for release, python in pythons.items():
                seconds[release].append(start(python, again=True))
                progress(f"{release}: {seconds[release][-1]:.1f} s")
    medians = {release: statistics.median(values) for release, values in seconds.items()}
    rows = [
        [release, f"{medians[release]:.1f}", f"{min(values):.1f} to {max(values):.1f}"]
        for release, values in seconds.items()
    ]
    print(table(["release", f"CPU of a restart with {files:,} files, s", "range"], rows))
    if other:
        print(f"\nRatio of the medians: {medians['this one'] / medians['the other']:.2f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--files", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--other", default="", help="the Python of an environment with another release")
    parser.add_argument("--keep", type=Path, help="a folder for the cluster, which the next run resumes")
    options = parser.parse_args()
    files, rounds, pause = (100, 1, 1.0) if options.quick else (options.files, options.rounds, 3.0)
    with nullcontext(options.keep.absolute()) if options.keep else scratch(None) as folder:
        measure(folder, files, options.other, rounds, pause)


if __name__ == "__main__":
    main()
