"""Start `ringgossip` in a process of its own, forked from a server that has imported it once.

Importing takes 0.6 s of CPU, more than most peers of a test use for their work. Tests of starting and of
signals, and the README's examples, start a new interpreter instead.
"""

import multiprocessing
import multiprocessing.connection
import os
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from importlib import import_module
from pathlib import Path

import ringgossip
from ringgossip.cli import main
from tests.helpers.waiting import TIMEOUT

Constants = Mapping[str, object]  # new values of module constants, by dotted name

# A new node that is alone waits 10 s for members before it publishes, in case they remember its earlier life.
# The first node of a new cluster has none, so tests shorten its wait.
FOUNDER: Constants = {"ringgossip.protocol.catalog.authorship.ALONE": 0.1}

_CONTEXT = multiprocessing.get_context("forkserver")
_CONTEXT.set_forkserver_preload(
    [f"ringgossip.{name}" for name in ("cli.app", "cli.peer", "cli.event_text", "service.host")] + ["yaml"]
)


class EarlierDate:
    """A replacement for `time.time`, as one of a process's constants."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds

    def __call__(self) -> float:
        return time.time_ns() / 1e9 - self._seconds


class Forked:
    """A running command, with the part of `subprocess.Popen` that tests use."""

    def __init__(
        self, arguments: Sequence[str], out: Path, err: Path, *, cwd: Path, constants: Constants
    ) -> None:
        out.write_bytes(b"")
        err.write_bytes(b"")
        self._arguments = list(arguments)
        environment = os.environ | {"PYTHONPATH": str(Path(ringgossip.__file__).parent.parent)}
        self._process = _CONTEXT.Process(
            target=_run, args=(self._arguments, out, err, cwd, environment, constants), daemon=True
        )
        self._process.start()
        self._polling = threading.Lock()  # The exit code can be read from the server only once.

    @property
    def pid(self) -> int:
        assert self._process.pid is not None
        return self._process.pid

    def poll(self) -> int | None:
        with self._polling:
            return self._process.exitcode

    def wait(self, timeout: float = TIMEOUT) -> int:
        if self.poll() is None:
            multiprocessing.connection.wait([self._process.sentinel], timeout)
        if (code := self.poll()) is None:
            raise subprocess.TimeoutExpired(self._arguments, timeout)
        return code

    def kill(self) -> None:
        if self.poll() is None:
            self._process.kill()


def _run(
    arguments: list[str],
    out: Path,
    err: Path,
    cwd: Path,
    environment: Mapping[str, str],
    constants: Constants,
) -> None:
    for number, path in enumerate((out, err), start=1):
        with path.open("ab") as file:
            os.dup2(file.fileno(), number)
    assert str(Path(ringgossip.__file__).parent.parent) == environment["PYTHONPATH"], "another ringgossip"
    os.chdir(cwd)
    os.environ.clear()
    os.environ.update(environment)
    for dotted, value in constants.items():
        module, _, name = dotted.rpartition(".")
        assert hasattr(import_module(module), name), dotted
        setattr(sys.modules[module], name, value)
    sys.argv = ["ringgossip", *arguments]
    sys.exit(main())
