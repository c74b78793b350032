"""Clusters of real peer processes, which tests start, kill and query as a user would.

Every cluster has its own authority, ports and loopback host, so several can run on one machine.
`Cluster.close` kills every process and returns any log lines that indicate a bug.
"""

import json
import os
import random
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Any

import ringgossip
from ringgossip.client import Artifact, Client
from ringgossip.identity.authority import create_cluster, enroll
from tests.helpers.forked import FOUNDER, Constants, Forked
from tests.helpers.waiting import TIMEOUT, until

CLUSTER = "ringrift"

Program = tuple[str, ...]  # the arguments of a new interpreter
_PEER: Program = ("-m", "ringgossip")

# The running clusters, whose logs are shown when a test fails.
running: list[Cluster] = []


def each(nodes: Iterable[Node], true: Callable[[Node], object], what: str) -> None:
    """Wait until `true` holds for every node."""
    for node in nodes:
        until(partial(true, node), f"{node.name} {what}")


def probe_rounds(nodes: Iterable[Node], rounds: int) -> None:
    """Let each node run for about `rounds` probe intervals, counted by its pings and acks.

    For claims that something does *not* happen: a sleep would check less on a slower machine.
    """
    before = {node: node.counter("datagrams_sent") for node in nodes}
    each(before, lambda node: node.counter("datagrams_sent") >= before[node] + 2 * rounds, "to probe")


def _environment(ours: bool = True) -> dict[str, str]:
    """Return the environment for running this checkout, or else the interpreter's installed release."""
    if ours:
        return os.environ | {"PYTHONPATH": str(Path(ringgossip.__file__).parent.parent)}
    return {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}


_given: set[tuple[str, int]] = set()


def _own_ports() -> range:
    """Return this pytest-xdist worker's ports. Another worker cannot see that an unbound one is taken."""
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    workers = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", 1))
    return range(12_000 + worker, 32_000, workers)


def free_port(host: str) -> int:
    """Return a port on `host` that is free, not yet handed out, and below the ephemeral range."""
    while True:
        port = random.choice(_own_ports())
        if (host, port) in _given:
            continue  # Its user may not have bound it yet.
        try:
            with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
                tcp.bind((host, port))
                udp.bind((host, port))
                _given.add((host, port))
                return port
        except OSError:
            continue


class Node:
    """One node: its configuration, its current process, and the output of all its runs."""

    def __init__(self, folder: Path, name: str, address: str, keys: dict[str, Any]) -> None:
        self.name = name
        self._log_name = name  # A token node learns its name only later.
        self.folder = folder
        self.address = address
        self.data = folder / f"{name}-data"
        self.keys = keys
        self.process: Forked | subprocess.Popen[bytes] | None = None
        self._starts = 0
        self._client: Client | None = None

    # --- lifecycle --------------------------------------------------------------------------------

    def start(
        self,
        *,
        wait: bool = True,
        program: Program = (),
        python: str | None = None,
        constants: Constants | None = None,
        **keys: Any,
    ) -> Node:
        """Start the process and wait until it is ready; `keys` override node.yaml from now on.

        `python` is an interpreter with another version of ringgossip installed. Without it and `program`,
        the process is forked, with other values for `constants`.
        """
        assert not self.alive, f"{self.name} runs already"
        self.keys.update(keys)
        self.address = self.keys["listen"]
        config = self.folder / f"{self.name}.yaml"
        config.write_text("".join(f"{key}: {json.dumps(value)}\n" for key, value in self.keys.items()))
        self._starts += 1
        command = ["peer", "--config", str(config), "--json"]
        if python or program:
            with self._log("out").open("wb") as out, self._log("err").open("wb") as err:
                self.process = subprocess.Popen(
                    [python or sys.executable, *(program or _PEER), *command],
                    stdin=subprocess.DEVNULL,
                    stdout=out,
                    stderr=err,
                    env=_environment(ours=python is None),
                    cwd=self.folder,
                )
        else:
            is_founder = self._starts == 1 and self.keys.get("seeds") == [self.address]
            constants = {**(FOUNDER if is_founder else {}), **(constants or {})}
            self.process = Forked(
                command, self._log("out"), self._log("err"), cwd=self.folder, constants=constants
            )
        return self.ready() if wait else self

    def ready(self) -> Node:
        """Wait for the peer's first line of output."""
        until(lambda: b"\n" in self._log("out").read_bytes() or not self.alive, f"{self.name} to be ready")
        assert self.alive, f"{self.name} ended at its start: {self._log('err').read_text()}"
        return self

    @property
    def alive(self) -> bool:
        return self.process is not None and self.process.poll() is None

    @property
    def pid(self) -> int:
        assert self.process is not None
        return self.process.pid

    def send(self, number: signal.Signals) -> None:
        os.kill(self.pid, number)

    def kill(self) -> None:
        """Send SIGKILL and wait for the process to exit."""
        if self.process is not None:
            if self.process.poll() is None:
                self.process.kill()
            self.process.wait()

    def end(self, seconds: float = TIMEOUT) -> int:
        """Wait for the process to exit; return its exit code."""
        assert self.process is not None
        return self.process.wait(seconds)

    def stop(self, number: signal.Signals = signal.SIGTERM) -> None:
        """Shut the peer down gracefully and expect exit code 0."""
        self.send(number)
        code = self.end()
        assert code == 0, f"{self.name} left with {code}"

    # --- output -----------------------------------------------------------------------------------

    def _log(self, stream: str) -> Path:
        return self.folder / f"{self._log_name}.{self._starts}.{stream}"

    @property
    def lines(self) -> list[str]:
        """The log lines of the current or most recent process."""
        return self._log("err").read_text(errors="replace").splitlines()

    def events(self, kind: str, /, **fields: object) -> list[dict[str, Any]]:
        """Return the events of this kind with these fields that its present process has printed so far.

        A peer prints a moment after its client shows the change. To expect something, use `event` or `logs`.
        """
        found = []
        for line in self._log("out").read_text().split("\n")[:-1]:
            event = json.loads(line)
            if event["event"] == kind and all(event[name] == value for name, value in fields.items()):
                found.append(event)
        return found

    def event(self, kind: str, /, **fields: object) -> dict[str, Any]:
        """Wait for an event of this kind with these fields; return the first one."""
        return until(lambda: self.events(kind, **fields), f"{self.name} to print {kind} {fields}")[0]

    def logs(self, words: str) -> list[str]:
        """Wait for a log line with these words; return all that have them."""
        return until(lambda: [line for line in self.lines if words in line], f"{self.name} to log {words!r}")

    def story(self, stream: str) -> str:
        """Return the last 8,000 characters that each run wrote to `out` or `err`."""
        parts = []
        for number in range(1, self._starts + 1):
            text = (self.folder / f"{self._log_name}.{number}.{stream}").read_text(errors="replace")
            parts.append(f"[start {number}]\n{text[-8000:]}")
        return "".join(parts)

    # --- queries ----------------------------------------------------------------------------------

    @property
    def client(self) -> Client:
        if self._client is None:
            self._client = Client(self.data)
        return self._client

    def counter(self, name: str) -> int:
        """Return a counter of the current process; 0 if it was never incremented."""
        return int(self.client.status()["counters"].get(name, 0))

    def catalog(self) -> dict[str, Artifact]:
        """Return every artifact it knows, by kind/origin/name."""
        return {artifact.text: artifact for artifact in self.client.artifacts()}

    def holds(self, artifact: Artifact) -> bool:
        """Return whether the node has its own verified copy of this or a later version."""
        mine = self.catalog().get(artifact.text)
        return mine is not None and mine.complete and not mine.via and mine.sequence >= artifact.sequence

    def states(self) -> dict[str, str]:
        """Return the node's view of every member's state."""
        return {member["name"]: member["state"] for member in self.client.members()}

    def sees(self, names: Iterable[str]) -> bool:
        """Return whether the node considers all these members alive."""
        states = self.states()
        return all(states.get(name) == "alive" for name in names)


class Cluster:
    """An authority and its nodes below one folder."""

    def __init__(self, folder: Path, name: str = CLUSTER) -> None:
        self.folder = folder
        self.name = name
        self.authority = folder / "authority"
        create_cluster(self.authority, name)
        self.host = f"127.{random.randrange(1, 255)}.{random.randrange(1, 255)}.1"
        self.nodes: dict[str, Node] = {}
        self.others: list[subprocess.Popen[Any]] = []
        running.append(self)

    def node(self, name: str, **keys: Any) -> Node:
        """Enroll a node; its seed is the first one. `keys` go to its node.yaml."""
        address = f"{self.host}:{free_port(self.host)}"
        seeds = [next(iter(self.nodes.values())).address] if self.nodes else [address]
        written = {
            "cluster": self.name,
            "node": name,
            "data": str(self.folder / f"{name}-data"),
            "credentials": str(enroll(self.authority, name, self.folder / name)),
            "listen": address,
            "seeds": seeds,
            # The default interval would slow down tests that need anti-entropy.
            "gossip_interval_seconds": 2.0,
            # Replicate everything: most tests are not about placement.
            "want": ["games", "models", "npz"],
            **keys,
        }
        node = Node(self.folder, name, written["listen"], written)
        self.nodes[name] = node
        return node

    def start(self, count: int, **keys: Any) -> list[Node]:
        """Start `count` peers and wait until they all see each other."""
        nodes = [self.node(f"node-{number}", **keys) for number in range(1, count + 1)]
        for node in nodes:
            node.start(wait=False)
        for node in nodes:
            node.ready()
        self.meet(*nodes)
        return nodes

    def meet(self, *nodes: Node) -> None:
        """Wait until these nodes all see each other as alive."""
        names = [node.name for node in nodes]
        each(nodes, lambda node: node.sees(names), f"to see {names}")

    def publish(self, node: Node, kind: str, path: Path) -> subprocess.Popen[bytes]:
        """Start `ringgossip publish` in a process that is killed when the cluster closes."""
        command = [sys.executable, "-m", "ringgossip", "publish", kind, str(path), "--data", str(node.data)]
        self.others.append(
            subprocess.Popen(
                command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, env=_environment()
            )
        )
        return self.others[-1]

    def close(self) -> list[str]:
        """Kill all processes; return the log lines that indicate a bug."""
        try:
            for process in self.others:
                if process.poll() is None:
                    process.kill()
                process.wait()
            for node in self.nodes.values():
                node.kill()
        finally:
            running.remove(self)
        return [
            f"{node.name}: {line}"
            for node in self.nodes.values()
            for line in node.story("err").splitlines()
            if "Traceback" in line
            or "a bug in ringgossip" in line
            or "a bug of ringgossip" in line  # the wording of older releases
        ]


def everywhere(nodes: Iterable[Node], artifact: Artifact) -> None:
    """Wait until all of these hold a verified copy of this or a later version."""
    each(nodes, lambda node: node.holds(artifact), f"to hold {artifact.text}@{artifact.sequence}")
