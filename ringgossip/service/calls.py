"""The calls that local programs can make on the control socket. All arguments are validated here.

To add a call, write its handler, list it in `CALLS`, and add a method to `client`.
"""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

import trio

from ringgossip.errors import UsageError
from ringgossip.node.results import explanation_to_json, member_to_json, transfer_to_json, upload_to_json
from ringgossip.protocol.requests.requests import ORPHANS

if TYPE_CHECKING:
    from ringgossip.node.peer import Peer

_T = TypeVar("_T")

# Rows per streamed part: about 100 KB per line.
_PART = 200
_MAX_TIMEOUT = 30 * 86400.0
# Hashing reports progress far more often than a user can read it, so updates are throttled.
_PROGRESS_INTERVAL = 0.1


class Conversation(Protocol):
    """A handler's channel to the calling program, for messages sent before the result."""

    @property
    def socket(self) -> "trio.socket.SocketType":
        """The connection to the calling program."""
        ...

    async def send(self, message: Mapping[str, Any]) -> None:
        """Send `{"progress": ...}` or `{"part": ...}`."""
        ...

    async def hung_up(self) -> None:
        """Wait until the program disconnects."""
        ...


Run = Callable[["Peer", Mapping[str, Any], Conversation], Awaitable[Any]]


@dataclass(frozen=True, slots=True)
class Call:
    """A call's handler and its options.

    `waits`: the call may take long, and is cancelled when the program disconnects. `apart`: the call lasts as
    long as the program. Its connection does not count against the connection limit, and the handler detects
    the disconnect itself.
    """

    run: Run
    waits: bool = False
    apart: bool = False


class Arguments:
    """Takes the arguments of a call one by one and checks their types. `end` rejects unknown arguments."""

    def __init__(self, given: Mapping[str, Any]) -> None:
        self._left = dict(given)

    def take(self, name: str, kind: type[_T], default: Any = ...) -> Any:
        value = self._left.pop(name, default)
        if value is ...:
            raise UsageError(f"{name} is missing")
        if value is None and default is None:
            return None
        # JSON may write 60.0 as 60, so accept an int as a float. Exclude bool, a subclass of int.
        if kind is float and isinstance(value, int) and not isinstance(value, bool) and abs(value) < 2**53:
            value = float(value)
        if not isinstance(value, kind) or (isinstance(value, bool) and kind is not bool):
            raise UsageError(f"{name} must be of type {kind.__name__}, not {value!r:.60}")
        return value

    def seconds(self, name: str, default: float) -> float:
        value: float = self.take(name, float, default)
        if not 0 <= value <= _MAX_TIMEOUT:
            raise UsageError(f"{name} must be from 0 to {_MAX_TIMEOUT:g} seconds, not {value:g}")
        return value

    def end(self) -> None:
        if self._left:
            raise UsageError(f"{next(iter(self._left))!r:.60} is not an argument of this call")


class _ProgressReporter:
    """An async context manager that sends the latest progress periodically, and once more on success.

    With `quiet` it sends nothing: in a program with busy threads, every line read costs a wait for the GIL.
    """

    def __init__(self, talk: Conversation, quiet: bool = False) -> None:
        self._talk = talk
        self._quiet = quiet
        self._latest: tuple[str, int, int] | None = None
        self._sent: tuple[str, int, int] | None = None

    def _note(self, phase: str, done: int, total: int) -> None:
        self._latest = (phase, done, total)

    async def _send_latest(self) -> None:
        if self._latest is not None and self._latest != self._sent:
            self._sent = self._latest
            await self._talk.send({"progress": dict(zip(("phase", "done", "total"), self._sent))})

    async def _send_periodically(self) -> None:
        while True:
            await trio.sleep(_PROGRESS_INTERVAL)
            await self._send_latest()

    async def __aenter__(self) -> Callable[[str, int, int], None]:
        self._nurseries = trio.open_nursery()
        self._nursery = await self._nurseries.__aenter__()
        if not self._quiet:
            self._nursery.start_soon(self._send_periodically)
        return self._note

    async def __aexit__(self, *problem: Any) -> None:
        self._nursery.cancel_scope.cancel()
        await self._nurseries.__aexit__(*problem)
        if problem[0] is None and not self._quiet:
            await self._send_latest()


async def _publish(peer: "Peer", given: Mapping[str, Any], talk: Conversation) -> Any:
    arguments = Arguments(given)
    kind, path = arguments.take("kind", str), Path(arguments.take("path", str))
    options = {
        "board_type": arguments.take("board_type", str, None),
        "num_players": arguments.take("num_players", int, None),
        "quality": arguments.take("quality", float, None),
        "name": arguments.take("name", str, None),
        "replace": arguments.take("replace", bool, False),
        "copies": arguments.take("copies", int, 0),
        "timeout": arguments.seconds("timeout", 60.0),
        "keep_versions": arguments.take("keep_versions", int, None),
        "expires": arguments.take("expires", float, None),
    }
    quiet = arguments.take("quiet", bool, False)
    arguments.end()
    if not path.is_absolute():
        raise UsageError(f"{path} must be an absolute path: the peer has another working directory")
    async with _ProgressReporter(talk, quiet) as note:
        receipt = await peer.publish(kind, path, **options, progress=note)
    return receipt.as_dict()


async def _artifacts(peer: "Peer", given: Mapping[str, Any], talk: Conversation) -> None:
    arguments = Arguments(given)
    kind = arguments.take("kind", str, None)
    filters, unlisted = arguments.take("filters", dict, {}), arguments.take("unlisted", bool, False)
    arguments.end()
    found = peer.artifacts(kind, unlisted=unlisted, **filters)
    for start in range(0, len(found), _PART):
        await talk.send({"part": [artifact.as_dict() for artifact in found[start : start + _PART]]})


async def _wait_for(peer: "Peer", given: Mapping[str, Any], talk: Conversation) -> Any:
    arguments = Arguments(given)
    kind, name = arguments.take("kind", str), arguments.take("name", str)
    options = {
        "origin": arguments.take("origin", str, None),
        "newer_than": arguments.take("newer_than", int, None),
        "version": arguments.take("version", int, None),
        "timeout": arguments.seconds("timeout", 60.0),
    }
    arguments.end()
    return (await peer.wait_for(kind, name, **options)).as_dict()


async def _versions(peer: "Peer", given: Mapping[str, Any], talk: Conversation) -> None:
    arguments = Arguments(given)
    kind, name = arguments.take("kind", str), arguments.take("name", str)
    origin = arguments.take("origin", str, None)
    arguments.end()
    found = await peer.versions(kind, name, origin=origin)
    for start in range(0, len(found), _PART):
        await talk.send({"part": [version.as_dict() for version in found[start : start + _PART]]})


async def _rollback(peer: "Peer", given: Mapping[str, Any], talk: Conversation) -> Any:
    arguments = Arguments(given)
    kind, name, to = arguments.take("kind", str), arguments.take("name", str), arguments.take("to", int)
    options = {
        "origin": arguments.take("origin", str, None),
        "copies": arguments.take("copies", int, 0),
        "timeout": arguments.seconds("timeout", 60.0),
    }
    arguments.end()
    return (await peer.rollback(kind, name, to, **options)).as_dict()


def _on_artifact(method: str) -> Run:
    """Return a handler for a `Peer` method that takes an artifact and a timeout."""

    async def run(peer: "Peer", given: Mapping[str, Any], talk: Conversation) -> Any:
        arguments = Arguments(given)
        artifact, timeout = arguments.take("artifact", str), arguments.seconds("timeout", 60.0)
        arguments.end()
        return (await getattr(peer, method)(artifact, timeout=timeout)).as_dict()

    return run


async def _offload(peer: "Peer", given: Mapping[str, Any], talk: Conversation) -> Any:
    arguments = Arguments(given)
    kind, path = arguments.take("kind", str), Path(arguments.take("path", str))
    options = {
        "copies": arguments.take("copies", int),
        "name": arguments.take("name", str, None),
        "force": arguments.take("force", bool, False),
        "dry_run": arguments.take("dry_run", bool, False),
        "timeout": arguments.seconds("timeout", 3600.0),
    }
    arguments.end()
    if not path.is_absolute():
        raise UsageError(f"{path} must be an absolute path: the peer has another working directory")
    return await peer.offload(kind, path, **options)


async def _gc(peer: "Peer", given: Mapping[str, Any], talk: Conversation) -> Any:
    arguments = Arguments(given)
    dry_run, force = arguments.take("dry_run", bool, False), arguments.take("force", bool, False)
    arguments.end()
    result = await peer.gc(dry_run=dry_run, force=force)
    rows = [(key, row) for key in ("removed", "kept") for row in result.pop(key)]
    for start in range(0, len(rows), _PART):
        await talk.send({"part": rows[start : start + _PART]})
    return result


def _order(given: Mapping[str, Any]) -> bytes:
    arguments = Arguments(given)
    order = arguments.take("order", str)
    arguments.end()
    try:
        return bytes.fromhex(order)
    except ValueError:
        raise UsageError("order must be a hex-encoded signed order") from None


async def _retire(peer: "Peer", given: Mapping[str, Any], talk: Conversation) -> Any:
    node, generation = peer.retire(_order(given))
    return {"node": node, "generation": generation}


async def _new_gossip_key(peer: "Peer", given: Mapping[str, Any], talk: Conversation) -> Any:
    return {"waits_for": peer.new_gossip_key(_order(given))}


async def _sync(peer: "Peer", given: Mapping[str, Any], talk: Conversation) -> Any:
    arguments = Arguments(given)
    options = {
        "data_type": arguments.take("data_type", str, "all"),
        "targets": arguments.take("targets", list, None),
        "board_type": arguments.take("board_type", str, None),
        "num_players": arguments.take("num_players", int, None),
        "priority": arguments.take("priority", str, "normal"),
        "timeout": arguments.take("timeout", float, None),
        "bandwidth_limit": arguments.take("bandwidth_limit", float, None),
        "exclude_nodes": arguments.take("exclude_nodes", list, []),
        "prefer_ephemeral": arguments.take("prefer_ephemeral", bool, False),
        "require_confirmation": arguments.take("require_confirmation", bool, False),
        "source_node": arguments.take("source_node", str, None),
        "reason": arguments.take("reason", str, ""),
    }
    quiet = arguments.take("quiet", bool, False)
    arguments.end()
    async with _ProgressReporter(talk, quiet) as note:
        result = await peer.sync(**options, progress=note)
    return await _in_parts(result.as_dict(), talk)


async def _in_parts(result: dict[str, Any], talk: Conversation) -> dict[str, Any]:
    """Stream the items of a sync result in parts, since there may be many; return the rest of the result."""
    items = result["details"].pop("items")
    for start in range(0, len(items), _PART):
        await talk.send({"part": items[start : start + _PART]})
    return result


async def _trigger_priority_sync(peer: "Peer", given: Mapping[str, Any], talk: Conversation) -> Any:
    arguments = Arguments(given)
    options = {
        "reason": arguments.take("reason", str, ORPHANS),
        "source_node": arguments.take("source_node", str, None),
        "config_key": arguments.take("config_key", str, None),
        "data_type": arguments.take("data_type", str, "games"),
        "timeout": arguments.take("timeout", float, None),
    }
    arguments.end()
    return await _in_parts((await peer.trigger_priority_sync(**options)).as_dict(), talk)


async def _drain(peer: "Peer", given: Mapping[str, Any], talk: Conversation) -> Any:
    arguments = Arguments(given)
    deadline = arguments.take("deadline", float, None)
    arguments.end()
    result = (await peer.drain(deadline)).as_dict()
    below = result.pop("below")
    for start in range(0, len(below), _PART):
        await talk.send({"part": below[start : start + _PART]})
    return result


async def _notify(peer: "Peer", given: Mapping[str, Any], talk: Conversation) -> Any:
    arguments = Arguments(given)
    name, fields = arguments.take("name", str), arguments.take("fields", dict, {})
    arguments.end()
    peer.notify(name, **fields)
    return {}


async def _members(peer: "Peer", given: Mapping[str, Any], talk: Conversation) -> None:
    Arguments(given).end()
    found = peer.members()
    breakers: dict[str, dict[str, str]] = {}
    for breaker in peer.breakers():
        breakers.setdefault(breaker.peer, {})[breaker.route] = breaker.state
    for start in range(0, len(found), _PART):
        part = [member_to_json(member, breakers.get(member.name)) for member in found[start : start + _PART]]
        await talk.send({"part": part})


async def _transfers(peer: "Peer", given: Mapping[str, Any], talk: Conversation) -> None:
    Arguments(given).end()
    found = peer.transfers()
    for start in range(0, len(found), _PART):
        await talk.send({"part": [transfer_to_json(transfer) for transfer in found[start : start + _PART]]})


async def _uploads(peer: "Peer", given: Mapping[str, Any], talk: Conversation) -> None:
    Arguments(given).end()
    found = peer.uploads()
    for start in range(0, len(found), _PART):
        await talk.send({"part": [upload_to_json(upload) for upload in found[start : start + _PART]]})


async def _reachability(peer: "Peer", given: Mapping[str, Any], talk: Conversation) -> Any:
    arguments = Arguments(given)
    timeout = arguments.take("timeout", float, 8.0)
    arguments.end()
    return {"members": await peer.reachability(timeout)}


async def _explain(peer: "Peer", given: Mapping[str, Any], talk: Conversation) -> Any:
    arguments = Arguments(given)
    artifact, node = arguments.take("artifact", str), arguments.take("node", str)
    arguments.end()
    return explanation_to_json(peer.explain(artifact, node))


async def _cluster(peer: "Peer", given: Mapping[str, Any], talk: Conversation) -> Any:
    Arguments(given).end()
    seen = await peer.cluster()
    nodes = seen.pop("nodes")
    for start in range(0, len(nodes), _PART):
        await talk.send({"part": nodes[start : start + _PART]})
    return seen


async def _status(peer: "Peer", given: Mapping[str, Any], talk: Conversation) -> Any:
    Arguments(given).end()
    return peer.status()


async def _health_check(peer: "Peer", given: Mapping[str, Any], talk: Conversation) -> Any:
    Arguments(given).end()
    return peer.health_check().as_dict()


async def _listen(peer: "Peer", given: Mapping[str, Any], talk: Conversation) -> None:
    """Stream all future events. An initial empty progress message confirms the subscription."""
    arguments = Arguments(given)
    opening = arguments.take("opening", bool, False)
    arguments.end()
    async with peer.listen(opening=opening) as events:
        await talk.send({"progress": {}})
        async for event in events:
            await talk.send({"part": [event.as_dict()]})


CALLS: Mapping[str, Call] = {
    "publish": Call(_publish, waits=True),
    "wait_for": Call(_wait_for, waits=True),
    "listen": Call(_listen, waits=True),
    "versions": Call(_versions, waits=True),
    "rollback": Call(_rollback, waits=True),
    "withdraw": Call(_on_artifact("withdraw"), waits=True),
    "offload": Call(_offload, waits=True),
    "gc": Call(_gc, waits=True),
    "pin": Call(_on_artifact("pin"), waits=True),
    "unpin": Call(_on_artifact("unpin"), waits=True),
    "retire": Call(_retire),
    "new_gossip_key": Call(_new_gossip_key),
    "sync": Call(_sync, waits=True),
    "trigger_priority_sync": Call(_trigger_priority_sync, waits=True),
    "drain": Call(_drain, waits=True),
    "notify": Call(_notify),
    "artifacts": Call(_artifacts),
    "members": Call(_members),
    "transfers": Call(_transfers),
    "uploads": Call(_uploads),
    "reachability": Call(_reachability, waits=True),
    "explain": Call(_explain),
    "cluster": Call(_cluster, waits=True),
    "status": Call(_status),
    "health_check": Call(_health_check),
}
