#!/usr/bin/env python3
"""Measure the time from the writer's folder to the reader's, beside rsync plus fsync.

A trainer mirrors its models and gets games delivered, and a player does the reverse, as in the README. All
other settings are the defaults. Each round starts new peers and sends:

small       a safetensors file of 20 MB in bf16, written in place; then another. A mirror's first save waits
            until the folder is quiet, and shows the peer when the next one is complete
checkpoint  after a tiny first save, one of 1 GB; then its successor, in which 1 % of the weights have moved
link        the same with new peers, whose player has `link: true`
database    the first copy of 1 GB of games, moved into the player's folder
arrays      a compressed npz of 1 GB, whose one array is about seven times as large, moved into a folder

Time runs from the writer's `close` or `rename` until the file has its name in the other folder. rsync copies
the same file right afterwards, so that both see the same machine: over ssh with its default cipher, which is
what users run, and from a daemon, which encrypts nothing. With several `--rounds`, each column is a
median. CPU is that of both peers and their helpers, until a second after the delivery. Every copy is compared
with its source. Needs numpy, and ten times `--mb` of disk.

    python benchmarks/transfer_writer_to_reader.py                 one round: 5 minutes
    python benchmarks/transfer_writer_to_reader.py --only small
    python benchmarks/transfer_writer_to_reader.py --quick         4 MB, 1 round: a self-check
"""

import argparse
import contextlib
import json
import math
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import NamedTuple

import _games
import numpy as np
from _arrays import save_compressed
from _cluster import RunningPeer, cluster, scratch, wait_until
from _report import progress, skipped, table
from _rsync import rsync_daemon, ssh_server

CASES = ("small", "checkpoint", "link", "database", "arrays")
_SMALL_MB = 20
_MB = 10**6  # also the size of one tensor
_SQLITE_HEADER = 100  # A replica's header differs: it has no WAL.
_TIMEOUT = 300.0


class Sample(NamedTuple):
    """One delivery."""

    seconds: float
    ssh_seconds: float
    ssh_ratio: float
    daemon_seconds: float
    daemon_ratio: float
    cpu_seconds: float


def save_model(path: Path, megabytes: int, *, seed: int, moved: float = 0.0) -> None:
    """Write normally distributed weights, of which the fraction `moved` differ in their last bit."""
    rng = np.random.default_rng(seed)
    count = _MB // 2
    values = (rng.normal(0, 0.02, 2**16).astype("<f4").view("<u4") >> 16).astype("<u2")
    layout = {
        f"block.{number}": {"dtype": "BF16", "shape": [count], "data_offsets": [start, start + _MB]}
        for number, start in enumerate(range(0, megabytes * _MB, _MB))
    }
    header = json.dumps(layout).encode()
    header = header.ljust(8 * math.ceil(len(header) / 8))
    with path.open("wb") as file:
        file.write(len(header).to_bytes(8, "little") + header)
        for number in range(megabytes):
            tensor = values.take(rng.integers(2**16, size=count, dtype="u2"))
            tensor[np.random.default_rng(number).integers(count, size=int(moved * count))] ^= 1
            file.write(tensor.data)


@dataclass
class Pair:
    """A trainer and a player, whose folders are below `work`."""

    work: Path
    peers: list[RunningPeer]
    rsync_url: str  # empty without rsync
    ssh: str  # the client's command; empty without a server
    linger: float  # seconds after a delivery in which CPU time still counts
    quiet: float  # seconds after which a change begins a new save

    def follow(self, source: Path, inbox: Path) -> Sample:
        """Measure the delivery of a file that was finished just now."""
        began = time.monotonic()
        before = self._cpu()
        wait_until(lambda: any(inbox.rglob(source.name)), _TIMEOUT, source.name)
        seconds = time.monotonic() - began
        time.sleep(self.linger)
        cpu_seconds = self._cpu() - before
        skip = _SQLITE_HEADER if source.suffix == ".db" else 0
        subprocess.run(["cmp", "-i", str(skip), source, next(inbox.rglob(source.name))], check=True)
        url = f"{self.rsync_url}{source.relative_to(self.work)}"
        ssh = self._rsync(source, "-e", self.ssh, f"127.0.0.1:{source}") if self.ssh else math.nan
        daemon = self._rsync(source, url) if self.rsync_url else math.nan
        return Sample(seconds, ssh, seconds / ssh, daemon, seconds / daemon, cpu_seconds)

    def _cpu(self) -> float:
        return sum(peer.cpu() for peer in self.peers)

    def _rsync(self, source: Path, *words: str) -> float:
        target = self.work / "rsync-copy"
        with source.open("rb") as file:
            os.fsync(file.fileno())  # rsync must not wait for the writeback of the source.
        began = time.monotonic()
        subprocess.run(["rsync", "--whole-file", "--fsync", *words, target], check=True)
        seconds = time.monotonic() - began
        target.unlink()
        # In a virtual machine, memory that was just freed is much cheaper to write to.
        time.sleep(self.quiet * source.stat().st_size / 1e9)
        return seconds


@contextlib.contextmanager
def running_pair(top: Path, *, is_quick: bool, links: bool) -> Iterator[Pair]:
    with contextlib.ExitStack() as stack:
        work = stack.enter_context(scratch(str(top)))
        for folder in "saved", "loaded", "played", "learned", "exported", "imported":
            (work / folder).mkdir()
        trainer = (
            f"share: [{{kind: models, folder: {work}/saved, mirror: true}},"
            f" {{kind: npz, folder: {work}/exported}}]\n"
            f"deliver: [{{kind: games, folder: {work}/learned}}]\n"
        )
        player = (
            f"share: [{{kind: games, folder: {work}/played}}]\n"
            f"deliver: [{{kind: models, folder: {work}/loaded{', link: true' if links else ''}}},"
            f" {{kind: npz, folder: {work}/imported}}]\n"
        )
        url = stack.enter_context(rsync_daemon(work))[1] if shutil.which("rsync") else ""
        ssh = stack.enter_context(ssh_server(work)) if url else ""
        if not ssh:
            skipped("a baseline needs rsync and OpenSSH's server")
        # A new peer waits a few seconds for other members before it publishes.
        peers = stack.enter_context(cluster(work, 2, own=[trainer, player], settle=0.5 if is_quick else 5.0))
        yield Pair(work, peers, url, ssh, linger=0.0 if is_quick else 1.0, quiet=0.0 if is_quick else 5.0)


def one_round(pair: Pair, cases: list[str], megabytes: int, database: Path) -> Iterator[tuple[str, Sample]]:
    saved = pair.work / "saved"
    loaded = pair.work / "loaded"
    if "small" in cases:
        small = min(_SMALL_MB, megabytes)
        save_model(saved / "policy-1.safetensors", small, seed=0)
        yield f"a mirror's first save, {small} MB", pair.follow(saved / "policy-1.safetensors", loaded)
        save_model(saved / "policy-2.safetensors", small, seed=1)
        yield "its next save", pair.follow(saved / "policy-2.safetensors", loaded)
    if "checkpoint" in cases or "link" in cases:
        setting = ", `link: true`" if "link" in cases else ""
        time.sleep(pair.quiet)  # Otherwise the small model would be a usual part of these saves.
        save_model(saved / "step-0.safetensors", 1, seed=3)
        pair.follow(saved / "step-0.safetensors", loaded)
        save_model(saved / "step-1.safetensors", megabytes, seed=2)
        yield f"a checkpoint of {megabytes:,} MB{setting}", pair.follow(saved / "step-1.safetensors", loaded)
        save_model(saved / "step-2.safetensors", megabytes, seed=2, moved=0.01)
        yield f"its successor{setting}", pair.follow(saved / "step-2.safetensors", loaded)
    if "database" in cases:
        source = shutil.copyfile(database, pair.work / database.name).rename(pair.work / "played/games.db")
        yield f"a database of {megabytes:,} MB", pair.follow(source, pair.work / "learned")
    if "arrays" in cases:
        save_compressed(unfinished := pair.work / "boards.npz", megabytes * _MB, seed=0)
        source = unfinished.rename(pair.work / "exported/boards.npz")
        yield f"a compressed npz of {megabytes:,} MB", pair.follow(source, pair.work / "imported")


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--only", nargs="+", choices=CASES, default=CASES)
    parser.add_argument("--mb", type=int, help="the size of the checkpoints and of the database")
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--folder", help="where to work; default: the temporary folder")
    options = parser.parse_args()
    megabytes = options.mb or (4 if options.quick else 1000)
    samples: dict[str, list[Sample]] = {}
    with scratch(options.folder) as top:
        database = top / "games.db"
        if "database" in options.only:
            _games.build(database, megabytes * _MB)
        unlinked = [case for case in options.only if case != "link"]
        linked = [case for case in options.only if case == "link"]
        for cases in filter(None, [unlinked, linked] * options.rounds):
            if not options.quick:
                subprocess.run(["sync", "-f", top], check=True)
            with running_pair(top, is_quick=options.quick, links=cases is linked) as pair:
                for title, sample in one_round(pair, cases, megabytes, database):
                    samples.setdefault(title, []).append(sample)
                    progress(f"{title}: {sample.seconds:.2f} s, ssh {sample.ssh_seconds:.2f} s")
    head = [
        "file",
        "ringgossip, s",
        "rsync over ssh, s",
        "ratio",
        "unencrypted rsync, s",
        "ratio",
        "our CPU, s",
    ]
    rows = [[title, *(f"{median(column):.1f}" for column in zip(*runs))] for title, runs in samples.items()]
    print(table(head, rows))
    return 0


if __name__ == "__main__":
    sys.exit(main())
