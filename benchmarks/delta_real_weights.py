#!/usr/bin/env python3
"""Measure how a real model's saves reach a worker, beside rsync at its best.

AdamW fine-tunes `distilbert/distilgpt2` from huggingface.co on the text of Python's help, with batches of 4
sequences of 128 tokens. It keeps float32 weights, as mixed precision does, and `save_pretrained` writes them
as bf16 or fp32. The LoRA run saves only an adapter of rank 16. Each save then replaces the one before in the
trainer's folder, by a rename, as safetensors does it.

The trainer and the worker run the README's two commands, in a network namespace whose bandwidth is limited.
Bytes are all that cross it, in both directions. Time runs from the end of the save until the weights are in
the worker's folder. For the missed save, the worker's peer is off during two saves, and its start counts too.
With commits, time runs from the call of `commit`.

rsync then makes the same update from a daemon, without encryption, with each of `RSYNC_OPTIONS`. The table
has the fewest bytes and the shortest time of any of them.

It needs root, `tc`, rsync, and `pip install torch transformers peft`.

    python benchmarks/delta_real_weights.py            20 minutes
    python benchmarks/delta_real_weights.py --saves D  keep the saves in the folder D, and train only once
    python benchmarks/delta_real_weights.py --quick    a tiny untrained model, and no download: a self-check
"""

import argparse
import copy
import filecmp
import importlib.util
import os
import shutil
import subprocess
import sys
import time
from contextlib import closing, suppress
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any, NamedTuple

from _cluster import allocated_bytes, enter_namespace, free_port, loopback_bytes, scratch, wait_until
from _report import progress, skipped, table
from _rsync import rsync_daemon

from ringgossip.client import connect

MODEL = "distilbert/distilgpt2"
BATCH = (4, 128)  # sequences, tokens
LINKS = (200, 1000)  # Mbit/s
TIMEOUT = 300.0
PAUSE = 8.0  # seconds between two saves, so that a mirror takes them for two
ZSTD = ("--compress", "--compress-choice=zstd")
RSYNC_OPTIONS = (
    ("--whole-file",),
    ("--whole-file", *ZSTD),
    ("--no-whole-file", *ZSTD),
    ("--no-whole-file", "--block-size=64", *ZSTD),  # Of 16 to 128 bytes, the best for one small step.
)


class Save(NamedTuple):
    """One save of a run. A save without a title is made, but not shown."""

    title: str
    steps: int
    rate: float = 1e-6
    is_missed: bool = False  # The worker's peer is off until the next save.


WARM_UP = (Save("", 0), Save("", 1))
RUNS = {
    "bf16": (
        Save("first copy", 0),
        Save("", 1),
        Save("1 step at 1e-6", 1),
        Save("10 steps at 1e-6", 10),
        Save("1 step at 5e-5", 1, 5e-5),
        Save("10 steps at 5e-5", 10, 5e-5),
        Save("", 1, is_missed=True),
        Save("1 step at 1e-6, after a missed save", 1),
    ),
    "bf16 with commits": (Save("first copy", 0),),
    "fp32": (*WARM_UP, Save("1 step at 1e-6", 1)),
    "LoRA": (Save("", 1, 1e-4), Save("", 1, 1e-4), Save("10 steps at 1e-4", 10, 1e-4)),
}


class Sample(NamedTuple):
    sent: int
    seconds: float


# --- training -------------------------------------------------------------------------------------


def load(is_quick: bool) -> tuple[Any, list[int]]:
    """Return the model, and the tokens to train it on."""
    import transformers

    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    text = "\n".join(topics[title] for title in sorted(topics))
    if is_quick:
        small = transformers.GPT2Config(vocab_size=256, n_embd=128, n_layer=2, n_head=2)
        return transformers.GPT2LMHeadModel(small), list(text.encode())
    tokens = transformers.AutoTokenizer.from_pretrained(MODEL)(text)["input_ids"]
    return transformers.AutoModelForCausalLM.from_pretrained(MODEL), tokens


def train(run: str, saves: Path, is_quick: bool) -> None:
    """Write each save of a run into a numbered folder below `saves`."""
    import torch

    torch.manual_seed(1)
    model, tokens = load(is_quick)
    if run == "LoRA":
        import peft

        model = peft.get_peft_model(model, peft.LoraConfig(r=16, fan_in_fan_out=True))
    size = BATCH[0] * BATCH[1]
    batches = iter(torch.tensor(tokens[: len(tokens) // size * size]).view(-1, *BATCH))
    optimizer = torch.optim.AdamW(weight for weight in model.parameters() if weight.requires_grad)
    model.train()
    for number, save in enumerate(RUNS[run]):
        optimizer.param_groups[0]["lr"] = save.rate
        for _, batch in zip(range(save.steps), batches):
            model(batch, labels=batch).loss.backward()
            optimizer.step()
            optimizer.zero_grad()
        saved = copy.deepcopy(model).to(torch.bfloat16) if run.startswith("bf16") else model
        saved.save_pretrained(saves / str(number))


# --- the two machines -----------------------------------------------------------------------------


class Machine:
    """A home folder, and a peer that runs one of the README's commands there."""

    def __init__(self, home: Path, *words: str) -> None:
        home.mkdir()
        self.data = home / "data"
        self.saved = home / "checkpoints" / "latest"
        self._home = home
        self._words = [*words, "--data", "data", "--listen", f"127.0.0.1:{free_port()}"]
        self.start()

    def start(self) -> None:
        log = self._home / "log"
        with log.open("w") as file:
            command = [sys.executable, "-m", "ringgossip", *self._words]
            self._peer = subprocess.Popen(command, cwd=self._home, stdout=file, stderr=file)
        wait_until(lambda: "ready:" in log.read_text(), TIMEOUT, f"the start of a peer; see {log}")

    def close(self) -> None:
        self._peer.terminate()
        self._peer.wait()

    def weights(self) -> Path | None:
        return next(self.saved.glob("*.safetensors"), None)

    def stamp(self) -> tuple[int, int] | None:
        """Return what changes when the weights are replaced."""
        with suppress(OSError):
            if weights := self.weights():
                return weights.stat().st_ino, weights.stat().st_mtime_ns
        return None


def replay(save: Path, trainer: Machine) -> None:
    """Write a save into the trainer's folder, its weights last."""
    trainer.saved.mkdir(exist_ok=True)
    for file in sorted(save.iterdir(), key=lambda file: file.stat().st_size):
        shutil.copyfile(file, trainer.saved / ".tmpsave").replace(trainer.saved / file.name)


def deliver(save: Path, trainer: Machine, worker: Machine, *, is_worker_off: bool, commits: bool) -> Sample:
    """Save, and wait until the worker has that save."""
    stamp = worker.stamp()
    before = loopback_bytes()
    replay(save, trainer)
    if is_worker_off:
        time.sleep(PAUSE)
    began = time.monotonic()
    if is_worker_off:
        worker.start()
    if commits:
        with connect(trainer.data) as client:
            client.commit(trainer.saved.parent)
    wait_until(lambda: worker.stamp() not in (stamp, None), TIMEOUT, "the save")
    seconds = time.monotonic() - began
    sent = loopback_bytes() - before
    if not filecmp.cmp(trainer.weights(), worker.weights(), shallow=False):
        raise SystemExit("the worker has other weights")
    return Sample(sent, seconds)


def best_rsync(url: str, earlier: Path, target: Path) -> Sample:
    """Update a copy of the folder `earlier` in each way; return the fewest bytes, and the shortest time."""
    samples = []
    for options in RSYNC_OPTIONS:
        shutil.rmtree(target, ignore_errors=True)
        shutil.copytree(earlier, target)
        os.sync()
        before, began = loopback_bytes(), time.monotonic()
        subprocess.run(
            ["rsync", "--recursive", "--ignore-times", "--fsync", *options, url, target], check=True
        )
        samples.append(Sample(loopback_bytes() - before, time.monotonic() - began))
        progress(f"rsync {' '.join(options)}: {samples[-1].sent / 1e6:.1f} MB, {samples[-1].seconds:.1f} s")
    return Sample(*map(min, zip(*samples)))


class Row(NamedTuple):
    size: int
    ours: Sample
    rsync: Sample


def measure(run: str, saves: Path, folder: Path) -> tuple[dict[str, Row], int]:
    """Return the rows of a run by title, and the bytes in the worker's data folder at its end."""
    rows = {}
    (earlier := folder / "earlier").mkdir()
    commits = run.endswith("commits")
    starts = ["start", "--mirror", "models=./checkpoints", "--deliver", "games=./games"]
    if commits:
        starts.append("--commits")
    joins = (
        "join",
        f"@{folder}/A/data/join.token",
        "--deliver",
        "models=./checkpoints",
        "--share",
        "games=./games",
    )
    with (
        closing(Machine(folder / "A", *starts)) as trainer,
        closing(Machine(folder / "B", *joins)) as worker,
        rsync_daemon(folder) as (_, url),
    ):
        is_worker_off = False
        for number, save in enumerate(RUNS[run]):
            time.sleep(2 * PAUSE if commits else PAUSE)  # A new peer's commit waits for ten seconds.
            if save.is_missed:
                worker.close()
                replay(saves / str(number), trainer)
                is_worker_off = True
                continue
            ours = deliver(saves / str(number), trainer, worker, is_worker_off=is_worker_off, commits=commits)
            is_worker_off = False
            progress(f"{run}, {save.title or 'not shown'}: {ours.sent / 1e6:.1f} MB, {ours.seconds:.1f} s")
            if save.title:
                theirs = best_rsync(f"{url}A/checkpoints/latest/", earlier, folder / "target")
                rows[f"{run}, {save.title}"] = Row(trainer.weights().stat().st_size, ours, theirs)
            shutil.copytree(trainer.saved, earlier, dirs_exist_ok=True)
        time.sleep(PAUSE)
        return rows, allocated_bytes(worker.data)


def report(by_link: dict[int, dict[str, Row]], disk: int) -> None:
    head = ["save", "file, MB"]
    for link in by_link:
        head += [f"{link:,} Mbit/s: we send; rsync, MB", "we take; rsync, s"]
    lines = []
    first = next(iter(by_link.values()))
    for title, row in first.items():
        cells = [title, f"{row.size / 1e6:.0f}"]
        for _, ours, rsync in (rows[title] for rows in by_link.values()):
            cells.append(f"{ours.sent / 1e6:.1f}; {rsync.sent / 1e6:.1f}")
            cells.append(f"{ours.seconds:.1f}; {rsync.seconds:.1f}")
        lines.append(cells)
    print(table(head, lines))
    saves = len(RUNS["bf16"])
    print(f"\nAfter the {saves} saves in bf16, the worker's data folder had {disk / 1e6:,.0f} MB.")


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--only", choices=RUNS)
    parser.add_argument("--saves", type=Path)
    options = parser.parse_args()
    if not all(map(importlib.util.find_spec, ("torch", "transformers"))):
        skipped("install torch and transformers")
        return 0
    runs = [options.only] if options.only else ["bf16"] if options.quick else list(RUNS)
    if "LoRA" in runs and not importlib.util.find_spec("peft"):
        skipped("LoRA needs peft")
        runs.remove("LoRA")
    saves = options.saves
    if saves is None or not all((saves / run).exists() for run in runs):
        load(options.quick)  # This downloads the model, before the namespace cuts the network off.
    os.environ["HF_HUB_OFFLINE"] = "1"
    if not (shutil.which("tc") and shutil.which("rsync") and enter_namespace()):
        skipped("it needs `tc`, rsync and a network namespace")
        return 0
    with scratch(None) as temporary:
        saves = saves or temporary
        for run in runs:
            if not (saves / run).exists():
                train(run, saves / run, options.quick)
        compare(runs, saves, LINKS[:1] if options.quick else LINKS)
    return 0


def compare(runs: list[str], saves: Path, links: tuple[int, ...]) -> None:
    by_link: dict[int, dict[str, Row]] = {}
    disk = 0
    for link in links:
        limit = f"tc qdisc replace dev lo root tbf rate {link}mbit burst 1mb latency 50ms"
        subprocess.run(limit.split(), check=True)
        for run in runs:
            with scratch(None) as folder:
                rows, stored = measure(run, saves / run, folder)
            by_link.setdefault(link, {}).update(rows)
            if run == "bf16":
                disk = stored
    report(by_link, disk)


if __name__ == "__main__":
    sys.exit(main())
