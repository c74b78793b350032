"""Run real peers on loopback for benchmarks, and read their resource use from /proc.

Each peer is a separate `ringgossip peer` process. CPU time includes the peer's snapshot helper.
"""

import contextlib
import os
import random
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from ringgossip.client import Client, connect
from ringgossip.errors import RinggossipError
from ringgossip.identity.authority import create_cluster, enroll

_TICKS = os.sysconf("SC_CLK_TCK")
_IN_NAMESPACE = "RINGGOSSIP_BENCHMARK_NAMESPACE"


_ports = iter(random.sample(range(12_000, 32_000), 20_000))


def free_port() -> int:
    """Return a free port below the ephemeral range, so that no outgoing connection takes it first."""
    for port in _ports:
        tcp, udp = socket.socket(), socket.socket(type=socket.SOCK_DGRAM)
        with contextlib.suppress(OSError), tcp, udp:
            tcp.bind(("127.0.0.1", port))
            udp.bind(("127.0.0.1", port))
            return port
    raise OSError("no port is free")


def _stat(pid: int) -> list[str]:
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()


def family(pid: int) -> list[int]:
    """Return the ids of a process and all its descendants."""
    found = [pid]
    for parent in found:
        with contextlib.suppress(OSError):  # The process has exited.
            for task in Path(f"/proc/{parent}/task").iterdir():
                with contextlib.suppress(OSError):  # The thread has exited.
                    found += [int(child) for child in (task / "children").read_text().split()]
    return found


def cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process and its living children so far."""
    total = 0
    for one in family(pid):
        with contextlib.suppress(OSError):
            total += sum(int(field) for field in _stat(one)[11:15])
    return total / _TICKS


def io_bytes(pid: int) -> tuple[int, int]:
    """Return the bytes that a process and its descendants have read and written with system calls."""
    read = written = 0
    for one in family(pid):
        with contextlib.suppress(OSError):
            counts = dict(line.split(": ") for line in Path(f"/proc/{one}/io").read_text().splitlines())
            read, written = read + int(counts["rchar"]), written + int(counts["wchar"])
    return read, written


def disk_write_bytes(pid: int) -> int:
    """Return the bytes that a process and its descendants have caused to be written to a disk.

    Unlike `io_bytes`, this leaves out sockets, counts whole pages, and stays 0 on tmpfs.
    """
    written = 0
    for member in family(pid):
        with contextlib.suppress(OSError):
            counts = dict(line.split(": ") for line in Path(f"/proc/{member}/io").read_text().splitlines())
            written += int(counts["write_bytes"])
    return written


def peak_bytes(pid: int) -> int:
    """Return the peak resident set size of a process."""
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith("VmHWM:"):
            return int(line.split()[1]) * 1024
    return 0


def resident_bytes(pid: int) -> int:
    """Return the current resident set size of a process and its descendants."""
    total = 0
    for one in family(pid):
        for line in Path(f"/proc/{one}/status").read_text().splitlines():
            if line.startswith("VmRSS:"):
                total += int(line.split()[1]) * 1024
    return total


class RunningPeer:
    """One `ringgossip peer` process."""

    def __init__(self, name: str, folder: Path, process: subprocess.Popen[bytes]) -> None:
        self.name = name
        self.data = folder / name
        self.process = process
        self.client: Client = connect(self.data)
        self.answered = time.monotonic()

    def cpu(self) -> float:
        return cpu_seconds(self.process.pid)

    def peak(self) -> int:
        return peak_bytes(self.process.pid)

    def wait_complete(self, kind: str, origin: str, name: str, sequence: int, timeout: float) -> Path:
        """Wait for a verified copy and return its path; raise `TimedOut` if none arrives."""
        artifact = self.client.wait_for(kind, name, origin=origin, newer_than=sequence - 1, timeout=timeout)
        assert artifact.path is not None
        return Path(artifact.path)


@contextlib.contextmanager
def cluster(
    folder: Path,
    count: int,
    extra: str = "",
    again: bool = False,
    last_program: str = "",
    settle: float = 0.5 if "--quick" in sys.argv else 3.0,
    own: Sequence[str] = (),
    prefix: str = "node",
    seed: int = 0,
    waits_for_members: bool = True,
    want: str = "[games, models, npz]",
    timeout: float = 60.0,
    python: str = "",
) -> Iterator[list[RunningPeer]]:
    """Run a cluster of `count` peers and yield them once they all see each other.

    - `extra`, `own`: YAML to append to every node.yaml, and to that of each peer.
    - `again`: restart the peers that ran in this folder before, with their data.
    - `last_program`: Python code to run in the last peer's process before the peer starts.
    - `settle`: seconds to wait before yielding. A self-check measures nothing, so it hardly waits.
    - `prefix`: the start of the names. With another one, new nodes join the cluster of this folder.
    - `seed`: the port of a running peer to join, instead of the first of these.
    - `waits_for_members`: false if the cluster has other members, so that their number is unknown.
    - `want`, `timeout`: the `want:` of each peer, unless it is empty, and the seconds for their start.
    - `python`: that of an environment with another release, which then runs the peers.
    """
    command = [python, "-I", "-m", "ringgossip"] if python else [sys.executable, "-m", "ringgossip"]
    ca = folder / "authority"
    if not ca.exists():
        create_cluster(ca, "bench")
    ports = [free_port() for _ in range(count)]
    startup_timeout = timeout + 5.0 * count  # Startup took 10 s at a load average of 13.
    processes: list[subprocess.Popen[bytes]] = []
    peers: list[RunningPeer] = []
    try:
        for number, port in enumerate(ports):
            name = f"{prefix}-{number}"
            credentials = folder / f"{name}-credentials"
            if not again:
                enroll(ca, name, credentials)
            config = folder / f"{name}.yaml"
            config.write_text(
                f"cluster: bench\nnode: {name}\ndata: {folder / name}\ncredentials: {credentials}\n"
                f"listen: 127.0.0.1:{port}\nseeds: ['127.0.0.1:{seed or ports[0]}']\n"
                + (f"want: {want}\n" if want else "")
                + extra
                + (own[number] if own else "")
            )
            log = (folder / f"{name}.log").open("wb")
            program = command
            if last_program and number == count - 1:
                program = [sys.executable, "-c", f"{last_program}\nfrom ringgossip.cli import main\nmain()"]
            processes.append(subprocess.Popen([*program, "peer", "--config", config], stdout=log, stderr=log))
            log.close()
        for number, process in enumerate(processes):
            peers.append(_connect(f"{prefix}-{number}", folder, process, startup_timeout))
        wait_until(
            lambda: not waits_for_members or all(_alive(peer) == count + bool(seed) for peer in peers),
            startup_timeout,
            "the peers to see each other",
        )
        # Links open in the first seconds. Measure with open links, as in a running cluster.
        time.sleep(settle)
        yield peers
    finally:
        for process in processes:
            process.send_signal(signal.SIGTERM)
        for process in processes:
            try:
                process.wait(10.0)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()


def _alive(peer: RunningPeer) -> int:
    return sum(member["state"] == "alive" for member in peer.client.members())


def _connect(
    name: str, folder: Path, process: subprocess.Popen[bytes], startup_timeout: float
) -> RunningPeer:
    deadline = time.monotonic() + startup_timeout
    while True:
        try:
            return RunningPeer(name, folder, process)
        except RinggossipError:
            if process.poll() is not None or time.monotonic() > deadline:
                log = (folder / f"{name}.log").read_text()
                raise SystemExit(f"{name} did not start:\n{log}") from None
            time.sleep(0.05)


def wait_until(true: Callable[[], bool], timeout: float, what: str, pause: float = 0.01) -> float:
    """Poll until the condition holds; return the elapsed seconds."""
    start = time.monotonic()
    while not true():
        if time.monotonic() - start > timeout:
            raise SystemExit(f"waited {timeout:.0f} s for {what}")
        time.sleep(pause)
    return time.monotonic() - start


def random_file(path: Path, size: int) -> None:
    """Write incompressible bytes and sync them."""
    with path.open("wb") as file:
        left = size
        while left:
            block = os.urandom(min(left, 2**24))
            file.write(block)
            left -= len(block)
        os.fsync(file.fileno())


@contextlib.contextmanager
def scratch(where: str | None) -> Iterator[Path]:
    """Make a temporary folder, and remove it."""
    folder = Path(tempfile.mkdtemp(prefix="ringgossip-bench-", dir=where))
    try:
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def allocated_bytes(folder: Path) -> int:
    """Return the disk space that a folder takes, counting hard links once."""
    blocks = {}
    for parent, _, names in os.walk(folder):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                status = Path(parent, name).lstat()
                blocks[status.st_ino] = status.st_blocks
    return 512 * sum(blocks.values())


def enter_namespace() -> bool:
    """Restart this program in a network namespace that has only loopback; return whether it is in one."""
    if os.environ.get(_IN_NAMESPACE):
        return True
    as_user = ["--map-current-user", "--keep-caps"] if os.getuid() else []
    unshare = ["unshare", "--net", *as_user, "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
    with contextlib.suppress(FileNotFoundError):
        if subprocess.run([*unshare, "true"], capture_output=True, check=False).returncode == 0:
            os.execvpe(unshare[0], [*unshare, sys.executable, *sys.argv], os.environ | {_IN_NAMESPACE: "1"})
    return False


def loopback_bytes() -> int:
    """Return the bytes that loopback has carried, with IP headers."""
    counters = Path("/proc/net/dev").read_text().partition(" lo:")[2]
    return int(counters.split()[0])
