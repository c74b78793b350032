"""Reactions to the bucket: what was read from it, changes of what it has, and who has access to it."""

from collections.abc import Iterator

from ringgossip.errors import PeerMisbehaved
from ringgossip.events import CopyConfirmed
from ringgossip.identity import Address
from ringgossip.identity.certificate import expired
from ringgossip.protocol.bucket.contents import BUCKET, BUCKET_NAME
from ringgossip.protocol.bucket.jobs import Result
from ringgossip.protocol.core import BucketChanged, BucketRead, Out, Tell, VerifyRecords
from ringgossip.protocol.membership.node_metadata import fault_of, read_meta
from ringgossip.protocol.peer import on_certificates, on_members, on_records
from ringgossip.protocol.peer.machines import Machines
from ringgossip.protocol.replicas.holdings.replica_map import entry_of


def done(m: Machines, ticket: int, result: Result, now: float) -> Out:
    """Handle the result of a job, and advertise our access if it has changed."""
    first_read = m.bucket.first_read
    had_read = first_read.has_read_selected(), first_read.is_loaded
    out = m.bucket.done(ticket, result, now)
    if had_read != (first_read.has_read_selected(), first_read.is_loaded):
        m.keep.tick(now)  # Fetches begin now.
    if (ability := m.bucket.ability()) != m.rules.bucket_ability:
        before, m.rules.bucket_ability = m.rules.facts(), ability
        out += on_members.facts_changed(m, before, now) + on_members.access_changed(m, m.me, now)
    return out


def read(m: Machines, notice: BucketRead, now: float) -> Out:
    """Admit certificates, orders and records from the bucket like a member's, and dial its members."""
    out: Out = []
    for der in notice.certificates:
        try:
            out += on_certificates.arrived(m, m.signer.read_certificate(der), now)
        except PeerMisbehaved:
            extended, problem = on_certificates.extend(m, [der], None, now)
            line = "an object in orders/ is not an order of this cluster's authority; it is ignored"
            out += m.bucket.access.fault(b"", line, now) if problem else extended
    signed = tuple(record.packed for record in notice.records if m.catalog.certificate(record.signer))
    for effect in m.admission.offer(signed, BUCKET, overtake=True).effects:
        if isinstance(effect, VerifyRecords):
            # The job has verified the signatures. Admitting at once keeps the catalog in step with the read.
            out += on_records.verified(m, effect.batch, (None,) * len(effect.records), now)
        else:
            out.append(effect)
    if notice.members:
        out += m.membership.set_seeds("bucket", tuple(_addresses(m, notice.members, now)), now)
    return out


def _addresses(m: Machines, members: tuple[tuple[bytes, bytes], ...], now: float) -> Iterator[Address]:
    """Yield the addresses of those members whose metadata is validly signed, and that we do not see."""
    for packed, der in members:
        try:
            meta, certificate = read_meta(packed), m.signer.read_certificate(der)
        except PeerMisbehaved:
            continue
        is_over = m.catalog.revocation(certificate) or expired(
            m.extensions.extended(certificate), m.clock.wall(now)
        )
        is_known = meta.name == m.name or meta.peer in m.membership.alive()
        if not (is_over or is_known) and fault_of(meta, certificate, m.signer, m.catalog.cluster) is None:
            yield from meta.facts.addresses


def changed(m: Machines, notice: BucketChanged, now: float) -> Out:
    """Handle a change of what the bucket has of one artifact."""
    if (archived := m.catalog.archive.find(notice.key_hash)) is not None:
        if m.bucket.uploads.awaits_end(archived):
            m.catalog.recall(notice.key_hash)
        elif notice.is_new and not notice.before:
            return []  # The first scan reports every stored artifact.
    newest = m.catalog.with_key_hash(notice.key_hash)
    if newest is None:
        return []
    m.archiving.consider(newest, now)
    key, out = newest.key, Out()
    own = m.versions.visible(key) if key.origin == m.name else None
    if own is not None and notice.is_new and m.bucket.contents.newest.get(key.hash) == entry_of(own):
        out.append(Tell(CopyConfirmed(key.text, own.sequence, BUCKET_NAME)))
    if notice.before:
        m.survivors.copy_dropped(notice.before, now)
    m.bucket.uploads.progressed(newest, now)
    m.pending_fetches.check(key, now)
    m.bucket.kept.check(newest, now)
    m.retention_rules.changed(newest, now)
    out += m.survivors.copy_found(key, now) if notice.is_new else m.survivors.older_version_known(key, now)
    m.unsent_versions.recount(key)
    m.drain.changed(key.hash, now)
    return out + m.repair.copied(key, now)
