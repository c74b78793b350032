#!/usr/bin/env python3
"""Lose one machine of a real job under `torchrun`, and resume the unchanged program on a replacement.

Two ranks with gloo, on loopback, each have a folder and a peer with default settings. The job saves 24 MB
every eight seconds, and keeps one checkpoint. At a random moment, half of them within a save, one machine is
killed and its disk deleted. Both machines then run `wait --all --delivered --set-aside`, and the job starts
again. The exit code is 1 unless both ranks resume from the same whole step, at most two behind the last that
the job had finished.

    python benchmarks/interrupted_job.py                       three programs of `_trainers.py`, 10 times each
    python benchmarks/interrupted_job.py --only accelerate --times 3
"""

import argparse
import os
import random
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

from _cluster import family, free_port, scratch, wait_until
from _machines import Machine, Machines
from _report import table

PROGRAMS = ("distributed", "accelerate", "trainer")
_MAX_BEHIND = 2
_TIMEOUT = 600.0


class Program(NamedTuple):
    name: str
    pause: float


class Rank:
    """One `torchrun`, and what its worker has reported."""

    def __init__(self, program: Program, machine: Machine, rank: int, port: int, log: Path) -> None:
        self._log = log
        job = ["--nnodes=2", f"--node-rank={rank}", "--master-addr=127.0.0.1", f"--master-port={port}"]
        script = [
            str(Path(__file__).with_name("_trainers.py")),
            program.name,
            str(machine.folder),
            str(program.pause),
        ]
        environment = os.environ | {"GLOO_SOCKET_IFNAME": "lo", "HF_HUB_OFFLINE": "1"}
        with log.open("wb") as output:
            command = [sys.executable, "-m", "torch.distributed.run", *job, *script]
            self._process = subprocess.Popen(command, stdout=output, stderr=output, env=environment)

    def last(self, what: str) -> int:
        """Return the last step with this report; -1 if there is none."""
        lines = self._log.read_text().splitlines()
        return max((int(line.split()[1]) for line in lines if line.startswith(f"{what} ")), default=-1)

    def until(self, what: str, step: int) -> None:
        def has_reported() -> bool:
            if self._process.poll() is not None:
                raise SystemExit(f"the job has failed:\n{self._log.read_text()[-5000:]}")
            return self.last(what) >= step

        wait_until(has_reported, _TIMEOUT, f"`{what} {step}` in {self._log}")

    def kill(self) -> None:
        for process in family(self._process.pid) if self._process.poll() is None else ():
            with suppress(ProcessLookupError):
                os.kill(process, signal.SIGKILL)
        self._process.wait()


@contextmanager
def job(program: Program, machines: list[Machine], top: Path) -> Iterator[list[Rank]]:
    port = free_port()
    ranks = [Rank(program, machine, at, port, top / f"rank-{at}.log") for at, machine in enumerate(machines)]
    try:
        for rank in ranks:
            rank.until("resumed", 0)
        yield ranks
    finally:
        for rank in ranks:
            rank.kill()


def interrupt(program: Program, times: int, rng: random.Random, where: str | None) -> Iterator[int]:
    """Yield, for each loss, how many steps the job had to repeat."""
    with scratch(where) as top, Machines(top) as cluster:
        machines = [cluster.rent(), cluster.rent()]
        finished = 0
        for attempt in range(times + 1):
            with job(program, machines, top) as ranks:
                [resumed, other] = (rank.last("resumed") for rank in ranks)
                if resumed != other:
                    raise SystemExit(f"the ranks have resumed from the steps {resumed} and {other}")
                if attempt:
                    yield max(0, finished - resumed)
                if attempt == times:
                    return
                # A peer that has seen no save yet waits for a quiet moment, or a minute.
                wait_until(lambda: has_step_of_both(cluster.player), _TIMEOUT, "a first step", pause=0.5)
                ranks[0].until("saving", max(resumed, ranks[0].last("saved")) + rng.randint(1, 3))
                time.sleep(rng.uniform(0, rng.choice((0.3, program.pause))))
                lost = rng.randrange(2)
                ranks[lost].kill()
                machines[lost].lose()
                finished = min(rank.last("saved") for rank in ranks)
                time.sleep(3)  # The other rank goes on until it notices.
            machines[lost] = cluster.rent()
            for wait in [machine.wait("--set-aside") for machine in machines]:
                said = wait.communicate()[1]
                print(
                    f"{program.name}, rank {lost} lost after step {finished}: {said.strip()}", file=sys.stderr
                )
                if wait.returncode:
                    raise SystemExit("wait has failed")


def has_step_of_both(player: Machine) -> bool:
    files = [
        artifact for artifact in player.peer.client.artifacts("models") if not artifact.name.endswith("/")
    ]
    return len({artifact.origin for artifact in files if (player.folder / artifact.name).exists()}) > 1


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--only", choices=PROGRAMS)
    parser.add_argument("--times", type=int, default=10)
    parser.add_argument("--pause", type=float, default=8.0, help="seconds between two saves")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--dir", help="where to put the machines' disks")
    parser.add_argument("--quick", action="store_true", help="do nothing: a slow test runs this script")
    options = parser.parse_args()
    if options.quick or find_spec("torch") is None:
        print("skipped: tests/test_real_job.py runs this" if options.quick else "skipped: install torch")
        return
    rows = []
    has_failed = False
    for program in [options.only] if options.only else PROGRAMS:
        behind = list(
            interrupt(
                Program(program, options.pause), options.times, random.Random(options.seed), options.dir
            )
        )
        rows.append([program, str(len(behind)), " ".join(map(str, behind))])
        has_failed |= max(behind) > _MAX_BEHIND
    print(table(["program", "resumed", "steps repeated"], rows))
    sys.exit(has_failed)


if __name__ == "__main__":
    main()
