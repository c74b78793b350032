#!/usr/bin/env python3
"""Rotating checkpoints of the Hugging Face Trainer: do disks stay flat, and what does a step transfer?

A small Llama trains in bf16 with `save_total_limit=2` and writes into a shared folder. After each save it
waits until a second peer has the checkpoint, as real steps take minutes. The same seeded run is shared
under one name (`as:`), and under the Trainer's own names with `retention: newest: 2`. Disk use counts a
peer's data folder and the deleted files that it holds open, but not its index. The link is limited to
1 Gbit/s: loopback is faster than the compressor, so it would get no deltas.

    python benchmarks/delta_trainer_checkpoints.py
        20 checkpoints of a model of 34 MB, with the optimizer state
    python benchmarks/delta_trainer_checkpoints.py --only-model     without the optimizer state
    python benchmarks/delta_trainer_checkpoints.py --quick          4 small checkpoints: a self-check

It needs the `recipes` extra.
"""

import argparse
import contextlib
import importlib.util
import os
import time
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median
from typing import Any

from _cluster import RunningPeer, cluster, scratch, table

_MB = 1e6


@dataclass
class Run:
    """One value per checkpoint, in bytes."""

    transferred: list[int] = field(default_factory=list)
    author_disk: list[int] = field(default_factory=list)
    receiver_disk: list[int] = field(default_factory=list)
    checkpoint_size: int = 0


def disk_bytes(peer: RunningPeer) -> int:
    files = [path for path in peer.data.rglob("*") if not path.name.startswith("index.db")]
    blocks = {}
    for path in [*files, *Path(f"/proc/{peer.process.pid}/fd").iterdir()]:
        with contextlib.suppress(OSError):
            state = path.stat()
            if path.is_relative_to(peer.data) or not state.st_nlink:
                blocks[state.st_dev, state.st_ino] = state.st_blocks
    return 512 * sum(blocks.values())


def train(folder: Path, options: argparse.Namespace, on_save: Any) -> None:
    import torch
    import transformers

    class Callback(transformers.TrainerCallback):
        def on_save(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            on_save(state.global_step)

    transformers.logging.disable_progress_bar()
    transformers.set_seed(1)
    width = 128 if options.quick else 512
    config = transformers.LlamaConfig(
        vocab_size=8192, hidden_size=width, intermediate_size=2 * width, num_attention_heads=4,
        num_hidden_layers=3,
    )  # fmt: skip
    arguments = transformers.TrainingArguments(
        folder, max_steps=options.steps, save_steps=1, save_total_limit=2, save_only_model=options.only_model,
        bf16=True, use_cpu=True, learning_rate=1e-6, lr_scheduler_type="constant", report_to="none",
        per_device_train_batch_size=1, disable_tqdm=True,
    )  # fmt: skip
    trainer = transformers.Trainer(
        transformers.AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16),
        arguments,
        train_dataset=[{"input_ids": row, "labels": row} for row in torch.randint(8192, (options.steps, 16))],
        callbacks=[Callback()],
    )
    trainer.remove_callback(transformers.PrinterCallback)
    trainer.train()


def measure(options: argparse.Namespace, one_name: bool) -> Run:
    run = Run()
    with scratch(options.dir) as top:
        (top / "run").mkdir()
        share = (
            f"kind: models, folder: {top / 'run'}, match: 'checkpoint-*', folders: true, settle_seconds: 2"
        )
        keys = f"share: [{{{share}{', as: policy' * one_name}}}]\n"
        keys += "bandwidth: {send_bytes_per_second: 125 MB/s}\n"
        if not one_name:
            keys += "retention: [{kind: models, match: 'checkpoint-*', newest: 2}]\n"
        with cluster(top, 2, only_first=keys) as (author, receiver):

            def on_save(step: int) -> None:
                name, sequence = ("policy/", step) if one_name else (f"checkpoint-{step}/", 1)
                path = receiver.wait_complete("models", author.name, name, sequence, 300)
                written = top / "run" / f"checkpoint-{step}"
                for file in written.iterdir():
                    if (path / file.name).read_bytes() != file.read_bytes():
                        raise SystemExit(f"{path / file.name} differs from {file}")
                time.sleep(options.pause)
                received = receiver.client.status()["counters"]["chunk_bytes_received"]
                run.transferred.append(received - sum(run.transferred))
                run.author_disk.append(disk_bytes(author))
                run.receiver_disk.append(disk_bytes(receiver))
                run.checkpoint_size = sum(file.stat().st_size for file in written.iterdir())

            train(top / "run", options, on_save)
    return run


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--only-model", action="store_true")
    parser.add_argument("--steps", type=int, help="how many checkpoints")
    parser.add_argument("--pause", type=float, help="seconds from a checkpoint's arrival to the next step")
    parser.add_argument("--dir", help="where the temporary folder is made")
    options = parser.parse_args()
    options.steps = options.steps or (4 if options.quick else 20)
    options.pause = (0.0 if options.quick else 5.0) if options.pause is None else options.pause
    if not all(map(importlib.util.find_spec, ("transformers", "accelerate"))):
        print("skipped: install the `recipes` extra")
        return
    os.environ["HF_HUB_OFFLINE"] = "1"
    one, many = measure(options, one_name=True), measure(options, one_name=False)
    columns = [
        values for run in (one, many) for values in (run.transferred, run.author_disk, run.receiver_disk)
    ]
    head = ("step", "one name: sent", "author", "receiver", "own names: sent", "author", "receiver")
    rows = [
        (str(step), *(f"{value / _MB:.2f}" for value in row)) for step, row in enumerate(zip(*columns), 1)
    ]
    print(f"MB; a checkpoint has {one.checkpoint_size / _MB:.1f}\n{table(head, rows)}")
    ratio = median(many.transferred[1:]) / median(one.transferred[1:])
    print(f"median step under its own name / under one name: {ratio:.2f} (target: at most 2)")


if __name__ == "__main__":
    main()
