#!/usr/bin/env python3
"""Kill real training programs in the middle of a save, and load what the player has afterwards.

Each program of `_trainers.py` saves 24 MB every two seconds into a mirror with default settings. It is killed
at a random moment of its second to fourth save, with or without its machine. The player's highest checkpoint
is then loaded by the same program, and the next attempt resumes from it. The exit code is 1 if none loads.

    python benchmarks/interrupted_trainer.py                     all programs, 20 times in each way
    python benchmarks/interrupted_trainer.py --only trainer
    python benchmarks/interrupted_trainer.py --quick             torch.save, once: a self-check
"""

import argparse
import importlib
import os
import random
import shutil
import signal
import sys
import time
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple, TextIO

try:
    import _trainers
except ImportError:
    print("skipped: install torch")
    sys.exit(0)
from _cluster import scratch, wait_until
from _machines import Machines
from _report import table

# What each needs. It is imported once, and each attempt is a fork.
PROGRAMS = {
    "torch_save": "torch._dynamo",
    "accelerate": "accelerate",
    "save_pretrained": "transformers.modeling_utils",
    "lightning": "lightning.pytorch",
    "trainer": "transformers.trainer",
}
_AFTERMATH = 8.0  # seconds in which what the killed save has left settles, and is sent or refused


class Outcome(NamedTuple):
    """What the player had after one kill."""

    behind: int | None  # saves that the program had finished since; None: nothing loads
    was_highest: bool


@contextmanager
def forked(program: str, folder: Path, resume: Path | None, *, only_loads: bool = False) -> Iterator[TextIO]:
    """Run a program, yield its reports, and kill it."""
    reading, writing = os.pipe()
    if not (child := os.fork()):
        log = os.open(folder.parent / "program.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        os.dup2(log, 1)
        os.dup2(log, 2)
        try:
            getattr(_trainers, program)(folder, resume, _trainers.Progress(writing, only_loads=only_loads))
        except BaseException:
            traceback.print_exc()
        os._exit(1)
    os.close(writing)
    try:
        with os.fdopen(reading) as reports:
            yield reports
    finally:
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)


def train(program: str, folder: Path, resume: Path | None, has_arrived: Path, rng: random.Random) -> int:
    """Kill a program during a save, once the player has something; return the last step that it finished."""
    saves = rng.randint(1, 3)
    finished = 0
    began = seconds = 0.0
    with forked(program, folder, resume) as reports:
        for what, step in map(str.split, reports):
            if what == "saving" and saves <= 0 and _trainers.checkpoints(has_arrived):
                time.sleep(rng.uniform(0, seconds))
                return finished
            if what == "saved":
                saves, finished, seconds = saves - 1, int(step), time.monotonic() - began
            began = time.monotonic()
    raise SystemExit(f"{program} has failed:\n{(folder.parent / 'program.log').read_text()[-3000:]}")


def first_that_loads(program: str, copy: Path) -> tuple[Path | None, int]:
    """Return the highest checkpoint that the program can resume from, and its step."""
    for path in _trainers.checkpoints(copy):
        with forked(program, copy.with_name("unused"), path, only_loads=True) as reports:
            if report := reports.readline():
                return path, int(report.split()[1])
    return None, 0


def interrupt(program: str, times: int, loses_machine: bool, rng: random.Random) -> Iterator[Outcome]:
    with scratch(None) as top, Machines(top) as machines:
        machine = machines.rent()
        player = machines.player.folder
        copy = top / "copy" / "checkpoints"
        resume = None
        for _ in range(times):
            finished = train(program, machine.folder, resume, player, rng)
            if loses_machine:
                machine.lose()
            time.sleep(_AFTERMATH)
            wait_until(lambda: copied(player, copy), 60, "the player's folder to rest")
            resume, step = first_that_loads(program, copy)
            yield Outcome(resume and max(0, finished - step), [resume] == _trainers.checkpoints(copy)[:1])
            if loses_machine:
                machine = machines.rent()
                machine.wait().communicate()


def copied(folder: Path, copy: Path) -> bool:
    shutil.rmtree(copy, ignore_errors=True)
    try:
        shutil.copytree(folder, copy)
    except shutil.Error:
        return False
    return True


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--only", choices=PROGRAMS)
    parser.add_argument("--times", type=int, default=20)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--quick", action="store_true")
    options = parser.parse_args()
    _trainers.torch.set_num_threads(1)
    rows = []
    has_failed = False
    for program in ["torch_save"] if options.quick else [options.only] if options.only else PROGRAMS:
        importlib.import_module(PROGRAMS[program])
        for loses_machine in [False] if options.quick else [False, True]:
            times = 1 if options.quick else options.times
            outcomes = list(interrupt(program, times, loses_machine, random.Random(options.seed)))
            behind = [outcome.behind for outcome in outcomes if outcome.behind is not None]
            highest = sum(outcome.was_highest for outcome in outcomes)
            counts = (times, len(behind), highest, max(behind, default="-"))
            rows.append([program, "lost" if loses_machine else "stays", *map(str, counts)])
            has_failed |= len(behind) < times
    print(table(["program", "machine", "kills", "one loads", "the highest loads", "most saves behind"], rows))
    sys.exit(has_failed)


if __name__ == "__main__":
    main()
