"""Run commands and peers in one folder, as a user's script does."""

import http.client
import json
import os
import signal
import socket
import ssl
from collections.abc import Callable, Container
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

from tests.helpers.cluster import free_port
from tests.helpers.forked import Constants, Forked
from tests.helpers.waiting import TIMEOUT, until

HERE = Path(__file__).resolve().parent
HOST = "127.0.0.1"


class Sandbox:
    """A working directory and its processes. Keyword arguments in capitals are environment variables."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self._running: dict[str, Forked] = {}
        self._held = ExitStack()

    def run(self, *words: object, codes: Container[int] = (0,), **variables: str) -> str:
        """Run a command that must exit with one of `codes`; return its output."""
        code = self._spawn("command", words, {}, variables).wait(2 * TIMEOUT)
        assert code in codes, f"{words}: {self.output('command', 'err')}{self.output('command')}"
        return self.output("command")

    def json(self, *words: object, **options: Any) -> Any:
        return json.loads(self.run(*words, "--json", **options))

    def start(self, name: str, *words: object, constants: Constants | None = None, **variables: str) -> Any:
        """Start `peer`, `start` or `join`, and return its first event."""
        process = self._spawn(name, (*words, "--json"), constants or {}, variables)
        until(lambda: self.lines(name) or process.poll() is not None, f"{name} to start")
        assert process.poll() is None, self.output(name, "err")
        return self.lines(name)[0]

    def stop(self, name: str) -> None:
        os.kill(self._running[name].pid, signal.SIGTERM)
        assert self._running[name].wait() == 0

    def kill(self, name: str) -> None:
        self._running[name].kill()
        self._running[name].wait()

    def output(self, name: str, stream: str = "out") -> str:
        return (self.root / f"{name}.{stream}").read_text()

    def lines(self, name: str, stream: str = "out") -> list[Any]:
        """Return the complete lines of JSON that a process has written."""
        return [json.loads(line) for line in self.output(name, stream).split("\n")[:-1] if line[:1] == "{"]

    def silent_address(self) -> str:
        """Return an address that we hold until the end, and at which nothing answers."""
        port = free_port(HOST)
        for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
            self._held.enter_context(socket.socket(type=kind)).bind((HOST, port))
        return f"{HOST}:{port}"

    def close(self) -> None:
        """Kill all processes, and fail if one has logged a bug."""
        for name in self._running:
            self.kill(name)
        self._held.close()
        for name in self._running:
            print(f"--- {name}\n{self.output(name, 'err')[-4000:]}")
            assert "Traceback" not in self.output(name, "err")

    def _spawn(
        self, name: str, words: tuple[object, ...], constants: Constants, variables: dict[str, str]
    ) -> Forked:
        out, err = self.root / f"{name}.out", self.root / f"{name}.err"
        with patch.dict(os.environ, variables):
            self._running[name] = Forked(list(map(str, words)), out, err, cwd=self.root, constants=constants)
        return self._running[name]


def becomes(value: Callable[[], object], expected: object) -> None:
    """Wait until `value()` equals `expected`; a failure shows the difference."""
    with suppress(AssertionError):
        until(lambda: value() == expected)
        return
    assert value() == expected


def get(
    address: str,
    path: str,
    headers: dict[str, str] | None = None,
    *,
    tls: bool = False,
    credentials: Path | None = None,
) -> tuple[int, http.client.HTTPMessage, bytes]:
    """Return the status, headers and body of a page; of server-sent events, the first."""
    port = int(address.rpartition(":")[2])
    connection = http.client.HTTPConnection(HOST, port, timeout=TIMEOUT)
    if tls:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        if credentials:
            context.load_cert_chain(credentials / "node.crt", credentials / "node.key")
        connection = http.client.HTTPSConnection(HOST, port, timeout=TIMEOUT, context=context)
    with closing(connection):
        connection.request("GET", path, headers=headers or {})
        answer = connection.getresponse()
        if answer.headers.get_content_type() == "text/event-stream":
            return answer.status, answer.headers, next(line for line in answer if line[:5] == b"data:")[5:]
        return answer.status, answer.headers, answer.read()


def configure(sandbox: Sandbox, node: str, **keys: object) -> list[str]:
    """Enroll a node, and return the command that starts it."""
    sandbox.run("enroll", "authority", "--node", node, "-o", f"{node}-credentials")
    keys |= {"cluster": "t", "node": node, "data": node, "credentials": f"{node}-credentials", "copies": 1}
    keys |= {"role": "training", "listen": f"{HOST}:0", "disk": {"min_free_bytes": 0, "floor_bytes": 0}}
    (sandbox.root / f"{node}.yaml").write_text(json.dumps(keys))
    return ["peer", "--config", f"{node}.yaml"]
