"""`SyncRouter`: which nodes may receive a kind, answered from the local peer's member list.

This is a compatibility layer for programs written for RingRift's older, rsync-based sync daemon, and keeps
that daemon's names and parameters. New programs do not need it, because peers choose their receivers
themselves. See `docs/guides/migrate-from-the-sync-daemon.md`.
"""

import contextlib
from collections.abc import Iterable
from enum import StrEnum
from typing import Any, NamedTuple

from ringgossip.embedded.loops import in_thread
from ringgossip.errors import OperationFailed, UsageError
from ringgossip.facade.errors import builtin_errors
from ringgossip.facade.signals import Signals, usual_router
from ringgossip.facade.syncing import SyncFacade
from ringgossip.kinds import normalise_kind
from ringgossip.results import Member


class DataType(StrEnum):
    """The older daemon's names of the kinds."""

    GAME = "game"
    MODEL = "model"
    NPZ = "npz"
    CHECKPOINT = "checkpoint"


class SyncTarget(NamedTuple):
    """A node that may receive a kind. Serve a higher `priority` first."""

    node_id: str
    priority: int
    reason: str


class SyncRouter:
    """Answers routing questions. Peers route by themselves, so no program has to act on the answers."""

    def __init__(self, facade: SyncFacade | None = None) -> None:
        self._facade = facade
        self._training: set[str] = set()
        self._signals = Signals(self._peer)

    def _peer(self) -> Any:
        return (self._facade or SyncFacade.get_instance())._local.get()

    def _members(self) -> tuple[Member, list[Member]]:
        """Return this node, and all members."""
        peer = self._peer()
        name, members = peer.name, peer.members()
        return next(member for member in members if member.name == name), members

    @builtin_errors
    def should_sync_to_node(self, target_node: str, data_type: str, source_node: str | None = None) -> bool:
        """Return whether this node, or `source_node`, may send the kind to a node; False if unknown."""
        kind, (ours, members) = normalise_kind(data_type), self._members()
        named = {member.name: member for member in members}
        source, target = named.get(source_node or ours.name), named.get(target_node)
        return source is not None and target is not None and _may_send(source, target, kind)

    @builtin_errors
    def get_sync_targets(
        self,
        data_type: str,
        board_type: str | None = None,
        num_players: int | None = None,
        exclude_nodes: Iterable[str] | None = None,
        max_targets: int = 10,
        size_bytes: int = 0,
    ) -> list[SyncTarget]:
        """Return the live nodes that may receive the kind and have `size_bytes` free, trainers first.

        `board_type` and `num_players` do not affect whether a node may receive something.
        """
        kind, (ours, members), excluded = normalise_kind(data_type), self._members(), {*(exclude_nodes or ())}
        targets = [
            _target(member)
            for member in members
            if member.state == "alive"
            and member.name not in excluded
            and _may_send(ours, member, kind)
            and (member.facts.disk_free is None or member.facts.disk_free >= size_bytes)
        ]
        return sorted(targets, key=lambda target: (-target.priority, target.node_id))[:max_targets]

    async def select_targets(self, exclude_nodes: Iterable[str] | None = None, count: int = 1) -> list[str]:
        """Return the names of up to `count` nodes for further copies of games."""
        found = await in_thread(lambda: self.get_sync_targets("games", None, None, exclude_nodes, count))
        return [target.node_id for target in found]

    @builtin_errors
    def update_training_active_nodes(self, active_nodes: Iterable[str]) -> None:
        """Report which nodes are training now, so that they are served first.

        Pass the complete set each time. A node that the previous call named, and this one does not, is
        reported as having completed its training.
        """
        peer, active = self._peer(), set(active_nodes)
        # Repeat the signal for all active nodes: a node that has restarted has forgotten it.
        for node in sorted(active | self._training):
            with contextlib.suppress(OperationFailed):  # The node may not run a peer yet.
                peer.notify("TRAINING_STARTED" if node in active else "TRAINING_COMPLETED", node_id=node)
        self._training = active

    @builtin_errors
    def wire_to_event_router(self, router: Any = None) -> None:
        """Forward events such as `TRAINING_STARTED` from your program's event bus to the local peer.

        `router` is that bus, and needs a method `subscribe(event_type, callback)`. The default is RingRift's
        `app.coordination.event_router`; `UsageError` is raised if that cannot be imported. A second call with
        the same bus does nothing. To receive the peer's events instead, see `SyncFacade.subscribe`.
        """
        self._signals.listen_to(usual_router() if router is None else router)

    @builtin_errors
    def get_pending_syncs(self) -> list[str]:
        """Return the artifacts being downloaded, and the first of those that wait. Starts no peer."""
        peer = (self._facade or SyncFacade.get_instance())._local.running()
        if peer is None:
            return []
        return [row["artifact"] for row in (*peer.transfers(), *peer.status()["queue"]["first"])]


def _may_send(source: Member, target: Member, kind: str) -> bool:
    shares_disk = target["storage_group"] is not None and target["storage_group"] == source["storage_group"]
    return target.name != source.name and not shares_disk and kind not in target["refuses"]


def _target(member: Member) -> SyncTarget:
    if member["training"]:
        return SyncTarget(member.name, 3, "it is training now")
    if member["ephemeral"]:
        return SyncTarget(member.name, 0, "it is ephemeral")
    return SyncTarget(member.name, 2 if member["role"] == "training" else 1, f"its role is {member['role']}")


_router = SyncRouter()


def get_sync_router() -> SyncRouter:
    """Return the process-wide router."""
    return _router


@builtin_errors
def should_sync_to_node(node_id: str, data_type: str) -> bool:
    """Return whether we may send this kind to a node: it is not excluded, full or on our shared disk.

    Blocks until the local peer answers. Raises `UsageError` for an unknown node or kind.
    """
    kind, (ours, members) = normalise_kind(data_type), _router._members()
    node = next((member for member in members if member.name == node_id), None)
    if node is None:
        raise UsageError(f"no node {node_id} is known: `ringgossip members` names them")
    return _may_send(ours, node, kind)
