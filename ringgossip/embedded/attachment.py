"""A program's attachment to its embedded peer: start or join the peer, detect its exit, and detach.

A thread reads the connection that keeps the peer alive. The thread wakes only for log
records and for the peer's exit, so it does not slow down a busy program. If the peer's
process dies, calls in progress raise `PeerGone`, one line is logged, and the peer is
restarted by whichever attached program is first. A peer that stopped itself because of an error writes the
reason to its data folder, and is not restarted.

A forked child can use the same peer. The child inherits none of our connections, and
its exit does not stop the peer.
"""

import atexit
import contextlib
import os
import pickle
import random
import threading
import time
from base64 import b64decode
from collections.abc import Callable, Mapping
from concurrent.futures import Future, wait
from itertools import count
from pathlib import Path
from typing import Any
from weakref import WeakSet

from ringgossip._base.log import log
from ringgossip.api.client import Client
from ringgossip.api.connection import SILENCE, Broken, Connection, PeerNotRunning, read_stop_reason
from ringgossip.api.declaring import Call
from ringgossip.config import PeerConfig, load_config
from ringgossip.embedded.launching import (
    PARENT,
    Process,
    file_version,
    guess_data,
    log_here,
    start_peer,
    working_folder,
)
from ringgossip.embedded.quick_connection import QuickConnection
from ringgossip.errors import OperationFailed, PeerGone, RinggossipError, StoreError
from ringgossip.wire.control import Ending, unpack_error

# Tries to attach to or start a peer. A peer that we find may be shutting down, so we may need several.
_ATTEMPTS = 10
_MAX_STARTUP_CRASHES = 3
_NOTICE_SECONDS = 2.0  # how long to wait for the peer's exit reason after a connection breaks
_RESTART_INTERVAL = 10.0  # minimum seconds between automatic starts, which slows a crash loop
_MAX_RESTART_INTERVAL = 300.0
_RESTART_SPREAD = 3.0  # seconds over which other programs spread their attempts, so that few start a process
_ENDING_POLL = 0.1  # seconds between two requests to a peer that is shutting down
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
        self._folder = working_folder()  # A restart must find the same node.yaml, and the same folders.
        self._settings = ""  # the configuration as loaded by the peer's process, pickled
        self.config = config if config is None or isinstance(config, PeerConfig) else config.absolute()
        # The peer's data folder.
        self.data = os.path.abspath(config.data) if isinstance(config, PeerConfig) else ""  # noqa: PTH100
        self._client: Client = _QuickClient(self.data)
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
        self._detached = threading.Event()
        self._key = f"{os.getpid()}-{next(_numbers)}"
        self._connection: Connection | None = None
        self._process: Process | None = None
        self._watching: threading.Thread | None = None
        self._unfinished: set[Future[Any]] = set()

    # --- startup ----------------------------------------------------------------------------------

    def open(self) -> None:
        """Start a peer, or attach to the running one. Re-raise the peer's startup errors."""
        with self._lock:
            self._open()
        # Without `_settings`, we have attached to a peer that loaded the very same file.
        if self._process is None and (self._settings or isinstance(self.config, PeerConfig)):
            self._check_folders(self.settings())

    def _check_folders(self, config: PeerConfig) -> None:
        """Refuse a peer that was running already if it would not send our files, and warn of deliveries."""
        if not (config.share or config.deliver):
            return
        folders = self._client.status()["folders"]
        used = {(row["use"], row["kind"], os.path.realpath(row["folder"])) for row in folders}
        peer = f"the peer that already runs on {self.data}"
        remedy = "restart it with that folder, or give this program its own `data:`"
        for share in config.share:
            uses = ["outbox"] if share.outbox else ["share", "mirror"]
            if not any((use, share.kind, os.path.realpath(share.folder)) in used for use in uses):
                lack = "has no outbox" if share.outbox else "does not share"
                raise StoreError(f"{peer} {lack} {share.folder}: {remedy}")
        for rule in config.deliver:
            if ("deliver", rule.kind, os.path.realpath(rule.folder)) not in used:
                log.warning("%s does not deliver to %s: %s", peer, rule.folder, remedy)

    def _open(self) -> None:
        if not self.data and isinstance(self.config, Path):
            # Another worker may have started this peer already, which saves starting a process.
            self.data, version = guess_data(self.config), file_version(self.config)
            if self.data and self._attach(version=version):
                return
            self.data = ""
        deaths = 0
        for _ in range(_ATTEMPTS):
            if self.data and self._attach():
                return
            try:
                started = start_peer(self.config, self._token, self._folder)
            except PeerGone:
                deaths += 1
                if deaths == _MAX_STARTUP_CRASHES:
                    raise
                continue
            self.data, self._settings = os.path.abspath(started.data), started.settings  # noqa: PTH100
            with started.child:
                if self._attach(None if started.joined else started.process):
                    if not started.joined:
                        # Our own attachment now keeps the new peer alive, so remove the `PARENT` placeholder.
                        with contextlib.suppress(RinggossipError):
                            self._client._call(Call("detach", {"program": PARENT}))
                    return
        raise OperationFailed(f"the peer on {self.data} exits each time it is started: check its log")

    def _attach(self, process: Process | None = None, version: str | None = None) -> bool:
        """Attach to the peer that runs on our data folder; return False if none does.

        With `version`, attach only if the peer loaded this version of our configuration file.
        """
        with _claiming:
            other = _claimed.setdefault(self.data, self)
        if other is not self:
            raise StoreError(
                f"{self.data} is in use by process {os.getpid()}, which is this one: "
                "use the peer that it has opened, from any thread, or choose another `data:`"
            )
        connection = None
        try:
            connection, reply = _request_attachment(self.data, self._key)
            if version not in (None, reply["progress"].get("config")):
                raise PeerGone("a different peer answered")
            client = _QuickClient(self.data, self._key)
            if reply["progress"]["pid"] == os.getpid():
                client._connect = Connection  # The peer is a thread here, and needs the GIL to answer.
            client.greet()
        except BaseException as problem:
            if connection is not None:
                connection.close()
            self._release()
            if isinstance(problem, PeerGone):
                return False
            raise
        self.about, self._client = reply["progress"], client
        self._connection, self._process = connection, process
        self._watching = threading.Thread(
            target=self._watch, args=(connection, process), name="ringgossip log", daemon=True
        )
        self.generation += 1
        self._watching.start()
        return True

    def _release(self) -> None:
        with _claiming:
            if _claimed.get(self.data) is self:
                del _claimed[self.data]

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
        ending = _read_until_end(connection)
        if self.closed:
            return
        if process is not None:
            process.wait()
        self.stop_reason = read_stop_reason(self.data)
        spread = random.SystemRandom().uniform(0, _RESTART_SPREAD) if process is None else 0.0
        if self.stop_reason:
            if self._stopped is not None:
                with contextlib.suppress(RuntimeError):  # The program's event loop may be closed already.
                    self._stopped()
        elif ending is Ending.NEW_TOKEN:
            self._ending = "the peer is restarting with a new token; repeat the call"
            self._restart_after(spread, generation)
        else:
            how = "ended" if process is None else process.ending
            then = _STANDALONE if self.about["standalone"] else _RESTARTED
            self._ending = f"the peer's process {self.about['pid']} {how}; {then}"
            log.error("%s", self._ending)
            if ending is Ending.CRASHED and not self.about["standalone"]:
                self._restart_after(
                    spread + max(0.0, began + _RESTART_INTERVAL - time.monotonic()), generation
                )

    @property
    def client(self) -> Client:
        """The client for calls to the peer. A call that was not sent raises `PeerNotRunning`."""
        if self.closed:
            raise PeerGone("this peer was closed")
        return self._client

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
                    raise PeerGone(f"the peer on {self.data} has ended; {_STANDALONE}")
            else:
                self._open()

    def _restart_after(self, delay: float, generation: int) -> None:
        """Restart the peer without waiting for a call: a program that only uses folders never makes one."""
        threading.Thread(target=self._keep_restarting, args=(delay, generation), daemon=True).start()

    def _keep_restarting(self, delay: float, generation: int) -> None:
        while not (self._detached.wait(delay) or self.peer_closed or self.stop_reason):
            try:
                self.restart(generation)
                return
            except RinggossipError as error:
                delay = min(max(2 * delay, _RESTART_INTERVAL), _MAX_RESTART_INTERVAL)
                if not self.closed:
                    log.error("the peer could not be restarted: %s; trying again in %.0f s", error, delay)

    # --- shutdown ---------------------------------------------------------------------------------

    def finish_first(self, work: Future[Any]) -> None:
        """Delay the peer's shutdown until `work` is done."""
        self._unfinished.add(work)
        work.add_done_callback(self._unfinished.discard)

    def close_peer(self, graceful: bool = True) -> None:
        """Make the peer leave the cluster now. If other programs use it too, only detach from it."""
        if graceful:
            wait([*self._unfinished])
        self.peer_closed = True
        with contextlib.suppress(PeerNotRunning):
            if (
                self._connection is None
                or not self._client._call(Call("close", {"graceful": graceful}))["closed"]
            ):
                self.close()

    def close(self) -> None:
        """Detach. If no other program uses the peer, wait until it has left the cluster and exited."""
        wait([*self._unfinished])
        with self._lock:
            self.closed = True
            self._detached.set()
            connection, process = self._connection, self._process
            self._connection = None
            if connection is None:
                self._client.close()
                self._release()
                return
            ends = True
            with contextlib.suppress(RinggossipError):
                ends = self._client._call(Call("detach", {"program": self._key}))["ends"]
            self._client.close()
            if ends and self._watching is not None:
                # The connection closes when the process exits.
                self._watching.join(_END_SECONDS + self.about["drains"])
                if process is not None and not process.wait(_END_SECONDS):
                    log.error("the peer's process %s did not exit in time; killing it", self.about["pid"])
                    process.kill()
            connection.hang_up()
            self._release()


def _request_attachment(data: str, program: str) -> tuple[Connection, Mapping[str, Any]]:
    """Return the connection and the peer's reply. Waits out a peer that hands over its data at its end."""
    while True:
        with contextlib.ExitStack() as stack:
            connection = stack.enter_context(contextlib.closing(Connection(data)))
            connection.send({"call": "attach", "with": {"program": program}})
            reply = connection.receive(SILENCE)
            if "error" not in reply:
                stack.pop_all()
                return connection, reply
        if not isinstance(error := unpack_error(reply["error"]), PeerGone):
            raise error
        time.sleep(_ENDING_POLL)


def _read_until_end(connection: Connection) -> Ending:
    """Forward log records until the connection closes, and return why the peer ended."""
    ending = Ending.CRASHED
    with contextlib.suppress(RinggossipError):
        while True:
            message = connection.receive(None)
            log_here(message.get("part", ()))
            with contextlib.suppress(KeyError, ValueError):
                ending = Ending(message["ending"])
    connection.close()
    return ending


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
