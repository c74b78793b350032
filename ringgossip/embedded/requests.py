"""What a program can ask of its embedded peer: each method as a call of the control socket.

The methods are those of `node.peer.Peer`, which carries them out. They take the
same arguments and return the same frozen objects.
"""

import os
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from ringgossip.client import gc_result
from ringgossip.collecting.reading import Collected, pick
from ringgossip.identity import Address, PeerId
from ringgossip.results import (
    Artifact,
    BreakerShape,
    DrainResult,
    Explanation,
    Health,
    Member,
    MemberFacts,
    Receipt,
    SyncResult,
    TransferView,
    UploadView,
    Version,
)

T = TypeVar("T")
Progress = Callable[[str, int, int], None]


@dataclass(frozen=True, slots=True)
class Request(Generic[T]):
    """One call. `read` makes the answer of its result and of the parts that came before it."""

    call: str
    arguments: Mapping[str, Any]
    read: Callable[[Any, list[Any]], T]
    progress: Progress | None = None


# --- what is waited for ------------------------------------------------------------------


def publish(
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
) -> Request[Receipt]:
    """Publish a file and wait until `copies` other peers hold it, at most `timeout` seconds.

    Raises `UsageError` for arguments, `ArtifactRefused` or `SnapshotPostponed`
    for the file, `OperationFailed` for a name that is taken, `TimedOut` when
    not even the record is on disk by then. `progress` hears (phase, done, total):
    `snapshot` and `hash` in bytes, then `copies`. Too few copies are no error:
    the receipt says who has it and who has not.
    `keep_versions` and `expires` (in seconds) take precedence over `retention:` for this version.
    """
    given = {
        "kind": kind,
        "path": os.path.abspath(path),  # noqa: PTH100  Links are not resolved: they are the name.
        "board_type": board_type,
        "num_players": num_players,
        "quality": quality,
        "name": name,
        "replace": replace,
        "copies": copies,
        "timeout": timeout,
        "quiet": progress is None,
    }
    # Sent only when given: a running peer of an older release refuses arguments that it does not know.
    terms = {"keep_versions": keep_versions, "expires": expires}
    given |= {term: value for term, value in terms.items() if value is not None}
    return Request("publish", given, lambda result, _: Receipt.read(result, Artifact), progress)


def wait_for(
    kind: str,
    name: str,
    *,
    origin: str | None = None,
    newer_than: int | None = None,
    version: int | None = None,
    timeout: float = 60.0,
) -> Request[Artifact]:
    """Return the artifact as soon as a verified copy is here; without `origin` the latest of all authors.

    With `version`, exactly that one.
    Raises `TimedOut` with what is known of it by then.
    """
    given = {"kind": kind, "name": name, "origin": origin, "newer_than": newer_than, "timeout": timeout}
    if version is not None:  # a peer before 0.3.0 refuses the argument
        given["version"] = version
    return Request("wait_for", given, lambda result, _: Artifact.read(result))


def versions(kind: str, name: str, *, origin: str | None = None) -> Request[list[Version]]:
    """Return the versions of a name that living members hold, of all authors, the latest first."""
    given = {"kind": kind, "name": name, "origin": origin}
    return Request("versions", given, lambda _, parts: [Version.read(part) for part in parts])


def rollback(
    kind: str,
    name: str,
    to: int,
    *,
    origin: str | None = None,
    copies: int = 0,
    timeout: float = 60.0,
) -> Request[Receipt]:
    """Publish the content of version `to` as the next version; wait for `copies` as `publish` does.

    Raises `UsageError` if several authors have that number and `origin` does not say whose,
    `OperationFailed` if no living member holds it, or this node may not publish the name.
    """
    given = {"kind": kind, "name": name, "to": to, "origin": origin, "copies": copies, "timeout": timeout}
    return Request("rollback", given, lambda result, _: Receipt.read(result, Artifact))


def withdraw(artifact: str, *, timeout: float = 60.0) -> Request[Artifact]:
    """End an artifact of this node, `kind/origin/name`: listed and wanted no more; no file is touched.

    Publishing it again begins anew. Raises `UsageError` for what is no artifact,
    `OperationFailed` for one of another node.
    """
    given = {"artifact": artifact, "timeout": timeout}
    return Request("withdraw", given, lambda result, _: Artifact.read(result))


def pin(artifact: str, *, timeout: float = 60.0) -> Request[Artifact]:
    """Exempt an artifact from expiry and `keep:` on this node; on its author, from expiry everywhere."""
    return Request("pin", {"artifact": artifact, "timeout": timeout}, lambda result, _: Artifact.read(result))


def unpin(artifact: str, *, timeout: float = 60.0) -> Request[Artifact]:
    """Undo `pin`. An artifact whose lifetime has ended meanwhile expires at once."""
    given = {"artifact": artifact, "timeout": timeout}
    return Request("unpin", given, lambda result, _: Artifact.read(result))


def offload(
    kind: str,
    path: str | os.PathLike[str],
    *,
    copies: int = 2,
    name: str | None = None,
    force: bool = False,
    dry_run: bool = False,
    timeout: float = 3600.0,
) -> Request[dict[str, Any]]:
    """Publish a file or folder, have `copies` lasting nodes verify it, then delete it.

    Raises `OperationFailed` or `TimedOut`, and keeps the file, if it changes, has a writer, will expire
    (unless `force`), or too few nodes verify it. Returns `artifact`, `sequence`, `holders` and `deleted`.
    """
    source = os.path.abspath(path)  # noqa: PTH100
    given = {"kind": kind, "path": source, "copies": copies, "name": name}
    given |= {"force": force, "dry_run": dry_run, "timeout": timeout}
    return Request("offload", given, lambda result, _: dict(result))


def gc(*, dry_run: bool = False, force: bool = False) -> Request[dict[str, Any]]:
    """Remove copies of unlisted artifacts, and `damaged/`; returns `usage`, `removed` and `kept`.

    A copy that no other node pledges to keep needs `force`.
    """
    return Request("gc", {"dry_run": dry_run, "force": force}, gc_result)


def sync(
    data_type: str = "all",
    targets: Iterable[str] | None = None,
    *,
    board_type: str | None = None,
    num_players: int | None = None,
    priority: str = "normal",
    timeout: float | None = None,
    bandwidth_limit: float | None = None,
    exclude_nodes: Iterable[str] = (),
    prefer_ephemeral: bool = False,
    require_confirmation: bool = False,
    source_node: str | None = None,
    reason: str = "",
    progress: Progress | None = None,
) -> Request[SyncResult]:
    """Bring artifacts to nodes and return what became of each (artifact, target).

    `targets` None or ["all"]: every node that may receive the kind. With
    `source_node` what that node holds is brought here instead. `bandwidth_limit`
    is in bytes a second, for what each target pulls. `progress` hears
    ("sync", bytes done, bytes in all). Raises `UsageError` for arguments only:
    what could not be moved is in the result.
    """
    given = {
        "data_type": data_type,
        "targets": _names(targets),
        "board_type": board_type,
        "num_players": num_players,
        "priority": priority,
        "timeout": timeout,
        "bandwidth_limit": bandwidth_limit,
        "exclude_nodes": _names(exclude_nodes),
        "prefer_ephemeral": prefer_ephemeral,
        "require_confirmation": require_confirmation,
        "source_node": source_node,
        "reason": reason,
        "quiet": progress is None,
    }
    return Request("sync", given, _sync_result, progress)


def trigger_priority_sync(
    reason: str = "orphan_games_recovery",
    source_node: str | None = None,
    config_key: str | None = None,
    data_type: str = "games",
    *,
    timeout: float | None = None,
) -> Request[SyncResult]:
    """Pull what `source_node` holds, at critical priority, confirmed; None: from whoever has it."""
    given = {
        "reason": reason,
        "source_node": source_node,
        "config_key": config_key,
        "data_type": data_type,
        "timeout": timeout,
    }
    return Request("trigger_priority_sync", given, _sync_result)


def drain(deadline: float | None = None) -> Request[DrainResult]:
    """Bring what only this node holds to others, the most endangered first, and say what is not safe.

    `deadline`: how many seconds it may take, `drain_seconds` of the configuration unless given.
    """
    return Request(
        "drain", {"deadline": deadline}, lambda result, parts: DrainResult(**result, below=tuple(parts))
    )


# --- what is answered at once ------------------------------------------------------------


def new_gossip_key(order: bytes) -> Request[list[str]]:
    """Take an order of the cluster's authority for a new gossip key; every peer will hear of it.

    Returns which members are too old to hear of it: while they are there, nobody seals with the new key.
    """
    return Request("new_gossip_key", {"order": order.hex()}, lambda result, _: result["waits_for"])


def retire(order: bytes) -> Request[tuple[str, int]]:
    """Take an order of the cluster's authority that retires a node; every peer will hear of it.

    Returns the node's name and the generation up to which it is retired.
    """
    return Request("retire", {"order": order.hex()}, lambda result, _: (result["node"], result["generation"]))


def notify(name: str, /, **fields: Any) -> Request[None]:
    """Tell what happened at a node, one of `events.SIGNALS`: TRAINING_STARTED, node_id="gpu-3".

    Raises `UsageError` for a word we do not know, `OperationFailed` for a node we do not know.
    """
    return Request("notify", {"name": name, "fields": fields}, lambda *_: None)


def artifacts(
    kind: str | None = None, *, unlisted: bool = False, **filters: object
) -> Request[list[Artifact]]:
    """Return what is listed; filters are `origin`, `name`, `complete`, or metadata.

    `unlisted`: also what its origin withdrew, or the authority retired.
    """
    given = {"kind": kind, "unlisted": unlisted, "filters": filters}
    return Request("artifacts", given, lambda _, parts: [Artifact.read(part) for part in parts])


def artifact(kind: str, origin: str, name: str) -> Request[Artifact | None]:
    """Return one artifact in its newest version, or None."""
    given = {"kind": kind, "unlisted": True, "filters": {"origin": origin, "name": name}}
    return Request("artifacts", given, lambda _, parts: Artifact.read(parts[0]) if parts else None)


def members() -> Request[tuple[Member, ...]]:
    """Return everybody we know of, ourselves included."""
    return Request("members", {}, lambda _, parts: tuple(map(_member, parts)))


def collected(
    board_type: str | None = None,
    num_players: int | None = None,
    *,
    table: str = "games",
    by: Iterable[Any] = (),
) -> Request[Collected]:
    """Return the one database of all games of this board and number of players.

    Of another collected `table`: the one with these values of the columns in its `by`.
    Raises `OperationFailed` where `collect:` is off.
    """
    return Request(
        "status",
        {},
        lambda result, _: pick(result.get("collected"), board_type, num_players, table, by),
    )


def transfers() -> Request[list[TransferView]]:
    """Return what is being pulled."""
    return Request("transfers", {}, lambda _, parts: list(map(_transfer, parts)))


def reachability(timeout: float = 8.0) -> Request[list[dict[str, Any]]]:
    """Ask up to three members whether they reach this one.

    Of each: `addresses` of ours, with why it did not get there (empty: it did; None: no answer),
    the size of the largest `datagram` that came back (None: it takes none; 0: none came back), and
    by how many seconds its `clock` is ahead of ours.
    """
    return Request("reachability", {"timeout": timeout}, lambda result, _: result["members"])


def uploads() -> Request[list[UploadView]]:
    """Return who is being sent what."""
    return Request("uploads", {}, lambda _, parts: list(map(_upload, parts)))


def explain(artifact: str, node: str) -> Request[Explanation]:
    """Say why a node has, lacks or will get an artifact, written `kind/origin/name`.

    Raises `UsageError` for what is no artifact, `OperationFailed` for one nobody knows.
    """
    given = {"artifact": artifact, "node": node}
    return Request(
        "explain", given, lambda result, _: Explanation(**{**result, "holders": tuple(result["holders"])})
    )


def cluster() -> Request[dict[str, Any]]:
    """Return how the whole cluster is: a verdict in words, nodes, transfers, and what to do."""
    return Request("cluster", {}, lambda result, parts: {**result, "nodes": parts})


def status() -> Request[dict[str, Any]]:
    """Return what `ringgossip status --json` prints."""
    return Request("status", {}, lambda result, _: dict(result))


def health_check() -> Request[Health]:
    """Return whether the peer does its work."""
    return Request("health_check", {}, lambda result, _: Health(**result))


def breakers() -> Request[tuple[BreakerShape, ...]]:
    """Return every route to a peer that failed and has not worked since."""
    return Request("status", {}, lambda result, _: tuple(BreakerShape(**each) for each in result["breakers"]))


# --- from plain data to what is handed out -------------------------------------------------


def _sync_result(told: dict[str, Any], items: list[Any]) -> SyncResult:
    details = {**told["details"], "items": items}
    nodes, errors = tuple(told["nodes_synced"]), tuple(told["errors"])
    return SyncResult(**{**told, "nodes_synced": nodes, "errors": errors, "details": details})


def _member(told: Mapping[str, Any]) -> Member:
    facts = MemberFacts(
        addresses=tuple(map(Address.parse, told["addresses"])),
        role=told["role"],
        ephemeral=told["ephemeral"],
        provider=told["provider"],
        storage_group=told["storage_group"],
        disk_used=told["disk_used"],
        training=told["training"],
        patience=told["patience"],
        software=told["software"],
        state=told["status"],
        refuses=tuple(told["refuses"].items()),
        wants=None if told["wants"] is None else tuple(told["wants"]),
        disk_free=told["disk_free"],
        abilities=frozenset(told["abilities"]),
        host=told.get("host", ""),
    )
    peer = PeerId(bytes.fromhex(told["id"]))
    return Member(peer, told["name"], told["state"], told["boot"], told["incarnation"], facts)


def _transfer(told: Mapping[str, Any]) -> TransferView:
    return TransferView(
        told["artifact"], told["sequence"], told["phase"], tuple(told["from"]), told["done"], told["total"],
        told["bytes_per_second"], told["seconds"], told["received"], told["spared"],
        told["seconds_left"],
    )  # fmt: skip


def _upload(told: Mapping[str, Any]) -> UploadView:
    return UploadView(told["to"], tuple(told["artifacts"]), told["bytes_per_second"])


def _names(names: Iterable[str] | None) -> list[str] | None:
    """Return names as a list; one name alone is one name, not its letters."""
    return None if names is None else [names] if isinstance(names, str) else list(names)
