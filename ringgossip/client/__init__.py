"""A client for the peer that runs on this machine. Blocking calls; no trio, no threads.

    client = ringgossip.connect("/data/ringgossip")
    client.publish("models", "model.pth", copies=2)

A client is thread-safe, picklable and fork-safe: connections are opened on demand,
pooled for later calls, and never shared with a child process. This module must stay
fast to import, because trainers import it in every worker process.
"""

import os
import time
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any

from ringgossip.artifacts import Artifact as Artifact
from ringgossip.artifacts import Receipt as Receipt
from ringgossip.artifacts import Version as Version
from ringgossip.client.connection import SILENCE, Connection
from ringgossip.errors import PeerGone, TimedOut, UsageError
from ringgossip.wire.control import unpack_error

if TYPE_CHECKING:
    from pathlib import Path

    from ringgossip.collecting.reading import Collected
    from ringgossip.events import Event

_MAX_IDLE = 4

Progress = Callable[[str, int, int], None]


def connect(data: str | os.PathLike[str] | None = None, *, patience: float = SILENCE) -> "Client":
    """Return a client for the peer that runs on the data folder `data`.

    `data` defaults to RINGGOSSIP_DATA, or else to the data folder of a peer that joined with a token.
    A call raises `TimedOut` if the peer sends nothing for `patience` seconds.
    Raises `PeerGone` if no peer runs there, and `UsageError` if no data folder is given or found.
    """
    if data is None:
        from ringgossip.config.environment import local_data

        data = local_data()
        if data is None:
            raise UsageError("no data folder was given: pass the peer's data folder, or set RINGGOSSIP_DATA")
    client = Client(data, patience=patience)
    client.greet()
    return client


class Client:
    """A blocking client for a local peer. Every call raises `PeerGone` if the peer is not running."""

    _connect: type[Connection] = Connection

    def __init__(self, data: str | os.PathLike[str], *, patience: float = SILENCE) -> None:
        self._data = os.path.abspath(data)  # noqa: PTH100 - pathlib alone costs a fifth of the import
        self._patience = patience
        self._idle: list[Connection] = []
        self._about: dict[str, str] = {}  # extra fields sent with every call

    # --- public API -------------------------------------------------------------------------------

    def publish(
        self,
        kind: str,
        path: str | os.PathLike[str],
        *,
        board_type: str | None = None,
        num_players: int | None = None,
        quality: float | None = None,
        name: str | None = None,
        replace: bool = False,
        copies: int = 0,
        timeout: float = 60.0,
        progress: Progress | None = None,
        keep_versions: int | None = None,
        expires: float | None = None,
    ) -> Receipt:
        """Publish a file, then wait up to `timeout` seconds until `copies` other nodes hold it.

        Too few copies is not an error: the receipt lists the holders. `progress` is called with
        (phase, done, total): the phases `snapshot` and `hash` count bytes, then `copies` counts nodes.
        `keep_versions` and `expires` (in seconds) take precedence over `retention:` for this version.
        """
        # Sent only when given: a running peer of an older release refuses arguments that it does not know.
        terms = {"keep_versions": keep_versions, "expires": expires}

        def on_reply(reply: Mapping[str, Any]) -> None:
            steps = reply.get("progress")
            if progress is not None and steps:
                progress(steps["phase"], steps["done"], steps["total"])

        result = self._call(
            "publish",
            {
                "kind": kind,
                "path": os.path.abspath(path),  # noqa: PTH100
                "board_type": board_type,
                "num_players": num_players,
                "quality": quality,
                "name": name,
                "replace": replace,
                "copies": copies,
                "timeout": timeout,
                **{term: value for term, value in terms.items() if value is not None},
            },
            on_reply,
        )
        return Receipt.read(result)

    def artifacts(self, kind: str | None = None, *, unlisted: bool = False, **filters: Any) -> list[Artifact]:
        """Return the listed artifacts, including those with no local copy. `filters` match their metadata.

        With `unlisted`, also return artifacts that were withdrawn or whose origin is retired.
        """
        given = {"kind": kind, "filters": filters, "unlisted": unlisted}
        return [Artifact.read(entry) for entry in self._list("artifacts", given)]

    def collected(
        self,
        board_type: str | None = None,
        num_players: int | None = None,
        *,
        table: str = "games",
        by: Iterable[Any] = (),
    ) -> "Collected":
        """Return the merged database of all games for this board type and number of players.

        For another collected `table`, pass the values of its partition columns as `by`.
        Raises `OperationFailed` if `collect:` is off.
        """
        from ringgossip.collecting.reading import pick

        return pick(self.status().get("collected"), board_type, num_players, table, by)

    def wait_for(
        self,
        kind: str,
        name: str,
        *,
        origin: str | None = None,
        newer_than: int | None = None,
        version: int | None = None,
        timeout: float = 60.0,
    ) -> Artifact:
        """Wait for a verified local copy of an artifact; raise `TimedOut` after `timeout` seconds.

        Without `origin`, return the latest version from any node that may publish this name.
        With `version`, return exactly that version.
        """
        options = {"origin": origin, "newer_than": newer_than, "timeout": timeout}
        if version is not None:  # a peer before 0.3.0 refuses the argument
            options["version"] = version
        return Artifact.read(self._call("wait_for", {"kind": kind, "name": name, **options}))

    def versions(self, kind: str, name: str, *, origin: str | None = None) -> list[Version]:
        """Return the versions of `name` that live members hold, from all authors, newest first."""
        given = {"kind": kind, "name": name, "origin": origin}
        return [Version.read(entry) for entry in self._list("versions", given)]

    def rollback(
        self,
        kind: str,
        name: str,
        to: int,
        *,
        origin: str | None = None,
        copies: int = 0,
        timeout: float = 60.0,
    ) -> Receipt:
        """Republish the content of version `to` as the next version; wait for `copies` as `publish` does.

        `origin` is the author of that version. It is needed only if several authors have a version `to`.
        """
        options = {"origin": origin, "copies": copies, "timeout": timeout}
        return Receipt.read(self._call("rollback", {"kind": kind, "name": name, "to": to, **options}))

    def sync(
        self,
        data_type: str = "all",
        targets: Iterable[str] | None = None,
        *,
        progress: Progress | None = None,
        **options: Any,
    ) -> dict[str, Any]:
        """Replicate artifacts to `targets` (None or ["all"]: all eligible nodes); options as in `Peer.sync`.

        Returns `success`, `nodes_synced`, `bytes_transferred`, `duration_seconds`, `errors` and
        `details`, whose `items` give the outcome for each (artifact, target) pair.
        """
        given = {"data_type": data_type, "targets": _listed(targets), **options}
        given["exclude_nodes"] = _listed(options.get("exclude_nodes"))
        return self._with_items("sync", given, progress)

    def trigger_priority_sync(
        self,
        reason: str = "orphan_games_recovery",
        source_node: str | None = None,
        config_key: str | None = None,
        data_type: str = "games",
        *,
        timeout: float | None = None,
    ) -> dict[str, Any]:
        """Download the artifacts of `source_node` at the highest priority; the result is that of `sync`."""
        options = {"source_node": source_node, "config_key": config_key, "timeout": timeout}
        return self._with_items(
            "trigger_priority_sync", {"reason": reason, "data_type": data_type, **options}, None
        )

    def _with_items(self, call: str, given: Mapping[str, Any], progress: Progress | None) -> dict[str, Any]:
        items: list[dict[str, Any]] = []

        def on_reply(reply: Mapping[str, Any]) -> None:
            items.extend(reply.get("part", ()))
            steps = reply.get("progress")
            if progress is not None and steps:
                progress(steps["phase"], steps["done"], steps["total"])

        result: dict[str, Any] = self._call(call, given, on_reply)
        result["details"]["items"] = items
        return result

    def withdraw(self, artifact: str, *, timeout: float = 60.0) -> Artifact:
        """Unlist an artifact (`kind/origin/name`) that this node published. No file is deleted anywhere."""
        return Artifact.read(self._call("withdraw", {"artifact": artifact, "timeout": timeout}))

    def pin(self, artifact: str, *, timeout: float = 60.0) -> Artifact:
        """Exempt an artifact from expiry and `keep:` on this node.

        Pinning it on its author's node exempts it from expiry on all nodes.
        """
        return Artifact.read(self._call("pin", {"artifact": artifact, "timeout": timeout}))

    def unpin(self, artifact: str, *, timeout: float = 60.0) -> Artifact:
        """Undo `pin`. An artifact whose lifetime has ended meanwhile expires at once."""
        return Artifact.read(self._call("unpin", {"artifact": artifact, "timeout": timeout}))

    def offload(
        self,
        kind: str,
        path: str | os.PathLike[str],
        *,
        copies: int = 2,
        name: str | None = None,
        force: bool = False,
        dry_run: bool = False,
        timeout: float = 3600.0,
    ) -> dict[str, Any]:
        """Publish a file or folder, wait until `copies` non-ephemeral nodes verify it, then delete it.

        Raises `OperationFailed` or `TimedOut`, and keeps the file, if it changes, has a writer, will expire
        (unless `force`), or too few nodes verify it. Returns `artifact`, `sequence`, `holders` and `deleted`.
        """
        source = os.path.abspath(path)  # noqa: PTH100
        given = {"kind": kind, "path": source, "copies": copies, "name": name}
        given |= {"force": force, "dry_run": dry_run, "timeout": timeout}
        result: dict[str, Any] = self._call("offload", given)
        return result

    def gc(self, *, dry_run: bool = False, force: bool = False) -> dict[str, Any]:
        """Delete local copies of unlisted artifacts and empty `damaged/`; return `usage`, `removed`, `kept`.

        A copy that no other node promises to keep is deleted only with `force`.
        """
        rows: list[Any] = []
        given = {"dry_run": dry_run, "force": force}
        result = self._call("gc", given, lambda reply: rows.extend(reply.get("part", ())))
        return gc_result(result, rows)

    def new_gossip_key(self, order: bytes) -> list[str]:
        """Submit the authority's signed order to rotate the gossip key.

        Returns the names of the members whose software is too old to support rotation.
        """
        result: dict[str, Any] = self._call("new_gossip_key", {"order": order.hex()})
        return list(result["waits_for"])

    def retire(self, order: bytes) -> dict[str, Any]:
        """Submit the authority's signed order to retire a node; return `node` and `generation`."""
        result: dict[str, Any] = self._call("retire", {"order": order.hex()})
        return result

    def drain(self, deadline: float | None = None) -> dict[str, Any]:
        """Copy the artifacts that only this node holds to others; return `complete`, `copied` and `below`."""
        below: list[dict[str, Any]] = []
        result: dict[str, Any] = self._call(
            "drain", {"deadline": deadline}, lambda reply: below.extend(reply.get("part", ()))
        )
        return {**result, "below": below}

    def notify(self, name: str, /, **fields: Any) -> None:
        """Report an application event to the peer, e.g. `notify("TRAINING_STARTED", node_id="gpu-3")`."""
        self._call("notify", {"name": name, "fields": fields})

    def members(self) -> list[dict[str, Any]]:
        """Return all members that the peer knows, including itself."""
        return self._list("members", {})

    def transfers(self) -> list[dict[str, Any]]:
        """Return the downloads in progress."""
        return self._list("transfers", {})

    def reachability(self, *, timeout: float = 8.0) -> list[dict[str, Any]]:
        """Ask other members whether they can connect to this peer; see `Peer.reachability`."""
        result: dict[str, Any] = self._call("reachability", {"timeout": timeout})
        members: list[dict[str, Any]] = result["members"]
        return members

    def uploads(self) -> list[dict[str, Any]]:
        """Return the uploads in progress, each with `to`, `artifacts` and `bytes_per_second`."""
        return self._list("uploads", {})

    def explain(self, artifact: str, node: str) -> dict[str, Any]:
        """Explain why a node has or lacks an artifact (`kind/origin/name`); return `code` and `sentence`."""
        result: dict[str, Any] = self._call("explain", {"artifact": artifact, "node": node})
        return result

    def cluster(self) -> dict[str, Any]:
        """Return the status of the whole cluster: `verdict`, `nodes`, `transfers`, `trouble` and more."""
        nodes: list[dict[str, Any]] = []
        result: dict[str, Any] = self._call("cluster", {}, lambda reply: nodes.extend(reply.get("part", ())))
        return {**result, "nodes": nodes}

    def status(self) -> dict[str, Any]:
        """Return the peer's full status, as printed by `ringgossip status --json`."""
        result: dict[str, Any] = self._call("status", {})
        return result

    def health_check(self) -> dict[str, Any]:
        """Return `healthy`, `status`, `message`, `timestamp` and `details`."""
        result: dict[str, Any] = self._call("health_check", {})
        return result

    def listen(self, timeout: float | None = None, *, opening: bool = False) -> "Listener":
        """Return an iterator over future events. It ends after `timeout` seconds without an event.

        With `opening`, also yield the events emitted during startup, if the peer has only just started.
        """
        connection = Connection(self._data)
        try:
            given = {"opening": True} if opening else {}
            connection.send({"call": "listen", "with": given, **self._about})
            message = connection.receive(self._patience)
            if "error" in message:
                raise unpack_error(message["error"])
        except BaseException:
            connection.close()
            raise
        return Listener(connection, timeout, self._patience)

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

    def __enter__(self) -> "Client":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"ringgossip.connect({self._data!r})"

    # --- pickling ------------------------------------------------------------------------

    def __getstate__(self) -> dict[str, Any]:
        return {"data": self._data, "patience": self._patience}

    def __setstate__(self, state: Mapping[str, Any]) -> None:
        self.__init__(state["data"], patience=state["patience"])  # type: ignore[misc]

    # --- making a call ----------------------------------------------------------------------------

    def _list(self, call: str, arguments: Mapping[str, Any]) -> list[dict[str, Any]]:
        parts: list[dict[str, Any]] = []
        self._call(call, arguments, lambda reply: parts.extend(reply.get("part", ())))
        return parts

    def _call(
        self, call: str, arguments: Mapping[str, Any], hear: Callable[[Mapping[str, Any]], None] | None = None
    ) -> Any:
        conversation = self.converse(call, arguments, hear)
        try:
            while True:
                next(conversation).wait(self._patience)
        except StopIteration as done:
            return done.value
        finally:
            conversation.close()

    def converse(
        self, call: str, arguments: Mapping[str, Any], hear: Callable[[Mapping[str, Any]], None] | None = None
    ) -> Generator[Connection, None, Any]:
        """Make a call without blocking: yield the connection whenever the caller must wait to read."""
        given = {key: value for key, value in arguments.items() if value is not None}
        while True:
            # The pool needs no lock, because `list.pop` and `list.append` are atomic. A lock would be a risk:
            # a forked child could inherit it in the locked state.
            try:
                connection, kept = self._idle.pop(), True
            except IndexError:
                connection, kept = self._connect(self._data), False
            try:
                connection.send({"call": call, "with": given, **self._about})
                while True:
                    message = connection.message()
                    if message is None:
                        yield connection
                        connection.fill()
                        continue
                    if "result" in message or "error" in message:
                        break
                    kept = False
                    if hear is not None:
                        hear(message)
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
            return message["result"]


class Listener:
    """An iterator of events. To stop listening, close it or leave its `with` block."""

    def __init__(self, connection: "Connection", timeout: float | None, patience: float) -> None:
        self._connection = connection
        self._timeout = timeout
        self._patience = patience
        self._waiting: list[Event] = []
        self._closed = False

    def __iter__(self) -> Iterator["Event"]:
        return self

    def __next__(self) -> "Event":
        end = None if self._timeout is None else time.monotonic() + self._timeout
        while (event := self.next_here()) is None:
            left = self._patience if end is None else min(self._patience, end - time.monotonic())
            if left <= 0:
                raise StopIteration
            try:
                self._connection.wait(left)
            except TimedOut:
                if end is not None and time.monotonic() >= end:
                    continue
                raise
            self.fill()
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
            self._waiting = [
                event for event in map(unpack_event, message.get("part", ())) if event is not None
            ]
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

    def __enter__(self) -> "Listener":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def gc_result(result: Mapping[str, Any], rows: list[Any]) -> dict[str, Any]:
    """Merge the result of `gc` with its rows, which are streamed separately."""
    return {**result, **{key: [row for of, row in rows if of == key] for key in ("removed", "kept")}}


def _listed(names: Iterable[str] | None) -> list[str] | None:
    """Return `names` as a list; a single string counts as one name."""
    return None if names is None else [names] if isinstance(names, str) else list(names)


def unpack_event(packed: Mapping[str, Any]) -> "Event | None":
    """Decode an event; return None for an unknown event from a newer release."""
    from ringgossip import events

    kind = getattr(events, str(packed.get("event")), None)
    if not isinstance(kind, type) or not issubclass(kind, events.Event):
        return None
    fields = {name: tuple(value) if isinstance(value, list) else value for name, value in packed.items()}
    fields.pop("event")
    try:
        return kind(**fields)
    except TypeError:
        return None
