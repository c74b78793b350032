#!/usr/bin/env python3
"""Measure how much of a checkpoint is sent when training has changed all its weights a little.

A perceptron of 2.4 million weights learns a random function with AdamW, at falling learning rates. Each
checkpoint is written by `torch.save`, and goes to one other peer over a link that is limited to 40 MB/s. In
the second run the sender makes no byte planes, so it uses plain zstd frames. It needs torch.

    python benchmarks/delta_dense_weights.py            fp32 and bf16
    python benchmarks/delta_dense_weights.py --quick    a smaller network in bf16: a self-check
"""

import argparse
import importlib.util
import io
import sys
import time
from itertools import pairwise

from _cluster import cluster, scratch
from _report import skipped, table

from ringgossip.content import planes

_STAGES = ((150, 1e-3), (100, 1e-3), (20, 1e-4), (1, 2e-5))  # steps and learning rate
_NO_PLANES = "from ringgossip.content import planes; planes.encode = lambda *_: None"
_CHUNK = 2**20


def checkpoints(width: int, dtypes: list[str]) -> dict[str, list[bytes]]:
    """Return the file after each stage of training, for each type of number."""
    import torch
    from torch.nn import GELU, Linear, Sequential

    torch.manual_seed(1)
    torch.set_num_threads(1)
    hidden = [Linear(width, width), GELU(), Linear(width, width), GELU()]
    network = Sequential(Linear(256, width), GELU(), *hidden, Linear(width, 32))
    function, optimizer = torch.randn(256, 32) / 16, torch.optim.AdamW(network.parameters())
    files: dict[str, list[bytes]] = {dtype: [] for dtype in dtypes}
    for steps, rate in _STAGES:
        optimizer.param_groups[0]["lr"] = rate
        for batch in torch.randn(steps, 16, 256):
            torch.nn.functional.mse_loss(network(batch), torch.tanh(batch @ function)).backward()
            optimizer.step()
            optimizer.zero_grad()
        for dtype, saved in files.items():
            weights = {name: one.to(getattr(torch, dtype)) for name, one in network.state_dict().items()}
            torch.save(weights, file := io.BytesIO())
            saved.append(file.getvalue())
    return files


def shares(versions: list[bytes], program: str) -> list[str]:
    """Publish the versions in turn; return the chunk bytes sent for each, as a share of its size."""
    limit, sent = "bandwidth: {send_bytes_per_second: 40 MB/s}\n", [0]
    with scratch(None) as folder, cluster(folder, 2, limit, last_program=program, settle=0.5) as peers:
        receiver, author = peers
        for version in versions:
            (folder / "next").write_bytes(version)
            source = (folder / "next").replace(folder / "model.pth")
            sequence = author.client.publish("models", source, copies=1, timeout=60).artifact.sequence
            replica = receiver.wait_complete("models", author.name, source.name, sequence, 60)
            if replica.read_bytes() != version:
                raise SystemExit("the copy differs")
            sent.append(author.client.status()["counters"]["chunk_bytes_sent"])
    return [f"{(after - before) / len(one):.2f}" for (before, after), one in zip(pairwise(sent), versions)]


def speeds(versions: list[bytes]) -> str:
    """Describe how fast one core makes and decodes the planes of the first update."""
    old, new = map(memoryview, versions[:2])
    pairs = [(new[at : at + _CHUNK], old[at : at + _CHUNK]) for at in range(0, len(new), _CHUNK)] * 10
    start = time.process_time()
    bodies = [planes.encode(chunk, base, len(chunk)) for chunk, base in pairs]
    middle = time.process_time()
    for body, (chunk, base) in zip(bodies, pairs):
        if body is not None:
            planes.decode(memoryview(body), len(chunk), base)
    megabytes, end = 10 * len(new) / 1e6, time.process_time()
    return f"at {megabytes / (middle - start):.0f} MB/s, and decodes them at {megabytes / (end - middle):.0f}"


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true")
    options = parser.parse_args()
    if not importlib.util.find_spec("torch"):
        skipped("install torch")
        return 0
    files = checkpoints(512, ["bfloat16"]) if options.quick else checkpoints(1024, ["float32", "bfloat16"])
    titles = ["first copy", *(f"steps: {steps}, learning rate: {rate:g}" for steps, rate in _STAGES[1:])]
    columns = [shares(versions, program) for versions in files.values() for program in ("", _NO_PLANES)]
    head = [title for dtype in files for title in (dtype, "without planes")]
    print(table(["version", *head], list(zip(titles, *columns))))
    print()
    for dtype, versions in files.items():
        print(f"One core encodes planes of {dtype} {speeds(versions)}.")
    return 0


if __name__ == "__main__":
    sys.exit(main())
