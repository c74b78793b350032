"""Real peers for tests: each its own process."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import yaml

import ringgossip
from ringgossip.client import Client
from ringgossip.errors import PeerGone
from ringgossip.identity.authority import create_cluster, enroll
from tests.helpers.forked import FOUNDER, Forked
from tests.helpers.waiting import TIMEOUT, until

CLUSTER = "ringrift"


def make_cluster(folder: Path, *names: str) -> None:
    """Write an authority and the credentials of every name: `folder/name`."""
    create_cluster(folder / "authority", CLUSTER)
    for name in names:
        enroll(folder / "authority", name, folder / name)


def pid_of_peer(data: Path, but: int = 0) -> int:
    """Return the pid of the peer on this folder; 0 if none answers or the pid is `but`."""
    try:
        with Client(data) as client:
            pid = int(client.status()["pid"])
    except PeerGone:
        return 0
    return pid if pid != but else 0


def write_config(folder: Path, name: str, **more: Any) -> Path:
    """Write node.yaml of a node of `make_cluster`; keys may be given or overruled."""
    keys = {
        "cluster": CLUSTER,
        "node": name,
        "data": str(folder / f"{name}-data"),
        "credentials": str(folder / name),
        "listen": "127.0.0.1:0",
        "gossip_interval_seconds": 1.0,
        "want": ["games", "models", "npz"],
        **more,
    }
    path = folder / f"{name}.yaml"
    path.write_text("".join(f"{key}: {json.dumps(value)}\n" for key, value in keys.items()))
    return path


class PeerProcess:
    """`ringgossip peer` as a process; what it prints goes to files."""

    def __init__(self, config: Path, *options: str, within: Sequence[str] = (), fork: bool = True) -> None:
        """Without `fork`, start a new interpreter as a user would.

        `within` is a command prefix for that, for example to enter a network namespace.
        """
        self.config = config
        self.out = config.with_suffix(".out")
        self.err = config.with_suffix(".err")
        self.process: Forked | subprocess.Popen[bytes]
        command = ["peer", "--config", str(config), *options]
        if fork and not within:
            constants = {} if yaml.safe_load(config.read_text()).get("seeds") else FOUNDER
            self.process = Forked(command, self.out, self.err, cwd=Path.cwd(), constants=constants)
            return
        with self.out.open("wb") as out, self.err.open("wb") as err:
            self.process = subprocess.Popen(
                [*within, sys.executable, "-m", "ringgossip", *command],
                stdout=out,
                stderr=err,
                env=os.environ | {"PYTHONPATH": str(Path(ringgossip.__file__).parent.parent)},
            )

    def ready(self) -> PeerProcess:
        """Wait for the peer's first line of output."""
        until(lambda: "\n" in self.out.read_text() or self.process.poll() is not None)
        assert self.process.poll() is None, self.err.read_text()
        return self

    @property
    def address(self) -> str:
        line = self.out.read_text().splitlines()[0]
        return str(json.loads(line)["address"]) if line.startswith("{") else line.split()[3].rstrip(",")

    @property
    def data(self) -> Path:
        return self.config.with_name(f"{self.config.stem}-data")

    @property
    def client(self) -> Client:
        return Client(self.data)

    def send(self, number: signal.Signals) -> None:
        os.kill(self.process.pid, number)

    def end(self, seconds: float = TIMEOUT) -> int:
        """Wait for the process to exit; return its exit code."""
        return self.process.wait(seconds)

    def kill(self) -> None:
        """Send SIGKILL and wait for the process to exit."""
        if self.process.poll() is None:
            self.process.kill()
        self.process.wait()
