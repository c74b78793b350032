"""One connection to the control socket of a running peer. It is never shared with a forked child."""

import os
import select
import socket
from collections.abc import Mapping
from typing import Any
from weakref import WeakSet

from ringgossip.errors import OperationFailed, PeerGone, PeerMisbehaved, TimedOut, UsageError
from ringgossip.text import printable
from ringgossip.wire.control import MAX_ANSWER, MAX_REQUEST, STILL_AT_IT, Lines, pack, unpack

_READ = 64 * 1024
# A peer says every 5 s that it is still at it; one that says nothing for six times as long is stuck.
SILENCE = 6 * STILL_AT_IT


class Broken(PeerGone):
    """The connection broke, as opposed to a peer that says itself that it is closed."""


class NobodyListens(Broken):
    """There is no peer to ask: nothing was sent."""


class Connection:
    """One connection to the control socket, for one conversation at a time."""

    def __init__(self, data: str) -> None:
        self._data = data
        self._lines = Lines(MAX_ANSWER)
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        _connections.add(self)
        try:
            self._socket.settimeout(SILENCE)
            address = _address(data)
            self._socket.connect(address)
            self._socket.settimeout(None)
            _check_listener(self._socket, address, data)
        except OperationFailed:
            self.close()
            raise
        except (FileNotFoundError, ConnectionRefusedError, NotADirectoryError, UnicodeDecodeError):
            self.close()
            raise NobodyListens(_nobody(data)) from None
        except OSError as error:
            self.close()
            raise NobodyListens(f"cannot talk to the peer on {data}: {error.strerror or error}") from None

    def fileno(self) -> int:
        """Return the descriptor, for whoever waits for many."""
        return self._socket.fileno()

    def send(self, message: Mapping[str, Any]) -> None:
        line = pack(message)
        if len(line) > MAX_REQUEST:
            self.close()
            raise UsageError("the arguments of this call are too long")
        try:
            self._write(line)
        except OSError:
            raise Broken(f"the peer on {self._data} has ended") from None

    def _write(self, line: bytes) -> None:
        self._socket.sendall(line)

    def _read(self) -> bytes:
        return self._socket.recv(_READ, socket.MSG_DONTWAIT)

    def message(self) -> dict[str, Any] | None:
        """Return the next message if it is here."""
        try:
            line = self._lines.next()
            return None if line is None else unpack(line)
        except PeerMisbehaved as error:
            raise OperationFailed(f"{self._data}/socket leads to no peer: {error}") from None

    def fill(self) -> None:
        """Take what has come; raise `PeerGone` at the end."""
        try:
            data = self._read()
        except BlockingIOError:
            return
        except OSError:
            data = b""
        if not data:
            raise Broken(f"the peer on {self._data} has ended")
        self._lines.feed(data)

    def wait(self, patience: float | None) -> None:
        """Wait until something comes; raise `TimedOut` after `patience` seconds."""
        poll = select.poll()
        poll.register(self._socket, select.POLLIN)
        if not poll.poll(None if patience is None else patience * 1000):
            raise TimedOut(f"the peer on {self._data} has said nothing for {patience:g} s: is it paused?")

    def receive(self, patience: float | None) -> dict[str, Any]:
        """Return the next message; raise `TimedOut` after `patience` seconds, `PeerGone` at the end."""
        while (message := self.message()) is None:
            self.wait(patience)
            self.fill()
        return message

    def hang_up(self) -> None:
        """End the conversation; whoever waits here wakes."""
        try:
            self._socket.shutdown(socket.SHUT_RDWR)
        except OSError:
            pass  # It has ended already.

    def close(self) -> None:
        self._socket.close()
        _connections.discard(self)


_connections: WeakSet[Connection] = WeakSet()


def _close_in_child() -> None:
    # They are our parent's conversations. While a child keeps a copy, the peer never sees them end.
    for connection in list(_connections):
        connection.close()


os.register_at_fork(after_in_child=_close_in_child)


def _address(data: str) -> str:
    """Return the path of the control socket of the peer on a data folder."""
    try:
        with open(f"{data}/socket", encoding="utf-8") as naming:  # noqa: PTH123
            return naming.read(4096).strip()
    except FileNotFoundError:
        # The disk was full: only the socket itself, or a link to it, is there.
        beside = f"{data}/control.sock"
        if not os.path.lexists(beside):
            raise
        return os.readlink(beside) if os.path.islink(beside) else beside  # noqa: PTH114, PTH115


def _check_listener(connected: socket.socket, address: str, data: str) -> None:
    """Raise `OperationFailed` if another user listens there, who would read what we ask and answer it.

    Root may also ask the peer of whoever owns the data folder.
    """
    peercred = getattr(socket, "SO_PEERCRED", None)
    if peercred is None:
        user = os.stat(address).st_uid  # noqa: PTH116  Not Linux: whoever made the socket.
    else:
        # struct ucred: process, user, group
        user = memoryview(connected.getsockopt(socket.SOL_SOCKET, peercred, 12)).cast("I")[1]
    ours = os.geteuid()
    if user not in (ours, 0) and (ours or user != os.stat(data).st_uid):  # noqa: PTH116
        raise OperationFailed(
            f"the control socket of {data} belongs to user {user}, neither to us (user {ours}) nor to root: "
            "nothing was asked; run this as the peer's user, or look who else can write to that folder"
        )


def _nobody(data: str) -> str:
    if not os.path.isdir(data):  # noqa: PTH112
        return f"there is no folder {data}: give the `data:` folder of a running peer"
    process = who_has(data)
    if process:
        return (
            f"process {process} has {data}, but does not listen there: it starts or ends right now, or "
            "its control socket was removed; wait a moment, then restart it"
        )
    why = last_words(data)
    ended = f"; the last one stopped: {why}; when that is mended," if why else ":"
    return f"no peer runs on {data}{ended} start it with `ringgossip peer --config ...`"


def last_words(data: str) -> str:
    """Return why the last peer ended by itself, one printable line; empty where it was told to, or killed."""
    try:
        with open(f"{data}/stopped", encoding="utf-8") as words:  # noqa: PTH123
            said = words.read(1000).strip()
    except (OSError, UnicodeDecodeError):
        return ""
    return printable(" ".join(said.split()))


def who_has(data: str) -> str:
    """Return the process that holds the lock of a data folder; empty where none does, or nothing tells.

    Not by trying: a peer that starts at this very moment would be refused.
    """
    try:
        with open(f"{data}/lock", encoding="ascii") as lock:  # noqa: PTH123
            process, inode = lock.read(32).strip(), os.fstat(lock.fileno()).st_ino
        with open("/proc/locks", encoding="ascii") as locks:  # noqa: PTH123
            # 1: FLOCK  ADVISORY  WRITE 708 08:01:262150 0 EOF
            held = [line.split()[-4:-2] for line in locks]
    except (OSError, UnicodeDecodeError):
        return ""
    return process if any(row[0] == process and row[1].endswith(f":{inode}") for row in held) else ""
