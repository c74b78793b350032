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
import os
import pickle
import threading
import time
from base64 import b64decode
from collections.abc import Callable, Generator, Mapping
from concurrent.futures import Future, wait
from itertools import count
from pathlib import Path
from typing import Any, TypeVar
from weakref import WeakSet

from ringgossip.client import Client, Listener
from ringgossip.client.connection import SILENCE, Broken, Connection, NobodyListens, last_words
from ringgossip.config import PeerConfig, load_config
from ringgossip.embedded.launching import PARENT, Process, file_version, guess_data, log_here, start_peer
from ringgossip.embedded.quick_connection import QuickConnection
from ringgossip.embedded.requests import Request
from ringgossip.errors import OperationFailed, PeerGone, RinggossipError, StoreError
from ringgossip.log import log
from ringgossip.scheduling import quick_turns
from ringgossip.wire.control import unpack_error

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
