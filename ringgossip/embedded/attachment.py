"""A program's attachment to its embedded peer: start or join the peer, detect its exit, and detach.

A thread reads the connection that keeps the peer alive. The thread wakes only for log
records and for the peer's exit, so it does not slow down a busy program. If the peer's
process dies, calls in progress raise `PeerGone`, one line is logged, and the peer is
restarted. A peer that stopped itself because of an error writes the reason to its data
folder, and is not restarted.

A forked child can use the same peer. The child inherits none of our connections, and
its exit does not stop the peer.
"""

import atexit
import contextlib
import ctypes
import errno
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
import time
import warnings
from base64 import b64decode, b64encode
from collections.abc import Callable, Generator, Iterable, Mapping
from concurrent.futures import Future, wait
from itertools import count
from math import ceil
from pathlib import Path
from socket import MSG_DONTWAIT
from time import monotonic
from typing import IO, Any, NamedTuple, TypeVar
from weakref import WeakSet

from ringgossip._base.log import log
from ringgossip._base.processes import close_in_children
from ringgossip._base.scheduling import short_switch_interval
from ringgossip.client import Client, Listener
from ringgossip.client.connection import SILENCE, Broken, Connection, PeerNotRunning, read_stop_reason
from ringgossip.config import PeerConfig, load_config
from ringgossip.config.environment import TOKEN_VARIABLE
from ringgossip.embedded import child
from ringgossip.embedded.requests import Request
from ringgossip.errors import OperationFailed, PeerGone, RinggossipError, StoreError
from ringgossip.kinds import added_kinds
from ringgossip.strategies import added_strategies
from ringgossip.wire.control import Lines, unpack, unpack_error

# --- the connection ---------------------------------------------------------------------------
# A connection for programs with busy threads: it holds the GIL during short system calls.
#
# Python releases the GIL around every socket call. With three busy threads it takes 15 ms to get the GIL
# back, three times per request, although the peer answers in a fraction of a millisecond. So the first few
# milliseconds of a request go through `ctypes.PyDLL`, which keeps the GIL. That is less than the switch
# interval for which any Python thread may hold it. Slower requests then wait as usual.

_HOLD_GIL_SECONDS = 0.004  # Longest time that a request holds the GIL; below Python's 5 ms switch interval.
_READ = 64 * 1024
_POLLIN = 1
# This send flag suppresses SIGPIPE on Linux. On other systems we rely on Python ignoring that signal.
_MSG_NOSIGNAL = 0x4000 if os.uname().sysname == "Linux" else 0


class _PollFd(ctypes.Structure):
    _fields_ = (("fd", ctypes.c_int), ("events", ctypes.c_short), ("revents", ctypes.c_short))


_libc = ctypes.PyDLL(None, use_errno=True)
_libc.send.argtypes = [ctypes.c_int, ctypes.c_char_p, ctypes.c_size_t, ctypes.c_int]
_libc.send.restype = ctypes.c_ssize_t
_libc.recv.argtypes = [ctypes.c_int, ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int]
_libc.recv.restype = ctypes.c_ssize_t
_libc.poll.argtypes = [ctypes.POINTER(_PollFd), ctypes.c_ulong, ctypes.c_int]


class QuickConnection(Connection):
    """A `Connection` that holds the GIL during the first milliseconds of each request."""

    _hold_gil_until = 0.0

    def send(self, message: Mapping[str, Any]) -> None:
        self._hold_gil_until = monotonic() + _HOLD_GIL_SECONDS
        super().send(message)

    def _write(self, line: bytes) -> None:
        sent = _libc.send(self.fileno(), line, len(line), MSG_DONTWAIT | _MSG_NOSIGNAL)
        if sent < len(line):
            super()._write(line[max(sent, 0) :])

    def _read(self) -> bytes:
        buffer = ctypes.create_string_buffer(_READ)
        size = _libc.recv(self.fileno(), buffer, _READ, MSG_DONTWAIT)
        if size >= 0:
            return buffer.raw[:size]
        code = ctypes.get_errno()
        raise BlockingIOError if code in (errno.EAGAIN, errno.EINTR) else OSError(code, os.strerror(code))

    def wait(self, patience: float | None) -> None:
        # An answer may arrive in several parts; they share one time budget.
        left = self._hold_gil_until - monotonic()
        if left > 0:
            answer = _PollFd(self.fileno(), _POLLIN, 0)
            if _libc.poll(ctypes.byref(answer), 1, ceil(1000 * left)) > 0:
                return
        super().wait(patience)


# --- starting the process ---------------------------------------------------------------------
# This works in any program: with threads, in a notebook, or in a pool worker. The child is a fresh
# interpreter that receives our module path. It never imports the program's `__main__`, so the program needs
# no `if __name__` guard. It runs in its own session, so Ctrl-C reaches only the program. A frozen executable
# has no interpreter to start, so its peer runs in a thread.

PARENT = "parent"  # placeholder attachment that keeps the peer alive until we have attached
_MAX_ANSWER = 16 * 1024 * 1024


class Started(NamedTuple):
    """A running peer. It waits for its first program to attach for as long as the `child` socket is open."""

    data: str
    joined: bool  # a peer was already running on this folder, so the new process has exited
    settings: str  # the peer's configuration, pickled and base64-encoded
    child: socket.socket
    process: "Process | None"


class Process:
    """The peer's process. A thread reaps it, so that it never becomes a zombie."""

    def __init__(self, process: "subprocess.Popen[bytes]", errors: IO[bytes]) -> None:
        self.ending = "runs"  # how the process exited, with the last line of its stderr
        self.crashed = False
        self._process = process
        self._waiting = threading.Thread(
            target=self._wait, args=(errors,), name="ringgossip process", daemon=True
        )
        self._waiting.start()

    def _wait(self, errors: IO[bytes]) -> None:
        code = self._process.wait()
        self.crashed = code != 0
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


def start_peer(config: PeerConfig | Path | None, token: str = "") -> Started:
    """Start a peer and wait until it runs. Re-raise its startup error, or `PeerGone` if the process dies.

    If `config` is None, the configuration comes from the environment and from the join `token`.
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
            ours.sendall(json.dumps(order).encode() + b"\n")
        answer = _answer(ours, process)
    except BaseException:
        # The child exits when it sees the socket close.
        ours.close()
        raise
    return Started(answer["data"], answer["joined"], answer["settings"], ours, process)


def _start_process(python: str, label: str, parent: socket.socket) -> Process:
    # -P keeps the script's folder off `sys.path`, so that its files cannot shadow modules such as `json`.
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
            received = child_end.recv(65536)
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


# --- a peer that another worker started ----------------------------------------------------

_DATA = re.compile(r"""^data:[ \t]+["']?(?P<folder>[^"'#\n]+?)["']?[ \t]*(#.*)?$""", re.MULTILINE)


def guess_data(config: Path) -> str:
    """Guess the data folder from a node.yaml with a regex, without parsing it; return "" on failure."""
    try:
        found = _DATA.search(config.read_text(encoding="utf-8"))
    except (OSError, UnicodeDecodeError):
        return ""
    return os.path.abspath(config.parent / found["folder"]) if found else ""  # noqa: PTH100


def file_version(config: Path) -> str:
    """Return a fingerprint that changes whenever the file does; empty if the file is missing."""
    try:
        status = config.stat()
    except OSError:
        return ""
    return f"{config} {status.st_ino} {status.st_size} {status.st_mtime_ns}"


# --- the attachment ---------------------------------------------------------------------------

T = TypeVar("T")


# Tries to attach to or start a peer. A peer that we find may be shutting down, so we may need several.
_ATTEMPTS = 10
_MAX_STARTUP_CRASHES = 3
_NOTICE_SECONDS = 2.0  # how long to wait for the peer's exit reason after a connection breaks
# Seconds. A peer that crashes sooner after its start is not restarted until the program's next call, which
# avoids a crash loop.
_MIN_UPTIME = 10.0
_END_SECONDS = 20.0  # shutdown timeout of a peer, in addition to its drain time

_RESTARTED = "the next call starts it again"
_STANDALONE = "it is a standalone peer, so restart it yourself"

_numbers = count(1)


class _QuickClient(Client):
    """A client for a program with busy threads, attached as `program`."""

    _connect: type[Connection] = QuickConnection

    def __init__(self, data: str, program: str = "") -> None:
        super().__init__(data)
        self._about = {"program": program}


class Attachment:
    """One program's use of an embedded peer, which keeps that peer running. Thread-safe."""

    def __init__(
        self,
        config: PeerConfig | Path | None,
        token: str = "",
        stopped: Callable[[], None] | None = None,
    ) -> None:
        """If `config` is None, the configuration comes from the environment and from the join `token`.

        `stopped` is called, from another thread, when the peer stops itself because of an error.
        """
        self._stopped = stopped
        self._token = token
        self._settings = ""  # the configuration as loaded by the peer's process, pickled
        self.config = config if config is None or isinstance(config, PeerConfig) else config.absolute()
        self._data = os.path.abspath(config.data) if isinstance(config, PeerConfig) else ""  # noqa: PTH100
        self._client: Client = _QuickClient(self._data)
        self.about: Mapping[str, Any] = {}  # name, address and pid of the peer
        self.stop_reason = ""
        self.closed = self.peer_closed = False
        self.generation = 0  # incremented on every attach
        self._ending = f"the peer has ended; {_RESTARTED}"
        self._reset()
        _all.add(self)

    def _reset(self) -> None:
        """Reset to the detached state. Also called in a forked child, which inherits none of our threads."""
        self._lock = threading.Lock()
        self._key = f"{os.getpid()}-{next(_numbers)}"
        self._connection: Connection | None = None
        self._process: Process | None = None
        self._watching: threading.Thread | None = None
        self._unfinished: set[Future[Any]] = set()

    @property
    def data(self) -> str:
        """The peer's data folder."""
        return self._data

    # --- startup ----------------------------------------------------------------------------------

    def open(self) -> None:
        """Start a peer, or attach to the running one. Re-raise the peer's startup errors."""
        with self._lock, short_switch_interval():
            self._open()

    def _open(self) -> None:
        if not self._data and isinstance(self.config, Path):
            # Another worker may have started this peer already, which saves starting a process.
            self._data, version = guess_data(self.config), file_version(self.config)
            if self._data and self._attach(version=version):
                return
            self._data = ""
        deaths = 0
        for _ in range(_ATTEMPTS):
            if self._data and self._attach():
                return
            try:
                started = start_peer(self.config, self._token)
            except PeerGone:
                deaths += 1
                if deaths == _MAX_STARTUP_CRASHES:
                    raise
                continue
            self._data, self._settings = os.path.abspath(started.data), started.settings  # noqa: PTH100
            with started.child:
                if self._attach(None if started.joined else started.process):
                    if not started.joined:
                        # Our own attachment now keeps the new peer alive, so remove the `PARENT` placeholder.
                        with contextlib.suppress(RinggossipError):
                            self._client._call("detach", {"program": PARENT})
                    return
        raise OperationFailed(f"the peer on {self._data} exits each time it is started: check its log")

    def _attach(self, process: Process | None = None, version: str | None = None) -> bool:
        """Attach to the peer that runs on our data folder; return False if none does.

        With `version`, attach only if the peer loaded this version of our configuration file.
        """
        with _claiming:
            other = _claimed.setdefault(self._data, self)
        if other is not self:
            raise StoreError(
                f"{self._data} is in use by process {os.getpid()}, which is this one: "
                "use the peer that it has opened, from any thread, or choose another `data:`"
            )
        connection = None
        try:
            connection = Connection(self._data)
            connection.send({"call": "attach", "with": {"program": self._key}})
            reply = connection.receive(SILENCE)
            if "error" in reply:
                raise unpack_error(reply["error"])
            if version not in (None, reply["progress"].get("config")):
                raise PeerGone("a different peer answered")
            client = _QuickClient(self._data, self._key)
            if reply["progress"]["pid"] == os.getpid():
                client._connect = Connection  # The peer is a thread here, and needs the GIL to answer.
            client.greet()
        except BaseException as problem:
            if connection is not None:
                connection.close()
            self._release()
            if isinstance(problem, PeerGone):
                return False
            if type(problem) is OperationFailed:
                raise self._in_use() from None
            raise
        self.about, self._client = reply["progress"], client
        self._connection, self._process = connection, process
        self._watching = threading.Thread(
            target=self._watch, args=(connection, process), name="ringgossip log", daemon=True
        )
        self.generation += 1
        self._watching.start()
        return True

    def _in_use(self) -> StoreError:
        """Return the error for a peer of an older release, which does not support attaching."""
        with Client(self._data) as client:
            pid = client.status()["pid"]
        return StoreError(f"{self._data} is in use by process {pid}: stop it, or choose another `data:`")

    def _release(self) -> None:
        with _claiming:
            if _claimed.get(self._data) is self:
                del _claimed[self._data]

    def settings(self) -> PeerConfig:
        """Return the peer's startup configuration. If another program started the peer, reread the file."""
        if isinstance(self.config, PeerConfig):
            return self.config
        if self._settings:
            settings: PeerConfig = pickle.loads(b64decode(self._settings))
            return settings
        from ringgossip.node.joining import Joining

        return Joining(self._token, self.config, starts=False).load(load_config)

    # --- while the peer runs ----------------------------------------------------------------------

    def _watch(self, connection: Connection, process: Process | None) -> None:
        """Forward the peer's log records until the peer exits or we detach."""
        began, generation = time.monotonic(), self.generation
        with contextlib.suppress(RinggossipError):
            while True:
                log_here(connection.receive(None).get("part", ()))
        connection.close()
        if self.closed:
            return
        if process is not None:
            process.wait()
        self.stop_reason = read_stop_reason(self._data)
        if not self.stop_reason:
            how = "ended" if process is None else process.ending
            then = _STANDALONE if self.about["standalone"] else _RESTARTED
            self._ending = f"the peer's process {self.about['pid']} {how}; {then}"
            log.error("%s", self._ending)
            if process is not None and process.crashed and time.monotonic() - began > _MIN_UPTIME:
                # Restart the peer without waiting for the next API call: a program that only uses shared
                # folders never makes one.
                threading.Thread(target=self._auto_restart, args=(generation,), daemon=True).start()
        elif self._stopped is not None:
            with contextlib.suppress(RuntimeError):  # The program's event loop may be closed already.
                self._stopped()

    def ask(self, request: Request[T]) -> T:
        """Make a call, and wait for its answer."""
        conversation = self.converse(request)
        try:
            while True:
                next(conversation).wait(SILENCE)
        except StopIteration as done:
            answer: T = done.value
            return answer
        finally:
            conversation.close()

    def converse(self, request: Request[T]) -> Generator[Connection, None, T]:
        """Make a call without blocking; see `Client.converse`. Raises `PeerNotRunning` if it was not sent."""
        if self.closed:
            raise PeerGone("this peer was closed")
        parts: list[Any] = []

        def on_reply(reply: Mapping[str, Any]) -> None:
            parts.extend(reply.get("part", ()))
            steps = reply.get("progress")
            if request.progress is not None and steps:
                request.progress(steps["phase"], steps["done"], steps["total"])

        result = yield from self._client.converse(request.call, request.arguments, on_reply)
        return request.read(result, parts)

    def listen(self, opening: bool = False) -> Listener:
        """Return an iterator over future events."""
        if self.closed:
            raise PeerGone("this peer was closed")
        return self._client.listen(opening=opening)

    def explain(self, error: Broken) -> PeerGone:
        """Return the error to raise for a call whose connection broke, with the peer's exit reason if any."""
        watching = self._watching
        if self.closed or watching is None:
            return error
        watching.join(_NOTICE_SECONDS)
        if watching.is_alive():
            return error  # The peer is still running; only this connection broke.
        return PeerGone(f"this peer has stopped: {self.stop_reason}" if self.stop_reason else self._ending)

    def restart(self, generation: int) -> None:
        """Restart the peer that died in `generation`; raise `PeerGone` if it stopped itself on an error."""
        with self._lock:
            if self.closed:
                raise PeerGone("this peer was closed")
            if self.generation != generation:
                return  # Another thread has restarted it already.
            if self._watching is not None:
                # Wait for the watcher thread to exit, so that `stop_reason` is up to date.
                self._watching.join(_END_SECONDS)
            if self.stop_reason:
                raise PeerGone(f"this peer has stopped: {self.stop_reason}")
            self._release()
            if self.about["standalone"]:
                # Only reattach to a standalone peer, which the operator restarts. An embedded peer started in
                # its place would take the data folder's lock and block that restart.
                if not self._attach():
                    raise PeerGone(f"the `ringgossip peer` on {self._data} has ended; {_STANDALONE}")
            else:
                self._open()

    def _auto_restart(self, generation: int) -> None:
        try:
            self.restart(generation)
        except RinggossipError as error:
            if not self.closed:
                log.error("the peer could not be restarted: %s", error)

    # --- shutdown ---------------------------------------------------------------------------------

    def finish_first(self, work: "Future[Any]") -> None:
        """Delay the peer's shutdown until `work` is done."""
        self._unfinished.add(work)
        work.add_done_callback(self._unfinished.discard)

    def close_peer(self, graceful: bool = True) -> None:
        """Make the peer leave the cluster now. If other programs use it too, only detach from it."""
        if graceful:
            wait([*self._unfinished])
        self.peer_closed = True
        with contextlib.suppress(PeerNotRunning):
            if self._connection is None or not self._client._call("close", {"graceful": graceful})["closed"]:
                self.close()

    def close(self) -> None:
        """Detach. If no other program uses the peer, wait until it has left the cluster and exited."""
        wait([*self._unfinished])
        with self._lock:
            self.closed = True
            connection, process = self._connection, self._process
            self._connection = None
            if connection is None:
                self._client.close()
                self._release()
                return
            ends = True
            with contextlib.suppress(RinggossipError):
                ends = self._client._call("detach", {"program": self._key})["ends"]
            self._client.close()
            if ends and self._watching is not None:
                # The connection closes when the process exits.
                self._watching.join(_END_SECONDS + self.about["drains"])
                if process is not None and not process.wait(_END_SECONDS):
                    log.error("the peer's process %s did not exit in time; killing it", self.about["pid"])
                    process.kill()
            connection.hang_up()
            self._release()


_all: WeakSet[Attachment] = WeakSet()
_claimed: dict[str, Attachment] = {}  # by data folder; a process may attach to each folder only once
_claiming = threading.Lock()


def _forked() -> None:
    global _claiming
    _claiming = threading.Lock()
    _claimed.clear()
    for attachment in list(_all):
        attachment._reset()


def _close_all() -> None:
    """Detach at program exit. Finalizers would be too late, because our threads no longer run by then."""
    for attachment in list(_all):
        attachment.close()


os.register_at_fork(after_in_child=_forked)
atexit.register(_close_all)
