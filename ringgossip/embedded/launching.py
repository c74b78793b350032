"""Start the process of an embedded peer, and wait until the peer runs.

This works in any program: with threads, in a notebook, or in a pool worker. The child is a fresh
interpreter that receives our module path. It never imports the program's `__main__`, so the program needs
no `if __name__` guard. It runs in its own session, so Ctrl-C reaches only the program. A frozen executable
has no interpreter to start, so its peer runs in a thread.
"""

import contextlib
import json
import logging
import os
import pickle
import re
import signal
import socket
import subprocess
import sys
import threading
import warnings
from base64 import b64encode
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import IO, Any, NamedTuple

from ringgossip._base.processes import close_in_children
from ringgossip.config import PeerConfig
from ringgossip.config.environment import TOKEN_VARIABLE
from ringgossip.embedded import child
from ringgossip.errors import OperationFailed, PeerGone
from ringgossip.kinds import added_kinds
from ringgossip.strategies import added_strategies
from ringgossip.wire.control import Lines, unpack, unpack_error

PARENT = "parent"  # placeholder attachment that keeps the peer alive until we have attached
_MAX_ANSWER = 16 * 1024 * 1024


class Started(NamedTuple):
    """A running peer. It waits for its first program to attach for as long as the `child` socket is open."""

    data: str
    joined: bool  # a peer was already running on this folder, so the new process has exited
    settings: str  # the peer's configuration, pickled and base64-encoded
    child: socket.socket
    process: Process | None


class Process:
    """The peer's process. A thread reaps it, so that it never becomes a zombie."""

    def __init__(self, process: subprocess.Popen[bytes], errors: IO[bytes]) -> None:
        self.ending = "runs"  # how the process exited, with the last line of its stderr
        self._process = process
        self._waiting = threading.Thread(
            target=self._wait, args=(errors,), name="ringgossip process", daemon=True
        )
        self._waiting.start()

    def _wait(self, errors: IO[bytes]) -> None:
        code = self._process.wait()
        how = f"was ended by {signal.Signals(-code).name}" if code < 0 else f"ended with exit code {code}"
        with errors:
            errors.seek(max(0, errors.seek(0, os.SEEK_END) - 4096))
            lines = errors.read().decode("utf-8", "replace").split("\n")
        reply = next((line.strip() for line in reversed(lines) if line.strip()), "")
        self.ending = f"{how}: {reply}" if reply else how

    def wait(self, seconds: float | None = None) -> bool:
        """Wait up to `seconds` for the process to exit; return whether it did."""
        self._waiting.join(seconds)
        return not self._waiting.is_alive()

    def kill(self) -> None:
        """Kill the process. This is safe at any time, because its files are crash-consistent."""
        self._process.kill()


def working_folder() -> str:
    """Return the working directory, or "." if it was deleted."""
    try:
        return str(Path.cwd())
    except OSError:
        return "."


def start_peer(config: PeerConfig | Path | None, token: str = "", folder: str = ".") -> Started:
    """Start a peer and wait until it runs. Re-raise its startup error, or `PeerGone` if the process dies.

    If `config` is None, the configuration comes from the environment and from the join `token`.
    `folder` is the working directory of the peer's process.
    """
    python = find_python()
    label = os.path.abspath(config) if isinstance(config, Path) else ""  # noqa: PTH100
    order = {
        "package": str(Path(child.__file__).absolute().parents[2]),
        "path": module_path(),
        "added": b64encode(pickle.dumps((added_strategies(), added_kinds()))).decode(),
        "config": label or None,
        "version": file_version(Path(label)) if label else "",
        "token": token,
        "folder": folder,
        "settings": b64encode(pickle.dumps(config)).decode() if isinstance(config, PeerConfig) else None,
        "program": PARENT,
        "level": logging.getLogger("ringgossip").getEffectiveLevel(),
    }
    ours, theirs = socket.socketpair()
    close_in_children(ours)
    close_in_children(theirs)
    process = None
    try:
        if python is None:
            _start_thread(order, theirs)
        else:
            with theirs:
                process = _start_process(python, label, theirs)
            with contextlib.suppress(ConnectionError):  # The child has died; `_answer` reports why.
                ours.sendall(json.dumps(order).encode() + b"\n")
        answer = _answer(ours, process)
    except BaseException:
        # The child exits when it sees the socket close.
        ours.close()
        raise
    return Started(answer["data"], answer["joined"], answer["settings"], ours, process)


def _start_process(python: str, label: str, parent: socket.socket) -> Process:
    # Keep the script's folder off `sys.path`, so that its files cannot shadow modules such as `json`.
    command = [python, "-P", child.__file__, label]
    # Capture stderr to report interpreter crashes. The child must not inherit our stderr: that may be a pipe
    # whose reader waits for EOF.
    memory = os.memfd_create("ringgossip") if hasattr(os, "memfd_create") else os.open(os.devnull, os.O_RDWR)
    errors = os.fdopen(memory, "r+b", buffering=0)
    # The environment may hold another peer's token. This peer's token is sent over the socket.
    environment = {name: text for name, text in os.environ.items() if name != TOKEN_VARIABLE}
    try:
        process = subprocess.Popen(
            command,
            stdin=parent.fileno(),
            stdout=subprocess.DEVNULL,
            stderr=errors,
            start_new_session=True,
            env=environment,
        )
    except OSError as problem:
        errors.close()
        raise OperationFailed(f"cannot start the peer's process: {python}: {problem.strerror}") from None
    return Process(process, errors)


def _start_thread(order: Mapping[str, Any], parent: socket.socket) -> None:
    from ringgossip.embedded.serving import serve

    warnings.warn(
        "there is no Python interpreter to start (sys.executable), so the peer runs in a thread. "
        "Next to busy Python threads it is up to 200 times slower, and it stalls while any call holds "
        "the GIL: run `ringgossip peer` as a separate process, and use `ringgossip.connect`",
        RuntimeWarning,
        stacklevel=2,
    )

    def run() -> None:
        with parent:
            serve(order, parent, own_process=False)

    threading.Thread(target=run, name="ringgossip", daemon=True).start()


def _answer(child_end: socket.socket, process: Process | None) -> Mapping[str, Any]:
    """Wait for the child's startup result, and forward its log records meanwhile."""
    lines = Lines(_MAX_ANSWER)
    while True:
        line = lines.next()
        if line is None:
            try:
                received = child_end.recv(65536)
            except ConnectionError:  # The child died before it had read its order.
                received = b""
            if not received:
                if process is not None:
                    process.wait()
                how = "ended" if process is None else process.ending
                raise PeerGone(f"the peer's process {how}, before the peer had started")
            lines.feed(received)
            continue
        message = unpack(line)
        if "error" in message:
            raise unpack_error(message["error"])
        if "result" in message:
            result: Mapping[str, Any] = message["result"]
            return result
        log_here(message["part"])


# --- finding the interpreter and modules ----------------------------------------------------------


def find_python() -> str | None:
    """Return the interpreter to start, or None in a frozen program.

    In a program that embeds Python, for example a web server, `sys.executable` may be that program.
    In that case, search for the interpreter under `sys.exec_prefix`.
    """
    if getattr(sys, "frozen", False) or not os.path.isfile(child.__file__):  # noqa: PTH113
        return None
    version = f"python{sys.version_info.major}.{sys.version_info.minor}"
    for path in (sys.executable, f"{sys.exec_prefix}/bin/{version}", f"{sys.exec_prefix}/bin/python"):
        name = os.path.basename(path or "").lower()  # noqa: PTH119
        if ("python" in name or "pypy" in name) and os.access(path, os.X_OK):
            return path
    return None


def module_path() -> list[str]:
    """Return `sys.path` with the script's folder last, so that a `queue.py` there cannot shadow a module."""
    main = getattr(sys.modules.get("__main__"), "__file__", None)
    script = os.path.dirname(os.path.abspath(main)) if main else os.getcwd()  # noqa: PTH100, PTH109, PTH120
    path = [os.path.abspath(entry) for entry in sys.path]  # noqa: PTH100
    if path and path[0] == script:
        path.append(path.pop(0))
    return path


# --- log forwarding -------------------------------------------------------------------------------


def log_here(records: Iterable[Mapping[str, Any]]) -> None:
    """Pass log records from the peer's process to this process's `logging`."""
    for raw in records:
        logger = logging.getLogger(raw["logger"])
        if logger.isEnabledFor(raw["level"]):
            record = logger.makeRecord(
                raw["logger"], raw["level"], raw["file"], raw["line"], "%s", (raw["text"],), None,
                raw["function"],
            )  # fmt: skip
            record.created, record.exc_text = raw["created"], raw["traceback"] or None
            # A failing log handler of the program must not kill the thread that watches the peer.
            with contextlib.suppress(Exception):
                logger.handle(record)


# --- the configuration file -----------------------------------------------------------------------

_DATA = re.compile(r"""^data:[ \t]+["']?(?P<folder>[^"'#\n]+?)["']?[ \t]*(#.*)?$""", re.MULTILINE)


def guess_data(config: Path) -> str:
    """Guess the data folder from a node.yaml with a regex, without parsing it; return "" on failure."""
    try:
        found = _DATA.search(config.read_text(encoding="utf-8"))
    except OSError, UnicodeDecodeError:
        return ""
    return os.path.abspath(config.parent / found["folder"]) if found else ""  # noqa: PTH100


def file_version(config: Path) -> str:
    """Return a fingerprint that changes whenever the file does; empty if the file is missing."""
    try:
        status = config.stat()
    except OSError:
        return ""
    return f"{config} {status.st_ino} {status.st_size} {status.st_mtime_ns}"
