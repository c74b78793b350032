"""The control socket: a Unix socket on which local programs call a peer. Only its user and root may connect.

The protocol is defined in `wire.control`. The number of connections, the length of a
request and the size of each part of a long answer are all bounded. At the connection
limit the longest-idle connection is closed; its client reconnects when needed.
"""

import math
import os
import socket
import struct
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import trio

from ringgossip.errors import OperationFailed, PeerMisbehaved, RinggossipError, UsageError
from ringgossip.service.calls import CALLS, Conversation, Handler, HangUp, Run
from ringgossip.service.socket_path import bound_socket
from ringgossip.wire.control import KEEPALIVE_SECONDS, MAX_REQUEST, Lines, pack, pack_error, unpack

if TYPE_CHECKING:
    from ringgossip.node.peer import Peer

MAX_CONNECTIONS = 64
_READ = 64 * 1024
_SEND_TIMEOUT = 30.0  # Disconnect a program that reads nothing for this long, unless it is attached.


@asynccontextmanager
async def control_socket(
    peer: "Peer", data: Path, nursery: trio.Nursery, calls: Mapping[str, Handler] = CALLS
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
    timeout: float = _SEND_TIMEOUT  # send timeout in seconds


class _Server:
    def __init__(self, peer: "Peer", calls: Mapping[str, Handler]) -> None:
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
        except trio.BrokenResourceError, trio.ClosedResourceError, HangUp, PeerMisbehaved:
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
        connection.timeout = math.inf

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
                answer = await talk.during(str(name), call.run, self._peer, arguments)
            else:
                answer = {"result": await call.run(self._peer, arguments, talk)}
        except HangUp:
            raise
        except Exception as error:
            answer = {"error": pack_error(_client_error(error, request.get("call"), self._peer))}
        await talk.send(answer)


class _Talk(Conversation):
    """A call in progress: sends the handler's messages, and detects when the client disconnects."""

    def __init__(self, connection: _Connection) -> None:
        self._connection = connection
        self._lock = trio.Lock()

    @property
    def socket(self) -> trio.socket.SocketType:
        return self._connection.stream.socket

    async def send(self, message: Mapping[str, Any]) -> None:
        async with self._lock:
            try:
                # Shielded, because a partial line would corrupt the stream. `stop` aborts the send by closing
                # the socket.
                with trio.fail_after(self._connection.timeout) as scope:
                    scope.shield = True
                    await self._connection.stream.send_all(pack(message))
            except trio.BrokenResourceError, trio.ClosedResourceError, trio.TooSlowError:
                raise HangUp from None

    async def during(self, name: str, run: Run, peer: "Peer", arguments: Mapping[str, Any]) -> dict[str, Any]:
        """Run a long call and return its answer. Cancel it if the client disconnects."""
        answer: dict[str, Any] | None = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch, nursery.cancel_scope)
            try:
                answer = {"result": await run(peer, arguments, self)}
            except Exception as error:
                # The progress reporter may raise `HangUp` first, wrapped in its nursery's exception group.
                if not isinstance(_single(error), HangUp):
                    answer = {"error": pack_error(_client_error(error, name, peer))}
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
        except trio.BrokenResourceError, trio.ClosedResourceError:
            pass


async def _turn_away(stream: trio.SocketStream) -> None:
    busy = OperationFailed(f"{MAX_CONNECTIONS} control connections are busy: try again later")
    with trio.move_on_after(1.0):
        async with stream:
            try:
                await stream.send_all(pack({"error": pack_error(busy)}))
            except trio.BrokenResourceError:
                pass


def _same_user(connected: trio.socket.SocketType) -> bool:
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
