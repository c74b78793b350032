"""Reactions to changes of members and of the routes to them."""

from collections.abc import Iterable

from ringgossip.events import NodeRecovered, PeerProtocolError, Signal, signal
from ringgossip.identity import PeerId
from ringgossip.protocol.core import (
    Emit,
    LimitHit,
    LimitsReached,
    MemberDown,
    MemberUp,
    MetadataChanged,
    Out,
    RouteFailed,
    RouteWorked,
    Source,
)
from ringgossip.protocol.membership.node_metadata import MemberMetadata
from ringgossip.protocol.peer.machines import Machines
from ringgossip.wire.messages import DialMe, SignalForwarded


def on_member_up(m: Machines, notice: MemberUp, now: float) -> Out:
    """Handle a member that joined, recovered or restarted."""
    m.dialing.member_up(notice.peer, now)
    m.overlay.member_up(notice.peer, notice.boot, now)
    m.older_version_repair.on_member_up(notice.peer, now)
    m.rules.on_member_up(notice.peer, now)
    was_awaited = m.absent_holders.on_member_up(notice.peer)
    m.eviction.on_member_up(notice.peer, now)
    m.backups.on_member_up(notice.peer, now, was_awaited=was_awaited)
    m.transfer.backlog.member_up(notice.peer, now)
    m.remembered.members_changed(now)
    m.lost_versions.on_member_changed(notice.peer, now)
    m.awaited_versions.on_member_up(notice.peer, now)
    m.departed_holders.on_member_up(notice.peer)
    m.bucket.on_member_up(notice.peer, now)
    m.announcing.check_now(now)
    out = retry_peer(m, notice.peer, now)
    out += m.leases.seen(notice.peer, now)
    out += check_bucket_access(m, notice.peer, now)
    return out


def on_member_down(m: Machines, notice: MemberDown, now: float) -> Out:
    """Handle a member that left or was declared dead."""
    m.anti_entropy.member_down(notice.peer)
    m.dialing.forget(notice.peer)
    m.breakers.forget(notice.peer)
    m.target_selection.forget_gone_members()
    m.rules.on_member_down(notice.peer, notice.left, now)
    m.lost_versions.on_member_down(notice.peer, now)
    m.departed_holders.on_member_down(notice.peer, now)
    m.remembered.members_changed(now)
    m.bucket.on_member_down(notice.peer, now)
    m.announcing.check_now(now)
    out = m.replica_map.send_all_deferred()
    out += m.batches.member_down(notice.peer)
    out += m.absent_holders.on_member_down(notice.peer, now)
    out += check_bucket_access(m, notice.peer, now)
    return out


def on_metadata_changed(m: Machines, notice: MetadataChanged, now: float) -> Out:
    """Re-evaluate what depends on a member's metadata."""
    m.rules.on_members_changed(now, notice.peer)
    m.overlay.metadata_changed()
    m.serving.limits_changed(notice.peer, now)
    m.announcing.check_now(now)
    member = m.rules.candidate(notice.peer)
    out: Out = []
    if member is not None and member.leaving:
        out += m.replica_map.send_deferred(notice.peer)  # Its drain is about to count on our copies.
    out += check_bucket_access(m, notice.peer, now)
    return out


def check_bucket_access(m: Machines, peer: PeerId, now: float) -> Out:
    """Check whether a member has gained or lost access to the bucket, which changes what survives."""
    out = m.bucket.member_changed(peer, now)
    if out is None:
        return []  # Its access is unchanged.
    m.lost_versions.schedule_full_scan(now)
    return out


def advertise_if_changed(m: Machines, old_metadata: MemberMetadata, now: float) -> Out:
    """If our node metadata has changed, re-evaluate the policy and advertise the new metadata."""
    if m.rules.facts() == old_metadata:
        return []
    m.rules.on_members_changed(now)
    m.keep.tick(now)
    m.overlay.metadata_changed()
    return m.membership.change_metadata(m.rules.facts(), now)


def on_keep_limits_reached(m: Machines, notice: LimitsReached, now: float) -> Out:
    """Advertise the kinds for which this node has reached a limit of its `keep:` setting."""
    old_metadata = m.rules.facts()
    m.rules.limited_kinds = notice.kinds
    return advertise_if_changed(m, old_metadata, now)


# --- routes ---------------------------------------------------------------------------------------


def retry_peer(m: Machines, peer: PeerId, now: float) -> Out:
    """Retry a peer that is known to be reachable, without waiting for its breakers."""
    was_breaker_open = m.breakers.allow_immediate_trial(peer, now)
    if not was_breaker_open:
        return []
    m.dialing.member_up(peer, now)
    return m.transfer.wake(now)


def on_route_failed(m: Machines, failure: RouteFailed, now: float) -> Out:
    """Count a route failure, but only for a member that is alive; membership handles the others."""
    if not m.is_alive(failure.peer):
        m.breakers.end_trial_undecided(failure.peer, failure.route)
        return []
    return m.breakers.failed(failure.peer, failure.route, failure.reason, now, failure.in_use)


def on_route_worked(m: Machines, notice: RouteWorked, now: float) -> Out:
    """Close a route's breaker, and resume the requests that were waiting for its trial."""
    out = m.breakers.worked(notice.peer, notice.route)
    has_breaker_closed = bool(out)
    if has_breaker_closed:
        out += m.transfer.wake(now)
    return out


def on_dial_requested(m: Machines, _: DialMe, sender: PeerId, source: Source, now: float) -> Out:
    """Dial a peer that wants a link but cannot dial us; this is the best time to try."""
    out = retry_peer(m, sender, now)
    out += m.dialing.need(sender, now)
    return out


def on_link_gone(m: Machines, peer: PeerId, now: float, replaced: bool = False) -> Out:
    """Handle the end of our link to a peer. With `replaced`, a new link follows at once."""
    out = m.membership.link_broken(peer, now)
    out += m.serving.link_broken(peer, now)
    m.replica_map.on_link_broken(peer)
    m.relayed_receipts.on_link_broken(peer)
    m.batches.link_broken(peer)
    m.announcing.check_now(now)
    # A link that was silently dead made its artifacts look lost.
    m.lost_versions.on_member_changed(peer, now)
    out += m.transfer.link_broken(peer, now, replaced)
    out += m.anti_entropy.link_broken(peer, now)
    return out


# --- signals and violations -----------------------------------------------------------------------


def on_signal(m: Machines, event: Signal, now: float) -> Out:
    """Handle an application's signal about a node."""
    out: Out = [Emit(event)]
    if isinstance(event, NodeRecovered):
        # Connectivity is back, so do not wait for open breakers.
        for peer in _peers_reachable_again(m, event.node_id):
            out += retry_peer(m, peer, now)
    out += m.signals.on_signal(event, now)
    return out


def _peers_reachable_again(m: Machines, recovered_node: str) -> Iterable[PeerId]:
    """Return the node that has recovered or, if that is this node, all peers that have a breaker."""
    if recovered_node == m.name:
        return m.breakers.peers()
    peer = m.membership.peer_named(recovered_node)
    if peer is None:
        return []
    return [peer]


def on_forwarded_signal(
    m: Machines, message: SignalForwarded, sender: PeerId, source: Source, now: float
) -> Out:
    """Handle a signal about this node that another node forwarded."""
    try:
        event = signal(message.kind, {"node_id": message.node, "config_key": message.config_key})
    except ValueError:
        return []  # an unknown signal from a newer release
    if event.node_id != m.name:
        return []
    return on_signal(m, event, now)


def on_protocol_violation(m: Machines, sender: PeerId, reason: str, now: float) -> Out:
    """Count a member's protocol violation, and emit a rate-limited event."""
    m.count("protocol_errors")
    name = m.membership.name_of(sender)
    return m.event_throttle.emit(name, PeerProtocolError(name, reason), now)


def on_resource_limit_hit(m: Machines, notice: LimitHit, now: float) -> Out:
    """Record for `status` that a member hit a resource limit."""
    m.limits_hit.note(notice, now)
    return []
