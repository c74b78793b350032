"""The control socket: a Unix socket on which local programs call a peer. Only its user and root may connect.

The protocol is defined in `wire.control`. The number of connections, the length of a
request and the size of each part of a long answer are all bounded. At the connection
limit the longest-idle connection is closed; its client reconnects when needed.

The file `<data>/socket` holds the socket's path, normally `<data>/control.sock`. If that
path exceeds the kernel's limit of 107 bytes, or the filesystem does not support sockets,
the socket goes into a private temporary folder. If the file exists but nothing listens,
the peer was killed. If the disk is too full to write the file, clients fall back to
`<data>/control.sock`, which is then the socket or a symlink to it.
"""

import contextlib
import errno
import logging
import math
import os
import socket
import struct
import tempfile
from collections import deque
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import trio

from ringgossip.errors import (
    OperationFailed,
    PeerGone,
    PeerMisbehaved,
    RinggossipError,
    StoreError,
    UsageError,
)
from ringgossip.service.calls import CALLS, Arguments, Call, Conversation, Run
from ringgossip.wire.control import KEEPALIVE_SECONDS, MAX_REQUEST, Lines, pack, pack_error, unpack

if TYPE_CHECKING:
    from ringgossip.node.peer import Peer

# --- the socket -------------------------------------------------------------------------------

MAX_CONNECTIONS = 64
_READ = 64 * 1024
_SEND_TIMEOUT = 30.0  # Disconnect a program that reads nothing for this long, unless it is attached.


@asynccontextmanager
async def control_socket(
    peer: "Peer", data: Path, nursery: trio.Nursery, calls: Mapping[str, Call] = CALLS
) -> AsyncIterator[None]:
    """Serve the control socket of `data` in `nursery` while the context is open."""
    with bound_socket(data) as bound:
        bound.setblocking(False)
        listener = trio.SocketListener(trio.socket.from_stdlib_socket(bound))
        server = _Server(peer, calls)
        nursery.start_soon(server.accept, listener, nursery)
        try:
            yield
        finally:
            server.stop()


@dataclass(slots=True, eq=False)
class _Connection:
    """A client connection. Cancelling `scope` closes it; `busy` is set during a call."""

    stream: trio.SocketStream
    scope: trio.CancelScope
    lines: Lines
    busy: bool = False
    patience: float = _SEND_TIMEOUT  # send timeout in seconds


class _Server:
    def __init__(self, peer: "Peer", calls: Mapping[str, Call]) -> None:
        self._peer = peer
        self._calls = calls
        self._connections: dict[_Connection, None] = {}  # in LRU order: longest idle first
        self._apart: dict[_Connection, str] = {}  # connections of attached programs, exempt from the limit
        self._accepting = trio.CancelScope()

    def stop(self) -> None:
        """Stop accepting, and close all connections."""
        self._accepting.cancel()
        for connection in (*self._connections, *self._apart):
            connection.scope.cancel()
            connection.stream.socket.close()

    async def accept(self, listener: trio.SocketListener, nursery: trio.Nursery) -> None:
        with self._accepting:
            await self._accept(listener, nursery)

    async def _accept(self, listener: trio.SocketListener, nursery: trio.Nursery) -> None:
        while True:
            try:
                stream = await listener.accept()
            except OSError:
                # Most likely out of file descriptors; new connections wait in the backlog.
                await trio.sleep(0.1)
                continue
            if not _same_user(stream.socket):
                stream.socket.close()
                continue
            connection = _Connection(stream, trio.CancelScope(), Lines(MAX_REQUEST))
            if len(self._connections) >= MAX_CONNECTIONS and not self._evict_idle_connection():
                nursery.start_soon(_turn_away, stream)
                continue
            self._connections[connection] = None
            nursery.start_soon(self._serve, connection)

    def _evict_idle_connection(self) -> bool:
        for connection in self._connections:
            if not connection.busy and not connection.lines.size:
                connection.scope.cancel()
                del self._connections[connection]
                return True
        return False

    async def _serve(self, connection: _Connection) -> None:
        try:
            with connection.scope:
                async with connection.stream:
                    await self._converse(connection)
        except (trio.BrokenResourceError, trio.ClosedResourceError, HangUp, PeerMisbehaved):
            # The client disconnected or broke the protocol; neither is a fault of this peer.
            pass
        except Exception as error:
            self._peer.note_fault("a conversation on the control socket", error)
        finally:
            self._connections.pop(connection, None)
            self._apart.pop(connection, None)

    async def _converse(self, connection: _Connection) -> None:
        while True:
            line = connection.lines.next()
            if line is None:
                data = await connection.stream.receive_some(_READ)
                if not data:
                    return
                connection.lines.feed(data)
                continue
            connection.busy = True
            await self._answer(connection, unpack(line))
            connection.busy = False
            if connection in self._connections:
                # Move it to the end of the LRU order.
                del self._connections[connection]
                self._connections[connection] = None

    def _set_apart(self, connection: _Connection, program: str) -> None:
        """Exempt an attached program's connection from the connection limit and the send timeout."""
        self._connections.pop(connection, None)
        self._apart[connection] = program
        connection.patience = math.inf

    async def _answer(self, connection: _Connection, request: Mapping[str, Any]) -> None:
        talk = _Talk(connection)
        answer: dict[str, Any]
        try:
            name, arguments = request.get("call"), request.get("with", {})
            call = self._calls.get(name) if isinstance(name, str) else None
            if call is None:
                raise OperationFailed(
                    f"this peer knows no call {str(name)[:40]!r}: is it an older ringgossip?"
                )
            if not isinstance(arguments, dict):
                raise UsageError("the arguments of a call must be a JSON object")
            program = (arguments if call.apart else request).get("program")
            if isinstance(program, str) and (call.apart or program in self._apart.values()):
                self._set_apart(connection, program)
            if call.waits:
                answer = await talk.during(call.run, self._peer, arguments)
            else:
                answer = {"result": await call.run(self._peer, arguments, talk)}
        except HangUp:
            raise
        except Exception as error:
            answer = {"error": pack_error(_client_error(error, request.get("call"), self._peer))}
        await talk.send(answer)


class HangUp(Exception):
    """The client has disconnected or stopped reading."""


class _Talk(Conversation):
    """A call in progress: sends the handler's messages, and detects when the client disconnects."""

    def __init__(self, connection: _Connection) -> None:
        self._connection = connection
        self._lock = trio.Lock()

    @property
    def socket(self) -> "trio.socket.SocketType":
        return self._connection.stream.socket

    async def send(self, message: Mapping[str, Any]) -> None:
        async with self._lock:
            try:
                # Shielded, because a partial line would corrupt the stream. `stop` aborts the send by closing
                # the socket.
                with trio.fail_after(self._connection.patience) as scope:
                    scope.shield = True
                    await self._connection.stream.send_all(pack(message))
            except (trio.BrokenResourceError, trio.ClosedResourceError, trio.TooSlowError):
                raise HangUp from None

    async def during(self, run: Run, peer: "Peer", arguments: Mapping[str, Any]) -> dict[str, Any]:
        """Run a long call and return its answer. Cancel it if the client disconnects."""
        answer: dict[str, Any] | None = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch, nursery.cancel_scope)
            try:
                answer = {"result": await run(peer, arguments, self)}
            except Exception as error:
                # The progress reporter may raise `HangUp` first, wrapped in its nursery's exception group.
                if not isinstance(_single(error), HangUp):
                    answer = {"error": pack_error(_client_error(error, run.__name__, peer))}
            nursery.cancel_scope.cancel()
        if answer is None:
            raise HangUp
        return answer

    async def _watch(self, scope: trio.CancelScope) -> None:
        """Send periodic keepalives, and cancel `scope` when the client disconnects."""
        try:
            while True:
                with trio.move_on_after(KEEPALIVE_SECONDS):
                    await self.hung_up()
                    break
                await self.send({"progress": {}})
        except HangUp:
            pass
        scope.cancel()

    async def hung_up(self) -> None:
        stream, lines = self._connection.stream, self._connection.lines
        try:
            while data := await stream.receive_some(_READ):
                lines.feed(data)
                if lines.size > MAX_REQUEST:
                    return
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            pass


async def _turn_away(stream: trio.SocketStream) -> None:
    busy = OperationFailed(f"{MAX_CONNECTIONS} control connections are busy: try again later")
    with trio.move_on_after(1.0):
        async with stream:
            try:
                await stream.send_all(pack({"error": pack_error(busy)}))
            except trio.BrokenResourceError:
                pass


def _same_user(connected: "trio.socket.SocketType") -> bool:
    """Return whether the client runs as our user or as root, according to `SO_PEERCRED`."""
    peercred = getattr(socket, "SO_PEERCRED", None)
    if peercred is None:
        return True  # Not Linux: rely on the socket's file mode.
    _, uid, _ = struct.unpack("3i", connected.getsockopt(socket.SOL_SOCKET, peercred, struct.calcsize("3i")))
    return uid in (os.geteuid(), 0)


def _client_error(error: Exception, call: object, peer: "Peer") -> RinggossipError:
    """Convert `error` into the error sent to the client. A bug fails only this call, and is logged."""
    found = _single(error)
    if isinstance(found, RinggossipError):
        return found
    if isinstance(found, OSError):
        where = f"{found.filename}: " if found.filename else ""
        return OperationFailed(f"{where}{found.strerror or found}")
    peer.note_fault(f"the call {call}", error)
    return OperationFailed(f"a bug in {call}: {type(found).__name__}: {found}; see the peer's log")


def _single(error: BaseException) -> BaseException:
    """Unwrap exception groups that contain a single exception."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error


# --- the socket's location ------------------------------------------------------------------------

NAMING_FILE = "socket"
_SOCKET_NAME = "control.sock"
_MAX_PATH_BYTES = 107
_BACKLOG = 64


@contextmanager
def bound_socket(data: Path) -> Iterator[socket.socket]:
    """Yield a listening socket that only this user can reach, and record its path in `data`.

    Both are removed on exit. The caller must hold the lock of `data`, because this replaces the leftovers of
    an earlier peer.
    """
    data = data.absolute()
    naming = data / NAMING_FILE
    _remove_leftovers(naming)
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as listener:
        path = _bind(listener, data)
        try:
            try:
                path.chmod(0o600)
                listener.listen(_BACKLOG)
                _name(naming, path)
            except OSError as error:
                raise StoreError(
                    f"{naming} cannot be written ({error.strerror or error}): programs of this machine would "
                    "not find the peer; free some space, or check the folder's owner and mode"
                ) from error
            yield listener
        finally:
            naming.unlink(missing_ok=True)
            naming.with_name(_SOCKET_NAME).unlink(missing_ok=True)
            _remove(path)


def _bind(listener: socket.socket, data: Path) -> Path:
    # No client can connect before `listen`, so it is safe to set the mode after `bind`.
    beside = data / _SOCKET_NAME
    if len(os.fsencode(beside)) <= _MAX_PATH_BYTES:
        try:
            listener.bind(str(beside))
            return beside
        except OSError:
            # Some network and container filesystems do not support Unix sockets.
            pass
    try:
        path = Path(tempfile.mkdtemp(prefix="ringgossip-", dir=_runtime_folder())) / _SOCKET_NAME
        listener.bind(str(path))
        return path
    except OSError as error:
        raise StoreError(f"cannot make a control socket for {data}: {error.strerror or error}") from error


def _runtime_folder() -> str | None:
    folder = os.environ.get("XDG_RUNTIME_DIR", "")
    return folder if 0 < len(folder) <= 60 and os.access(folder, os.W_OK) else None


def _name(naming: Path, path: Path) -> None:
    """Write the socket's path to the file `naming`; on a full disk, fall back to a symlink."""
    temporary = naming.with_name(f".{naming.name}.{os.getpid()}")
    try:
        temporary.write_text(f"{path}\n")
        temporary.chmod(0o600)
        temporary.rename(naming)
    except OSError as error:
        temporary.unlink(missing_ok=True)
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        if path.parent != naming.parent:
            naming.with_name(_SOCKET_NAME).symlink_to(path)  # a short symlink needs no data block


def _remove_leftovers(naming: Path) -> None:
    beside = naming.with_name(_SOCKET_NAME)
    try:
        path = beside.readlink() if beside.is_symlink() else Path(naming.read_text().strip())
    except (OSError, UnicodeDecodeError):
        path = beside
    beside.unlink(missing_ok=True)
    if path.name == _SOCKET_NAME and path.parent.name.startswith("ringgossip-") and path.is_socket():
        _remove(path)


def _remove(path: Path) -> None:
    path.unlink(missing_ok=True)
    if path.parent.name.startswith("ringgossip-") and path.parent != path.parent.parent:
        try:
            path.parent.rmdir()
        except OSError:
            # This is expected if the socket was in a data folder whose name looks like our temporary folders.
            # A data folder is never empty, so `rmdir` cannot remove it.
            pass


# --- attached programs ------------------------------------------------------------------------
# Attached programs keep an embedded peer alive, and receive its log. The peer stops when none is left.
#
# A program attaches by keeping a connection open, and detaches when it no longer needs the peer. If the
# program is killed, the kernel closes the connection. A forked child may still hold a copy of it, so the peer
# also watches for the exit of the process.
#
# The last program's connection stays open until the peer has stopped. When it closes, that program knows that
# the data folder and the ports are free.

MAX_ATTACHED = 1000
_STANDALONE = "standalone"


def standalone() -> "Attachments":
    """Return the attachments of a standalone peer: a permanent entry keeps the peer running."""
    attachments = Attachments()
    attachments.attach(_STANDALONE)
    return attachments


class Attachments:
    """Tracks the attached programs. `all_detached` is set when the last one leaves, and stays set."""

    def __init__(self, log: "LogRecords | None" = None, config: str = "") -> None:
        """`log` holds the records to forward; `config` is the fingerprint of the loaded config file."""
        self.all_detached = trio.Event()
        self._log = log
        self._config = config
        self._log_lock = trio.Lock()
        self._attached: dict[str, int | None] = {}  # program -> duplicate of its socket's descriptor

    @property
    def calls(self) -> Mapping[str, Call]:
        """The control socket calls that this class handles."""
        return {
            "attach": Call(self._attach, apart=True),
            "detach": Call(self._detach),
            "close": Call(self._close),
        }

    def attach(self, program: str, connection: "trio.socket.SocketType | None" = None) -> None:
        """Register a program, and keep its `connection` open until it detaches or the peer has stopped.

        Raises `PeerGone` if the peer is already shutting down.
        """
        if self.all_detached.is_set():
            raise PeerGone("this peer is shutting down: open it again")
        if len(self._attached) >= MAX_ATTACHED:
            raise OperationFailed(f"the limit of {MAX_ATTACHED} programs per peer is reached")
        self._attached[program] = None if connection is None else os.dup(connection.fileno())

    def detach(self, program: str) -> bool:
        """Unregister a program; return whether the peer now shuts down."""
        if program in self._attached and len(self._attached) == 1:
            self.all_detached.set()
        elif not self.all_detached.is_set():
            connection = self._attached.pop(program, None)
            if connection is not None:
                os.close(connection)
        return self.all_detached.is_set()

    def end(self) -> None:
        """Flush the log and close the connections. Call it after the peer and its socket are closed."""
        connections = [each for each in self._attached.values() if each is not None]
        self._attached.clear()
        while connections and self._log is not None and (records := self._log.take()):
            with contextlib.suppress(OSError):
                os.write(connections[0], pack({"part": records}))
        for connection in connections:
            os.close(connection)

    async def _detach(self, peer: "Peer", given: Mapping[str, Any], talk: Conversation) -> Any:
        arguments = Arguments(given)
        program = arguments.take("program", str)
        arguments.end()
        return {"ends": self.detach(program)}

    async def _close(self, peer: "Peer", given: Mapping[str, Any], talk: Conversation) -> Any:
        """Close the peer unless other programs use it too; report whether it was closed."""
        arguments = Arguments(given)
        graceful = arguments.take("graceful", bool, True)
        arguments.end()
        alone = len(self._attached) <= 1
        if alone:
            await peer.close(graceful)
        return {"closed": alone}

    async def _attach(self, peer: "Peer", given: Mapping[str, Any], talk: Conversation) -> Any:
        """Keep the peer running until the program detaches or exits. Send it our details, then our log."""
        arguments = Arguments(given)
        program = arguments.take("program", str)
        arguments.end()
        self.attach(program, talk.socket)
        try:
            config = peer.config
            about = {
                "name": peer.name,
                "address": str(peer.address),
                "pid": os.getpid(),
                "drains": config.drain_seconds if config.ephemeral else 0.0,
                "config": self._config,
                "standalone": _STANDALONE in self._attached,
            }
            await talk.send({"progress": about})
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._forward_log, talk)
                nursery.start_soon(_cancel_on_exit, talk.socket, nursery.cancel_scope)
                await talk.hung_up()
                nursery.cancel_scope.cancel()
        finally:
            self.detach(program)
        raise HangUp

    async def _forward_log(self, talk: Conversation) -> None:
        if self._log is None:
            return
        # Each record goes to one program only: the one that has been attached the longest.
        async with self._log_lock:
            while True:
                await self._log.wait()
                # The program may not read for minutes. Wait until the socket is writable first, because this
                # wait can be cancelled and `send` cannot.
                await trio.lowlevel.wait_writable(talk.socket)
                await talk.send({"part": self._log.take()})


async def _cancel_on_exit(connection: "trio.socket.SocketType", scope: trio.CancelScope) -> None:
    """Cancel `scope` when the client process exits, even if a forked child still holds its socket."""
    peercred = getattr(socket, "SO_PEERCRED", None)
    if peercred is None or not hasattr(os, "pidfd_open"):
        return  # Not Linux: rely on the connection closing.
    pid, _, _ = struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, peercred, struct.calcsize("3i")))
    try:
        process = os.pidfd_open(pid)
    except ProcessLookupError:
        scope.cancel()
        return
    except OSError:
        return  # The client is in another PID namespace, or the kernel is too old.
    try:
        await trio.lowlevel.wait_readable(process)
        scope.cancel()
    finally:
        with contextlib.suppress(OSError):
            os.close(process)


# --- log forwarding -------------------------------------------------------------------------------

MAX_WAITING = 1000
_MAX_TEXT = 16 * 1024

_formatter = logging.Formatter()


class LogRecords(logging.Handler):
    """A log handler that buffers records from any thread for a single reader in the trio thread."""

    def __init__(self) -> None:
        super().__init__()
        self._waiting: deque[dict[str, Any]] = deque(maxlen=MAX_WAITING)
        self._ready: trio.Event | None = None
        self._token: trio.lowlevel.TrioToken | None = None

    def emit(self, record: logging.LogRecord) -> None:
        """Buffer a record, and wake the reader."""
        try:
            self._waiting.append(record_to_json(record))
            if self._token is not None:
                self._token.run_sync_soon(self._wake, idempotent=True)
        except trio.RunFinishedError:
            pass
        except Exception:
            self.handleError(record)

    def _wake(self) -> None:
        if self._ready is not None:
            self._ready.set()

    async def wait(self) -> None:
        """Wait until a record is available."""
        self._token = trio.lowlevel.current_trio_token()
        while not self._waiting:
            self._ready = trio.Event()
            if not self._waiting:
                await self._ready.wait()

    def take(self) -> list[dict[str, Any]]:
        """Remove and return the oldest records, about as many as fit into one socket write."""
        taken, size = [], 0
        while self._waiting and size < _MAX_TEXT:
            taken.append(self._waiting.popleft())
            size += len(taken[-1]["text"]) + len(taken[-1]["traceback"])
        return taken


def record_to_json(record: logging.LogRecord) -> dict[str, Any]:
    """Convert a log record to a JSON-compatible dict."""
    traceback = record.exc_text or (_formatter.formatException(record.exc_info) if record.exc_info else "")
    return {
        "logger": record.name,
        "level": record.levelno,
        "text": record.getMessage()[:_MAX_TEXT],
        "traceback": traceback[-_MAX_TEXT:],
        "created": record.created,
        "file": record.pathname,
        "line": record.lineno,
        "function": record.funcName,
    }
