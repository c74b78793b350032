#!/usr/bin/env python3
"""One file over a long, lossy link with the kernel's real TCP: ringgossip, rsync and plain TCP.

Each host is a network namespace. `_line.c` joins them, and delays, drops and rate-limits their packets.
Routes ask for CUBIC, as most distributions do; a program may choose otherwise for its sockets. In the row
`no-bbr` it may not, as in a container whose host has not loaded the module.

ringgossip is timed from the call of `publish` to the receipt, so that includes hashing, the announcement, the
manifest and fsync. The others only move bytes, and are stopped after 10 s.
Random loss makes single runs vary by a factor of two; compare medians, and ratios within one run.
Needs root, `ip` and a C compiler; without them it says so and measures nothing.

    python benchmarks/transfer_wan.py                     all rows, 3 rounds: 8 minutes
    python benchmarks/transfer_wan.py --rows loss bad     some rows
    python benchmarks/transfer_wan.py --quick             one small file: a self-check
"""

import argparse
import contextlib
import filecmp
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import median

from _cluster import random_file, scratch, wait_until
from _report import progress, skipped, table

from ringgossip.client import Client, connect
from ringgossip.errors import RinggossipError
from ringgossip.identity.authority import create_cluster, enroll


@dataclass(frozen=True)
class Row:
    """A link, and the size of the file."""

    rtt_ms: float = 100
    loss: float = 0.001
    mbit: float = 1000
    mb: int = 150
    bbr: bool = True


ROWS = {
    "clean": Row(loss=0, mb=400),
    "loss": Row(),
    "no-bbr": Row(bbr=False),
    "bad": Row(rtt_ms=150, loss=0.01, mbit=200),
}
# title -> the number of connections, and their congestion control
PLAIN_TCP = {"1 BBR": (1, "bbr"), "4 BBR": (4, "bbr"), "16 CUBIC": (16, "cubic")}
SENDER = "10.77.0.1"
Host = list[str]  # the prefix that runs a command there

PLAIN = f"""
import socket, sys, threading, time
side, algorithm, (streams, size, port, seconds) = sys.argv[1], sys.argv[2], map(int, sys.argv[3:])
def send():
    with server.accept()[0] as connection:
        if algorithm != "cubic":
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, algorithm.encode())
        connection.sendall(bytes(size // streams))
def receive():
    connection, buffer = socket.create_connection(("{SENDER}", port)), bytearray(1 << 20)
    while time.monotonic() < began + seconds and (count := connection.recv_into(buffer)):
        counts.append(count)
if side == "send":
    server = socket.create_server(("", port))
    print(flush=True)
counts, began = [], time.monotonic()
threads = [threading.Thread(target=globals()[side]) for _ in range(streams)]
[thread.start() for thread in threads], [thread.join() for thread in threads]
print(sum(counts) / (time.monotonic() - began))
"""


def run(*words: object) -> str:
    return subprocess.run([*map(str, words)], capture_output=True, text=True, check=True).stdout


@contextlib.contextmanager
def running(*words: object, **more: object) -> Iterator[subprocess.Popen[bytes]]:
    options = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL} | more
    # A process group of its own, because rsync's forked children outlive their parent.
    with subprocess.Popen([*map(str, words)], process_group=0, **options) as process:
        try:
            yield process
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


# --- the link ---------------------------------------------------------------------------------


@contextlib.contextmanager
def hosts(row: Row, line: Path) -> Iterator[list[Host]]:
    """Make namespaces with the addresses 10.77.0.1 and 10.77.0.2, joined by the program `line`."""
    names = [f"wan{os.getpid()}-{number}" for number in (1, 2)]
    with contextlib.ExitStack() as stack:
        for name in names:
            run("ip", "netns", "add", name)
            stack.callback(run, "ip", "netns", "del", name)
        link = line, row.rtt_ms / 2, row.loss, row.mbit, *names
        if not stack.enter_context(
            running(*link, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        ).stdout.readline():
            raise OSError("no TUN device can be made")
        for number, name in enumerate(names, 1):
            for step in (
                "link set lo up",
                "link set wan up txqueuelen 20000",
                f"addr add 10.77.0.{number}/32 dev wan",
                f"route add 10.77.0.0/24 dev wan congctl {'' if row.bbr else 'lock'} cubic",
            ):
                run("ip", "-n", name, *step.split())
        yield [["ip", "netns", "exec", name] for name in names]


def prepare(line: Path) -> str:
    """Compile the link and try it; return why nothing can be measured here, or nothing."""
    try:
        run("cc", "-O2", "-o", line, Path(__file__).with_name("_line.c"))
        with hosts(Row(), line):
            return ""
    except subprocess.CalledProcessError as error:
        return f"`{' '.join(error.cmd[:3])}` failed: {error.stderr.strip()[:200]}"
    except OSError as error:
        return str(error)


def has_bbr() -> bool:
    return "bbr" in Path("/proc/sys/net/ipv4/tcp_available_congestion_control").read_text().split()


# --- the tools: each returns bytes a second ---------------------------------------------------


def plain(on: Sequence[Host], streams: int, algorithm: str, size: int, seconds: int) -> float:
    words = algorithm, streams, size, 9000 + streams + 100 * (algorithm == "bbr"), seconds
    with running(*on[0], sys.executable, "-c", PLAIN, "send", *words, stdout=subprocess.PIPE) as sender:
        sender.stdout.readline()
        return float(run(*on[1], sys.executable, "-c", PLAIN, "receive", *words))


def rsync(on: Sequence[Host], source: Path, seconds: int) -> float:
    """Count the blocks that the client has written when it ends or is stopped."""
    config, target = source.with_name("rsyncd.conf"), source.with_name("by-rsync")
    config.write_text(f"use chroot = no\n[files]\npath = {source.parent}\nuid = {os.getuid()}\n")
    daemon = "rsync", "--daemon", "--no-detach", "-4", f"--config={config}"
    command = "rsync", "-W", "--inplace", f"rsync://{SENDER}/files/{source.name}", target
    with running(*on[0], *daemon, stdin=subprocess.DEVNULL):
        wait_until(lambda: f":{873:04X} " in run(*on[0], "cat", "/proc/net/tcp"), 60, "the rsync daemon")
        began = time.monotonic()
        with running(*on[1], *command) as client, contextlib.suppress(subprocess.TimeoutExpired):
            client.wait(seconds)
        return (target.stat().st_blocks * 512 if target.exists() else 0) / (time.monotonic() - began)


def ours(on: Sequence[Host], source: Path, timeout: float) -> float:
    home = source.parent
    create_cluster(home / "authority", "bench")
    with contextlib.ExitStack() as stack:
        for number, host in enumerate(on, 1):
            name = f"n{number}"
            enroll(home / "authority", name, home / name)
            keys = {"cluster": "bench", "node": name, "role": "training", "data": "data"}
            places = {"advertise": [f"10.77.0.{number}:7946"], "seeds": [f"{SENDER}:7946"]}
            (home / name / "node.yaml").write_text(json.dumps(keys | places))
            peer = sys.executable, "-m", "ringgossip", "peer", "--config", home / name / "node.yaml"
            stack.enter_context(running(*host, *peer))
        clients = [stack.enter_context(client_of(home / f"n{number + 1}/data")) for number in range(len(on))]
        wait_until(
            lambda: all(
                len({link["peer"] for link in client.status()["links"]}) == len(on) - 1 for client in clients
            ),
            60,
            "the links",
        )
        began = time.monotonic()
        clients[0].publish("models", source, copies=len(on) - 1, timeout=timeout)
        seconds = time.monotonic() - began
        for client in clients[1:]:
            if not filecmp.cmp(
                source, client.wait_for("models", source.name, timeout=timeout).path, shallow=False
            ):
                raise SystemExit("a copy differs from the file")
            dead = [member["name"] for member in client.members() if member["state"] == "dead"]
            if dead:
                raise SystemExit(f"{dead[0]} was declared dead while the link was saturated")
    return source.stat().st_size / seconds


def client_of(data: Path) -> Client:
    found: list[Client] = []

    def answers() -> bool:
        with contextlib.suppress(RinggossipError):
            found.append(connect(data))
        return bool(found)

    wait_until(answers, 60, f"the peer of {data}")
    return found[0]


def measure(row: Row, line: Path, folder: str | None, seconds: int) -> dict[str, float]:
    """Run each tool once over a new link."""
    rates = {}
    with scratch(folder) as home, hosts(row, line) as on:
        source, size = home / "weights.pth", row.mb * 10**6
        random_file(source, size)
        for title, (count, algorithm) in PLAIN_TCP.items():
            if algorithm != "bbr" or (row.bbr and has_bbr()):
                rates[title] = plain(on, count, algorithm, size, seconds)
        if shutil.which("rsync"):
            rates["rsync"] = rsync(on, source, seconds)
        return rates | {"ringgossip": ours(on, source, timeout=300)}


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=list(ROWS))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=10, help="after which the other tools are stopped")
    parser.add_argument("--folder", help="where to work; default: the temporary folder")
    options = parser.parse_args()
    rows = {name: ROWS[name] for name in options.rows}
    if options.quick:
        rows, options.rounds, options.seconds = {"loss": replace(ROWS["loss"], mb=20)}, 1, 2
    if not (has_bbr() and shutil.which("rsync")):
        skipped("the baselines need rsync, and a kernel with BBR")
    columns = "ringgossip", "rsync", *PLAIN_TCP
    lines = []
    with scratch(options.folder) as folder:
        if problem := prepare(folder / "line"):
            skipped(f"it needs root, network namespaces and a C compiler: {problem}")
            return 0
        for name, row in rows.items():
            runs = []
            for _ in range(options.rounds):
                runs.append(measure(row, folder / "line", options.folder, options.seconds))
                shown = ", ".join(f"{tool} {rate / 1e6:.1f}" for tool, rate in runs[-1].items())
                progress(f"{name}: {shown}")
            rates = {tool: median(rates_of_run[tool] for rates_of_run in runs) for tool in runs[0]}
            link = (
                f"{row.rtt_ms:g} ms, {100 * row.loss:g} %, {row.mbit:g} Mbit/s{'' if row.bbr else ', no BBR'}"
            )
            cells = [f"{rates[tool] / 1e6:.1f}" if tool in rates else "" for tool in columns]
            lines.append([link, f"{row.mb} MB", *cells])
    print(table(["round trip, loss, bandwidth", "file", *columns], lines))
    return 0


if __name__ == "__main__":
    sys.exit(main())
