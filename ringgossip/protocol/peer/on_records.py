"""Reactions to records: when one arrives, when it enters the catalog, and when its artifact ends.

A peer's record is offered to `admission`, has its signature verified by the driver, and enters the catalog.
Our own record enters it in `on_own_records.py`. Both then pass through `on_record_admitted`.
Throughout, `before` is the artifact's record that the new one has replaced in the catalog, and `sender` is
None for a record that we have just signed.
"""

from collections.abc import Sequence

from ringgossip.content.batches import is_batch, is_statement
from ringgossip.content.record import ArtifactKey, Record, publication_of
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.protocol.catalog.admission import Offered
from ringgossip.protocol.catalog.rollback import is_rollback
from ringgossip.protocol.core import (
    BucketProgressed,
    Emit,
    Expired,
    HeartbeatReceived,
    Out,
    Persist,
    RankChanged,
    Source,
    SurvivorChanged,
    WantChanged,
)
from ringgossip.protocol.peer import on_copies, on_members, record_events
from ringgossip.protocol.peer.machines import Machines
from ringgossip.protocol.peer.schedule import ALL
from ringgossip.protocol.policy.receiving_rules import Refusal
from ringgossip.protocol.replicas.holdings.replica_map import entry_of
from ringgossip.wire.messages import Batch, Holding, Message, News, Records


def on_heartbeat(m: Machines, notice: HeartbeatReceived, now: float) -> Out:
    """Compare a member's catalog root with ours. In an idle cluster they agree, which moves no deadline."""
    may_resume_publishing = not m.authorship.ready or (
        m.authorship.is_unaware_of_catalog and m.knows_catalog()
    )
    if not may_resume_publishing:
        agrees = m.anti_entropy.agrees(notice.peer, notice.root, now)
        # The outline is the catalog without the frequent updates of growing files, which spread in batches.
        if agrees or m.anti_entropy.matches_outline(notice.root):
            is_first_comparison = m.anti_entropy.exchanges == 1
            if is_first_comparison:
                m.tasks.changed = True  # A request may be waiting for this first comparison.
            return []
    m.schedule.touch(ALL)
    out = m.anti_entropy.heard_root(notice.peer, notice.root, now)
    out += resume_publishing(m, now)
    return out


def resume_publishing(m: Machines, now: float) -> Out:
    """Do what our publications could not do before we knew the cluster's catalog, if we know it now.

    Those that were held back are released after the first exchange. Those that did not wait are judged again.
    """
    out: Out = []
    if m.anti_entropy.exchanges > 0 and not m.authorship.is_past_first_exchange:
        out += m.authorship.exchange_completed(now)
    if m.authorship.is_unaware_of_catalog and m.knows_catalog():
        out += m.authorship.judge_again(now)
    return out


def on_bucket_progressed(m: Machines, notice: BucketProgressed, now: float) -> Out:
    """Go on with the publications that waited for the first read of the bucket."""
    out = m.authorship.bucket_progressed(now)
    out += resume_publishing(m, now)
    return out


def on_anti_entropy_message(m: Machines, message: Message, sender: PeerId, source: Source, now: float) -> Out:
    """Handle a message of anti-entropy."""
    out = m.anti_entropy.receive(message, sender, source, now)
    out += resume_publishing(m, now)
    return out


def on_rumor_received(m: Machines, news: News, sender: PeerId, source: Source, now: float) -> Out:
    """Have the records of a rumor verified, and tell the sender which of them we knew."""
    offered = m.admission.offer(news.records, sender)
    out = _on_records_offered(m, offered, sender, now)
    out += m.rumors.heard(offered.known, sender, source)
    return out


def on_records_received(m: Machines, message: Records, sender: PeerId, source: Source, now: float) -> Out:
    """Have the records verified that a peer sent us outside of a rumor."""
    m.anti_entropy.backlog.answered(sender)
    marks_end_of_models = not message.records
    if marks_end_of_models:
        m.admission.models_offered()
    offered = m.admission.offer(message.records, sender)
    return _on_records_offered(m, offered, sender, now)


def on_batch_received(m: Machines, batch: Batch, sender: PeerId, source: Source, now: float) -> Out:
    """Have the records of routine versions verified."""
    marks_end_of_answer = not batch.records
    if marks_end_of_answer:
        m.batches.on_answer_complete(sender)
    offered = m.admission.offer(batch.records, sender)
    return _on_records_offered(m, offered, sender, now)


def _on_records_offered(m: Machines, offered: Offered, sender: PeerId, now: float) -> Out:
    """Return the effects of offering a peer's records to `admission`, and blame the peer for a bad one."""
    if offered.skipped:
        m.count("records_of_unknown_kinds", offered.skipped)
    out: Out = list(offered.effects)
    if offered.problem is not None:
        out += on_members.on_protocol_violation(m, sender, offered.problem, now)
    return out


def on_records_verified(m: Machines, batch: int, reasons: tuple[str | None, ...], now: float) -> Out:
    """Admit the records whose signatures are valid, and blame the senders of the others."""
    result = m.admission.records_verified(batch, reasons)
    out = result.effects
    for record, sender, before in result.records:
        if before is not None and _is_overtaken(m, before, record):
            # This disk was restored from a backup with our version 3, and a peer now sends us our version 5.
            out += m.flags.mark_overtaken(before.key, before.root)
        if m.versions.is_ours(record):
            # We know all that this index wrote, so this record is from a lost disk, or from after a backup.
            out += m.flags.mark_lost(record.key, record.sequence)
        out.append(Persist(record, is_received=True))
        out += on_record_admitted(m, record, before, sender, now)
    for record in result.older:
        out += m.older_versions.on_record_verified(record)
        out += m.older_version_repair.on_signature_verified(record, now)
    # After a restore from a backup, we may have reused or passed the sequence of a record that we had lost.
    passed = [record for record in result.older if m.authorship.has_passed(record)]
    for record in (*result.tied, *passed):
        if record.origin == m.name:
            out += m.authorship.on_sequence_conflict(record, now)
    for sender, reason in result.refused:
        out += on_members.on_protocol_violation(m, sender, reason, now)
    return out


def _is_overtaken(m: Machines, before: Record, received: Record) -> bool:
    """Return whether a received record replaces a finished file that this disk has published."""
    is_from_here = m.versions.is_ours(before) and not m.flags.is_detached(before.key)
    return is_from_here and before.root != received.root and not KINDS[before.kind].live


def on_record_admitted(
    m: Machines, record: Record, before: Record | None, sender: PeerId | None, now: float
) -> Out:
    """Handle a record that entered the catalog. It replaced `before`, and came from `sender`."""
    was_listed = before is not None and not m.catalog.unlisted(before)
    out = m.expiry.on_record_admitted(record, now)
    out += m.checkpoints.on_record_admitted(record, before)
    for listener in m.record_listeners:  # those of queues
        listener(record, now)
    m.retention_rules.schedule_pass(record, now)
    m.absent_holders.on_record_admitted(record, before, now)
    m.bucket.on_record_admitted(record, now)
    if before is not None:
        out += _on_record_replaced(m, record, before, now)
    is_listed = not m.catalog.unlisted(record)
    out += record_events.report_admission(m, record, was_listed, now)
    if is_listed and record.origin != m.name:
        m.keep.on_record_admitted(record, now)

    # Spread every record, whether or not it is listed.
    m.count("records_admitted")
    m.membership.catalog_changed()
    out += _spread(m, record, before, sender, now)

    if record.origin == m.name:
        if sender is not None:
            out += m.authorship.on_own_record_received(record, before, now)
    elif not KINDS[record.kind].live:
        out += m.authorship.on_other_authors_record(record, before, now)

    if is_listed:
        out += m.trash.on_record_superseded(record, before)
        out += _on_version_listed(m, record, before, sender, now)
    else:
        out += m.requests.on_record_admitted(record, now)
        out += on_artifact_ended(m, record, now)
    return out


def _on_record_replaced(m: Machines, record: Record, before: Record, now: float) -> Out:
    """Update what we keep about an artifact's previous record, and about our copy of it."""
    m.older_records.on_record_replaced(before, record)
    out: Out = []
    if m.flags.is_evicted(before) and publication_of(before) == publication_of(record):
        out += m.flags.mark_evicted(record)  # An amendment brings back nothing that was offloaded or evicted.
    held = m.versions.visible(record.key)
    if held is not None and m.placement.is_irreplaceable(held):
        m.older_version_repair.schedule_round(now)
    return out


def _spread(m: Machines, record: Record, before: Record | None, sender: PeerId | None, now: float) -> Out:
    """Pass a new record on: by gossip or, if a file has merely grown, only to those who need it now."""
    if not KINDS[record.kind].live:
        return m.rumors.spread(record, now, but=sender)
    out = m.live.on_record_admitted(record, before, sender, now)
    has_only_new_content = record.is_routine
    if has_only_new_content:
        m.anti_entropy.expect_differences(until=now + m.settings.routine.spread_within)
        return out
    # A queue signs many records a second. A member that the author has missed finds them by anti-entropy.
    is_of_a_queue = is_batch(record.name) or is_statement(record)
    if is_of_a_queue and m.rumors.has_reached_all(record, sender):
        return out
    return out + m.rumors.spread(record, now, but=sender)


def _on_version_listed(
    m: Machines, record: Record, before: Record | None, sender: PeerId | None, now: float
) -> Out:
    """Handle a new listed version: download it if we want it, and resume what waited for its record."""
    if sender == record.signer:
        _note_copy_of_author(m, record, before)
    m.lost_versions.on_record_admitted(record, now)
    on_copies.update_indexes(m, record.key, now)
    out = m.ranking.on_artifact_changed(record, now)
    out += record_events.report_conflict(m, record)
    out += record_events.report_author_change(m, record, before)
    if m.wants.wants_now(record, now):
        out += m.transfer.want(record, now)
    out += m.offers.on_record_admitted(record, now)
    out += m.requests.on_record_admitted(record, now)
    out += m.shared_storage.on_record_admitted(record, now)
    return out


def _note_copy_of_author(m: Machines, record: Record, before: Record | None) -> None:
    """Count an author that has sent us its own record as a holder of that version."""
    if is_rollback(record):
        return  # Its author may still have to download the content.
    if m.batches.is_ahead_of_holdings(record):
        return  # Its author announces that copy to us later.
    dropped = b""
    if before is not None and not m.dialing.linked(record.signer):
        # Without a link the author will not announce that it dropped the previous version, so assume it.
        dropped = entry_of(before)
    m.replica_map.apply_announcement(Holding(entry_of(record), dropped), record.signer)


def on_want_changed(m: Machines, change: WantChanged, now: float) -> Out:
    """Start or stop downloading a version after the policy re-evaluated it."""
    record = change.record
    if m.catalog.get(record.key) != record:
        return []  # Another record has replaced it since the policy decided.
    if m.checkpoints.expired_downloads.is_finishing(record.key) and not change.wanted:
        return []  # It has expired during its download, which is allowed to finish.
    if change.wanted:
        return m.transfer.want(record, now)
    downloading = m.transfer.wanted(record.key)
    is_disk_full = change.code == "disk"
    if m.versions.visible(record.key):
        m.backups.on_holders_changed(record, now)
    elif downloading and m.backups.is_needless(record):
        return _abandon_download(m, record.key, downloading.root, now)
    if downloading and not is_disk_full and m.rules.is_outranked_for(m.me, record):
        # A new player began this model before it knew the later ones. The download will never be resumed.
        return _abandon_download(m, record.key, downloading.root, now)
    # A full disk stops only downloads that have not begun; running ones already have their space.
    return m.transfer.unwant(record.key, now, running=not is_disk_full)


def _abandon_download(m: Machines, key: ArtifactKey, root: bytes, now: float) -> Out:
    """Stop a download, and discard what has arrived of it."""
    out = m.transfer.unwant(key, now)
    out += m.transfer.discard(root)
    return out


def on_rank_changed(m: Machines, change: RankChanged, now: float) -> Out:
    """Fetch a version that is no longer outranked, or treat one that now is as a backup copy."""
    record = change.record
    out: Out = []
    m.keep.on_artifact_changed(record.key, now)
    if m.rules.is_outranked_for(m.me, record):
        # A program that calls `wait` after every save has requested each trainer's version in its turn.
        out += m.flags.forget_request(record.key)
        m.backups.on_holders_changed(record, now)
        m.undo.schedule_check(now)
    if not m.ranking.is_outranked(record):
        m.backups.end_cooldown(record.key)
    else:
        members_that_lost_interest = m.rules.census_of(record).releasing
        if members_that_lost_interest:
            m.pushes.cancel(record)  # Its targets may never fetch it now.
    if m.wants.wants_now(record, now):
        out.append(WantChanged(record, wanted=True))
        return out
    verdict = m.wants.our_verdict(record)
    if isinstance(verdict, Refusal):
        out.append(WantChanged(record, wanted=False, code=verdict.code))
    return out


def on_survivor_changed(m: Machines, change: SurvivorChanged, now: float) -> Out:
    """Handle an artifact that was lost or found."""
    on_copies.update_indexes(m, change.record.key, now)
    return []


def on_artifact_ended(m: Machines, record: Record, now: float) -> Out:
    """Handle an artifact that is no longer listed: cancel its requests, repairs and downloads.

    Unless it expired, its files stay and are still served; only this node's own `keep` removes them.
    """
    key = record.key
    m.outline.update(_newest_in_memory(m, record))
    m.membership.catalog_changed()
    m.expiry.schedule_sweep_for(record, now)
    m.archiving.schedule_check(record, now)
    m.shared_storage.forget(key)
    m.demand.forget(key)
    on_copies.update_indexes(m, key, now)
    m.repair.stop_tracking(key)
    m.lost_versions.on_artifact_ended(key)
    out = m.flags.forget(key)
    out += m.trash.on_record_superseded(_newest_in_memory(m, record), None)
    out += m.checkpoints.on_artifact_ended(key, now)
    out += m.older_version_repair.on_artifact_ended(key)
    out += m.ranking.on_artifact_changed(record, now)
    out += m.requests.on_artifact_ended(key.hash, m.catalog.unlisted(record).value, now)
    return out


def _newest_in_memory(m: Machines, record: Record) -> Record:
    """Return the catalog's record of this artifact, or `record` itself if that is archived."""
    return m.catalog.in_memory(record.key.hash) or record


def on_record_expired(m: Machines, notice: Expired, now: float) -> Out:
    """Handle a record whose lifetime has just ended."""
    record = notice.record
    return [Emit(record_events.expiry_event(m, record)), *on_artifact_ended(m, record, now)]


def on_records_archived(m: Machines, records: Sequence[Record] | None, now: float) -> None:
    """Drop what is kept about the records that the driver has archived; None: its write failed."""
    m.archiving.on_records_stored(records, now)
    if records is None:
        return
    for record in records:
        key = record.key
        if m.catalog.in_memory(key.hash) is None:
            m.authorship.on_record_archived(key)
            m.retention_rules.on_record_archived(key)
            m.checkpoints.on_record_archived(key)
            m.keep.on_record_archived(key)
