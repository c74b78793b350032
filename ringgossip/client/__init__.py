"""A client for the peer that runs on this machine. Blocking calls; no trio, no threads.

    client = ringgossip.connect("/data/ringgossip")
    client.publish("models", "model.pth", copies=2)

One client may be used by many threads, pickled, and used on both sides of a
fork: connections are opened when they are needed, kept for the next call, and
never shared with a child. Importing this module is cheap by design: trainers
do it in every worker process.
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

_MOST_IDLE = 4

Progress = Callable[[str, int, int], None]


def connect(data: str | os.PathLike[str] | None = None, *, patience: float = SILENCE) -> "Client":
    """Return a client of the peer that runs on this data folder.

    By default that is RINGGOSSIP_DATA, or where a peer that joined by a token keeps its data.
    `patience`: how many seconds a peer may be silent before a call raises `TimedOut`.
    Raises `PeerGone` if none runs there now, `UsageError` if it is not said where.
    """
    if data is None:
        from ringgossip.config.environment import local_data

        data = local_data()
        if data is None:
            raise UsageError("which peer? name its data folder, or set RINGGOSSIP_DATA")
    client = Client(data, patience=patience)
    client.greet()
    return client


class Client:
    """Calls of a running peer. Every call raises `PeerGone` when it is not there (any more)."""

    _connect: type[Connection] = Connection

    def __init__(self, data: str | os.PathLike[str], *, patience: float = SILENCE) -> None:
        self._data = os.path.abspath(data)  # noqa: PTH100 - pathlib alone costs a fifth of the import
        self._patience = patience
        self._idle: list[Connection] = []
        self._about: dict[str, str] = {}  # said with each call

    # --- the verbs --------------------------------------------------------------------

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
        """Publish a file; with `copies`, wait up to `timeout` seconds until so many others hold it.

        Fewer than wanted is no error: the receipt says who does. `progress` hears
        (phase, done, total): `snapshot` and `hash` in bytes, then `copies`.
        `keep_versions` and `expires` (in seconds) take precedence over `retention:` for this version.
        """
        # Sent only when given: a running peer of an older release refuses arguments that it does not know.
        terms = {"keep_versions": keep_versions, "expires": expires}

        def heard(said: Mapping[str, Any]) -> None:
            steps = said.get("progress")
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
            heard,
        )
        return Receipt.read(result)

    def artifacts(self, kind: str | None = None, *, unlisted: bool = False, **filters: Any) -> list[Artifact]:
        """Return what is listed, complete here or not; filters compare with its metadata.

        `unlisted`: also what was withdrawn, or published by a node that is retired.
        """
        asked = {"kind": kind, "filters": filters, "unlisted": unlisted}
        return [Artifact.read(entry) for entry in self._list("artifacts", asked)]

    def collected(
        self,
        board_type: str | None = None,
        num_players: int | None = None,
        *,
        table: str = "games",
        by: Iterable[Any] = (),
    ) -> "Collected":
        """Return the one database of all games of this board and number of players.

        Of another collected `table`: the one with these values of the columns in its `by`.
        Raises `OperationFailed` where `collect:` is off.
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
        """Return the artifact once a verified copy is here; raise `TimedOut` after `timeout` seconds.

        Without `origin` the latest of all nodes that may publish this name; with `version` exactly that one.
        """
        options = {"origin": origin, "newer_than": newer_than, "timeout": timeout}
        if version is not None:  # a peer before 0.3.0 refuses the argument
            options["version"] = version
        return Artifact.read(self._call("wait_for", {"kind": kind, "name": name, **options}))

    def versions(self, kind: str, name: str, *, origin: str | None = None) -> list[Version]:
        """Return the versions of a name that living members hold, of all authors, the latest first."""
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
        """Publish the content of version `to` as the next version; wait for `copies` as `publish` does.

        `origin` is the author of that version; it is needed only if several have the number.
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
        """Bring artifacts to nodes (None or ["all"]: all that may have them); options as for `Peer.sync`.

        Returns `success`, `nodes_synced`, `bytes_transferred`, `duration_seconds`, `errors` and
        `details`, whose `items` say of each (artifact, target) what became of it.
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
        """Pull what `source_node` holds, before everything else; returns what `sync` returns."""
        options = {"source_node": source_node, "config_key": config_key, "timeout": timeout}
        return self._with_items(
            "trigger_priority_sync", {"reason": reason, "data_type": data_type, **options}, None
        )

    def _with_items(self, call: str, given: Mapping[str, Any], progress: Progress | None) -> dict[str, Any]:
        items: list[dict[str, Any]] = []

        def heard(said: Mapping[str, Any]) -> None:
            items.extend(said.get("part", ()))
            steps = said.get("progress")
            if progress is not None and steps:
                progress(steps["phase"], steps["done"], steps["total"])

        result: dict[str, Any] = self._call(call, given, heard)
        result["details"]["items"] = items
        return result

    def withdraw(self, artifact: str, *, timeout: float = 60.0) -> Artifact:
        """End an artifact that this node published, `kind/origin/name`; no file is touched anywhere."""
        return Artifact.read(self._call("withdraw", {"artifact": artifact, "timeout": timeout}))

    def pin(self, artifact: str, *, timeout: float = 60.0) -> Artifact:
        """Exempt an artifact from expiry and `keep:` on this node; on its author, from expiry everywhere."""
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
        """Publish a file or folder, have `copies` lasting nodes verify it, then delete it.

        Raises `OperationFailed` or `TimedOut`, and keeps the file, if it changes, has a writer, will expire
        (unless `force`), or too few nodes verify it. Returns `artifact`, `sequence`, `holders` and `deleted`.
        """
        source = os.path.abspath(path)  # noqa: PTH100
        given = {"kind": kind, "path": source, "copies": copies, "name": name}
        given |= {"force": force, "dry_run": dry_run, "timeout": timeout}
        result: dict[str, Any] = self._call("offload", given)
        return result

    def gc(self, *, dry_run: bool = False, force: bool = False) -> dict[str, Any]:
        """Remove copies of unlisted artifacts, and `damaged/`; returns `usage`, `removed` and `kept`.

        A copy that no other node pledges to keep needs `force`.
        """
        rows: list[Any] = []
        given = {"dry_run": dry_run, "force": force}
        result = self._call("gc", given, lambda said: rows.extend(said.get("part", ())))
        return gc_result(result, rows)

    def new_gossip_key(self, order: bytes) -> list[str]:
        """Hand over an order of the authority for a new gossip key; returns who is too old for it."""
        result: dict[str, Any] = self._call("new_gossip_key", {"order": order.hex()})
        return list(result["waits_for"])

    def retire(self, order: bytes) -> dict[str, Any]:
        """Hand over an order of the authority that retires a node; returns `node` and `generation`."""
        result: dict[str, Any] = self._call("retire", {"order": order.hex()})
        return result

    def drain(self, deadline: float | None = None) -> dict[str, Any]:
        """Bring what only this node holds to others; returns `complete`, `copied`, `below`."""
        below: list[dict[str, Any]] = []
        result: dict[str, Any] = self._call(
            "drain", {"deadline": deadline}, lambda said: below.extend(said.get("part", ()))
        )
        return {**result, "below": below}

    def notify(self, name: str, /, **fields: Any) -> None:
        """Tell what happened at a node: `notify("TRAINING_STARTED", node_id="gpu-3")`."""
        self._call("notify", {"name": name, "fields": fields})

    def members(self) -> list[dict[str, Any]]:
        """Return everybody the peer knows, itself included."""
        return self._list("members", {})

    def transfers(self) -> list[dict[str, Any]]:
        """Return what the peer is pulling now."""
        return self._list("transfers", {})

    def reachability(self, *, timeout: float = 8.0) -> list[dict[str, Any]]:
        """Return what other members say of the way to this peer; see `Peer.reachability`."""
        result: dict[str, Any] = self._call("reachability", {"timeout": timeout})
        members: list[dict[str, Any]] = result["members"]
        return members

    def uploads(self) -> list[dict[str, Any]]:
        """Return whom the peer is sending something now: `to`, `artifacts`, `bytes_per_second`."""
        return self._list("uploads", {})

    def explain(self, artifact: str, node: str) -> dict[str, Any]:
        """Return why a node has, lacks or will get an artifact (`kind/origin/name`): `code`, `sentence`."""
        result: dict[str, Any] = self._call("explain", {"artifact": artifact, "node": node})
        return result

    def cluster(self) -> dict[str, Any]:
        """Return how the whole cluster is: `verdict`, `nodes`, `transfers`, `trouble` and more."""
        nodes: list[dict[str, Any]] = []
        result: dict[str, Any] = self._call("cluster", {}, lambda said: nodes.extend(said.get("part", ())))
        return {**result, "nodes": nodes}

    def status(self) -> dict[str, Any]:
        """Return the peer's whole state."""
        result: dict[str, Any] = self._call("status", {})
        return result

    def health_check(self) -> dict[str, Any]:
        """Return `healthy`, `status`, `message`, `timestamp` and `details`."""
        result: dict[str, Any] = self._call("health_check", {})
        return result

    def listen(self, timeout: float | None = None, *, opening: bool = False) -> "Listener":
        """Return an iterator of the events from now on; it ends when none came for `timeout` seconds.

        With `opening` also of those that were told while the peer was being opened, if that was just now.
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
        """Open a connection for the first call; raise `PeerGone` if no peer runs there."""
        self._idle.append(self._connect(self._data))

    def close(self) -> None:
        """Close the connections that are kept; the client may be used again."""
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

    # --- one call ------------------------------------------------------------------------

    def _list(self, call: str, arguments: Mapping[str, Any]) -> list[dict[str, Any]]:
        parts: list[dict[str, Any]] = []
        self._call(call, arguments, lambda said: parts.extend(said.get("part", ())))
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
        """Make a call without waiting: yield its connection whenever something must come there first."""
        given = {key: value for key, value in arguments.items() if value is not None}
        while True:
            # Lists give and take in one step, so threads need no lock, and a fork finds none held.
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
                # A kept connection ends when the peer needs its place or was started anew: ask again.
                if not kept:
                    raise
                continue
            except BaseException:
                connection.close()
                raise
            if len(self._idle) < _MOST_IDLE:
                self._idle.append(connection)
            else:
                connection.close()
            if "error" in message:
                raise unpack_error(message["error"])
            return message["result"]


class Listener:
    """An iterator of events; close it, or leave its `with`, to stop listening."""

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
        """Return the next event if it is here; raise `StopIteration` after the last."""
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
        """Take what has come; raise `PeerGone` at the end."""
        try:
            self._connection.fill()
        except PeerGone:
            if not self._closed:
                raise

    def fileno(self) -> int:
        """Return the descriptor, for whoever waits for many."""
        return self._connection.fileno()

    def hang_up(self) -> None:
        """Let the iterator end, also for a thread or task that waits for an event."""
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
    """Join the result of `gc` with its rows, which come in parts."""
    return {**result, **{key: [row for of, row in rows if of == key] for key in ("removed", "kept")}}


def _listed(names: Iterable[str] | None) -> list[str] | None:
    """Return names as a list; one name alone is one name, not its letters."""
    return None if names is None else [names] if isinstance(names, str) else list(names)


def unpack_event(packed: Mapping[str, Any]) -> "Event | None":
    """Return the event, or None for one of a newer version that we do not know."""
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
