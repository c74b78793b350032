"""The methods of an embedded peer, each defined as a request on the control socket.

`node.peer.Peer` implements them in the peer's process. Both sides take the same
arguments and return the same frozen objects.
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
    """One call. `read` builds the return value from the final result and the parts streamed before it."""

    call: str
    arguments: Mapping[str, Any]
    read: Callable[[Any, list[Any]], T]
    progress: Progress | None = None


# --- calls that may take long ---------------------------------------------------------------------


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
    """Publish a file, then wait up to `timeout` seconds until `copies` other peers hold it.

    Too few copies is not an error: the receipt lists which peers hold it and which do not.
    `progress` is called with (phase, done, total): `snapshot` and `hash` count bytes, `copies` counts nodes.
    `keep_versions` and `expires` (in seconds) take precedence over `retention:` for this version.

    Raises `UsageError` for bad arguments, `ArtifactRefused` or `SnapshotPostponed` for a problem with the
    file, `OperationFailed` if the name is taken, and `TimedOut` if the record is not even on the local disk
    within `timeout`.
    """
    given = {
        "kind": kind,
        "path": os.path.abspath(path),  # noqa: PTH100  Not resolved: a symlink is published under its name.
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
    """Wait for a verified local copy of an artifact, and return the artifact.

    Without `origin`, return the latest version from any author. With `version`, return exactly that one.
    After `timeout` seconds, raise `TimedOut` with the artifact's current status.
    """
    given = {"kind": kind, "name": name, "origin": origin, "newer_than": newer_than, "timeout": timeout}
    if version is not None:  # a peer before 0.3.0 refuses the argument
        given["version"] = version
    return Request("wait_for", given, lambda result, _: Artifact.read(result))


def versions(kind: str, name: str, *, origin: str | None = None) -> Request[list[Version]]:
    """Return the versions of `name` that live members hold, from all authors, newest first."""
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
    """Republish the content of version `to` as the next version; wait for `copies` as `publish` does.

    Raises `UsageError` if several authors have a version `to` and `origin` is not given.
    Raises `OperationFailed` if no live member holds that version, or this node may not publish the name.
    """
    given = {"kind": kind, "name": name, "to": to, "origin": origin, "copies": copies, "timeout": timeout}
    return Request("rollback", given, lambda result, _: Receipt.read(result, Artifact))


def withdraw(artifact: str, *, timeout: float = 60.0) -> Request[Artifact]:
    """Unlist one of this node's artifacts (`kind/origin/name`) and stop replicating it. No file is deleted.

    Publishing it again lists it again. Raises `UsageError` for a malformed artifact name, and
    `OperationFailed` for another node's artifact.
    """
    given = {"artifact": artifact, "timeout": timeout}
    return Request("withdraw", given, lambda result, _: Artifact.read(result))


def pin(artifact: str, *, timeout: float = 60.0) -> Request[Artifact]:
    """Exempt an artifact from expiry and `keep:` on this node.

    Pinning it on its author's node exempts it from expiry on all nodes.
    """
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
    """Publish a file or folder, wait until `copies` non-ephemeral nodes verify it, then delete it.

    Raises `OperationFailed` or `TimedOut`, and keeps the file, if it changes, has a writer, will expire
    (unless `force`), or too few nodes verify it. Returns `artifact`, `sequence`, `holders` and `deleted`.
    """
    source = os.path.abspath(path)  # noqa: PTH100
    given = {"kind": kind, "path": source, "copies": copies, "name": name}
    given |= {"force": force, "dry_run": dry_run, "timeout": timeout}
    return Request("offload", given, lambda result, _: dict(result))


def gc(*, dry_run: bool = False, force: bool = False) -> Request[dict[str, Any]]:
    """Delete local copies of unlisted artifacts and empty `damaged/`; return `usage`, `removed` and `kept`.

    A copy that no other node promises to keep is deleted only with `force`.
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
    """Replicate artifacts to `targets`, and return the outcome for each (artifact, target) pair.

    `targets` None or ["all"] means every node that may receive the kind. With `source_node`, download that
    node's artifacts to this node instead. `bandwidth_limit` caps each target's download, in bytes per second.
    `progress` is called with ("sync", bytes done, total bytes).

    Raises `UsageError` for bad arguments only; failed transfers are reported in the result.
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
    """Download the artifacts of `source_node` (None: of any node) at critical priority, with confirmation."""
    given = {
        "reason": reason,
        "source_node": source_node,
        "config_key": config_key,
        "data_type": data_type,
        "timeout": timeout,
    }
    return Request("trigger_priority_sync", given, _sync_result)


def drain(deadline: float | None = None) -> Request[DrainResult]:
    """Copy the artifacts that only this node holds to others, most at risk first; report those still at risk.

    `deadline` is the time limit in seconds, and defaults to the configured `drain_seconds`.
    """
    return Request(
        "drain", {"deadline": deadline}, lambda result, parts: DrainResult(**result, below=tuple(parts))
    )


# --- calls that return immediately ----------------------------------------------------------------


def new_gossip_key(order: bytes) -> Request[list[str]]:
    """Submit the cluster authority's signed order to rotate the gossip key. It is gossiped to every peer.

    Returns the members whose software is too old to support rotation. While they remain in the cluster, no
    peer encrypts with the new key.
    """
    return Request("new_gossip_key", {"order": order.hex()}, lambda result, _: result["waits_for"])


def retire(order: bytes) -> Request[tuple[str, int]]:
    """Submit the cluster authority's signed order to retire a node. It is gossiped to every peer.

    Returns the node's name and the generation up to which it is retired.
    """
    return Request("retire", {"order": order.hex()}, lambda result, _: (result["node"], result["generation"]))


def notify(name: str, /, **fields: Any) -> Request[None]:
    """Report an application event from `events.SIGNALS`, e.g. `notify("TRAINING_STARTED", node_id="gpu-3")`.

    Raises `UsageError` for an unknown event name, and `OperationFailed` for an unknown node.
    """
    return Request("notify", {"name": name, "fields": fields}, lambda *_: None)


def artifacts(
    kind: str | None = None, *, unlisted: bool = False, **filters: object
) -> Request[list[Artifact]]:
    """Return the listed artifacts. `filters` match `origin`, `name`, `complete` or metadata fields.

    With `unlisted`, also return artifacts that were withdrawn or whose origin is retired.
    """
    given = {"kind": kind, "unlisted": unlisted, "filters": filters}
    return Request("artifacts", given, lambda _, parts: [Artifact.read(part) for part in parts])


def artifact(kind: str, origin: str, name: str) -> Request[Artifact | None]:
    """Return the newest version of one artifact, or None if it is unknown."""
    given = {"kind": kind, "unlisted": True, "filters": {"origin": origin, "name": name}}
    return Request("artifacts", given, lambda _, parts: Artifact.read(parts[0]) if parts else None)


def members() -> Request[tuple[Member, ...]]:
    """Return all known members, including this node."""
    return Request("members", {}, lambda _, parts: tuple(map(_member, parts)))


def collected(
    board_type: str | None = None,
    num_players: int | None = None,
    *,
    table: str = "games",
    by: Iterable[Any] = (),
) -> Request[Collected]:
    """Return the merged database of all games for this board type and number of players.

    For another collected `table`, pass the values of its partition columns as `by`.
    Raises `OperationFailed` if `collect:` is off.
    """
    return Request(
        "status",
        {},
        lambda result, _: pick(result.get("collected"), board_type, num_players, table, by),
    )


def transfers() -> Request[list[TransferView]]:
    """Return the downloads in progress."""
    return Request("transfers", {}, lambda _, parts: list(map(_transfer, parts)))


def reachability(timeout: float = 8.0) -> Request[list[dict[str, Any]]]:
    """Ask up to three members to connect back to this node, and return one report per member.

    - `addresses`: our addresses, each with the connection error (empty: success; None: no answer).
    - `datagram`: size of the largest datagram echoed (None: the member accepts none; 0: none came back).
    - `clock`: the seconds by which the member's clock is ahead of ours.
    """
    return Request("reachability", {"timeout": timeout}, lambda result, _: result["members"])


def uploads() -> Request[list[UploadView]]:
    """Return the uploads in progress."""
    return Request("uploads", {}, lambda _, parts: list(map(_upload, parts)))


def explain(artifact: str, node: str) -> Request[Explanation]:
    """Explain why a node has, lacks or will get an artifact (`kind/origin/name`).

    Raises `UsageError` for a malformed artifact name, and `OperationFailed` for an unknown artifact.
    """
    given = {"artifact": artifact, "node": node}
    return Request(
        "explain", given, lambda result, _: Explanation(**{**result, "holders": tuple(result["holders"])})
    )


def cluster() -> Request[dict[str, Any]]:
    """Return the status of the whole cluster: summary, nodes, transfers, and problems with their fixes."""
    return Request("cluster", {}, lambda result, parts: {**result, "nodes": parts})


def status() -> Request[dict[str, Any]]:
    """Return what `ringgossip status --json` prints."""
    return Request("status", {}, lambda result, _: dict(result))


def health_check() -> Request[Health]:
    """Return whether the peer is healthy, with details."""
    return Request("health_check", {}, lambda result, _: Health(**result))


def breakers() -> Request[tuple[BreakerShape, ...]]:
    """Return every route to a peer that failed and has not worked since."""
    return Request("status", {}, lambda result, _: tuple(BreakerShape(**each) for each in result["breakers"]))


# --- from JSON to result objects ------------------------------------------------------------------


def _sync_result(raw: dict[str, Any], items: list[Any]) -> SyncResult:
    details = {**raw["details"], "items": items}
    nodes, errors = tuple(raw["nodes_synced"]), tuple(raw["errors"])
    return SyncResult(**{**raw, "nodes_synced": nodes, "errors": errors, "details": details})


def _member(raw: Mapping[str, Any]) -> Member:
    facts = MemberFacts(
        addresses=tuple(map(Address.parse, raw["addresses"])),
        role=raw["role"],
        ephemeral=raw["ephemeral"],
        provider=raw["provider"],
        storage_group=raw["storage_group"],
        disk_used=raw["disk_used"],
        training=raw["training"],
        patience=raw["patience"],
        software=raw["software"],
        state=raw["status"],
        refuses=tuple(raw["refuses"].items()),
        wants=None if raw["wants"] is None else tuple(raw["wants"]),
        disk_free=raw["disk_free"],
        abilities=frozenset(raw["abilities"]),
        host=raw.get("host", ""),
    )
    peer = PeerId(bytes.fromhex(raw["id"]))
    return Member(peer, raw["name"], raw["state"], raw["boot"], raw["incarnation"], facts)


def _transfer(raw: Mapping[str, Any]) -> TransferView:
    return TransferView(
        raw["artifact"], raw["sequence"], raw["phase"], tuple(raw["from"]), raw["done"], raw["total"],
        raw["bytes_per_second"], raw["seconds"], raw["received"], raw["spared"],
        raw["seconds_left"],
    )  # fmt: skip


def _upload(raw: Mapping[str, Any]) -> UploadView:
    return UploadView(raw["to"], tuple(raw["artifacts"]), raw["bytes_per_second"])


def _names(names: Iterable[str] | None) -> list[str] | None:
    """Return `names` as a list; a single string counts as one name."""
    return None if names is None else [names] if isinstance(names, str) else list(names)
