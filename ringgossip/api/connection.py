"""One connection to the control socket of a running peer. It is never shared with a forked child."""

import os
import select
import socket
from collections.abc import Mapping
from typing import Any
from weakref import WeakSet

from ringgossip._base.text import printable
from ringgossip.errors import OperationFailed, PeerGone, PeerMisbehaved, TimedOut, UsageError
from ringgossip.wire.control import KEEPALIVE_SECONDS, MAX_ANSWER, MAX_REQUEST, Lines, pack, unpack

_READ = 64 * 1024
# A peer sends a keepalive every 5 s during a call. After six missed keepalives it is considered stuck.
SILENCE = 6 * KEEPALIVE_SECONDS


class Broken(PeerGone):
    """The connection broke. A plain `PeerGone` means that the peer itself reported that it is closed."""


class PeerNotRunning(Broken):
    """No peer listens on the socket. The request was not sent, so it is safe to retry."""


class Connection:
    """A connection to the control socket. It carries one call at a time."""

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
        except FileNotFoundError, ConnectionRefusedError, NotADirectoryError, UnicodeDecodeError:
            self.close()
            raise _no_peer(data) from None
        except OSError as error:
            self.close()
            raise PeerNotRunning(f"cannot talk to the peer on {data}: {error.strerror or error}") from None

    def fileno(self) -> int:
        """Return the file descriptor, for use with `select` or an event loop."""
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
        """Return the next buffered message, or None."""
        try:
            line = self._lines.next()
            return None if line is None else unpack(line)
        except PeerMisbehaved as error:
            raise OperationFailed(f"{self._data}/socket is not a ringgossip socket: {error}") from None

    def fill(self) -> None:
        """Read available data into the buffer; raise `PeerGone` if the peer closed the connection."""
        try:
            data = self._read()
        except BlockingIOError:
            return
        except OSError:
            data = b""
        if not data:
            raise Broken(f"the peer on {self._data} has ended")
        self._lines.feed(data)

    def wait(self, timeout: float | None) -> None:
        """Wait until the socket is readable; raise `TimedOut` after `timeout` seconds."""
        poll = select.poll()
        poll.register(self._socket, select.POLLIN)
        if not poll.poll(None if timeout is None else timeout * 1000):
            raise TimedOut(f"the peer on {self._data} has not answered for {timeout:g} s: is it paused?")

    def receive(self, timeout: float | None) -> dict[str, Any]:
        """Return the next message; raise `TimedOut` after `timeout` seconds, or `PeerGone` at EOF."""
        while (message := self.message()) is None:
            self.wait(timeout)
            self.fill()
        return message

    def hang_up(self) -> None:
        """Shut down the socket, which wakes any thread that is waiting on it."""
        try:
            self._socket.shutdown(socket.SHUT_RDWR)
        except OSError:
            pass  # already disconnected

    def close(self) -> None:
        self._socket.close()
        _connections.discard(self)


_connections: WeakSet[Connection] = WeakSet()


def _close_in_child() -> None:
    # Close the inherited sockets. Otherwise the peer would not notice when the parent closes its copies.
    for connection in list(_connections):
        connection.close()


os.register_at_fork(after_in_child=_close_in_child)


def _address(data: str) -> str:
    """Return the path of the control socket of the peer on a data folder."""
    try:
        with open(f"{data}/socket", encoding="utf-8") as naming:  # noqa: PTH123
            named = naming.read(4096).strip()
        if _is_socket_of(named, data):
            return named
    except FileNotFoundError:
        pass  # On a full disk the peer cannot write the `socket` file.
    beside = f"{data}/control.sock"
    if not os.path.lexists(beside):
        raise FileNotFoundError(beside)
    return os.readlink(beside) if os.path.islink(beside) else beside  # noqa: PTH114, PTH115


def _is_socket_of(named: str, data: str) -> bool:
    """Return whether the path that a peer wrote down means the same to us.

    A container's volume has another path on the host, where the container's path may be another peer's data
    folder. A copied folder names the socket of its original.
    """
    folder = os.path.dirname(named) or "."  # noqa: PTH120
    if os.path.exists(f"{folder}/lock"):  # noqa: PTH110
        return os.path.samefile(folder, data)  # noqa: PTH121
    return os.path.exists(named)  # noqa: PTH110


def _check_listener(connected: socket.socket, address: str, data: str) -> None:
    """Raise `OperationFailed` if another user owns the socket, and so could read and answer our requests.

    A socket owned by root is accepted. Root may also connect to a peer run by the data folder's owner.
    """
    peercred = getattr(socket, "SO_PEERCRED", None)
    if peercred is None:
        user = os.stat(address).st_uid  # noqa: PTH116  Not Linux: use the owner of the socket file.
    else:
        # The three integers are a `struct ucred`: pid, uid and gid.
        user = memoryview(connected.getsockopt(socket.SOL_SOCKET, peercred, 12)).cast("I")[1]
    ours = os.geteuid()
    if user not in (ours, 0) and (ours or user != os.stat(data).st_uid):  # noqa: PTH116
        raise OperationFailed(
            f"the control socket of {data} belongs to user {user}, neither to us (user {ours}) nor to root: "
            "no request was sent; run this as the peer's user, or check who else can write to that folder"
        )


def _no_peer(data: str) -> PeerNotRunning:
    if not os.path.isdir(data):  # noqa: PTH112
        return PeerNotRunning.because(
            f"there is no folder {data}", "give the `data:` folder of a running peer"
        )
    process = lock_holder(data)
    if process:
        return PeerNotRunning.because(
            f"process {process} has {data}, but does not listen there",
            "it is starting or stopping, or its control socket was removed; wait a moment, then restart it",
        )
    from ringgossip._base.locations import start_command

    start = f"start it with `{printable(start_command(data))}`"
    if why := read_stop_reason(data):
        return PeerNotRunning.because(
            f"no peer runs on {data}; the last one stopped: {why}", start, "; after fixing that, "
        )
    return PeerNotRunning.because(f"no peer runs on {data}", start)


def read_stop_reason(data: str) -> str:
    """Return why the last peer stopped itself, as one printable line; empty after a normal stop or a kill."""
    try:
        with open(f"{data}/stopped", encoding="utf-8") as file:  # noqa: PTH123
            reason = file.read(1000).strip()
    except OSError, UnicodeDecodeError:
        return ""
    return printable(" ".join(reason.split()))


def lock_holder(data: str) -> str:
    """Return the pid that holds the lock of a data folder; empty if there is none or it cannot be determined.

    Reads /proc/locks, because trying to take the lock would fail a peer that starts at the same moment.
    """
    try:
        with open(f"{data}/lock", encoding="ascii") as lock:  # noqa: PTH123
            process, inode = lock.read(32).strip(), os.fstat(lock.fileno()).st_ino
        with open("/proc/locks", encoding="ascii") as locks:  # noqa: PTH123
            # A line of /proc/locks looks like `1: FLOCK  ADVISORY  WRITE 708 08:01:262150 0 EOF`. Take the
            # pid and the device:inode field.
            held = [line.split()[-4:-2] for line in locks]
    except OSError, UnicodeDecodeError:
        return ""
    return process if any(row[0] == process and row[1].endswith(f":{inode}") for row in held) else ""
