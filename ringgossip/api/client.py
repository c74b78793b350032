"""A client for the peer that runs on this machine. Blocking calls; no trio, no threads.

    client = ringgossip.connect("/data/ringgossip")
    client.publish("models", "model.pth", copies=2)

A client is thread-safe, picklable and fork-safe: connections are opened on demand,
pooled for later calls, and never shared with a child process. This module must stay
fast to import, because trainers import it in every worker process.
"""

import os
import time
from collections.abc import Callable, Generator, Iterator, Mapping
from typing import TYPE_CHECKING, Any

from ringgossip._base.result_types import register_with_yaml
from ringgossip.api.connection import SILENCE, Broken, Connection
from ringgossip.api.declaring import Call, Parts
from ringgossip.api.event_messages import events_in
from ringgossip.api.preloading import preload
from ringgossip.api.verbs import Verbs
from ringgossip.errors import PeerGone, TimedOut, UsageError
from ringgossip.identity import Address
from ringgossip.wire.control import unpack_error

if TYPE_CHECKING:
    from pathlib import Path

    from ringgossip.events import Event

_MAX_IDLE = 4
ANOTHER_PEER = "; to use another peer, set RINGGOSSIP_DATA to its data folder"


def connect(data: str | os.PathLike[str] | None = None, *, patience: float = SILENCE) -> Client:
    """Return a client for the peer that runs on the data folder `data`.

    `data` defaults to the one that commands find: by RINGGOSSIP_DATA, by node.yaml, or the default folder.
    A call raises `TimedOut` if the peer sends nothing for `patience` seconds.
    Raises `PeerGone` if no peer runs there, and `UsageError` if no data folder is given or found.
    """
    preload()
    hint = ""
    if data is None and not (data := os.environ.get("RINGGOSSIP_DATA", "").strip()):
        from ringgossip.config.environment import program_data

        data, hint = program_data(), ANOTHER_PEER
        if data is None:
            raise UsageError("no data folder was given: pass the peer's data folder, or set RINGGOSSIP_DATA")
    client = Client(data, patience=patience)
    try:
        client.greet()
    except PeerGone as error:
        error.args = (f"{error}{hint}",)
        raise
    return client


class Client(Verbs):
    """A blocking client for a local peer. Every call raises `PeerGone` if the peer is not running."""

    _connect: type[Connection] = Connection
    _is_in_program = True  # Our own commands are short and write no YAML, so they save some imports.

    def __init__(self, data: str | os.PathLike[str], *, patience: float = SILENCE) -> None:
        if self._is_in_program:
            preload()
        self._data = os.path.abspath(data)  # noqa: PTH100 - pathlib alone costs a fifth of the import
        self._silence_timeout = patience
        self._idle: list[Connection] = []
        self._about: dict[str, str] = {}  # extra fields sent with every call

    def listen(self, timeout: float | None = None, *, opening: bool = False) -> Listener:
        """Return an iterator over future events. It ends after `timeout` seconds without an event.

        With `opening`, also yield the events emitted during startup, if the peer has only just started.
        """
        connection = Connection(self._data)
        try:
            given = {"opening": True} if opening else {}
            connection.send({"call": "listen", "with": given, **self._about})
            message = connection.receive(self._silence_timeout)
            if "error" in message:
                raise unpack_error(message["error"])
        except BaseException:
            connection.close()
            raise
        return Listener(connection, timeout, self._silence_timeout)

    @property
    def name(self) -> str:
        """This node's name."""
        return str(self.status()["node"])

    @property
    def address(self) -> Address:
        """The address on which the peer listens, for both TCP and UDP."""
        return Address.parse(self.status()["address"])

    @property
    def data(self) -> "Path":
        """The peer's data folder."""
        from pathlib import Path

        return Path(self._data)

    def greet(self) -> None:
        """Open a connection for the first call; raise `PeerGone` if no peer is running."""
        self._idle.append(self._connect(self._data))

    def close(self) -> None:
        """Close the pooled connections. The client remains usable."""
        while self._idle:
            self._idle.pop().close()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"ringgossip.connect({self._data!r})"

    # --- pickling ------------------------------------------------------------------------

    def __getstate__(self) -> dict[str, Any]:
        return {"data": self._data, "patience": self._silence_timeout}

    def __setstate__(self, state: Mapping[str, Any]) -> None:
        self.__init__(state["data"], patience=state["patience"])  # type: ignore[misc]

    # --- making a call ----------------------------------------------------------------------------

    def _call(self, call: Call) -> Any:
        conversation = self.converse(call)
        try:
            while True:
                next(conversation).wait(self._silence_timeout)
        except StopIteration as done:
            return done.value
        finally:
            conversation.close()

    def converse(self, call: Call) -> Generator[Connection, None, Any]:
        """Make a call without blocking: yield the connection whenever the caller must wait to read."""
        if self._is_in_program:
            register_with_yaml()
        given = {**call.arguments, "quiet": True} if call.quiet and self._about else call.arguments
        parts: Parts = {}
        while True:
            # The pool needs no lock, because `list.pop` and `list.append` are atomic. A lock would be a risk:
            # a forked child could inherit it in the locked state.
            try:
                connection, kept = self._idle.pop(), True
            except IndexError:
                connection, kept = self._connect(self._data), False
            try:
                connection.send({"call": call.name, "with": given, **self._about})
                while True:
                    message = connection.message()
                    if message is None:
                        yield connection
                        connection.fill()
                        continue
                    if "result" in message or "error" in message:
                        break
                    kept = False
                    if "part" in message:
                        parts.setdefault(message.get("of", ""), []).extend(message["part"])
                    elif call.progress is not None and (steps := message.get("progress")):
                        call.progress(steps["phase"], steps["done"], steps["total"])
            except PeerGone:
                connection.close()
                # A pooled connection may be stale, because the peer closes idle connections when it is at its
                # limit or restarts. In that case, retry on another connection.
                if not kept:
                    raise
                continue
            except BaseException:
                connection.close()
                raise
            if len(self._idle) < _MAX_IDLE:
                self._idle.append(connection)
            else:
                connection.close()
            if "error" in message:
                raise unpack_error(message["error"])
            return call.read(message["result"], parts)


class CommandClient(Client):
    """The client of our own commands."""

    _is_in_program = False


class Listener:
    """An iterator of events. To stop listening, close it or leave its `with` block."""

    def __init__(self, connection: Connection, timeout: float | None, patience: float) -> None:
        self._connection = connection
        self._timeout = timeout
        self._silence_timeout = patience
        self._waiting: list[Event] = []
        self._closed = False
        self.explain: Callable[[Broken], PeerGone] = lambda error: error  # may add why the peer has ended

    def __iter__(self) -> Iterator["Event"]:
        return self

    def __next__(self) -> "Event":
        end = None if self._timeout is None else time.monotonic() + self._timeout
        while (event := self.next_here()) is None:
            left = (
                self._silence_timeout if end is None else min(self._silence_timeout, end - time.monotonic())
            )
            if left <= 0:
                raise StopIteration
            try:
                self._connection.wait(left)
            except TimedOut:
                if end is not None and time.monotonic() >= end:
                    continue
                raise
            try:
                self.fill()
            except Broken as error:
                raise self.explain(error) from None
        return event

    def next_here(self) -> "Event | None":
        """Return the next buffered event, or None; raise `StopIteration` after the last event."""
        while not self._waiting:
            if self._closed:
                raise StopIteration
            message = self._connection.message()
            if message is None:
                return None
            if "result" in message:
                raise StopIteration
            if "error" in message:
                raise unpack_error(message["error"])
            self._waiting = events_in(message)
        return self._waiting.pop(0)

    def fill(self) -> None:
        """Read available data into the buffer; raise `PeerGone` if the peer closed the connection."""
        try:
            self._connection.fill()
        except PeerGone:
            if not self._closed:
                raise

    def fileno(self) -> int:
        """Return the file descriptor, for use with `select` or an event loop."""
        return self._connection.fileno()

    def hang_up(self) -> None:
        """End the iteration, and wake any thread or task that is waiting for an event."""
        self._closed = True
        self._connection.hang_up()

    def close(self) -> None:
        """Stop listening."""
        self.hang_up()
        self._connection.close()

    def __enter__(self) -> Listener:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
