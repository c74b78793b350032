#!/usr/bin/env python3
"""Measure how long a checkpoint of 1 GB takes to reach a worker, beside rsync with `--fsync`.

The model has normally distributed weights in bf16, in four shards. Each step moves 1 % of them by one unit,
as AdamW does at a learning rate of 1e-6; `delta_real_weights.py` checks that with a real model. A *large
step* moves nine in ten by up to three units.

The trainer and the worker run the README's two commands in a network namespace whose bandwidth is limited.
They share this machine's cores and disk. The trainer syncs each file, so that its writes do not count. Time
runs from the end of a save, or the call of `commit`, until the worker's folder has all of it. CPU time, reads
and writes count from the save until both peers are idle again, so they include the history. Each update is
the median of three.

rsync copies the same save whole, which is its fastest way: from a daemon over the limited link, and over ssh
on plain loopback.

It needs root, `tc`, rsync, sshd, numpy and torch, and 15 GB of disk for each GB of the model.

    python benchmarks/delta_large_model.py                   25 minutes
    python benchmarks/delta_large_model.py --only ROW --gb 4
    python benchmarks/delta_large_model.py --python PYTHON   with the release that this Python has
    python benchmarks/delta_large_model.py --quick           a self-check
"""

import argparse
import filecmp
import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import numpy
from _cluster import (
    cpu_seconds,
    enter_namespace,
    free_port,
    io_bytes,
    loopback_bytes,
    peak_bytes,
    scratch,
    wait_until,
)
from _report import progress, skipped, table
from _rsync import rsync_daemon, ssh_server

SHARDS = 4
TIMEOUT = 600.0
IDLE_SECONDS = 6.0  # in which the peers must use under a twentieth of a core
STATE = "trainer_state.json"  # written last


class Setup(NamedTuple):
    """One row of the table."""

    folder: str = "step-{}"  # of a save
    is_one_file: bool = False
    commits: bool = False
    mbit: int = 1000  # 0: plain loopback
    width: int = 2
    is_large_step: bool = False
    missed: int = 0  # saves during which the worker is off
    workers: int = 1  # Each begins its download when the one before has finished.
    shows_first_copy: bool = False


SETUPS = {
    "step-N": Setup(shows_first_copy=True),
    "overwritten shards": Setup("policy"),
    "checkpoint-N": Setup("checkpoint-{}"),
    "torch.save": Setup("policy", is_one_file=True),
    "commits": Setup(commits=True),
    "loopback": Setup(mbit=0),
    "fp32": Setup(width=4),
    "large step": Setup(is_large_step=True),
    "five missed saves": Setup(missed=5),
    "eight workers": Setup(workers=8),
}


class Model:
    """Weights as bit patterns, and the files of their saves."""

    def __init__(self, size: int, setup: Setup) -> None:
        self._setup = setup
        self._random = numpy.random.default_rng(1)
        self._shards = [self._initial(size // SHARDS // setup.width) for _ in range(SHARDS)]

    def _initial(self, count: int) -> Any:
        weights = self._random.standard_normal(count, numpy.float32)
        weights *= 0.02
        bits = weights.view("u4")
        return bits if self._setup.width == 4 else bits.view("u2")[1::2].copy()

    def step(self) -> None:
        for bits in self._shards:
            if self._setup.is_large_step:
                bits += self._random.integers(-3, 4, len(bits), "i1").astype(bits.dtype)
            else:
                where = self._random.integers(0, len(bits), len(bits) // 100)
                bits[where] += self._random.choice([-1, 1], len(where)).astype(bits.dtype)

    def to_bytes(self) -> bytes:
        return b"".join(bits.data for bits in self._shards)

    def save(self, folder: Path, number: int) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        if self._setup.is_one_file:
            self._save_with_torch(folder / "model.pt")
        else:
            self._save_shards(folder)
        (folder / STATE).write_text(json.dumps({"step": number}))

    def _save_with_torch(self, path: Path) -> None:
        import torch

        tensors = [torch.from_numpy(bits.view("i2")).view(torch.bfloat16) for bits in self._shards]
        with path.open("wb") as file:
            torch.save(dict(enumerate(tensors)), file)
            file.flush()
            os.fsync(file.fileno())

    def _save_shards(self, folder: Path) -> None:
        (folder / "config.json").write_text('{"model_type": "qwen2"}')
        names = [f"model-{number + 1:05}-of-{SHARDS:05}.safetensors" for number in range(SHARDS)]
        for name, bits in zip(names, self._shards, strict=True):
            dtype = "BF16" if self._setup.width == 2 else "F32"
            tensor = {"dtype": dtype, "shape": [len(bits)], "data_offsets": [0, bits.nbytes]}
            header = json.dumps({name: tensor}).encode().ljust(248)
            with (folder / name).open("wb") as file:
                file.write(len(header).to_bytes(8, "little") + header)
                file.write(bits.data)
                file.flush()
                os.fsync(file.fileno())
        index = {"weight_map": {name: name for name in names}}
        (folder / "model.safetensors.index.json").write_text(json.dumps(index))


class Machine:
    """A peer in a folder of its own."""

    def __init__(self, home: Path, python: str, *words: str) -> None:
        home.mkdir()
        self.out = home / "checkpoints"
        self._home = home
        self._command = [python, "-m", "ringgossip"]
        self._words = words
        own = {"RINGGOSSIP_DATA": str(home / "data"), "RINGGOSSIP_LISTEN": f"127.0.0.1:{free_port()}"}
        self._environment = os.environ | own
        if python != sys.executable:
            self._environment.pop("PYTHONPATH", None)
        self.start()

    def start(self) -> None:
        log = self._home / "log"
        with log.open("w") as file:
            self.peer = subprocess.Popen(
                [*self._command, *self._words],
                cwd=self._home,
                env=self._environment,
                stdout=file,
                stderr=file,
            )
        wait_until(lambda: "ready:" in log.read_text(), TIMEOUT, f"the start of a peer; see {log}")

    def type(self, *words: str) -> None:
        subprocess.run(
            [*self._command, *words], cwd=self._home, env=self._environment, check=True, capture_output=True
        )

    def has(self, folder: str, number: int) -> bool:
        with suppress(OSError, ValueError):
            return bool(json.loads((self.out / folder / STATE).read_text())["step"] == number)
        return False

    def usage(self) -> tuple[float, int, int]:
        """Return the peer's CPU seconds, and the bytes that it has read and written."""
        return cpu_seconds(self.peer.pid), *io_bytes(self.peer.pid)

    def close(self) -> None:
        self.peer.kill()
        self.peer.wait()


class Sample(NamedTuple):
    seconds: float
    sent: float
    trainer_cpu: float
    worker_cpu: float
    trainer_read: float
    worker_read: float
    worker_wrote: float


def until_idle(machines: list[Machine], seconds: float) -> None:
    used = sum(machine.usage()[0] for machine in machines)
    while True:
        time.sleep(seconds)
        before, used = used, sum(machine.usage()[0] for machine in machines)
        if used - before < 0.05 * seconds * len(machines):
            return


class Run:
    """A trainer that keeps two checkpoints, and its workers."""

    def __init__(self, setup: Setup, size: int, top: Path, python: str, stack: ExitStack) -> None:
        self._setup = setup
        self._model = Model(size, setup)
        self._number = 0
        self._idle_seconds = IDLE_SECONDS
        starts = ["start", "--mirror", "models=./checkpoints", *["--commits"] * setup.commits]
        joins = ["join", f"@{top}/A/data/join.token", "--deliver", "models=./checkpoints"]
        self.trainer = stack.enter_context(closing(Machine(top / "A", python, *starts)))
        homes = (top / f"B{number}" for number in range(setup.workers))
        self.workers = [stack.enter_context(closing(Machine(home, python, *joins))) for home in homes]
        time.sleep(12 if setup.commits else 3)  # A new peer's commit waits for ten seconds.

    @property
    def folder(self) -> str:
        return self._setup.folder.format(self._number)

    def _save(self) -> None:
        if self._number:
            self._model.step()
        self._number += 1
        self._model.save(self.trainer.out / self.folder, self._number)
        if (old := self._setup.folder.format(self._number - 2)) != self.folder:
            shutil.rmtree(self.trainer.out / old, ignore_errors=True)

    def miss_saves(self) -> None:
        for worker in self.workers:
            worker.peer.terminate()
            worker.peer.wait()
        for _ in range(self._setup.missed):
            self._save()
            until_idle([self.trainer], self._idle_seconds)

    def update(self, is_first: bool) -> Sample:
        """Save, and wait until every worker has that save and is idle. The figures are the last worker's."""
        is_late = bool(self._setup.missed) and not is_first
        late = self.workers if is_late else [] if is_first else self.workers[1:]
        if is_late:
            self.miss_saves()
        for worker in late:
            worker.peer.terminate()
            worker.peer.wait()
        last = self.workers[-1]
        before = self.trainer.usage(), (0.0, 0, 0) if late else last.usage(), loopback_bytes()
        self._save()
        began = time.monotonic()
        if self._setup.commits:
            self.trainer.type("commit", "checkpoints")
        for worker in self.workers:
            if worker in late:
                until_idle([self.trainer], 1.0)
                worker.start()
                began = time.monotonic()
            wait_until(lambda: worker.has(self.folder, self._number), TIMEOUT, "a save")  # noqa: B023
        seconds = time.monotonic() - began
        until_idle([self.trainer, *self.workers], self._idle_seconds)
        trainer = [now - then for now, then in zip(self.trainer.usage(), before[0], strict=True)]
        worker_used = [now - then for now, then in zip(last.usage(), before[1], strict=True)]
        sent = loopback_bytes() - before[2]
        return Sample(seconds, sent, trainer[0], worker_used[0], trainer[1], *worker_used[1:])

    def check(self) -> None:
        for file in (self.trainer.out / self.folder).iterdir():
            if not filecmp.cmp(file, self.workers[-1].out / self.folder / file.name, shallow=False):
                raise SystemExit(f"the worker has another {file.name}")


def rsync_seconds(setup: Setup, top: Path, saved: Path) -> float:
    with ExitStack() as stack:
        if setup.mbit:
            source = [f"{stack.enter_context(rsync_daemon(top))[1]}{saved.relative_to(top)}/"]
        else:
            source = ["-e", stack.enter_context(ssh_server(top)), f"127.0.0.1:{saved}/"]
        times = []
        for _ in range(2):
            shutil.rmtree(top / "rsynced", ignore_errors=True)
            os.sync()
            began = time.monotonic()
            subprocess.run(["rsync", "-r", "--whole-file", "--fsync", *source, top / "rsynced"], check=True)
            times.append(time.monotonic() - began)
    return min(times)


def measure(title: str, size: int, python: str, updates: int) -> Iterator[list[str]]:
    setup = SETUPS[title]
    limit = f"replace dev lo root tbf rate {setup.mbit}mbit burst 1mb latency 50ms"
    subprocess.run(
        ["tc", "qdisc", *(limit if setup.mbit else "replace dev lo root pfifo").split()], check=True
    )
    with scratch(None) as top, ExitStack() as stack:
        run = Run(setup, size, top, python, stack)
        samples = []
        for number in range(1 + (1 if setup.missed or setup.workers > 1 else updates)):
            samples.append(run.update(is_first=not number))
            progress(f"{title}, save {number + 1}: {samples[-1]}")
        run.check()
        peak = max(peak_bytes(machine.peer.pid) for machine in (run.trainer, *run.workers))
        stack.close()
        rsync = rsync_seconds(setup, top, run.trainer.out / run.folder)
    if setup.shows_first_copy:
        yield cells(f"{title}, first copy", samples[0], rsync, size, peak)
    yield cells(title, Sample(*map(median, zip(*samples[1:], strict=True))), rsync, size, peak)


HEAD = (
    "save",
    "seconds",
    "rsync, s",
    "times rsync",
    "MB sent",
    "trainer's CPU, s",
    "worker's CPU, s",
    "trainer reads, saves",
    "worker reads, saves",
    "worker writes, saves",
    "peak memory, MiB",
)


def cells(title: str, sample: Sample, rsync: float, size: int, peak: int) -> list[str]:
    moved = sample.trainer_read, sample.worker_read, sample.worker_wrote
    return [
        title,
        f"{sample.seconds:.1f}",
        f"{rsync:.1f}",
        f"{sample.seconds / rsync:.2f}",
        f"{sample.sent / 1e6:.1f}",
        f"{sample.trainer_cpu:.1f}",
        f"{sample.worker_cpu:.1f}",
        *(f"{count / size:.1f}" for count in moved),
        f"{peak >> 20}",
    ]


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--only", choices=SETUPS, action="append")
    parser.add_argument("--gb", type=float, default=1.0)
    parser.add_argument("--python", default=sys.executable)
    options = parser.parse_args()
    if not (shutil.which("tc") and shutil.which("rsync") and enter_namespace()):
        skipped("it needs `tc`, rsync and a network namespace")
        return 0
    titles = options.only or list(SETUPS)[: 1 if options.quick else None]
    size = 20_000_000 if options.quick else int(options.gb * 1e9)
    updates = 1 if options.quick else 3
    print(table(HEAD, [row for title in titles for row in measure(title, size, options.python, updates)]))
    return 0


if __name__ == "__main__":
    sys.exit(main())
