"""Start and stop the demo's peers on this machine.

Each peer is a separate process, started as a user would start it, on a free port of 127.0.0.1, with its
output redirected to files. Every process is killed by pid when the demo ends, also after an error. If the
demo itself is killed, `reaper` kills them.
"""

import json
import os
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import ringgossip
from ringgossip.cli.demo import reaper
from ringgossip.client import Client
from ringgossip.errors import OperationFailed, PeerGone, RinggossipError

CLUSTER = "demo"
_READY_SECONDS = 60.0  # Generous, because a machine busy with self-play starts five peers slowly.
_POLL = 0.02


def wait_until(true: Callable[[], bool], seconds: float, pause: float = _POLL) -> bool:
    """Poll `true` for up to `seconds`; return whether it became true."""
    end = time.monotonic() + seconds
    while not true():
        if time.monotonic() >= end:
            return False
        time.sleep(pause)
    return True


def _free_port() -> int:
    """Return a currently unused port of 127.0.0.1."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def _run(module: str, *arguments: object, out: Path, log: Path, group: int | None) -> subprocess.Popen[bytes]:
    """Start `python -m module` of this copy of the package in a process group, with its output in files."""
    here = str(Path(ringgossip.__file__).parent.parent)
    path = os.pathsep.join(filter(None, (here, os.environ.get("PYTHONPATH"))))
    command = [sys.executable, "-m", module, *map(str, arguments)]
    with out.open("ab") as stdout, log.open("ab") as stderr:
        return subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=stdout,
            stderr=stderr,
            env=os.environ | {"PYTHONPATH": path},
            text=False,
            process_group=group,
        )


@dataclass(slots=True)
class Node:
    """One peer process and its folder."""

    name: str
    folder: Path
    group: int | None = None  # the process group to start it in
    process: subprocess.Popen[bytes] | None = None
    address: str = ""
    starts: int = 0
    client: Client = field(init=False)

    def __post_init__(self) -> None:
        self.client = Client(self.data)

    @property
    def data(self) -> Path:
        return self.folder / "data"

    @property
    def running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def start(self) -> None:
        """Start the process; call `wait_ready` before using the client."""
        self.starts += 1
        configured = ("peer", "--config", self.folder / "node.yaml", "--json")
        self.process = _run(
            "ringgossip", *configured, out=self._output(), log=self.folder / "log", group=self.group
        )

    def wait_ready(self) -> None:
        """Wait for the `Ready` event and store its address; raise `OperationFailed` on exit or timeout."""
        if not wait_until(lambda: bool(self._first_line()) or not self.running, _READY_SECONDS):
            raise OperationFailed(
                f"{self.name} was not ready after {_READY_SECONDS:g} s: see its log with --keep DIR"
            )
        line = self._first_line()
        if not line:
            said = (self.folder / "log").read_text(errors="replace").strip().splitlines()
            raise OperationFailed(f"{self.name} exited at startup: {said[-1] if said else 'no output'}")
        self.address = json.loads(line)["address"]

    def _output(self) -> Path:
        return self.folder / f"events-{self.starts}.jsonl"

    def _first_line(self) -> str:
        text = self._output().read_text(errors="replace")
        return text.partition("\n")[0] if "\n" in text else ""

    def kill(self) -> None:
        """Kill the process with SIGKILL."""
        if self.process is not None:
            self.process.kill()
            self.process.wait()

    def leave(self) -> None:
        """Request a graceful shutdown with SIGTERM."""
        if self.process is not None:
            self.process.terminate()

    def ended(self, seconds: float) -> int | None:
        """Return the exit code, or None if the process is still running after `seconds`."""
        if self.process is None:
            return None
        try:
            return self.process.wait(seconds)
        except subprocess.TimeoutExpired:
            return None

    def received(self) -> int:
        """Return the chunk bytes that this process has received; 0 if it is not running."""
        try:
            return int(self.client.status()["counters"].get("chunk_bytes_received", 0))
        except RinggossipError:
            return 0

    def pulled(self, name: str) -> tuple[int, int] | None:
        """Return (done, total) bytes of the transfer of an artifact, or None when there is none."""
        try:
            transfers: list[dict[str, Any]] = [*self.client.transfers()]
        except PeerGone:
            return None
        for entry in transfers:
            if entry["artifact"].endswith("/" + name):
                return entry["done"], entry["total"]
        return None


class Cluster:
    """The demo's peers; a context manager that kills every process it started."""

    def __init__(self, folder: Path, peers: int, *, temporary: bool = False) -> None:
        """A `temporary` folder is removed if this process is killed."""
        self.folder = folder
        self._reaper = subprocess.Popen(
            [sys.executable, "-I", reaper.__file__, *([folder] if temporary else [])],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            process_group=0,
        )
        names = [f"node-{number}" for number in range(1, peers + 1)]
        self.nodes = [Node(name, folder / name, self._reaper.pid) for name in names]
        self.others: list[subprocess.Popen[bytes]] = []
        self._status = f"127.0.0.1:{_free_port()}"

    @property
    def page(self) -> str:
        """The URL of the cluster page, served by the first peer."""
        return f"http://{self._status}/"

    def enroll(self) -> None:
        """Create the cluster and every node's credentials, as `init` and `enroll` do."""
        from ringgossip.identity.authority import create_cluster, enroll

        create_cluster(self.folder / "authority", CLUSTER)
        for node in self.nodes:
            enroll(self.folder / "authority", node.name, node.folder / "credentials")

    def start(self, ready: Callable[[Node], None]) -> None:
        """Start the first peer, then the others with the first as their seed; call `ready` for each."""
        first, *others = self.nodes
        self._configure(first, [], status=self._status)
        first.start()
        first.wait_ready()
        ready(first)
        for node in others:
            self._configure(node, [first.address])
            node.start()
        for node in others:
            node.wait_ready()
            ready(node)

    def _configure(self, node: Node, seeds: list[str], **more: str) -> None:
        lines = {
            "cluster": CLUSTER,
            "node": node.name,
            "role": "training",
            "data": str(node.data),
            "credentials": str(node.folder / "credentials"),
            "listen": "127.0.0.1:0",
            "seeds": seeds,
            # Disable the disk limits so that the demo also runs on a nearly full laptop.
            "disk": {"stop_percent": 100, "resume_percent": 99, "floor_bytes": 0},
            **more,
        }
        # JSON values are valid YAML.
        (node.folder / "node.yaml").write_text(
            "".join(f"{key}: {json.dumps(value)}\n" for key, value in lines.items())
        )

    def know_each_other(self) -> bool:
        """Return whether every peer sees all others as alive."""
        names = {node.name for node in self.nodes}
        try:
            views = [node.client.members() for node in self.nodes]
        except RinggossipError:
            return False
        return all({entry["name"] for entry in view if entry["state"] == "alive"} == names for view in views)

    def run(self, module: str, *arguments: object) -> subprocess.Popen[bytes]:
        """Start another process that must not outlive the demo."""
        log = self.folder / f"{module.rpartition('.')[2]}.log"
        process = _run(module, *arguments, out=log, log=log, group=self._reaper.pid)
        self.others.append(process)
        return process

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, *_: object) -> None:
        processes = [node.process for node in self.nodes if node.process is not None] + self.others
        for process in processes:
            process.kill()
        for process in processes:
            process.wait()
        self._reaper.kill()
        self._reaper.communicate()
