#!/usr/bin/env python3
"""Measure `/health` latency under full load. The target is 50 ms.

One peer repeatedly snapshots and publishes a live database and hashes files; the other downloads,
verifies and syncs them. Both are polled every 20 ms, first idle and then under load. A bare
`http.server` is polled too: the load saturates two cores, so its latency shows the scheduling delay
that every process suffers.

python benchmarks/latency_health_page.py            30 s of load, files of 256 MiB
python benchmarks/latency_health_page.py --quick    2 s, files of 32 MiB: a self-check
"""

import argparse
import contextlib
import http.client
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from _cluster import RunningPeer, cluster, free_port, random_file, scratch, table, wait_until

MAX_LATENCY = 0.050
PAUSE = 0.02


BARE = """
import http.server, sys
class Page(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"well")
    def log_message(self, *_):
        pass
http.server.HTTPServer(("127.0.0.1", int(sys.argv[1])), Page).serve_forever()
"""


def ask(port: int) -> float:
    """Return the latency of one `/health` request in seconds."""
    began = time.perf_counter()
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=10)
    connection.request("GET", "/health")
    answer = connection.getresponse()
    body = answer.read()
    connection.close()
    if answer.status != 200:
        raise SystemExit(f"/health answered {answer.status}: {body.decode()}")
    return time.perf_counter() - began


@contextlib.contextmanager
def bare_server(port: int) -> Iterator[None]:
    process = subprocess.Popen([sys.executable, "-c", BARE, str(port)])
    try:
        wait_until(lambda: _answers(port), 10.0, "the bare server")
        yield
    finally:
        process.terminate()
        process.wait()


def _answers(port: int) -> bool:
    try:
        return ask(port) >= 0
    except OSError:
        return False


def sample(ports: dict[str, int], seconds: float) -> dict[str, list[float]]:
    found: dict[str, list[float]] = {name: [] for name in ports}
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        for name, port in ports.items():
            found[name].append(ask(port))
        time.sleep(PAUSE)
    return {name: sorted(times) for name, times in found.items()}


def until(over: threading.Event, work: Callable[[int], None]) -> threading.Thread:
    """Repeat `work` in a thread until `over` is set."""

    def run() -> None:
        number = 0
        while not over.is_set():
            number += 1
            work(number)

    thread = threading.Thread(target=run)
    thread.start()
    return thread


def load(folder: Path, publisher: RunningPeer, size: int, over: threading.Event) -> list[threading.Thread]:
    """Keep the publisher busy snapshotting a live database and hashing files."""
    path = folder / "live.db"
    file = folder / "arrays.npz"
    with sqlite3.connect(path) as made:
        made.execute("PRAGMA journal_mode=WAL")
        made.execute("CREATE TABLE moves (id INTEGER PRIMARY KEY, body BLOB)")

    def write(number: int) -> None:
        database = sqlite3.connect(path, timeout=60)
        with database:
            database.executemany("INSERT INTO moves (body) VALUES (randomblob(4000))", [()] * 256)
        database.close()
        time.sleep(0.05)

    def publish_database(number: int) -> None:
        publisher.client.publish("games", path, timeout=120)

    def publish_file(number: int) -> None:
        random_file(folder / "arrays.new", size)
        (folder / "arrays.new").replace(file)
        publisher.client.publish("models", file, name=f"{number % 4}.pth", replace=True, timeout=120)

    return [until(over, work) for work in (write, publish_database, publish_file)]


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true")
    quick = parser.parse_args().quick
    seconds, size = (2.0, 2**25) if quick else (30.0, 2**28)
    ports = {"the publisher": free_port(), "the receiver": free_port()}
    statuses = [f"127.0.0.1:{port}" for port in ports.values()]
    ports["a bare server"] = free_port()
    with (
        scratch(None) as folder,
        cluster(folder, 2, statuses=statuses) as peers,
        bare_server(ports["a bare server"]),
    ):
        idle = sample(ports, seconds / 3)
        over = threading.Event()
        threads = load(folder, peers[0], size, over)
        try:
            time.sleep(1.0)
            before = [peer.cpu() for peer in peers]
            began = time.monotonic()
            busy = sample(ports, seconds)
            took = time.monotonic() - began
            cores = [(peer.cpu() - cpu) / took for peer, cpu in zip(peers, before, strict=True)]
            moved = peers[1].client.status()["counters"]["chunk_bytes_received"]
        finally:
            over.set()
            for thread in threads:
                thread.join()
    rows = []
    for name, used in zip(ports, [*cores, 0.0], strict=True):
        calm, hard = idle[name], busy[name]
        within = sum(one <= MAX_LATENCY for one in hard) / len(hard)
        slow = f"{1000 * hard[int(0.99 * len(hard))]:.0f} ms", f"{1000 * hard[-1]:.0f} ms"
        ratio = hard[len(hard) // 2] / calm[len(calm) // 2]
        median = f"{1000 * hard[len(hard) // 2]:.1f} ms", f"{ratio:.1f} of idle"
        rows.append([name, f"{used:.2f} cores", *median, *slow, f"{100 * within:.1f} %"])
    print(table(["/health of", "CPU use", "median", "ratio", "p99", "slowest", "within 50 ms"], rows))
    print(f"{moved / 1e6:.0f} MB moved meanwhile; {sum(map(len, busy.values()))} answers")
    return 0


if __name__ == "__main__":
    sys.exit(main())
