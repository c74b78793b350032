"""Attached programs keep an embedded peer alive, and receive its log. The peer stops when none is left.

A program attaches by keeping a connection open, and detaches when it no longer needs the peer. If the
program is killed, the kernel closes the connection. A forked child may still hold a copy of it, so the peer
also watches for the exit of the process.

The last program's connection stays open until the peer has stopped. When it closes, that program knows that
the data folder and the ports are free.
"""

import contextlib
import os
import socket
import struct
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import trio

from ringgossip.errors import OperationFailed, PeerGone
from ringgossip.service.calls import Conversation, Handler, HangUp, only_argument
from ringgossip.service.log_records import LogRecords
from ringgossip.wire.control import Ending, pack

if TYPE_CHECKING:
    from ringgossip.node.peer import Peer

MAX_ATTACHED = 1000
_STANDALONE = "standalone"


def standalone() -> Attachments:
    """Return the attachments of a standalone peer: a permanent entry keeps the peer running."""
    attachments = Attachments()
    attachments.attach(_STANDALONE)
    return attachments


class Attachments:
    """Tracks the attached programs. `all_detached` is set when the last one leaves, and stays set."""

    def __init__(self, log: LogRecords | None = None, config: str = "") -> None:
        """`log` holds the records to forward; `config` is the fingerprint of the loaded config file."""
        self.all_detached = trio.Event()
        self.is_restarting = False  # The connections then stay open for `end`.
        self._log = log
        self._config = config
        self._log_lock = trio.Lock()
        self._attached: dict[str, int | None] = {}  # program -> duplicate of its socket's descriptor

    @property
    def calls(self) -> Mapping[str, Handler]:
        """The control socket calls that this class handles."""
        return {
            "attach": Handler(self._attach, apart=True),
            "detach": Handler(self._detach),
            "close": Handler(self._close),
            "hand_over": Handler(_hand_over, waits=True),
        }

    def attach(self, program: str, connection: trio.socket.SocketType | None = None) -> None:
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

    def end(self, ending: Ending) -> None:
        """Flush the log, send `ending`, and hang up. Call it after the peer and its socket are closed."""
        connections = [each for each in self._attached.values() if each is not None]
        self._attached.clear()
        while connections and self._log is not None and (records := self._log.take()):
            with contextlib.suppress(OSError):
                os.write(connections[0], pack({"part": records}))
        for connection in connections:
            with contextlib.suppress(OSError):
                os.write(connection, pack({"ending": ending.value}))
            os.close(connection)

    async def _detach(self, peer: "Peer", given: Mapping[str, Any], talk: Conversation) -> Any:
        program = only_argument(given, "program", str)
        return {"ends": self.detach(program)}

    async def _close(self, peer: "Peer", given: Mapping[str, Any], talk: Conversation) -> Any:
        """Close the peer unless other programs use it too; report whether it was closed."""
        graceful = only_argument(given, "graceful", bool, True)
        alone = len(self._attached) <= 1
        if alone:
            await peer.close(graceful)
        return {"closed": alone}

    async def _attach(self, peer: "Peer", given: Mapping[str, Any], talk: Conversation) -> Any:
        """Keep the peer running until the program detaches or exits. Send it our details, then our log."""
        program = only_argument(given, "program", str)
        self.attach(program, talk.socket)
        try:
            config = peer.config
            about = {
                "name": peer.name,
                "address": str(peer.address),
                "pid": os.getpid(),
                "drains": config.drain_seconds,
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
            if not self.is_restarting:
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


async def _hand_over(peer: "Peer", given: Mapping[str, Any], talk: Conversation) -> Any:
    """Hand over as at a stop, but keep running. Return the warnings: the caller's log ends with this call."""
    said: list[tuple[str, str]] = []
    await peer.hand_over(lambda text, level: said.append((text, level)))
    return [text for text, level in said if level != "info"]


async def _cancel_on_exit(connection: trio.socket.SocketType, scope: trio.CancelScope) -> None:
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
