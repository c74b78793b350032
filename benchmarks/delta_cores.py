#!/usr/bin/env python3
"""Measure how much faster two cores hash, encode and decode weights than one.

The model is that of `delta_large_model.py`, and stays in memory, so no disk takes part. Each step runs in the
peer's own threads, in a process that may use one core or two. Each figure is the best of five runs.

    python benchmarks/delta_cores.py            1 minute
    python benchmarks/delta_cores.py --quick    a self-check
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import timeit
from collections.abc import Callable
from functools import partial
from pathlib import Path

from _report import skipped, table
from delta_large_model import Model, Setup

from ringgossip.content.chunks import hash_bytes
from ringgossip.content.manifest import Manifest
from ringgossip.storage.files.disk import read_at
from ringgossip.storage.files.hashing import Hashing, hash_file
from ringgossip.weights import encodings
from ringgossip.weights.codec_threads import CodecThreads
from ringgossip.weights.frame_files import FrameFiles
from ringgossip.weights.save_encoder import SaveEncoder

CHUNK = 1 << 20


def chunk_of(save: bytes, index: int) -> memoryview:
    return memoryview(save)[index * CHUNK : (index + 1) * CHUNK]


def on_all_cores[T](job: Callable[[int], T], count: int) -> list[T]:
    threads = CodecThreads()
    futures = [threads.submit(partial(job, index)) for index in range(count)]
    return [future.result() for future in futures if future is not None]


def steps_for(size: int, is_large_step: bool, folder: Path) -> dict[str, Callable[[], object]]:
    model = Model(size, Setup(is_large_step=is_large_step))
    old = model.to_bytes()
    model.step()
    new = model.to_bytes()
    count = size // CHUNK

    def encode(index: int) -> bytes | None:
        effort = encodings.Effort(tries_floats=True)
        return encodings.encode(chunk_of(new, index), lambda _: chunk_of(old, index), effort)

    frames = on_all_cores(encode, count)

    def decode(index: int) -> bytes:
        return hash_bytes(encodings.decode(memoryview(frames[index]), CHUNK, lambda _: chunk_of(old, index)))

    if is_large_step:
        return {
            "encode a large step": partial(on_all_cores, encode, count),
            "decode and verify it": partial(on_all_cores, decode, count),
        }
    (folder / "save").write_bytes(new)
    read = partial(read_at, os.open(folder / "save", os.O_RDONLY))
    base = Manifest(size, CHUNK, b"".join(hash_bytes(chunk_of(old, index)) for index in range(count)))

    def hash_and_encode() -> None:
        encoder = SaveEncoder(base, partial(chunk_of, old), FrameFiles(folder / "frames"))
        with Hashing(read, size, CHUNK, 0, encoder.add) as hashing:
            hashing.result()

    return {
        "hash": partial(hash_file, read, size, CHUNK),
        "hash and encode a step of 1 %": hash_and_encode,
        "decode and verify that": partial(on_all_cores, decode, count),
    }


def print_rates(size: int) -> None:
    """Print the bytes per second of each step as JSON."""
    with tempfile.TemporaryDirectory() as folder:
        steps = steps_for(size, False, Path(folder)) | steps_for(size, True, Path(folder))
        print(json.dumps({name: size / min(timeit.repeat(step, number=1)) for name, step in steps.items()}))


def rates_on(cores: list[int], size: int) -> dict[str, float]:
    pin = partial(os.sched_setaffinity, 0, cores)
    command = [sys.executable, __file__, "--child", str(size)]
    rates: dict[str, float] = json.loads(subprocess.check_output(command, preexec_fn=pin))
    return rates


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--child", type=int, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.child:
        print_rates(options.child)
        return 0
    cores = sorted(os.sched_getaffinity(0))
    if len(cores) < 2:
        skipped("it needs two cores")
        return 0
    size = (16 if options.quick else 256) * CHUNK
    one = rates_on(cores[:1], size)
    two = rates_on(cores[:2], size)
    rows = [
        [step, f"{one[step] / 1e6:.0f}", f"{two[step] / 1e6:.0f}", f"{two[step] / one[step]:.2f}"]
        for step in one
    ]
    print(table(("step", "one core, MB/s", "two cores, MB/s", "ratio"), rows))
    return 0


if __name__ == "__main__":
    sys.exit(main())
