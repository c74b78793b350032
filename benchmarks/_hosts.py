"""The machines of `rehearsal.py`. Use them only inside the namespaces of `tests/helpers/moosefs.py`."""

import contextlib
import json
import os
import signal
import subprocess
import time
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from typing import Any

from _cluster import family, wait_until

import ringgossip

_ROUTER = "10.98.0.254"


def _run(line: str) -> None:
    subprocess.run(line.split(), check=True)


class Host:
    """A machine with an address, a home folder and a peer."""

    def __init__(self, name: str, number: int, home: Path, log: Path, python: str) -> None:
        self.name = self.node = name
        self.address = f"10.98.0.{number}"
        self.home, self.log, self.python = home, log, python
        self.models, self.games, self.arrays = home / "models", home / "data/games", home / "data/training"
        self.verb = ["peer"]
        self.settings: dict[str, Any] = {}  # of node.yaml
        self.disk = {"min_free_bytes": "5 GB"}  # All hosts share one disk, of which they may take over 70 %.
        self.received: list[tuple[float, int]] = []  # times, with the bytes since the peer's start
        self._enter: list[str] = []
        for folder in self.models, self.games, self.arrays, home / "data/selfplay":
            folder.mkdir(parents=True)

    def plug_in(self, mbit: int = 0) -> None:
        """Give the host its address: on loopback, or in a namespace behind a link with this bandwidth."""
        if not mbit:
            _run(f"ip address add {self.address}/32 dev lo")
            return
        holder = subprocess.Popen(["unshare", "--net", "sh", "-c", "echo; sleep 1d"], stdout=subprocess.PIPE)
        holder.stdout.readline()
        inside = f"nsenter --net --target {holder.pid}"
        self._enter = inside.split()
        _run(f"ip link add name wan type veth peer name wan netns {holder.pid}")
        for where, address in ("", _ROUTER), (inside, self.address):
            _run(f"{where} ip address add {address}/24 dev wan")
            _run(f"{where} ip link set wan up")
            _run(f"{where} ip link set lo up")
            _run(f"{where} tc qdisc add dev wan root tbf rate {mbit}mbit burst 64kb latency 100ms")

    def _spawn(self, *words: object, **streams: Any) -> subprocess.Popen[str]:
        variables = os.environ | {
            "RINGGOSSIP_DATA": str(self.home / "ringgossip-data"),
            "RINGGOSSIP_LISTEN": f"{self.address}:7946",
        }
        variables.pop("PYTHONPATH", None)  # Each Python runs the release that is installed in it.
        command = [*self._enter, self.python, "-m", "ringgossip", *map(str, words)]
        return subprocess.Popen(command, cwd=self.home, env=variables, text=True, **streams)

    def type(self, *words: object, check: bool = True) -> str:
        """Run a command of ringgossip, and return what it prints."""
        process = self._spawn(*words, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        output, error = process.communicate()
        if check and process.returncode:
            raise RuntimeError(f"{self.name}: {words[0]} failed: {error}")
        return output

    def start(self) -> None:
        (self.home / "node.yaml").write_text(json.dumps(self.settings | {"disk": self.disk}))
        with self.log.open("a") as log:
            self._peer = self._spawn(*self.verb, "--verbose", "--log", "json", stdout=log, stderr=log)
        wait_until(lambda: bool(self.type("members", check=False)), 120, f"{self.name}: see {self.log}", 0.5)
        self.node = json.loads(self.type("status", "--json", check=False))["node"]

    def stop(self, notice: float = 30) -> None:
        """Send SIGTERM, and kill the peer with its helpers after `notice` seconds."""
        if notice:
            self._peer.terminate()
        try:
            self._peer.wait(notice)
        except subprocess.TimeoutExpired:
            for pid in family(self._peer.pid):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            self._peer.wait()

    def note_received(self) -> None:
        with contextlib.suppress(ringgossip.RinggossipError):  # The peer is down.
            counters = ringgossip.connect(self.home / "ringgossip-data").status()["counters"]
            self.received.append((time.time(), counters["chunk_bytes_received"]))

    def events(self) -> Iterator[dict[str, Any]]:
        """Yield the log lines of all its runs."""
        with self.log.open() as log:
            for line in log:
                with contextlib.suppress(ValueError, KeyError):
                    event = json.loads(line)
                    yield event | {"time": datetime.fromisoformat(event["time"]).timestamp()}
