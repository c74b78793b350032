"""A program's attachment to its embedded peer: start it or join it, notice its end, detach.

A thread reads the connection that keeps the peer running. It wakes only for log
lines and for the peer's end, so a busy program loses no time to it. If the process
dies, calls under way raise `PeerGone`, one line is logged, and the peer is started
again. A peer that stopped for a reason leaves that in its data folder, and is not
started again.

A forked child can use the same peer. It has none of our connections, and its exit
does not end the peer.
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

from ringgossip.client import Client, Listener
from ringgossip.client.connection import SILENCE, Broken, Connection, NobodyListens, last_words
from ringgossip.config import PeerConfig, load_config
from ringgossip.config.environment import TOKEN_VARIABLE
from ringgossip.embedded import child
from ringgossip.embedded.requests import Request
from ringgossip.errors import OperationFailed, PeerGone, RinggossipError, StoreError
from ringgossip.kinds import added_kinds
from ringgossip.log import log
from ringgossip.processes import close_in_children
from ringgossip.scheduling import quick_turns
from ringgossip.strategies import added_strategies
from ringgossip.wire.control import Lines, unpack, unpack_error

# --- the connection ---------------------------------------------------------------------------
#
# A connection for programs with busy threads: it keeps the interpreter during short system calls.
#
# Python gives its interpreter away around every call on a socket. Beside three busy threads it gets it back
# after 15 ms, three times for each question, while a peer answers in a fraction of a millisecond. So the
# first few milliseconds of a conversation go through `ctypes.PyDLL`, which does not give it away; that is no
# longer than any Python thread may run before the next one has its turn. Whatever takes longer waits as
# usual.

_KEEPS = 0.004  # seconds for each question; `sys.getswitchinterval()` is 0.005
_READ = 64 * 1024
_POLLIN = 1
# Of Linux; where it is another, the interpreter ignores SIGPIPE anyway.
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
    """Like its parent, for whoever cannot wait to get the interpreter back."""

    _keeps_until = 0.0

    def send(self, message: Mapping[str, Any]) -> None:
        self._keeps_until = monotonic() + _KEEPS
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
        # An answer may come in several parts.
        left = self._keeps_until - monotonic()
        if left > 0:
            answer = _PollFd(self.fileno(), _POLLIN, 0)
            if _libc.poll(ctypes.byref(answer), 1, ceil(1000 * left)) > 0:
                return
        super().wait(patience)


# --- starting the process ---------------------------------------------------------------------
#
# Start the process in which an embedded peer runs.
#
# This works in any program: with threads, in a notebook, in a worker of a pool. The child is a new
# interpreter that is told where our modules are. It never imports the program's `__main__`, so that needs no
# guard. It has a session of its own, so Ctrl-C reaches only the program. A frozen program has no interpreter
# to start; there the peer runs in a thread.

PARENT = "parent"  # the name under which the peer counts us until we have attached
_MOST_ANSWER = 16 * 1024 * 1024


class Started(NamedTuple):
    """A peer that runs. It waits for its first program while `child` is open."""

    data: str
    joined: bool  # another peer ran there already, and the process has ended
    settings: str  # its configuration, packed
    child: socket.socket
    process: "Process | None"


class Process:
    """The peer's process; a thread waits for it, so that it is never left as a zombie."""

    def __init__(self, process: "subprocess.Popen[bytes]", errors: IO[bytes]) -> None:
        self.ending = "runs"  # how it ended, with the last line that it wrote to standard error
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
        said = next((line.strip() for line in reversed(lines) if line.strip()), "")
        self.ending = f"{how}: {said}" if said else how

    def wait(self, seconds: float | None = None) -> bool:
        """Wait until it has ended; return whether it has."""
        self._waiting.join(seconds)
        return not self._waiting.is_alive()

    def kill(self) -> None:
        """End it at once; what is on disk is safe at every instant."""
        self._process.kill()


def start_peer(config: PeerConfig | Path | None, token: str = "") -> Started:
    """Return when a peer runs; raise what opening it raises, `PeerGone` if its process was killed before.

    `config` None: what the environment says, and what the `token` by which the peer joins.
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
        # The child sees this, and ends.
        ours.close()
        raise
    return Started(answer["data"], answer["joined"], answer["settings"], ours, process)


def _start_process(python: str, label: str, parent: socket.socket) -> Process:
    # -P: a folder that happens to hold a `json.py` must not be imported from.
    command = [python, "-P", child.__file__, label]
    # For crashes of the interpreter. Our own standard error may be a pipe that somebody reads to its end.
    memory = os.memfd_create("ringgossip") if hasattr(os, "memfd_create") else os.open(os.devnull, os.O_RDWR)
    errors = os.fdopen(memory, "r+b", buffering=0)
    # The token of another peer is none of its business, and ours comes over the socket.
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
        raise OperationFailed(f"no process for the peer: {python}: {problem.strerror}") from None
    return Process(process, errors)


def _start_thread(order: Mapping[str, Any], parent: socket.socket) -> None:
    from ringgossip.embedded.serving import serve

    warnings.warn(
        "there is no Python interpreter to start (sys.executable), so the peer runs in a thread. "
        "Beside busy Python threads it is up to 200 times slower, and while one call holds the interpreter "
        "it stands still: run `ringgossip peer` beside this program, and use `ringgossip.connect`",
        RuntimeWarning,
        stacklevel=2,
    )

    def run() -> None:
        with parent:
            serve(order, parent, own_process=False)

    threading.Thread(target=run, name="ringgossip", daemon=True).start()


def _answer(child_end: socket.socket, process: Process | None) -> Mapping[str, Any]:
    """Wait for the one answer; pass on what is logged until then."""
    lines = Lines(_MOST_ANSWER)
    while True:
        line = lines.next()
        if line is None:
            received = child_end.recv(65536)
            if not received:
                if process is not None:
                    process.wait()
                how = "ended" if process is None else process.ending
                raise PeerGone(f"the peer's process {how}, before the peer began")
            lines.feed(received)
            continue
        message = unpack(line)
        if "error" in message:
            raise unpack_error(message["error"])
        if "result" in message:
            result: Mapping[str, Any] = message["result"]
            return result
        log_here(message["part"])


# --- which interpreter, and which modules ------------------------------------------------


def find_python() -> str | None:
    """Return the interpreter to start, or None in a frozen program.

    In a program that embeds Python, for example a web server, `sys.executable` may be that program.
    Then the interpreter is looked for where its library is installed.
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
    """Return our `sys.path` with the script's own folder last: a `queue.py` there is not for the peer."""
    main = getattr(sys.modules.get("__main__"), "__file__", None)
    script = os.path.dirname(os.path.abspath(main)) if main else os.getcwd()  # noqa: PTH100, PTH109, PTH120
    path = [os.path.abspath(entry) for entry in sys.path]  # noqa: PTH100
    if path and path[0] == script:
        path.append(path.pop(0))
    return path


# --- what the peer logs ------------------------------------------------------------------


def log_here(records: Iterable[Mapping[str, Any]]) -> None:
    """Pass records of the peer's process to `logging`."""
    for told in records:
        logger = logging.getLogger(told["logger"])
        if logger.isEnabledFor(told["level"]):
            record = logger.makeRecord(
                told["logger"], told["level"], told["file"], told["line"], "%s", (told["text"],), None,
                told["function"],
            )  # fmt: skip
            record.created, record.exc_text = told["created"], told["traceback"] or None
            # A handler of the program that fails must not end the thread that watches the peer.
            with contextlib.suppress(Exception):
                logger.handle(record)


# --- a peer that another worker started ----------------------------------------------------

_DATA = re.compile(r"""^data:[ \t]+["']?(?P<folder>[^"'#\n]+?)["']?[ \t]*(#.*)?$""", re.MULTILINE)


def guess_data(config: Path) -> str:
    """Return the data folder that a node.yaml seems to name, or an empty string."""
    try:
        found = _DATA.search(config.read_text(encoding="utf-8"))
    except (OSError, UnicodeDecodeError):
        return ""
    return os.path.abspath(config.parent / found["folder"]) if found else ""  # noqa: PTH100


def file_version(config: Path) -> str:
    """Return a text that changes when the file does; empty if there is none."""
    try:
        status = config.stat()
    except OSError:
        return ""
    return f"{config} {status.st_ino} {status.st_size} {status.st_mtime_ns}"


# --- the attachment ---------------------------------------------------------------------------

T = TypeVar("T")


_ATTEMPTS = 10  # the peer that was found may be ending, several times in a row
_MOST_DEATHS = 3  # of processes that died before they had a peer
_NOTICE_SECONDS = 2.0  # between a broken connection and the news why the peer ended
_STEADY = 10.0  # a peer that died sooner is started again only for a call: it may die each time
_END_SECONDS = 20.0  # for the end of a peer, beside its drain

_RESTARTED = "the next call starts it again"
_BY_ITSELF = "it runs by itself, so start it again"

_numbers = count(1)


class _QuickClient(Client):
    """A client for a program with busy threads, attached as `program`."""

    _connect: type[Connection] = QuickConnection

    def __init__(self, data: str, program: str = "") -> None:
        super().__init__(data)
        self._about = {"program": program}


class Attachment:
    """Thread-safe."""

    def __init__(
        self,
        config: PeerConfig | Path | None,
        token: str = "",
        stopped: Callable[[], None] | None = None,
    ) -> None:
        """`config` None: what the environment says, and the `token` by which the peer joins.

        `stopped` is called, from another thread, when the peer stops for a reason.
        """
        self._stopped = stopped
        self._token = token
        self._settings = ""  # as the peer's process has read them
        self.config = config if config is None or isinstance(config, PeerConfig) else config.absolute()
        self._data = os.path.abspath(config.data) if isinstance(config, PeerConfig) else ""  # noqa: PTH100
        self._client: Client = _QuickClient(self._data)
        self.about: Mapping[str, Any] = {}  # name, address and pid of the peer
        self.stop_reason = ""
        self.closed = self.peer_closed = False
        self.generation = 0  # how often we have attached
        self._ending = f"the peer has ended; {_RESTARTED}"
        self._forget()
        _all.add(self)

    def _forget(self) -> None:
        """Be attached to nothing: at the beginning, and in a forked child, which has none of our threads."""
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

    # --- the beginning --------------------------------------------------------------------

    def open(self) -> None:
        """Start a peer or join the one that runs; raise what opening one raises."""
        with self._lock, quick_turns():
            self._open()

    def _open(self) -> None:
        if not self._data and isinstance(self.config, Path):
            # Another worker may have its peer already: then there is no need to start a process.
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
                if deaths == _MOST_DEATHS:
                    raise
                continue
            self._data, self._settings = os.path.abspath(started.data), started.settings  # noqa: PTH100
            with started.child:
                if self._attach(None if started.joined else started.process):
                    if not started.joined:
                        # It counted us as its parent until now.
                        with contextlib.suppress(RinggossipError):
                            self._client._call("detach", {"program": PARENT})
                    return
        raise OperationFailed(f"the peer on {self._data} ends each time it is opened: what does its log say?")

    def _attach(self, process: Process | None = None, version: str | None = None) -> bool:
        """Attach to the peer that runs on our data folder; return False if none does.

        With `version`, only to one that has read this version of our configuration.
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
            said = connection.receive(SILENCE)
            if "error" in said:
                raise unpack_error(said["error"])
            if version not in (None, said["progress"].get("config")):
                raise PeerGone("that is another peer")
            client = _QuickClient(self._data, self._key)
            if said["progress"]["pid"] == os.getpid():
                client._connect = Connection  # It answers in a thread, and needs the interpreter for that.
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
        self.about, self._client = said["progress"], client
        self._connection, self._process = connection, process
        self._watching = threading.Thread(
            target=self._watch, args=(connection, process), name="ringgossip log", daemon=True
        )
        self.generation += 1
        self._watching.start()
        return True

    def _in_use(self) -> StoreError:
        """Return the error for a peer of an older version, to which no program can attach."""
        with Client(self._data) as client:
            pid = client.status()["pid"]
        return StoreError(f"{self._data} is in use by process {pid}: stop it, or choose another `data:`")

    def _release(self) -> None:
        with _claiming:
            if _claimed.get(self._data) is self:
                del _claimed[self._data]

    def settings(self) -> PeerConfig:
        """Return what the peer was told at its start; a file is read again if another program began it."""
        if isinstance(self.config, PeerConfig):
            return self.config
        if self._settings:
            settings: PeerConfig = pickle.loads(b64decode(self._settings))
            return settings
        from ringgossip.node.joining import Joining

        return Joining(self._token, self.config, starts=False).load(load_config)

    # --- while it runs ----------------------------------------------------------------------

    def _watch(self, connection: Connection, process: Process | None) -> None:
        """Pass on what the peer logs, until it has ended or we have detached."""
        began, generation = time.monotonic(), self.generation
        with contextlib.suppress(RinggossipError):
            while True:
                log_here(connection.receive(None).get("part", ()))
        connection.close()
        if self.closed:
            return
        if process is not None:
            process.wait()
        self.stop_reason = last_words(self._data)
        if not self.stop_reason:
            how = "ended" if process is None else process.ending
            then = _BY_ITSELF if self.about["standalone"] else _RESTARTED
            self._ending = f"the peer's process {self.about['pid']} {how}; {then}"
            log.error("%s", self._ending)
            if process is not None and process.crashed and time.monotonic() - began > _STEADY:
                # A program that only shares folders makes no calls.
                threading.Thread(target=self._restart_unasked, args=(generation,), daemon=True).start()
        elif self._stopped is not None:
            with contextlib.suppress(RuntimeError):  # The program's loop may have ended too.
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
        """Make a call without waiting; see `Client.converse`. Raises `NobodyListens` if it was not made."""
        if self.closed:
            raise PeerGone("this peer was closed")
        parts: list[Any] = []

        def hear(said: Mapping[str, Any]) -> None:
            parts.extend(said.get("part", ()))
            steps = said.get("progress")
            if request.progress is not None and steps:
                request.progress(steps["phase"], steps["done"], steps["total"])

        result = yield from self._client.converse(request.call, request.arguments, hear)
        return request.read(result, parts)

    def listen(self, opening: bool = False) -> Listener:
        """Return an iterator of the events from now on."""
        if self.closed:
            raise PeerGone("this peer was closed")
        return self._client.listen(opening=opening)

    def explain(self, error: Broken) -> PeerGone:
        """Return the error for a call that the end of the peer has interrupted."""
        watching = self._watching
        if self.closed or watching is None:
            return error
        watching.join(_NOTICE_SECONDS)
        if watching.is_alive():
            return error  # The peer runs; only this connection broke.
        return PeerGone(f"this peer has stopped: {self.stop_reason}" if self.stop_reason else self._ending)

    def restart(self, generation: int) -> None:
        """Start a peer again that died in that `generation`; raise `PeerGone` if it stopped for a reason."""
        with self._lock:
            if self.closed:
                raise PeerGone("this peer was closed")
            if self.generation != generation:
                return  # Another thread was faster.
            if self._watching is not None:
                # Then we know whether there was a reason.
                self._watching.join(_END_SECONDS)
            if self.stop_reason:
                raise PeerGone(f"this peer has stopped: {self.stop_reason}")
            self._release()
            if self.about["standalone"]:
                # Its owner will start it; a peer of ours would be in the way.
                if not self._attach():
                    raise PeerGone(f"the `ringgossip peer` on {self._data} has ended; {_BY_ITSELF}")
            else:
                self._open()

    def _restart_unasked(self, generation: int) -> None:
        try:
            self.restart(generation)
        except RinggossipError as error:
            if not self.closed:
                log.error("the peer is not started again: %s", error)

    # --- the end ------------------------------------------------------------------------------

    def finish_first(self, work: "Future[Any]") -> None:
        """Have the peer end only when `work` is done."""
        self._unfinished.add(work)
        work.add_done_callback(self._unfinished.discard)

    def close_peer(self, graceful: bool = True) -> None:
        """Let the peer leave the cluster now. If other programs use it too, only detach from it."""
        if graceful:
            wait([*self._unfinished])
        self.peer_closed = True
        with contextlib.suppress(NobodyListens):
            if self._connection is None or not self._client._call("close", {"graceful": graceful})["closed"]:
                self.close()

    def close(self) -> None:
        """Detach. If no other program uses the peer, return when it has left the cluster and ended."""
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
                # The connection breaks when the process has ended.
                self._watching.join(_END_SECONDS + self.about["drains"])
                if process is not None and not process.wait(_END_SECONDS):
                    log.error("the peer's process %s does not end: it is killed", self.about["pid"])
                    process.kill()
            connection.hang_up()
            self._release()


_all: WeakSet[Attachment] = WeakSet()
_claimed: dict[str, Attachment] = {}  # the one attachment of this process to each data folder
_claiming = threading.Lock()


def _forked() -> None:
    global _claiming
    _claiming = threading.Lock()
    _claimed.clear()
    for attachment in list(_all):
        attachment._forget()


def _close_all() -> None:
    """Detach at the program's exit. Later, when objects are deleted, our threads do not run any more."""
    for attachment in list(_all):
        attachment.close()


os.register_at_fork(after_in_child=_forked)
atexit.register(_close_all)
