"""Reactions to certificates: storing new ones, and acting on revocations and extensions."""

from collections.abc import Iterable

from ringgossip.errors import PeerMisbehaved
from ringgossip.events import CertificateExpires, NameTakenOver, NodeRetired
from ringgossip.identity import PeerId
from ringgossip.identity.certificate import TOKEN_NAMES, NodeCertificate
from ringgossip.problems import Problem, problem
from ringgossip.protocol.core import (
    LINK,
    LimitHit,
    NeedCertificate,
    NeedLink,
    Out,
    PersistCertificate,
    Send,
    Source,
    Stop,
    Tell,
)
from ringgossip.protocol.membership.token_admission import TOO_MANY
from ringgossip.protocol.peer import on_members
from ringgossip.protocol.peer.machines import Machines
from ringgossip.wire.messages import Certificates, CertificatesWanted, Extensions


def needed(m: Machines, need: NeedCertificate, now: float) -> Out:
    """Request a missing certificate from the peer that sent the signed data; rate-limited."""
    if m.catalog.certificate(need.signer) is not None:
        return []
    if now < m.asked_certificates.get(need.signer, now - 2.0) + 1.0:
        return []
    if len(m.asked_certificates) >= 4096:
        m.asked_certificates.clear()
    m.asked_certificates[need.signer] = now
    question = CertificatesWanted(need.signer)
    if m.dialing.linked(need.from_peer):
        return [Send(need.from_peer, question, LINK)]
    # A datagram cannot carry the reply. Once linked, anti-entropy delivers the certificate.
    return [NeedLink(need.from_peer)]


def received(m: Machines, message: Certificates, sender: PeerId, source: Source, now: float) -> Out:
    """Store the valid certificates; an invalid one must not discard the effects of the others."""
    out, problem = Out(), ""
    for der in message.certificates:
        try:
            certificate = m.signer.read_certificate(der)
        except PeerMisbehaved as error:
            problem = problem or str(error)
            continue
        out += arrived(m, certificate, now)
    return [*out, *on_members.misbehaved(m, sender, problem, now)] if problem else out


def arrived(m: Machines, certificate: NodeCertificate, now: float) -> Out:
    """Store a verified certificate, which may revoke older credentials with the same name."""
    if m.catalog.certificate(certificate.peer_id) is not None:
        return []
    if not m.token_admission.may_enter(certificate, now):
        return token_full(m, certificate)
    name, catalog = certificate.name, m.catalog
    retired, holder = catalog.retired(name), catalog.newest(name)
    catalog.add_certificate(certificate)
    m.token_admission.entered(certificate, now)
    m.membership.catalog_changed()
    out: Out = [PersistCertificate(certificate.der)]
    out += m.membership.certificate_arrived(certificate, now)
    out += m.admission.certificate_arrived(certificate)
    if certificate.retires or certificate.generation > 1:
        m.bucket.discovery.orders_changed(now)
    if catalog.retired(name) != retired:
        out.append(Tell(NodeRetired(name, certificate.generation)))
        if catalog.cutoffs.is_any_by(set(catalog.nodes_of(name))):
            # The checkpoints of other authors that its cutoffs had ended are listed again.
            m.series.restore()
            m.rules.rescan(now)
            m.survivors.check_all(now)
        m.retention_rules.changed(None, now)
        out += m.retirements.retired(name, now) + _credentials_ended(m, now)
    elif holder is not None and catalog.revocation(holder) and _is_known(m, holder.peer_id):
        out += _credentials_ended(m, now)
    return out


def extend(m: Machines, orders: Iterable[bytes], sender: PeerId | None, now: float) -> tuple[Out, str]:
    """Apply orders that extend tokens. Return the effects, and what is wrong with an order, if any."""
    out, problem = m.extensions.received(orders, sender)
    if out:
        m.bucket.discovery.orders_changed(now)
    return out + m.membership.credentials_changed(now) if out else out, problem


def extensions_received(m: Machines, message: Extensions, sender: PeerId, source: Source, now: float) -> Out:
    """Apply the orders that a member sent."""
    out, problem = extend(m, message.orders, sender, now)
    return [*out, *on_members.misbehaved(m, sender, problem, now)] if problem else out


def token_full(m: Machines, certificate: NodeCertificate) -> Out:
    """Report that this node's join token has reached its admission limit."""
    return [] if certificate.grant is None else [LimitHit(certificate.grant.token, TOO_MANY)]


def _is_known(m: Machines, peer: PeerId) -> bool:
    """Return whether a peer is a known member or has a link to us."""
    return m.membership.member(peer) is not None or m.dialing.linked(peer)


def _credentials_ended(m: Machines, now: float) -> Out:
    """Handle a revocation: send the revoked peers the proof, and close their links."""
    out = m.membership.credentials_changed(now)
    m.awaiting.credentials_ended(now)
    for peer in m.dialing.peers():
        certificate = m.catalog.certificate(peer)
        proof = None if certificate is None else m.catalog.revocation(certificate)
        if proof is not None:
            out.append(Send(peer, Certificates((proof.der,)), LINK))
            out += m.dialing.hang_up(peer, why_ended(proof))
            out += on_members.link_gone(m, peer, now)
    ours = m.catalog.revocation(m.signer.certificate)
    return out if ours is None else out + ours_ended(m, ours)


def ours_ended(m: Machines, proof: NodeCertificate) -> Out:
    """Handle the revocation of our own credentials: warn if retired, stop if the name was re-enrolled."""
    if proof.retires:
        return [Tell(CertificateExpires(0, _retired(m, proof).message))]
    reason = f"{why_ended(proof)}; this node's credentials are out of date"
    return [Tell(NameTakenOver(m.name, proof.generation)), Stop(reason)]


def problems(m: Machines) -> list[Problem]:
    """Return the problem of this node if the authority has retired it."""
    proof = m.catalog.revocation(m.signer.certificate)
    return [_retired(m, proof)] if proof is not None and proof.retires else []


def _retired(m: Machines, proof: NodeCertificate) -> Problem:
    ours = m.signer.certificate
    # A token node's name is tied to its key, so it needs a new key to rejoin.
    ends = ours.grant is not None and proof.name == ours.name
    remedy = "without the folder `credentials` in its data it joins anew" if ends else ours.renewal
    return problem("node_retired", f"{why_ended(proof)}: all members refuse this peer", remedy)


def why_invalid(m: Machines, peer: PeerId) -> str:
    """Describe why a former member's certificate is no longer accepted, for the log."""
    certificate = m.catalog.certificate(peer)
    proof = None if certificate is None else m.catalog.revocation(certificate)
    if proof is not None:
        return why_ended(proof)
    return f"the certificate of {m.membership.name_of(peer)!r} has expired (is a clock wrong?)"


def why_ended(proof: NodeCertificate) -> str:
    """Describe why a node's credentials were revoked, for the log."""
    if proof.retires:
        if proof.name.startswith(TOKEN_NAMES):
            return f"the authority revoked {proof.name!r}"
        return f"the authority retired the name {proof.name!r}"
    return f"the name {proof.name!r} was enrolled again (generation {proof.generation})"
