#!/usr/bin/env python3
"""Rollouts from eight workers to one trainer, through a queue and through a loop of rsync over ssh.

Each worker writes incompressible items of 100 KB under a temporary name, and renames them into place. The
trainer lists its folder every 10 ms, and deletes what it finds. An item's delay ends there. The baseline is
one loop of `rsync -a --remove-source-files` for each worker, without a pause, each run with a new connection.

At the steady rate all workers together write 100 items a second. At full load each writes whenever its folder
has fewer than 1,000. Each item must arrive exactly once, and the workers' folders must end up empty.

`--only` chooses among four parts:

- `queue` and `rsync`: the above.
- `overlay`: the queue as in a container, with a fifth of the items. The outboxes are on overlayfs, beside
  eight idle processes with 2,000 memory mappings each, as programs with a few large libraries have.
- `pile`: items of 1 KB pile up in the inbox, and the trainer then takes them one by one. The bytes written
  for each item must not grow with the pile. They read 0 on tmpfs, so choose a disk with `--where`.
"""

# ruff: noqa: PTH104, PTH108, PTH208  (`Path` objects would cost the writer and the trainer CPU time)
import argparse
import contextlib
import functools
import os
import random
import shlex
import signal
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from _cluster import (
    RunningPeer,
    allocated_bytes,
    cluster,
    disk_write_bytes,
    resident_bytes,
    scratch,
    wait_until,
)
from _report import progress, skipped, table
from _rsync import ssh_server

WORKERS, ITEM_BYTES, STEADY_RATE, BACKLOG = 8, 100_000, 100, 1000
PARTS = ("queue", "rsync", "overlay", "pile")
PILES, SMALL_BYTES = (2_000, 20_000), 1000
# A prime, so that a worker uses a slice again only after 64 MB of its items. No batch can be compressed then.
SLICES = 641
ACTOR = (
    "import mmap, sys; held = [mmap.mmap(-1, 4096) for _ in range(2000)]; print(flush=True); sys.stdin.read()"
)


class Run(NamedTuple):
    delays: list[float]
    seconds: float
    emptying: float  # seconds from the last item's arrival until the outboxes were empty


# --- the programs, which share the cores with what is measured ------------------------------------


@functools.cache
def noise() -> memoryview:
    return memoryview(os.urandom(SLICES * ITEM_BYTES))


def write_temporary(outbox: Path, name: str, number: int, size: int) -> str:
    """Write an item that starts with its name and continues with random bytes; return its temporary path."""
    path, prefix, start = f"{outbox}/new.tmp", f"\0{name}\0".encode(), number % SLICES * size
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o644)
    try:
        if os.writev(descriptor, [prefix, noise()[start + len(prefix) : start + size]]) != size:
            raise SystemExit(f"the disk of {outbox} is full")
    finally:
        os.close(descriptor)
    return path


def arrived(inbox: Path) -> list[os.DirEntry[str]]:
    """Return the items in an inbox. Both tools give their unfinished files hidden names."""
    items = []
    with os.scandir(inbox) as workers:
        for worker in workers:
            if worker.name[0] != "." and worker.is_dir():
                with contextlib.suppress(FileNotFoundError), os.scandir(worker) as files:
                    items += [file for file in files if file.name[0] != "." and file.name.endswith(".bin")]
    return items


def is_empty(folder: Path) -> bool:
    with os.scandir(folder) as files:
        return next(files, None) is None


def await_empty(outboxes: list[Path]) -> float:
    return wait_until(lambda: all(map(is_empty, outboxes)), 600, "empty outboxes", pause=0.05)


def write(outboxes: list[Path], count: int, rate: float, written: dict[str, float], tag: str) -> None:
    """Write items in turn; without a `rate`, as fast as the outboxes drain."""
    began = time.monotonic()
    for number in range(count):
        outbox = outboxes[number % WORKERS]
        if rate:
            time.sleep(max(0.0, began + number / rate - time.monotonic()))
        elif number % (50 * WORKERS) < WORKERS:
            wait_until(lambda at=outbox: len(os.listdir(at)) < BACKLOG, 600, "an outbox to drain", pause=0.05)
        name = f"{tag}-{number}.bin"
        temporary = write_temporary(outbox, name, number, ITEM_BYTES)
        written[name] = time.monotonic()
        os.rename(temporary, f"{outbox}/{name}")


def run(
    outboxes: list[Path], inbox: Path, count: int, rate: float, each_tenth: Callable[[], object] = int
) -> Run:
    written: dict[str, float] = {}
    tag = "steady" if rate else "full"
    noise()  # Fill the buffer before the clock starts.
    threading.Thread(target=write, args=(outboxes, count, rate, written, tag), daemon=True).start()
    delays: list[float] = []
    began = last = time.monotonic()
    while len(delays) < count:
        for file in arrived(inbox):
            last = time.monotonic()
            if file.name not in written or file.stat().st_size != ITEM_BYTES:
                raise SystemExit(f"{file.path} has arrived twice, or in part")
            delays.append(last - written.pop(file.name))
            os.unlink(file)
            if len(delays) % (count // 10) == 0:
                each_tenth()
        if time.monotonic() > last + 120:
            raise SystemExit(f"only {len(delays)} of {count} items have arrived")
        time.sleep(0.01)
    return Run(delays, last - began, await_empty(outboxes))


# --- the tools ------------------------------------------------------------------------------------


def make_folders(top: Path, workers_top: Path | None = None) -> tuple[list[Path], Path]:
    """Create the outboxes and the inbox, and return them."""
    inbox, outboxes = top / "inbox", [(workers_top or top) / f"worker-{number}" for number in range(WORKERS)]
    for folder in (inbox, *outboxes):
        folder.mkdir()
    return outboxes, inbox


def queue(
    top: Path, outboxes: list[Path], inbox: Path
) -> contextlib.AbstractContextManager[list[RunningPeer]]:
    """Run the trainer's peer, which is the first, and one for each outbox."""
    own = [f"deliver: [{{kind: rollouts, folder: {inbox}, once: true, by_node: true}}]\n"]
    own += [f"share: [{{kind: rollouts, folder: {outbox}, outbox: true}}]\n" for outbox in outboxes]
    return cluster(top, 1 + WORKERS, own=own, want="")


@contextlib.contextmanager
def rsync_loops(outboxes: list[Path], inbox: Path, ssh: str) -> Iterator[None]:
    loops = []
    for outbox in outboxes:
        command = ["rsync", "-a", "--remove-source-files", "--exclude=*.tmp", "-e", ssh, f"{outbox}/"]
        loop = f"while :; do {shlex.join([*command, f'127.0.0.1:{inbox / outbox.name}/'])}; done"
        loops.append(subprocess.Popen(["sh", "-c", loop], start_new_session=True, stderr=subprocess.DEVNULL))
    try:
        yield
    finally:
        for process in loops:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def footprint(peers: list[RunningPeer]) -> list[str]:
    """Return the trainer's and a worker's memory and data folder, and the records in the catalog."""
    row = []
    for peer in peers[:2]:
        row += [f"{resident_bytes(peer.process.pid) / 2**20:.0f}", f"{allocated_bytes(peer.data) / 1e6:.0f}"]
    return [*row, str(len(peers[0].client.artifacts(unlisted=True)))]


def figures(name: str, steady: Run, full: Run) -> list[str]:
    delays = sorted(steady.delays)
    quantiles = statistics.median(delays), delays[len(delays) * 99 // 100]
    return [name, *(f"{delay:.2f}" for delay in quantiles), f"{len(full.delays) / full.seconds:.0f}"]


def figures_head(full: int) -> list[str]:
    return ["", "median delay, s", "99th percentile, s", f"items a second, of {full:,}"]


# --- the parts ------------------------------------------------------------------------------------


def beside_rsync(where: str | None, steady: int, full: int, parts: list[str]) -> None:
    rows, tenths = [], []
    if "queue" in parts:
        with scratch(where) as top, queue(top, *(folders := make_folders(top))) as peers:
            cpu = [peer.cpu() for peer in peers]
            at_rate = run(*folders, steady, STEADY_RATE)
            progress(f"CPU seconds: {[round(peer.cpu() - before, 1) for peer, before in zip(peers, cpu)]}")
            at_load = run(*folders, full, 0, lambda: tenths.append(footprint(peers)))
            rows.append(figures("ringgossip", at_rate, at_load))
    if "rsync" in parts:
        with scratch(where) as top, ssh_server(top) as ssh:
            if ssh:
                with rsync_loops(*(folders := make_folders(top)), ssh):
                    at_rate = run(*folders, steady, STEADY_RATE)
                    rows.append(figures("rsync over ssh", at_rate, run(*folders, full, 0)))
            else:
                skipped("there is no sshd")
    print(table(figures_head(full), rows), end="\n\n", flush=True)
    if tenths:
        head = [
            "after",
            "trainer, MiB",
            "its data folder, MB",
            "a worker, MiB",
            "its data folder, MB",
            "records",
        ]
        rows = [[f"{10 * (tenth + 1)} %", *tenths[tenth]] for tenth in (0, 4, 9)]
        print(table(head, rows), end="\n\n", flush=True)


def enter_container(where: str | None) -> None:
    """Run `in_container` in a child with its own mounts and processes, which all end with it."""
    with scratch(where) as top:
        for name in ("lower", "upper", "work", "overlay"):
            (top / name).mkdir()
        layers = f"lowerdir={top}/lower,upperdir={top}/upper,workdir={top}/work"
        mount = shlex.join(["mount", "-t", "overlay", "overlay", "-o", layers, f"{top}/overlay"])
        container = [
            "unshare",
            "-rmpf",
            "--mount-proc",
            "--kill-child",
            "sh",
            "-c",
            f'{mount} && exec "$@"',
            "sh",
        ]
        try:
            can_mount = subprocess.run([*container, "true"], capture_output=True, check=False).returncode == 0
        except FileNotFoundError:
            can_mount = False
        if not can_mount:
            skipped("nothing may be mounted here, so there is no overlayfs")
            return
        child = subprocess.run([*container, sys.executable, *sys.argv, f"--in-container={top}"], check=False)
        with contextlib.suppress(OSError):
            (top / "work/work").chmod(0o700)  # overlayfs leaves it without permissions.
        if child.returncode:
            raise SystemExit("the run on overlayfs has failed")


def in_container(top: Path, steady: int, full: int) -> None:
    folders = make_folders(top, top / "overlay")
    with contextlib.ExitStack() as stack:
        for _ in range(WORKERS):
            actor = subprocess.Popen(
                [sys.executable, "-S", "-c", ACTOR], stdin=subprocess.PIPE, stdout=subprocess.PIPE
            )
            stack.enter_context(actor).stdout.readline()
        workers = stack.enter_context(queue(top, *folders))[1:]
        at_rate = run(*folders, steady, STEADY_RATE)
        before = sum(worker.cpu() for worker in workers)
        at_load = run(*folders, full, 0)
        cpu = sum(worker.cpu() for worker in workers) - before
    head = [*figures_head(full), "outboxes empty after, s", "workers' CPU, ms an item"]
    row = [*figures("on overlayfs", at_rate, at_load), f"{at_load.emptying:.1f}", f"{1000 * cpu / full:.2f}"]
    print(table(head, [row]), end="\n\n", flush=True)


def written_to_disk(peers: list[RunningPeer]) -> tuple[int, int]:
    """Return the bytes that the trainer's peer has written so far, and those of all workers' peers."""
    trainer, *workers = (disk_write_bytes(peer.process.pid) for peer in peers)
    return trainer, sum(workers)


def pile_up(outboxes: list[Path], inbox: Path, count: int, tag: str) -> list[str]:
    """Write small items and wait for them all; return their paths in the inbox, the oldest first."""
    names = [f"{tag}-{number}.bin" for number in range(count)]
    for number, name in enumerate(names):
        outbox = outboxes[number % WORKERS]
        os.rename(write_temporary(outbox, name, number, SMALL_BYTES), f"{outbox}/{name}")
    wait_until(lambda: len(arrived(inbox)) >= count, 600, f"{count} items to pile up", pause=0.5)
    paths = {file.name: file.path for file in arrived(inbox)}
    return [paths[name] for name in names]


def take_pile(paths: list[str], rate: float) -> None:
    began = time.monotonic()
    for number, path in enumerate(paths):
        if rate and (pause := began + number / rate - time.monotonic()) > 0:
            time.sleep(pause)
        os.unlink(path)


def piles(where: str | None, counts: tuple[int, ...], rate: float) -> None:
    rows = []
    with scratch(where) as top, queue(top, *(folders := make_folders(top))) as peers:
        outboxes, inbox = folders
        for count in counts:
            for order in ("in order", "at random"):
                at_start = written_to_disk(peers)
                paths = pile_up(outboxes, inbox, count, f"pile{len(rows)}")
                if order == "at random":
                    random.Random(count).shuffle(paths)
                when_piled, began = written_to_disk(peers), time.monotonic()
                take_pile(paths, rate)
                emptying = await_empty(outboxes)
                seconds, at_end = time.monotonic() - began, written_to_disk(peers)
                if again := arrived(inbox):
                    raise SystemExit(f"{again[0].path} has arrived twice")
                row = [f"{count:,} {order}", f"{seconds:.1f}", f"{emptying:.1f}"]
                for before, after in ((at_start, when_piled), (when_piled, at_end)):
                    row += [f"{(new - old) / count:,.0f}" for old, new in zip(before, after)]
                progress(", ".join(row))
                rows.append(row)
    head = ["items taken", "outboxes empty, s", "after the last take, s"]
    head += [f"{peer} {phase}, B an item" for phase in ("piling", "taking") for peer in ("trainer", "worker")]
    print(table(head, rows), end="\n\n", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--quick", action="store_true", help="only check that this works")
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS, help="the parts to run")
    parser.add_argument("--items", type=int, default=100_000, help="at full load")
    parser.add_argument("--seconds", type=int, default=60, help="at the steady rate")
    parser.add_argument(
        "--take-rate", type=float, default=1000, help="items a second from a pile; 0: no pause"
    )
    parser.add_argument("--where", help="the folder for temporary files")
    parser.add_argument("--in-container", type=Path, help=argparse.SUPPRESS)
    given = parser.parse_args()
    steady, full = (100, 400) if given.quick else (STEADY_RATE * given.seconds, given.items)
    if given.in_container:
        in_container(given.in_container, steady, max(10, full // 5))
        return
    if "queue" in given.only or "rsync" in given.only:
        beside_rsync(given.where, steady, full, given.only)
    if "overlay" in given.only:
        enter_container(given.where)
    if "pile" in given.only:
        piles(given.where, (200,) if given.quick else PILES, given.take_rate)


if __name__ == "__main__":
    sys.exit(main())
