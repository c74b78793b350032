#!/usr/bin/env python3
"""Compare a peer embedded in a CPU-bound worker with a standalone peer.

The worker plays games in pure Python threads. Its files should arrive as fast as with a standalone peer,
and it should play as many games as without a peer. Games are counted with 3 threads on a dedicated core.
The "standalone" column runs the same busy worker next to a separate peer.

    python benchmarks/cost_embedded_peer.py           5 rounds, 50 and 500 MB
    python benchmarks/cost_embedded_peer.py --quick   1 round, 5 and 50 MB, 3 busy threads: a self-check
"""

import argparse
import contextlib
import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median
from typing import Any

from _cluster import RunningPeer, cluster, free_port, random_file, scratch, table, wait_until

BUSY = (0, 1, 3)
WINDOW = 3.0  # seconds in which games are counted


# --- the worker: one JSON line per command and per reply ------------------------------------------


def resident_bytes(pid: int | str = "self") -> int:
    fields = Path(f"/proc/{pid}/statm").read_text().split()
    return int(fields[1]) * os.sysconf("SC_PAGE_SIZE")


def work(threads: int) -> None:
    """Play games while executing commands from standard input."""
    games = [0] * threads

    def play(number: int) -> None:
        while True:
            x = 0
            for i in range(2000):
                x = (x * 31 + i) % 1000003
            games[number] += 1

    for number in range(threads):
        threading.Thread(target=play, args=(number,), daemon=True).start()
    with contextlib.ExitStack() as stack:
        peer: Any = None
        for line in sys.stdin:
            command, *arguments = json.loads(line)
            answer: Any = None
            began, before = time.monotonic(), sum(games)
            if command == "open":
                alone = resident_bytes()
                import ringgossip

                peer = stack.enter_context(ringgossip.run_in_thread(arguments[0]))
                seconds = time.monotonic() - began
                pid = peer.status()["pid"]
                answer = [seconds, pid, resident_bytes() - alone + resident_bytes(pid)]
            elif command == "close":
                stack.close()
            elif command == "publish":
                receipt = peer.publish("models", arguments[0], copies=1, timeout=600)
                assert receipt.fulfilled
                answer = time.monotonic() - began
            elif command == "ask":
                times = []
                for _ in range(100):
                    began = time.monotonic()
                    peer.artifacts("models")
                    times.append(time.monotonic() - began)
                answer = median(times)
            elif command == "count":
                time.sleep(arguments[0])
                answer = (sum(games) - before) / (time.monotonic() - began)
            print(json.dumps(answer), flush=True)


class Worker:
    """A handle to a worker process."""

    def __init__(self, threads: int, core: int | None = None) -> None:
        command = [sys.executable, __file__, "--work", str(threads)]
        if core is not None:
            command = ["taskset", "-c", str(core), *command]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.ask("count", 0)

    def send(self, *command: object) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(json.dumps(command) + "\n")
        self.process.stdin.flush()

    def receive(self) -> Any:
        assert self.process.stdout is not None
        return json.loads(self.process.stdout.readline())

    def ask(self, *command: object) -> Any:
        self.send(*command)
        return self.receive()


@contextlib.contextmanager
def worker(threads: int, core: int | None = None) -> Iterator[Worker]:
    made = Worker(threads, core)
    try:
        yield made
    finally:
        made.process.communicate()


# --- what is measured ----------------------------------------------------------------------


class Bench:
    """Two clusters of two: a standalone peer and its partner, and the worker's peer and its partner."""

    def __init__(self, folder: Path, small: int, large: int) -> None:
        self.folder, self.small, self.large = folder, small, large
        self.number = 0

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Run all peers except the embedded one."""
        first, second = self.folder / "standalone", self.folder / "embedded"
        for folder in (first, second):
            folder.mkdir()
        with cluster(first, 2) as (self.far, self.beside), cluster(second, 1) as [self.partner]:
            command = [sys.executable, "-m", "ringgossip", "enroll", second / "authority"]
            credentials = second / "worker-credentials"
            subprocess.run([*command, "--node", "worker", "-o", credentials], check=True, capture_output=True)
            self.config = second / "worker.yaml"
            self.config.write_text(
                f"cluster: bench\nnode: worker\ndata: {second / 'worker'}\ncredentials: {credentials}\n"
                f"listen: 127.0.0.1:{free_port()}\nseeds: ['{self.partner.client.status()['address']}']\n"
                "want: [games, models, npz]\n"
            )
            yield

    def file(self, size: int) -> Path:
        """Write a file that no peer has seen, and remove the last one."""
        (self.folder / f"m{self.number}.safetensors").unlink(missing_ok=True)
        self.number += 1
        path = self.folder / f"m{self.number}.safetensors"
        random_file(path, size)
        return path

    def standalone(self, threads: int) -> tuple[float, float]:
        """Return the seconds that a standalone peer next to a busy worker takes to publish and to receive."""
        with worker(threads):
            # Warm up: the first transfer on a link must open the chunk connection.
            self.publish(self.beside, self.small)
            return self.publish(self.beside, self.small), self.publish(self.far, self.large)

    def publish(self, peer: RunningPeer, size: int) -> float:
        """Return the seconds until the partner of a standalone peer has a file."""
        path, began = self.file(size), time.monotonic()
        self.publish_file(peer, path)
        return time.monotonic() - began

    def publish_file(self, peer: RunningPeer, path: Path) -> None:
        assert peer.client.publish("models", path, copies=1, timeout=600).fulfilled

    def embedded(self, threads: int) -> tuple[float, float, float, list[float]]:
        """Return the embedded peer's seconds to publish, receive and answer a call, and its startup cost."""
        with worker(threads) as busy:
            took = self.open(busy)
            answered = busy.ask("ask")
            busy.ask("publish", str(self.file(self.small)))
            published = busy.ask("publish", str(self.file(self.small)))
            received = self.publish(self.partner, self.large)
            busy.ask("close")
            return published, received, answered, took

    def open(self, busy: Worker) -> list[float]:
        """Start the embedded peer and wait for its link; return startup seconds, pid and added memory."""
        took: list[float] = busy.ask("open", str(self.config))
        wait_until(
            lambda: bool(self.partner.client.status()["links"]), 60.0, "the worker's peer to be linked"
        )
        time.sleep(2.0)
        return took

    def games(self) -> tuple[float, float, float]:
        """Return the worker's game rates on a dedicated core, relative to its rate without a peer.

        The three rates: with an idle peer, while its peer receives a file, and while two other peers transfer
        one. The last is the control, because all processes share memory bandwidth and the kernel.
        """
        core = max(os.sched_getaffinity(0))
        with worker(max(BUSY), core) as busy:
            for peer in (self.far, self.beside, self.partner):
                keep_off(core, peer.process.pid)
            before = busy.ask("count", WINDOW)
            pid = int(self.open(busy)[1])
            keep_off(core, pid)
            idle = busy.ask("count", WINDOW)
            receiving = self.count_while_sending(busy, self.partner)
            busy.ask("close")
            others = self.count_while_sending(busy, self.far)
            alone = (before + busy.ask("count", WINDOW)) / 2
        return idle / alone, receiving / alone, others / alone

    def count_while_sending(self, busy: Worker, peer: RunningPeer) -> float:
        """Return the worker's games per second while a peer sends a file to its partner."""
        counted, path = [], self.file(self.large)
        sending = threading.Thread(target=self.publish_file, args=(peer, path))
        sending.start()
        while sending.is_alive():
            counted.append(busy.ask("count", 0.25))
        return sum(counted) / len(counted)


def keep_off(core: int, pid: int) -> None:
    """Keep a process off the worker's core, on a machine with more than one."""
    others = os.sched_getaffinity(0) - {core}
    for task in Path(f"/proc/{pid}/task").iterdir():
        if others:
            os.sched_setaffinity(int(task.name), others)


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--rounds", type=int)
    parser.add_argument("--folder", help="where to work; default: the temporary folder")
    parser.add_argument("--work", type=int, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.work is not None:
        work(options.work)
        return 0
    rounds = options.rounds or (1 if options.quick else 5)
    small, large = (5, 50) if options.quick else (50, 500)
    busy = BUSY[-1:] if options.quick else BUSY
    beside: dict[int, list[Any]] = {threads: [] for threads in busy}
    inside: dict[int, list[Any]] = {threads: [] for threads in busy}
    games = []
    with scratch(options.folder) as folder:
        bench = Bench(folder, small * 10**6, large * 10**6)
        with bench.running():
            for number in range(rounds):
                for threads in busy:
                    beside[threads].append(bench.standalone(threads))
                    inside[threads].append(bench.embedded(threads))
                games.append(bench.games())
                print(f"  round {number + 1} of {rounds}", file=sys.stderr)

    def middle(runs: list[Any], column: int) -> float:
        return median(run[column] for run in runs)

    rows = []
    for column, what in enumerate((f"{small} MB published", f"{large} MB received")):
        for threads in busy:
            ours, theirs = middle(inside[threads], column), middle(beside[threads], column)
            name = f"{what}, {threads} busy threads"
            rows.append([name, f"{ours:.2f} s", f"{theirs:.2f} s", f"{ours / theirs:.2f}", "<= 1.3"])
    rows.append(["game rate with an idle peer", "", "", f"{middle(games, 0):.3f}", ">= 0.98"])
    arriving, elsewhere = middle(games, 1), middle(games, 2)
    what = f"game rate during a {large} MB transfer (to this peer, between others)"
    rows.append([what, f"{arriving:.3f}", f"{elsewhere:.3f}", f"{arriving / elsewhere:.3f}", ">= 0.95"])
    took = [run[3] for run in inside[busy[0]]]
    rows.append(["start, until `publish` may be called", f"{middle(took, 0):.2f} s", "", "", "<= 0.8 s"])
    rows.append(
        ["memory beyond the program's own", f"{middle(took, 2) / 2**20:.0f} MiB", "", "", "<= 60 MiB"]
    )
    for threads in busy:
        answered = 1000 * middle(inside[threads], 2)
        rows.append([f"`artifacts`, {threads} busy threads", f"{answered:.2f} ms", "", "", "<= 1 ms"])
    print(f"A peer embedded in a busy worker, {rounds} round(s), medians")
    print(table(["", "embedded", "standalone", "ratio", "target"], rows))
    return 0


if __name__ == "__main__":
    sys.exit(main())
