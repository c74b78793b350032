"""Reactions to changes of members and of the routes to them."""

from ringgossip.events import NodeRecovered, PeerProtocolError, Signal, signal
from ringgossip.identity import PeerId
from ringgossip.protocol.core import (
    LimitHit,
    LimitsReached,
    MemberDown,
    MemberUp,
    MetadataChanged,
    Out,
    RouteFailed,
    RouteWorked,
    Source,
    Tell,
)
from ringgossip.protocol.membership.node_metadata import MemberFacts
from ringgossip.protocol.peer.machines import Machines
from ringgossip.wire.messages import DialMe, SignalTold


def up(m: Machines, notice: MemberUp, now: float) -> Out:
    """Handle a member that joined, recovered or restarted."""
    m.dialing.member_up(notice.peer, now)
    m.overlay.member_up(notice.peer, notice.boot, now)
    m.earlier.member_up(notice.peer, now)
    m.rules.member_up(notice.peer, now)
    was_awaited = m.awaiting.member_up(notice.peer)
    m.eviction.member_up(notice.peer, now)
    m.backups.member_up(notice.peer, now, was_awaited=was_awaited)
    m.transfer.backlog.member_up(notice.peer, now)
    m.remembered.members_changed(now)
    m.survivors.member_changed(notice.peer, now)
    m.departed.member_up(notice.peer)
    m.bucket.discovery.member_changed(notice.peer)
    m.bucket.fetches.member_up(now)
    m.announcing.check_now(now)
    return try_again(m, notice.peer, now) + access_changed(m, notice.peer, now)


def down(m: Machines, notice: MemberDown, now: float) -> Out:
    """Handle a member that left or was declared dead."""
    m.anti_entropy.member_down(notice.peer)
    m.dialing.forget(notice.peer)
    m.breakers.forget(notice.peer)
    m.rules.member_down(notice.peer, notice.left, now)
    m.survivors.member_down(notice.peer, now)
    m.departed.member_down(notice.peer, now)
    m.remembered.members_changed(now)
    m.bucket.discovery.member_changed(notice.peer)
    m.bucket.discovery.member_down(now)
    m.announcing.check_now(now)
    news = m.replica_map.send_all_deferred() + m.batches.member_down(notice.peer)
    news += m.awaiting.member_down(notice.peer, now)
    return news + access_changed(m, notice.peer, now)


def metadata_changed(m: Machines, notice: MetadataChanged, now: float) -> Out:
    """Re-evaluate what depends on a member's metadata."""
    m.rules.members_changed(now, notice.peer)
    m.overlay.metadata_changed()
    m.serving.limits_changed(notice.peer, now)
    m.announcing.check_now(now)
    member = m.rules.candidate(notice.peer)
    is_draining = member is not None and member.leaving  # It is about to count on our copies.
    news = m.replica_map.send_deferred(notice.peer) if is_draining else []
    return news + access_changed(m, notice.peer, now)


def access_changed(m: Machines, peer: PeerId, now: float) -> Out:
    """Check whether a member has gained or lost access to the bucket, which changes what survives."""
    out = m.bucket.member_changed(peer, now)
    if out is not None:
        m.survivors.check_all(now)
    return out or []


def facts_changed(m: Machines, before: MemberFacts, now: float) -> Out:
    """If our facts changed, re-evaluate the policy and advertise the new metadata."""
    if m.rules.facts() == before:
        return []
    m.rules.members_changed(now)
    m.keep.tick(now)
    m.overlay.metadata_changed()
    return m.membership.change_facts(m.rules.facts(), now)


def limits_reached(m: Machines, notice: LimitsReached, now: float) -> Out:
    """Advertise the kinds whose older versions we hold only as a keeper."""
    before = m.rules.facts()
    m.rules.limited_kinds = notice.kinds
    return facts_changed(m, before, now)


# --- routes ---------------------------------------------------------------------------------------


def try_again(m: Machines, peer: PeerId, now: float) -> Out:
    """Retry a peer that is known to be reachable, without waiting for its breakers."""
    if not m.breakers.reachable(peer, now):
        return []
    m.dialing.member_up(peer, now)
    return m.transfer.wake(now)


def route_failed(m: Machines, failure: RouteFailed, now: float) -> Out:
    """Count a route failure, but only for a member that is alive; membership handles the others."""
    if not m.is_alive(failure.peer):
        m.breakers.undecided(failure.peer, failure.route)
        return []
    return m.breakers.failed(failure.peer, failure.route, failure.reason, now, failure.in_use)


def route_worked(m: Machines, notice: RouteWorked, now: float) -> Out:
    """Close a route's breaker, and resume the requests that were waiting for its trial."""
    out = m.breakers.worked(notice.peer, notice.route)
    return [*out, *m.transfer.wake(now)] if out else []


def dial_requested(m: Machines, _: DialMe, sender: PeerId, source: Source, now: float) -> Out:
    """Dial a peer that wants a link but cannot dial us; this is the best time to try."""
    return try_again(m, sender, now) + m.dialing.need(sender, now)


def link_gone(m: Machines, peer: PeerId, now: float, replaced: bool = False) -> Out:
    """Handle the end of our link to a peer. With `replaced`, a new link follows at once."""
    out: Out = []
    out += m.membership.link_broken(peer, now)
    out += m.serving.link_broken(peer, now)
    m.replica_map.link_broken(peer)
    m.relaying.link_broken(peer)
    m.batches.link_broken(peer)
    m.announcing.check_now(now)
    m.survivors.member_changed(peer, now)  # A link that was silently dead made its artifacts look lost.
    out += m.transfer.link_broken(peer, now, replaced)
    out += m.anti_entropy.link_broken(peer, now)
    return out


# --- signals and violations -----------------------------------------------------------------------


def signalled(m: Machines, event: Signal, now: float) -> Out:
    """Handle an application's signal about a node."""
    out: Out = [Tell(event)]
    if isinstance(event, NodeRecovered):
        # Connectivity is back, so do not wait for open breakers.
        back = m.membership.peer_named(event.node_id)
        ours = event.node_id == m.name
        for peer in m.breakers.peers() if ours else [back] if back is not None else []:
            out += try_again(m, peer, now)
    return out + m.signals.heard(event, now)


def signal_received(m: Machines, message: SignalTold, sender: PeerId, source: Source, now: float) -> Out:
    """Handle a signal about this node that another node forwarded."""
    try:
        event = signal(message.kind, {"node_id": message.node, "config_key": message.config_key})
    except ValueError:
        return []  # an unknown signal from a newer release
    return signalled(m, event, now) if event.node_id == m.name else []


def misbehaved(m: Machines, sender: PeerId, reason: str, now: float) -> Out:
    """Count a member's protocol violation, and emit a rate-limited event."""
    m.count("protocol_errors")
    name = m.membership.name_of(sender)
    return m.event_throttle.tell(name, PeerProtocolError(name, reason), now)


def limit_hit(m: Machines, notice: LimitHit, now: float) -> Out:
    """Record for `status` that a member hit a resource limit."""
    m.limits_hit.note(notice, now)
    return []
