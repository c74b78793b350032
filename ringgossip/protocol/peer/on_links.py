"""Reactions to a new link: admitting or refusing it, and the first messages on it."""

from ringgossip.errors import PeerMisbehaved
from ringgossip.events import StrangerRefused
from ringgossip.identity import Address, PeerId
from ringgossip.identity.certificate import NodeCertificate
from ringgossip.protocol.core import BY_DIALLING, LINK, CloseLink, LinkId, Out, Send, Source
from ringgossip.protocol.membership.node_metadata import read_meta
from ringgossip.protocol.peer import on_certificates, on_members
from ringgossip.protocol.peer.machines import Machines
from ringgossip.wire.messages import PROTOCOL_VERSION, Certificates, Hello, Message, WallClock

_TOO_OLD = "its release is too old"
_MIN_PROTOCOL_VERSION = 1


def on_link_opened(
    m: Machines,
    link: LinkId,
    peer: PeerId,
    certificate: NodeCertificate,
    address: Address,
    dialled: bool,
    now: float,
) -> Out:
    """Handle a newly opened, mutually authenticated link."""
    proof = m.catalog.revocation(certificate)
    if proof is not None:
        return _refuse_revoked_peer(m, link, peer, proof, address, now)
    if not dialled and m.membership.is_refused(peer):
        # Only its hello shows whether it was upgraded. Until then we send nothing: an old peer that is
        # greeted and then cut off dials again at once, whereas it backs off from a silent one.
        m.links_on_hold[link] = (peer, certificate, address)
        return []
    return _admit(m, link, peer, certificate, address, dialled, now)


def _admit(
    m: Machines,
    link: LinkId,
    peer: PeerId,
    certificate: NodeCertificate,
    address: Address,
    dialled: bool,
    now: float,
) -> Out:
    """Use a link if there is room for it, and send our first messages."""
    replaces_link = m.dialing.linked(peer)
    if not _has_room_for(m, peer, certificate, now):
        m.dialing.no_room(peer, now)
        return [CloseLink(link, "too many links"), *on_certificates.report_token_full(certificate)]
    out, in_use = m.dialing.link_opened(link, peer, dialled, now)
    if not in_use:
        # Do not redial a seed that turned out to be this node or an already linked peer.
        m.membership.seed_answered(address, peer)
        return out
    if replaces_link:  # What was under way on the old link is lost with it.
        out += on_members.on_link_gone(m, peer, now, replaced=True)
    out += m.breakers.worked(peer, BY_DIALLING)
    out += on_certificates.store_certificate(m, certificate, now)
    hello = Hello(PROTOCOL_VERSION, m.boot, m.nonce, m.membership.own_meta)
    out.append(Send(peer, hello, LINK))
    out += m.membership.link_opened(peer, address, now)
    out += m.serving.link_opened(peer, now)
    out += m.replica_map.on_link_opened(peer, now)
    m.relayed_receipts.on_link_opened(peer)
    m.lost_versions.on_member_changed(peer, now)
    out += m.transfer.link_opened(peer, now)
    out += m.anti_entropy.link_opened(peer, now)
    m.shared_storage.scan_soon(now)
    out += m.unsent_messages.link_opened(peer)
    out += m.offers.link_opened(peer)
    out += m.bucket.link_opened(peer, now)
    out += m.requests.link_opened(peer, now)
    return out


def _has_room_for(m: Machines, peer: PeerId, certificate: NodeCertificate, now: float) -> bool:
    """Return whether the limits on token nodes allow this peer, and a link to it."""
    is_new_node = m.catalog.certificate(peer) is None
    if is_new_node and not m.token_admission.may_enter(certificate, now):
        return False
    if m.dialing.linked(peer):
        return True  # Only one of the two links will stay.
    return m.token_admission.may_link(certificate)


def _refuse_revoked_peer(
    m: Machines, link: LinkId, peer: PeerId, proof: NodeCertificate, address: Address, now: float
) -> Out:
    """Refuse a link from a revoked peer, sending it only the proof of the revocation."""
    reason = on_certificates.why_revoked(proof)
    out: Out = [Send(peer, Certificates((proof.der,)), LINK), CloseLink(link, reason)]
    out += m.dialing.dial_failed(address, peer, reason, now)
    # Keep retrying a seed address, since another node may start there.
    out += m.membership.dial_failed(address, None, now)
    m.count("strangers_refused")
    # Throttle by reason, because the peer reconnects from a different port each time.
    out += m.event_throttle.emit(reason, StrangerRefused(str(address), reason), now)
    return out


def on_outsider_refused(m: Machines, address: str, reason: str, now: float) -> Out:
    """Record the refusal of a non-member that we dialled, or that was a member until recently."""
    m.count("strangers_refused")
    # Ignore the port, which changes with every connection.
    host, _, _port = address.rpartition(":")
    subject = f"{host} {reason}"
    return m.event_throttle.emit(subject, StrangerRefused(address, reason), now)


def on_hello(m: Machines, hello: Hello, sender: PeerId, source: Source, now: float) -> Out:
    """Handle the first message on a link, which carries the peer's metadata."""
    if hello.version < _MIN_PROTOCOL_VERSION:
        raise PeerMisbehaved(f"speaks protocol version {hello.version}")
    m.dialing.greeted(sender)
    out = m.membership.meta_heard(hello.meta, sender, now)
    if _is_too_old(hello):
        out += m.dialing.hang_up(sender, _TOO_OLD)
        out += on_members.on_link_gone(m, sender, now)
        out += m.membership.refused_heard(sender, now)
        return out
    out += m.clock.greeted(sender, now)
    out += m.absent_holders.on_peer_greeted(sender, now)
    out += m.extensions.greeted(sender, m.leases.report(now))
    out += m.anti_entropy.greeted(sender)
    out += m.key_rotation.greeted(sender)
    return out


def on_message_while_on_hold(m: Machines, link: LinkId, message: Message, now: float) -> Out:
    """Handle the first message on a link from a refused member: close the link, unless it has restarted."""
    peer, certificate, address = m.links_on_hold.pop(link)
    if not isinstance(message, Hello) or not _should_answer_refused(m, peer, message):
        return [CloseLink(link, _TOO_OLD), *m.membership.refused_heard(peer, now)]
    out = _admit(m, link, peer, certificate, address, dialled=False, now=now)
    is_in_use = m.dialing.peer_of(link) == peer
    if is_in_use:
        out += on_hello(m, message, peer, link, now)
    return out


def _should_answer_refused(m: Machines, peer: PeerId, hello: Hello) -> bool:
    """Return whether to answer the hello of a member that we have refused for its old release."""
    if hello.version < _MIN_PROTOCOL_VERSION:
        return False
    member = m.membership.member(peer)
    has_restarted = member is None or hello.boot != member.boot
    if has_restarted:
        # Even an old release gets our hello once. If it did not know us, it would dial twice a second.
        return True
    return not _is_too_old(hello)


def _is_too_old(hello: Hello) -> bool:
    """Return whether a hello is from a release that we refuse.

    The member table cannot answer this: it may be full, or have a later boot of that node.
    """
    try:
        return read_meta(hello.meta).is_too_old
    except PeerMisbehaved:
        return False  # Membership reports it.


def on_wall_clock(m: Machines, message: WallClock, sender: PeerId, source: Source, now: float) -> Out:
    """Take a member's wall clock into account, unless it is a token node."""
    certificate = m.valid_certificate(sender)
    is_enrolled = certificate is not None and certificate.grant is None
    if not is_enrolled:
        return []
    m.clock.heard(sender, message, now)
    return m.expiry.on_clock_changed(now)
