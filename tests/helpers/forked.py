"""Start `ringgossip` in a process of its own, forked from a server that has imported it once.

Importing takes 0.6 s of CPU, more than most peers of a test use for their work. Tests of starting and of
signals, and the README's examples, start a new interpreter instead.
"""

import gc
import multiprocessing
import multiprocessing.connection
import os
import subprocess
import sys
import tempfile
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

# What most peers and commands import. The server skips a name that does not exist.
_PRELOADED = """
    cli.app cli.artifacts cli.authority cli.collected cli.config cli.data_disk cli.event_summary
    cli.event_text cli.history cli.join cli.members cli.other_user cli.peer cli.retire cli.start cli.status
    _base.scheduling api.preloading client config.yaml_nodes node.joining service.host service.stop_requests
"""
_CONTEXT = multiprocessing.get_context("forkserver")
_CONTEXT.set_forkserver_preload(
    [*(f"ringgossip.{name}" for name in _PRELOADED.split()), "encodings.idna", "yaml", __name__]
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
        self,
        arguments: Sequence[str],
        out: Path,
        err: Path,
        *,
        cwd: Path,
        constants: Constants,
        given: str = "",
    ) -> None:
        """`given` is its standard input, and must fit into a pipe."""
        out.write_bytes(b"")
        err.write_bytes(b"")
        self._arguments = list(arguments)
        environment = os.environ | {"PYTHONPATH": str(Path(ringgossip.__file__).parent.parent)}
        self._process = _CONTEXT.Process(
            target=_run, args=(self._arguments, out, err, cwd, environment, constants, given), daemon=True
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


def run_command(*words: object, given: str = "", check: bool = True) -> subprocess.CompletedProcess[str]:
    """Run `ringgossip WORDS` to its end, and capture its output. With `check`, it must succeed."""
    arguments = list(map(str, words))
    with tempfile.TemporaryDirectory() as folder:
        out, err = Path(folder, "out"), Path(folder, "err")
        process = Forked(arguments, out, err, cwd=Path.cwd(), constants={}, given=given)
        try:
            code = process.wait()
        finally:
            process.kill()
        done = subprocess.CompletedProcess(arguments, code, out.read_text(), err.read_text())
    assert code == 0 or not check, done
    return done


def _run(
    arguments: list[str],
    out: Path,
    err: Path,
    cwd: Path,
    environment: Mapping[str, str],
    constants: Constants,
    given: str,
) -> None:
    gc.freeze()  # A collection would copy every page that we share with the server.
    if given:
        reader, writer = os.pipe()
        with os.fdopen(writer, "w") as pipe:
            pipe.write(given)
        sys.stdin = os.fdopen(reader)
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
