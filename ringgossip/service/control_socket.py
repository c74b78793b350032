"""The control socket: where the programs of this machine ask a running peer, only for its own user.

The words are those of `wire.control`. Everything is bounded: connections, the
length of a request, the parts of a long answer. A connection that asks nothing
costs nothing, and is closed when others need its place: clients open a new one.

`<data>/socket` is a small file that names it. The socket itself lies beside
it; where that path is too long (the kernel ends them at 107 bytes) or the
filesystem has no sockets, it lies in a private folder among the temporary
files. Whoever finds the file but no listener knows that the peer was killed. On
a full disk there may be no room for the file: then `control.sock` is the socket,
or a link to it.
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
from ringgossip.wire.control import MAX_REQUEST, STILL_AT_IT, Lines, pack, pack_error, unpack

if TYPE_CHECKING:
    from ringgossip.node.peer import Peer

# --- the socket -------------------------------------------------------------------------------

MOST_CONNECTIONS = 64
_READ = 64 * 1024
_SLOW_READER = 30.0  # A program that takes nothing for this long is hung up on, if it is not embedded.


@asynccontextmanager
async def control_socket(
    peer: "Peer", data: Path, nursery: trio.Nursery, calls: Mapping[str, Call] = CALLS
) -> AsyncIterator[None]:
    """Answer on the control socket of `data`, with tasks of `nursery`, for as long as the context is open."""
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
    """One program at the other end. `scope` ends it; `busy` while a call is under way."""

    stream: trio.SocketStream
    scope: trio.CancelScope
    lines: Lines
    busy: bool = False
    patience: float = _SLOW_READER  # seconds for which it may take nothing


class _Server:
    def __init__(self, peer: "Peer", calls: Mapping[str, Call]) -> None:
        self._peer = peer
        self._calls = calls
        self._connections: dict[_Connection, None] = {}  # the one that was idle longest first
        self._apart: dict[_Connection, str] = {}  # those of attached programs
        self._accepting = trio.CancelScope()

    def stop(self) -> None:
        """Accept nobody and hang up on everybody."""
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
                # Out of descriptors, most likely; the backlog waits.
                await trio.sleep(0.1)
                continue
            if not _same_user(stream.socket):
                stream.socket.close()
                continue
            connection = _Connection(stream, trio.CancelScope(), Lines(MAX_REQUEST))
            if len(self._connections) >= MOST_CONNECTIONS and not self._hang_up_on_an_idle_one():
                nursery.start_soon(_turn_away, stream)
                continue
            self._connections[connection] = None
            nursery.start_soon(self._serve, connection)

    def _hang_up_on_an_idle_one(self) -> bool:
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
            # It hung up, or spoke nonsense; neither is ours to mend.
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
                # Now it is the one that was idle shortest.
                del self._connections[connection]
                self._connections[connection] = None

    def _set_apart(self, connection: _Connection, program: str) -> None:
        """Do not count a connection of an attached program, and do not hang up on it if it is slow."""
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
                raise UsageError("the arguments of a call are no object")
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
            answer = {"error": pack_error(_as_ours(error, request.get("call"), self._peer))}
        await talk.send(answer)


class HangUp(Exception):
    """The program at the other end is gone, or might as well be."""


class _Talk(Conversation):
    """One call under way: says what the call wants said, and notices when the program hangs up."""

    def __init__(self, connection: _Connection) -> None:
        self._connection = connection
        self._lock = trio.Lock()

    @property
    def socket(self) -> "trio.socket.SocketType":
        return self._connection.stream.socket

    async def send(self, message: Mapping[str, Any]) -> None:
        async with self._lock:
            try:
                # Shielded: half a line would spoil all that follow. `stop` closes the socket under it.
                with trio.fail_after(self._connection.patience) as scope:
                    scope.shield = True
                    await self._connection.stream.send_all(pack(message))
            except (trio.BrokenResourceError, trio.ClosedResourceError, trio.TooSlowError):
                raise HangUp from None

    async def during(self, run: Run, peer: "Peer", arguments: Mapping[str, Any]) -> dict[str, Any]:
        """Return the answer of a call that may last; it is cancelled when the program hangs up."""
        answer: dict[str, Any] | None = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch, nursery.cancel_scope)
            try:
                answer = {"result": await run(peer, arguments, self)}
            except Exception as error:
                # Whatever told of progress met it first, in a nursery of its own.
                if not isinstance(_single(error), HangUp):
                    answer = {"error": pack_error(_as_ours(error, run.__name__, peer))}
            nursery.cancel_scope.cancel()
        if answer is None:
            raise HangUp
        return answer

    async def _watch(self, scope: trio.CancelScope) -> None:
        """Say now and then that we are still at it, and notice the hang-up."""
        try:
            while True:
                with trio.move_on_after(STILL_AT_IT):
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
    busy = OperationFailed(f"{MOST_CONNECTIONS} programs talk to this peer: try again when some have ended")
    with trio.move_on_after(1.0):
        async with stream:
            try:
                await stream.send_all(pack({"error": pack_error(busy)}))
            except trio.BrokenResourceError:
                pass


def _same_user(connected: "trio.socket.SocketType") -> bool:
    """Tell whether the other end runs as our user or as root; the kernel knows."""
    peercred = getattr(socket, "SO_PEERCRED", None)
    if peercred is None:
        return True  # Not Linux: the mode of the socket must do.
    _, uid, _ = struct.unpack("3i", connected.getsockopt(socket.SOL_SOCKET, peercred, struct.calcsize("3i")))
    return uid in (os.geteuid(), 0)


def _as_ours(error: Exception, call: object, peer: "Peer") -> RinggossipError:
    """Return what the program is told; a bug of ours stays one call's, and its traceback goes to the log."""
    found = _single(error)
    if isinstance(found, RinggossipError):
        return found
    if isinstance(found, OSError):
        where = f"{found.filename}: " if found.filename else ""
        return OperationFailed(f"{where}{found.strerror or found}")
    peer.note_fault(f"the call {call}", error)
    return OperationFailed(f"a bug in {call}: {type(found).__name__}: {found}; the peer's log says more")


def _single(error: BaseException) -> BaseException:
    """Return what went wrong, out of the groups that nurseries make."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error


# --- where it lies -------------------------------------------------------------------------

NAMING_FILE = "socket"
_BESIDE = "control.sock"
_MOST_PATH_BYTES = 107
_BACKLOG = 64


@contextmanager
def bound_socket(data: Path) -> Iterator[socket.socket]:
    """Give a listening socket that only this user can reach, named in `data`; remove both at the end.

    The caller holds the lock of `data`: what an earlier peer left is replaced.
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
                    "not find the peer; free some space, or look at the folder's owner and mode"
                ) from error
            yield listener
        finally:
            naming.unlink(missing_ok=True)
            naming.with_name(_BESIDE).unlink(missing_ok=True)
            _remove(path)


def _bind(listener: socket.socket, data: Path) -> Path:
    # Between bind and listen nobody can connect: the mode is set in time.
    beside = data / _BESIDE
    if len(os.fsencode(beside)) <= _MOST_PATH_BYTES:
        try:
            listener.bind(str(beside))
            return beside
        except OSError:
            # Some network and container filesystems have no sockets.
            pass
    try:
        path = Path(tempfile.mkdtemp(prefix="ringgossip-", dir=_runtime_folder())) / _BESIDE
        listener.bind(str(path))
        return path
    except OSError as error:
        raise StoreError(f"cannot make a control socket for {data}: {error.strerror or error}") from error


def _runtime_folder() -> str | None:
    folder = os.environ.get("XDG_RUNTIME_DIR", "")
    return folder if 0 < len(folder) <= 60 and os.access(folder, os.W_OK) else None


def _name(naming: Path, path: Path) -> None:
    """Say in the data folder where the socket is."""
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
            naming.with_name(_BESIDE).symlink_to(path)  # takes no block


def _remove_leftovers(naming: Path) -> None:
    beside = naming.with_name(_BESIDE)
    try:
        path = beside.readlink() if beside.is_symlink() else Path(naming.read_text().strip())
    except (OSError, UnicodeDecodeError):
        path = beside
    beside.unlink(missing_ok=True)
    if path.name == _BESIDE and path.parent.name.startswith("ringgossip-") and path.is_socket():
        _remove(path)


def _remove(path: Path) -> None:
    path.unlink(missing_ok=True)
    if path.parent.name.startswith("ringgossip-") and path.parent != path.parent.parent:
        try:
            path.parent.rmdir()
        except OSError:
            # The data folder itself may have such a name; it is never empty.
            pass


# --- attached programs ------------------------------------------------------------------------
#
# The programs that are attached to a peer, and its log for them. An embedded peer ends without them.
#
# A program attaches with a connection that it keeps open, and detaches when it needs the peer no more. If it
# is killed, the kernel closes its connection. A forked child may still have a copy of that connection, so the
# end of the process counts too.
#
# The connection of the last program stays open until the peer has ended. When it breaks, the program knows
# that the data folder and the ports are free.

MOST_ATTACHED = 1000
_STANDALONE = "standalone"


def standalone() -> "Attachments":
    """Return the attachments of a peer that no program started: one of them never ends."""
    attachments = Attachments()
    attachments.attach(_STANDALONE)
    return attachments


class Attachments:
    """Counts the programs; `all_detached` is set once, and stays set."""

    def __init__(self, log: "LogRecords | None" = None, config: str = "") -> None:
        """`log`: what the peer logs, for the program that attached first; `config`: the file it has read."""
        self.all_detached = trio.Event()
        self._log = log
        self._config = config
        self._telling = trio.Lock()
        self._attached: dict[str, int | None] = {}  # each with a copy of its connection

    @property
    def calls(self) -> Mapping[str, Call]:
        """The calls of the control socket that are carried out here."""
        return {
            "attach": Call(self._attach, apart=True),
            "detach": Call(self._detach),
            "close": Call(self._close),
        }

    def attach(self, program: str, connection: "trio.socket.SocketType | None" = None) -> None:
        """Count a program. Its `connection` stays open until it detaches, or the peer has ended.

        Raises `PeerGone` if the peer is ending already.
        """
        if self.all_detached.is_set():
            raise PeerGone("this peer ends right now: open it again")
        if len(self._attached) >= MOST_ATTACHED:
            raise OperationFailed(f"{MOST_ATTACHED} programs share this peer: no more can")
        self._attached[program] = None if connection is None else os.dup(connection.fileno())

    def detach(self, program: str) -> bool:
        """Count a program no more; return whether the peer ends now."""
        if program in self._attached and len(self._attached) == 1:
            self.all_detached.set()
        elif not self.all_detached.is_set():
            connection = self._attached.pop(program, None)
            if connection is not None:
                os.close(connection)
        return self.all_detached.is_set()

    def end(self) -> None:
        """Send what was logged last, and hang up. Called when the peer and its control socket are closed."""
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
        """Close the peer if only one program uses it; say whether it was closed."""
        arguments = Arguments(given)
        graceful = arguments.take("graceful", bool, True)
        arguments.end()
        alone = len(self._attached) <= 1
        if alone:
            await peer.close(graceful)
        return {"closed": alone}

    async def _attach(self, peer: "Peer", given: Mapping[str, Any], talk: Conversation) -> Any:
        """Keep the peer running until the program detaches or is gone. Tell it our name, then our log."""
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
                nursery.start_soon(self._tell_log, talk)
                nursery.start_soon(_ended, talk.socket, nursery.cancel_scope)
                await talk.hung_up()
                nursery.cancel_scope.cancel()
        finally:
            self.detach(program)
        raise HangUp

    async def _tell_log(self, talk: Conversation) -> None:
        if self._log is None:
            return
        # One program hears each record: the one that attached first, and after it the next.
        async with self._telling:
            while True:
                await self._log.wait()
                # A program may stall for minutes. Only then is there no limit to waiting for it.
                await trio.lowlevel.wait_writable(talk.socket)
                await talk.send({"part": self._log.take()})


async def _ended(connection: "trio.socket.SocketType", scope: trio.CancelScope) -> None:
    """Cancel `scope` when the process at the other end has ended. Another may have a copy of its socket."""
    peercred = getattr(socket, "SO_PEERCRED", None)
    if peercred is None or not hasattr(os, "pidfd_open"):
        return  # Not Linux: the connection itself must do.
    pid, _, _ = struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, peercred, struct.calcsize("3i")))
    try:
        process = os.pidfd_open(pid)
    except ProcessLookupError:
        scope.cancel()
        return
    except OSError:
        return  # In another container, or an old kernel.
    try:
        await trio.lowlevel.wait_readable(process)
        scope.cancel()
    finally:
        with contextlib.suppress(OSError):
            os.close(process)


# --- what the peer logs --------------------------------------------------------------------

MOST_WAITING = 1000
_LONGEST_TEXT = 16 * 1024

_formatter = logging.Formatter()


class LogRecords(logging.Handler):
    """Collects records of any thread for one reader in trio's."""

    def __init__(self) -> None:
        super().__init__()
        self._waiting: deque[dict[str, Any]] = deque(maxlen=MOST_WAITING)
        self._bell: trio.Event | None = None
        self._token: trio.lowlevel.TrioToken | None = None

    def emit(self, record: logging.LogRecord) -> None:
        """Keep a record; called by `logging`."""
        try:
            self._waiting.append(record_shape(record))
            if self._token is not None:
                self._token.run_sync_soon(self._ring, idempotent=True)
        except trio.RunFinishedError:
            pass
        except Exception:
            self.handleError(record)

    def _ring(self) -> None:
        if self._bell is not None:
            self._bell.set()

    async def wait(self) -> None:
        """Return when there is a record."""
        self._token = trio.lowlevel.current_trio_token()
        while not self._waiting:
            self._bell = trio.Event()
            if not self._waiting:
                await self._bell.wait()

    def take(self) -> list[dict[str, Any]]:
        """Return some of the records that wait, the oldest first: about as much as a socket takes at once."""
        taken, size = [], 0
        while self._waiting and size < _LONGEST_TEXT:
            taken.append(self._waiting.popleft())
            size += len(taken[-1]["text"]) + len(taken[-1]["traceback"])
        return taken


def record_shape(record: logging.LogRecord) -> dict[str, Any]:
    """Return a record as plain data."""
    traceback = record.exc_text or (_formatter.formatException(record.exc_info) if record.exc_info else "")
    return {
        "logger": record.name,
        "level": record.levelno,
        "text": record.getMessage()[:_LONGEST_TEXT],
        "traceback": traceback[-_LONGEST_TEXT:],
        "created": record.created,
        "file": record.pathname,
        "line": record.lineno,
        "function": record.funcName,
    }
