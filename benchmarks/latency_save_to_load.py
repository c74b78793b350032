#!/usr/bin/env python3
"""Measure the time from `save` until all actors have loaded the new weights.

A trainer changes 1 % of the values of a 100 MB bf16 model and calls `ringgossip.torch.save`. On a second
node (over loopback), eight processes get each version with `latest` and copy it into their model. There
are two baselines. Shared folder: the trainer writes and renames the whole file, and actors poll every
10 ms, with one disk and no network. HTTP: each actor downloads each whole version from the trainer.

    python benchmarks/latency_save_to_load.py                 100 MB, 8 actors, 10 steps
    python benchmarks/latency_save_to_load.py --peers 8       one node per actor
    python benchmarks/latency_save_to_load.py --quick         10 MB, 2 actors, 3 steps: a self-check
"""

import argparse
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from http.server import SimpleHTTPRequestHandler
from pathlib import Path
from statistics import median
from typing import Any
from urllib.request import Request, urlopen

try:
    import torch
except ImportError:
    print("skipped: install torch")
    sys.exit(0)
from _cluster import cluster, scratch, table

import ringgossip
from ringgossip.torch import latest, save

_LAYERS = 25


def make(megabytes: int) -> dict[str, torch.Tensor]:
    """Return model-like weights, plus a `step` counter."""
    torch.manual_seed(1)
    size = megabytes * 1_000_000 // 2 // _LAYERS
    weights = {f"layers.{at}.weight": (0.02 * torch.randn(size)).to(torch.bfloat16) for at in range(_LAYERS)}
    return weights | {"step": torch.zeros(1, dtype=torch.int64)}


def change(weights: dict[str, torch.Tensor]) -> None:
    """Replace 1 % of the values and increment the step."""
    weights["step"] += 1
    for name, weight in weights.items():
        if name != "step":
            chosen = torch.randint(len(weight), (len(weight) // 100,))
            weight[chosen] = (0.02 * torch.randn(len(chosen))).to(torch.bfloat16)


def act(way: str, where: str, megabytes: int) -> None:
    """Run an actor: copy each version into the model, then print its step and the time."""
    torch.set_num_threads(1)
    model = make(megabytes)
    print("ready", flush=True)
    for state in WAYS[way](where):
        for name, weight in state.items():
            model[name].copy_(weight)
        print(int(model["step"]), time.monotonic(), flush=True)


def from_peer(data: str) -> Iterator[dict[str, torch.Tensor]]:
    for version in latest(ringgossip.connect(data), "policy.pth"):
        yield version.state_dict


def from_folder(name: str) -> Iterator[dict[str, torch.Tensor]]:
    path, seen = Path(name), None
    while True:
        found = path.stat().st_ino if path.exists() else None
        if found == seen:
            time.sleep(0.01)
            continue
        seen = found
        yield torch.load(path, weights_only=True, mmap=True)


def from_http(url: str) -> Iterator[dict[str, torch.Tensor]]:
    seen = None
    with tempfile.TemporaryDirectory() as folder:
        while True:
            with urlopen(Request(url, method="HEAD")) as head:
                found = head.headers["X-Version"]
            if found == seen:
                time.sleep(0.01)
                continue
            seen = found
            path = Path(folder, found)
            with urlopen(url) as body, path.open("wb") as file:
                shutil.copyfileobj(body, file, 2**20)
            yield torch.load(path, weights_only=True, mmap=True)
            path.unlink()


WAYS = {"peer": from_peer, "folder": from_folder, "http": from_http}


class Files(SimpleHTTPRequestHandler):
    """Serves a folder, with each file's version in the X-Version header."""

    protocol_version = "HTTP/1.1"

    def end_headers(self) -> None:
        self.send_header("X-Version", str(Path(self.translate_path(self.path)).stat().st_ino))
        super().end_headers()

    def log_message(self, *_: object) -> None:
        """Suppress request logging."""


@contextmanager
def served(folder: Path) -> Iterator[str]:
    """Serve a folder over HTTP on loopback, from a separate process."""
    code = (
        "import sys, functools, http.server\n"
        f"from {Path(__file__).stem} import Files\n"
        "handler = functools.partial(Files, directory=sys.argv[1])\n"
        "server = http.server.ThreadingHTTPServer(('127.0.0.1', 0), handler)\n"
        "print(server.server_port, flush=True)\n"
        "server.serve_forever()"
    )
    process = subprocess.Popen(
        [sys.executable, "-c", code, str(folder)],
        cwd=Path(__file__).parent,
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        assert process.stdout is not None
        yield f"http://127.0.0.1:{process.stdout.readline().strip()}"
    finally:
        process.kill()
        process.wait()


@contextmanager
def actors(way: str, places: Sequence[Path | str], megabytes: int) -> Iterator[list[subprocess.Popen[str]]]:
    """Run one actor for each source in `places`."""
    command = [sys.executable, __file__, "--act", way]
    running = [
        subprocess.Popen([*command, str(place), "--mb", str(megabytes)], stdout=subprocess.PIPE, text=True)
        for place in places
    ]
    try:
        for actor in running:
            assert actor.stdout is not None and actor.stdout.readline() == "ready\n"
        yield running
    finally:
        for actor in running:
            actor.kill()
            actor.wait()


def measure(
    running: list[subprocess.Popen[str]],
    weights: dict[str, torch.Tensor],
    steps: int,
    publish: Callable[[dict[str, torch.Tensor]], Any],
) -> tuple[list[float], list[float]]:
    """Return for each step how long `publish` took, and after how long the last actor had the weights."""
    returned, loaded = [], []
    for step in range(1, steps + 2):
        change(weights)
        begun = time.monotonic()
        publish(weights)
        returned.append(time.monotonic() - begun)
        ends = []
        for actor in running:
            assert actor.stdout is not None
            number, at = 0, ""
            while int(number) < step:  # Skip weights left by an earlier measurement.
                number, at = actor.stdout.readline().split()
            assert int(number) == step, f"an actor has step {number} and not {step}"
            ends.append(float(at))
        loaded.append(max(ends) - begun)
    return returned[1:], loaded[1:]  # Drop the first step, which is a full copy.


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--mb", type=int, default=100)
    parser.add_argument("--actors", type=int, default=8)
    parser.add_argument("--peers", type=int, default=1, help="number of nodes that run actors")
    parser.add_argument("--steps", type=int, default=10)
    parser.add_argument("--folder", help="where to work; default: the temporary folder")
    parser.add_argument("--act", nargs=2, help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.act:
        act(*given.act, given.mb)
    size, count, steps = (10, 2, 3) if given.quick else (given.mb, given.actors, given.steps)
    rows = []
    with scratch(given.folder) as folder:
        with cluster(folder, 1 + given.peers) as peers:
            places = [peers[1 + number % given.peers].data for number in range(count)]
            before = [peer.cpu() for peer in peers]
            with actors("peer", places, size) as running:
                saved = measure(
                    running, make(size), steps, lambda weights: save(peers[0].client, weights, "policy.pth")
                )
            work = [peer.cpu() - since for peer, since in zip(peers, before, strict=True)]
        path = folder / "shared" / "policy.pth"
        path.parent.mkdir()

        def write(weights: dict[str, torch.Tensor]) -> None:
            torch.save(weights, path.with_suffix(".new"))
            path.with_suffix(".new").replace(path)

        write(make(size))
        with actors("folder", [path] * count, size) as running:
            shared = measure(running, make(size), steps, write)
        write(make(size))
        with served(path.parent) as url, actors("http", [f"{url}/policy.pth"] * count, size) as running:
            sent = measure(running, make(size), steps, write)
    for name, (returned, loaded) in (
        ("ringgossip", saved),
        ("whole files, HTTP", sent),
        ("whole files, shared folder", shared),
    ):
        rows.append([name, f"{median(returned):.2f} s", f"{median(loaded):.2f} s", f"{max(loaded):.2f} s"])
    print(table([f"{size} MB to {count} actors", "trainer waits", "loaded by all", "longest"], rows))
    each = ", ".join(f"{seconds / (steps + 1):.2f}" for seconds in work)
    print(f"CPU seconds of the peers for each step: {each}")
