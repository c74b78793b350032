"""Reactions to certificates: storing new ones, and acting on revocations and extensions.

The proof of a revocation is itself a certificate: either the authority's order that retires a name, or one of
a later generation for the same name.
"""

from ringgossip.errors import PeerMisbehaved
from ringgossip.events import CertificateExpires, NameTakenOver, NodeRetired
from ringgossip.identity import PeerId
from ringgossip.identity.certificate import TOKEN_NAMES, NodeCertificate
from ringgossip.identity.renewals import claimed_time
from ringgossip.problems import Problem, problem
from ringgossip.protocol.core import (
    LINK,
    Emit,
    LimitHit,
    NeedCertificate,
    NeedLink,
    Out,
    PersistCertificate,
    Send,
    Source,
    Stop,
)
from ringgossip.protocol.membership.token_admission import TOO_MANY
from ringgossip.protocol.peer import on_members
from ringgossip.protocol.peer.machines import Machines
from ringgossip.wire.messages import Certificates, CertificatesWanted, Extensions

_ASK_INTERVAL = 1.0  # seconds between two requests for the same certificate
_MAX_ASKED = 4096  # requests whose time is remembered


def on_certificate_needed(m: Machines, need: NeedCertificate, now: float) -> Out:
    """Request a missing certificate from the peer that sent the signed data; rate-limited."""
    if m.catalog.certificate(need.signer) is not None:
        return []
    asked_at = m.asked_certificates
    was_just_asked = need.signer in asked_at and now < asked_at[need.signer] + _ASK_INTERVAL
    if was_just_asked:
        return []
    if len(asked_at) >= _MAX_ASKED:
        asked_at.clear()
    asked_at[need.signer] = now
    if m.dialing.linked(need.from_peer):
        return [Send(need.from_peer, CertificatesWanted(need.signer), LINK)]
    # A datagram cannot carry the reply. Once linked, anti-entropy delivers the certificate.
    return [NeedLink(need.from_peer)]


def on_certificates_received(
    m: Machines, message: Certificates, sender: PeerId, source: Source, now: float
) -> Out:
    """Store the valid certificates; an invalid one must not discard the effects of the others."""
    out: Out = []
    first_fault = ""
    for der in message.certificates:
        try:
            certificate = m.signer.read_certificate(der)
        except PeerMisbehaved as error:
            if not first_fault:
                first_fault = str(error)
            continue
        out += store_certificate(m, certificate, now)
    if first_fault:
        out += on_members.on_protocol_violation(m, sender, first_fault, now)
    return out


def store_certificate(m: Machines, certificate: NodeCertificate, now: float) -> Out:
    """Store a verified certificate, which may revoke older credentials with the same name."""
    if m.catalog.certificate(certificate.peer_id) is not None:
        return []
    if not m.token_admission.may_enter(certificate, now):
        return report_token_full(certificate)
    old_retired_generation = m.catalog.retired(certificate.name)
    old_certificate = m.catalog.newest(certificate.name)
    m.catalog.add_certificate(certificate)
    m.token_admission.entered(certificate, now)
    m.membership.catalog_changed()
    out: Out = [PersistCertificate(certificate.der)]
    out += m.membership.certificate_arrived(certificate, now)
    out += m.admission.certificate_arrived(certificate)
    revokes_others = certificate.retires or certificate.generation > 1
    if revokes_others:
        m.bucket.on_orders_changed(now)
    if m.catalog.retired(certificate.name) != old_retired_generation:
        out += _on_name_retired(m, certificate, now)
    elif old_certificate is not None and _is_revoked_but_in_use(m, old_certificate):
        out += _on_revocation(m, now)  # The name was enrolled again.
    return out


def _on_name_retired(m: Machines, order: NodeCertificate, now: float) -> Out:
    """Handle the authority's order that retires a node or a token."""
    out: Out = [Emit(NodeRetired(order.name, order.generation))]
    retired_nodes = set(m.catalog.nodes_of(order.name))
    if m.catalog.cutoffs.is_any_by(retired_nodes):
        # The checkpoints of other authors that its cutoffs had ended are listed again.
        m.checkpoints.series.restore()
        m.rules.rescan(now)
        m.lost_versions.schedule_full_scan(now)
    m.retention_rules.schedule_pass(None, now)
    out += m.retirements.retired(order.name, now)
    out += _on_revocation(m, now)
    return out


def apply_order(m: Machines, order: bytes, now: float) -> tuple[Out, str]:
    """Apply an extension or a renewal list. Return the effects, and what is wrong with it, if anything."""
    if claimed_time(order) is None:
        return _apply_extensions(m, Extensions((order,)), None, now)
    return _apply_extensions(m, Extensions((), renewals=order), None, now)


def _apply_extensions(m: Machines, message: Extensions, sender: PeerId | None, now: float) -> tuple[Out, str]:
    out, fault = m.extensions.received(message, sender, m.dialing.peers())
    if out:
        m.bucket.on_orders_changed(now)
        for peer in m.membership.alive():  # A new list may be the first to have their token.
            out += m.leases.seen(peer, now)
    out += m.leases.report_received(message.leases, now)
    if out:
        out += m.membership.credentials_changed(now)
    return out, fault


def on_extensions_received(
    m: Machines, message: Extensions, sender: PeerId, source: Source, now: float
) -> Out:
    """Apply the orders and the leases that a member sent."""
    out, fault = _apply_extensions(m, message, sender, now)
    if fault:
        out += on_members.on_protocol_violation(m, sender, fault, now)
    return out


def report_token_full(certificate: NodeCertificate) -> Out:
    """Report that the join token behind a certificate, if there is one, has reached its admission limit."""
    if certificate.grant is None:
        return []
    return [LimitHit(certificate.grant.token, TOO_MANY)]


def _is_revoked_but_in_use(m: Machines, certificate: NodeCertificate) -> bool:
    """Return whether a certificate is revoked, and its peer is a known member or has a link to us."""
    if m.catalog.revocation(certificate) is None:
        return False
    peer = certificate.peer_id
    return m.membership.member(peer) is not None or m.dialing.linked(peer)


def _on_revocation(m: Machines, now: float) -> Out:
    """Handle a revocation: send the revoked peers the proof, and close their links."""
    out = m.membership.credentials_changed(now)
    m.absent_holders.on_credentials_ended(now)
    for peer in m.dialing.peers():
        proof = m.revocation_of(peer)
        if proof is not None:
            out.append(Send(peer, Certificates((proof.der,)), LINK))
            out += m.dialing.hang_up(peer, why_revoked(proof))
            out += on_members.on_link_gone(m, peer, now)
    own_revocation = m.catalog.revocation(m.signer.certificate)
    if own_revocation is not None:
        out += on_own_revocation(m, own_revocation)
    return out


def on_own_revocation(m: Machines, proof: NodeCertificate) -> Out:
    """Handle the revocation of our own credentials: warn if retired, stop if the name was re-enrolled."""
    if proof.retires:
        return [Emit(CertificateExpires(0, _retirement_problem(m, proof).message))]
    reason = f"{why_revoked(proof)}; this node's credentials are out of date"
    return [Emit(NameTakenOver(m.name, proof.generation)), Stop(reason)]


def problems(m: Machines) -> list[Problem]:
    """Return the problem of this node if the authority has retired it."""
    proof = m.catalog.revocation(m.signer.certificate)
    if proof is None or not proof.retires:
        return []
    return [_retirement_problem(m, proof)]


def _retirement_problem(m: Machines, proof: NodeCertificate) -> Problem:
    ours = m.signer.certificate
    is_token_node = ours.grant is not None
    if is_token_node and proof.name == ours.name:
        # A token node's name is tied to its key, so it needs a new key to rejoin.
        remedy = "without the folder `credentials` in its data it joins anew"
    else:
        remedy = ours.renewal
    return problem("node_retired", f"{why_revoked(proof)}: all members refuse this peer", remedy)


def why_invalid(m: Machines, peer: PeerId) -> str:
    """Describe why a former member's certificate is no longer accepted, for the log."""
    proof = m.revocation_of(peer)
    if proof is not None:
        return why_revoked(proof)
    return f"the certificate of {m.membership.name_of(peer)!r} has expired (is a clock wrong?)"


def why_revoked(proof: NodeCertificate) -> str:
    """Describe why a node's credentials were revoked, for the log."""
    if proof.retires:
        if proof.name.startswith(TOKEN_NAMES):
            return f"the authority revoked {proof.name!r}"
        return f"the authority retired the name {proof.name!r}"
    return f"the name {proof.name!r} was enrolled again (generation {proof.generation})"
