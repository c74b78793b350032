"""Reactions to the bucket: what was read from it, changes of what it has, and who has access to it."""

from collections.abc import Iterable, Iterator

from ringgossip._base.text import BUCKET_NAME
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.errors import PeerMisbehaved
from ringgossip.events import CopyConfirmed
from ringgossip.identity import Address
from ringgossip.identity.certificate import expired
from ringgossip.protocol.core import BucketChanged, BucketRead, Emit, Out, VerifyRecords
from ringgossip.protocol.membership.node_metadata import fault_of, read_meta
from ringgossip.protocol.peer import on_certificates, on_members, on_records
from ringgossip.protocol.peer.machines import Machines
from ringgossip.protocol.replicas.holdings.bucket_holder import BUCKET
from ringgossip.protocol.replicas.holdings.replica_map import entry_of


def on_job_done(m: Machines, ticket: int, result: object, now: float) -> Out:
    """Handle the result of a job, and advertise our access if it has changed."""
    progress = m.bucket.read_progress()
    out = m.bucket.done(ticket, result, now)
    if m.bucket.read_progress() != progress:
        m.keep.tick(now)  # Fetches begin now.
    ability = m.bucket.ability()
    if ability != m.rules.bucket_ability:
        old_metadata = m.rules.facts()
        m.rules.bucket_ability = ability
        out += on_members.advertise_if_changed(m, old_metadata, now)
        out += on_members.check_bucket_access(m, m.me, now)
    return out


def on_objects_read(m: Machines, notice: BucketRead, now: float) -> Out:
    """Admit certificates, orders and records from the bucket like a member's, and dial its members."""
    out: Out = []
    for der in notice.certificates:
        out += _admit_certificate_or_extension(m, der, now)
    out += _admit_records(m, notice.records, now)
    if notice.members:
        seeds = tuple(_addresses_to_dial(m, notice.members, now))
        out += m.membership.set_seeds("bucket", seeds, now)
    return out


def _admit_certificate_or_extension(m: Machines, der: bytes, now: float) -> Out:
    """Apply an object as a certificate, or else as an order about tokens. Report one that is neither."""
    try:
        return on_certificates.store_certificate(m, m.signer.read_certificate(der), now)
    except PeerMisbehaved:
        out, fault = on_certificates.apply_order(m, der, now)
    if fault:
        return m.bucket.on_invalid_order(now)
    return out


def _admit_records(m: Machines, records: Iterable[Record], now: float) -> Out:
    """Admit those records from the bucket whose signer's certificate we have."""
    packed = tuple(record.packed for record in records if m.catalog.certificate(record.signer))
    out: Out = []
    for effect in m.admission.offer(packed, BUCKET, overtake=True).effects:
        if isinstance(effect, VerifyRecords):
            # The job has verified the signatures. Admitting at once keeps the catalog in step with the read.
            no_faults = (None,) * len(effect.records)
            out += on_records.on_records_verified(m, effect.batch, no_faults, now)
        else:
            out.append(effect)
    return out


def _addresses_to_dial(m: Machines, members: Iterable[tuple[bytes, bytes]], now: float) -> Iterator[Address]:
    """Yield the addresses of those members whose metadata is validly signed, and that we do not see."""
    for packed_metadata, der in members:
        try:
            metadata = read_meta(packed_metadata)
            certificate = m.signer.read_certificate(der)
        except PeerMisbehaved:
            continue
        if m.catalog.revocation(certificate):
            continue
        if expired(m.leases.extended(certificate), m.clock.wall(now)):
            continue
        if metadata.name == m.name or metadata.peer in m.membership.alive():
            continue
        if fault_of(metadata, certificate, m.signer, m.catalog.cluster) is None:
            yield from metadata.facts.addresses


def on_contents_changed(m: Machines, notice: BucketChanged, now: float) -> Out:
    """Handle a change of what the bucket has of one artifact."""
    has_other_newest = notice.is_new  # Otherwise we have only learned more about what the bucket has.
    previous_entry = notice.before
    archived = m.catalog.archive.find(notice.key_hash)
    if archived is not None:  # The artifact has ended, and its record has moved from memory to disk.
        if m.bucket.awaits_tombstone(archived):
            m.catalog.recall(notice.key_hash)
        elif has_other_newest and not previous_entry:
            return []  # The first scan reports every stored artifact.
    newest = m.catalog.with_key_hash(notice.key_hash)
    if newest is None:
        return []
    m.archiving.schedule_check(newest, now)
    key = newest.key
    out: Out = []
    if has_other_newest and key.origin == m.name:
        out += _report_own_version_stored(m, key)
    if previous_entry:  # That version was the bucket's newest, and may have had no other holder.
        m.lost_versions.on_copy_dropped(previous_entry, now)
    m.bucket.on_contents_changed(newest, now)
    m.retention_rules.schedule_pass(newest, now)
    if has_other_newest:
        out += m.lost_versions.on_copy_found(key, now)
    else:
        out += m.lost_versions.on_older_version_known(key, now)
    m.unsent_versions.recount(key)
    m.drain.schedule_recount(key.hash, now)
    out += m.repair.on_copy_confirmed(key, now)
    return out


def _report_own_version_stored(m: Machines, key: ArtifactKey) -> Out:
    """Emit `CopyConfirmed` if the bucket's newest version of our artifact is the one that is visible here."""
    visible = m.versions.visible(key)
    if visible is None or m.placement.bucket.newest.get(key.hash) != entry_of(visible):
        return []
    return [Emit(CopyConfirmed(key.text, visible.sequence, BUCKET_NAME))]
