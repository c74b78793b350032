"""Reactions to records: from other peers, from our own publications, and when an artifact ends."""

from collections.abc import Iterable, Sequence

from ringgossip.config.settings import PRIORITIES
from ringgossip.content.catalog import Unlisted
from ringgossip.content.order import is_older
from ringgossip.content.record import MAX_SEQUENCE, ArtifactKey, Record, publication_of
from ringgossip.content.sidecars import is_bundle
from ringgossip.events import (
    ArtifactAnnounced,
    ArtifactConflict,
    ArtifactExpired,
    ArtifactNotPermitted,
    ArtifactWithdrawn,
    AuthorChanged,
)
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.protocol.catalog.admission import Offered
from ringgossip.protocol.catalog.rollback import is_rollback, rollback_draft
from ringgossip.protocol.core import (
    LINK,
    BucketProgressed,
    Drop,
    Expired,
    HeartbeatReceived,
    NeedLink,
    Out,
    Persist,
    Published,
    PublishRefused,
    RankChanged,
    Send,
    Source,
    SurvivorChanged,
    Tell,
    WantChanged,
)
from ringgossip.protocol.peer import on_copies, on_members
from ringgossip.protocol.peer.machines import Machines
from ringgossip.protocol.peer.schedule import ALL
from ringgossip.protocol.policy.eligibility import No
from ringgossip.protocol.replicas.holdings.replica_map import entry_of
from ringgossip.wire.messages import Batch, Holding, Message, News, Records


def heartbeat(m: Machines, notice: HeartbeatReceived, now: float) -> Out:
    """Compare a member's catalog root with ours. In an idle cluster they agree, which moves no deadline."""
    may_release = not m.authorship.ready or (m.authorship.is_blind and m.knows_catalog())
    if not may_release:
        agrees = m.anti_entropy.agrees(notice.peer, notice.root, now)
        if agrees or m.anti_entropy.matches_outline(notice.root):
            m.tasks.changed |= m.anti_entropy.exchanges == 1
            return []
    m.schedule.touch(ALL)
    return compared(m, m.anti_entropy.heard_root(notice.peer, notice.root, now), now)


def compared(m: Machines, out: Out, now: float) -> Out:
    """Release held publications after the first catalog exchange; judge again those that did not wait."""
    if m.anti_entropy.exchanges and not m.authorship.informed:
        out = out + m.authorship.exchange_completed(now)
    if m.authorship.is_blind and m.knows_catalog():
        out = out + m.authorship.judge_again(now)
    return out


def bucket_progressed(m: Machines, notice: BucketProgressed, now: float) -> Out:
    """Go on with the publications that waited for the first read of the bucket."""
    return compared(m, m.authorship.bucket_progressed(now), now)


def comparison_received(m: Machines, message: Message, sender: PeerId, source: Source, now: float) -> Out:
    """Handle a message of anti-entropy."""
    return compared(m, m.anti_entropy.receive(message, sender, source, now), now)


def news_received(m: Machines, news: News, sender: PeerId, source: Source, now: float) -> Out:
    """Have the records of a rumor verified, and tell the sender which of them we knew."""
    offered = m.admission.offer(news.records, sender)
    return _offered(m, offered, sender, now) + m.rumors.heard(offered.known, sender, source)


def received(m: Machines, message: Records, sender: PeerId, source: Source, now: float) -> Out:
    """Have the records verified that a peer sent us outside of a rumor."""
    m.anti_entropy.backlog.answered(sender)
    if not message.records:
        m.admission.models_offered()
    return _offered(m, m.admission.offer(message.records, sender), sender, now)


def batch_received(m: Machines, batch: Batch, sender: PeerId, source: Source, now: float) -> Out:
    """Have the records of routine versions verified."""
    if not batch.records:
        m.batches.answered(sender)
    return _offered(m, m.admission.offer(batch.records, sender), sender, now)


def _offered(m: Machines, offered: Offered, sender: PeerId, now: float) -> Out:
    if offered.skipped:
        m.count("records_of_unknown_kinds", offered.skipped)
    broken = [] if offered.problem is None else on_members.misbehaved(m, sender, offered.problem, now)
    return [*offered.effects, *broken]


def verified(m: Machines, batch: int, reasons: tuple[str | None, ...], now: float) -> Out:
    """Admit the records whose signatures are valid, and blame the senders of the others."""
    result = m.admission.records_verified(batch, reasons)
    out = result.effects
    for record, sender, before in result.records:
        if before is not None and _is_overtaken(m, before, record):
            out += m.flags.overtake(before.key, before.root)
        # We know every record that this index wrote, so this one is from a lost disk, or from after a backup.
        out += m.flags.detach(record.key, record.sequence) if m.versions.is_ours(record) else []
        out.append(Persist(record, is_received=True))
        out += admitted(m, record, before, sender, now)
    for record in result.older:
        out += m.older_versions.verified(record) + m.earlier.verified(record, now)
    for record in (*result.tied, *filter(m.authorship.has_passed, result.older)):
        out += m.authorship.tied(record, now) if record.origin == m.name else []
    for sender, reason in result.refused:
        out += on_members.misbehaved(m, sender, reason, now)
    return out


def _is_overtaken(m: Machines, before: Record, received: Record) -> bool:
    """Return whether a received record replaces a finished file that this disk has published."""
    is_from_here = m.versions.is_ours(before) and not m.flags.is_detached(before.key)
    return is_from_here and before.root != received.root and not KINDS[before.kind].live


def admitted(m: Machines, record: Record, before: Record | None, sender: PeerId | None, now: float) -> Out:
    """Handle a record that entered the catalog. It replaced `before`, and came from `sender`."""
    was_listed = before is not None and not m.catalog.unlisted(before)
    out = m.expiry.admitted(record, now) + m.series.admitted(record)
    m.retention_rules.changed(record, now)
    m.awaiting.admitted(record, before, now)
    m.bucket.uploads.changed(record, now)
    m.bucket.kept.check(record, now)
    if before is not None:
        m.older_versions.replaced(before, record)
        out += m.undo.forget(record.key)
        if m.flags.is_evicted(before) and publication_of(before) == publication_of(record):
            out += m.flags.evict(record)  # An amendment brings back nothing that was offloaded or evicted.
        if (held := m.versions.visible(record.key)) is not None and m.placement.is_irreplaceable(held):
            m.earlier.changed(now)
    listed = not m.catalog.unlisted(record)
    out += _report(m, record, was_listed, now)
    if listed and record.origin != m.name:
        m.keep.admitted(record, now)
    # Spread every record, whether or not it is listed.
    m.count("records_admitted")
    m.membership.catalog_changed()
    out += _spread(m, record, before, sender, now)
    if record.origin == m.name:
        out += [] if sender is None else m.authorship.met(record, before, now)
    elif not KINDS[record.kind].live:
        out += m.authorship.rival_admitted(record, before, now)
    if not listed:
        out += m.requests.entered(record, now)
        return out + ended(m, record, now)
    return out + m.trash.superseded(record, before) + _listed(m, record, before, sender, now)


def _spread(m: Machines, record: Record, before: Record | None, sender: PeerId | None, now: float) -> Out:
    """Pass a new record on: by gossip or, if it is routine, only to those who need it now."""
    if not KINDS[record.kind].live:
        return m.rumors.tell(record, now, but=sender)
    m.outline.update(record)
    out = m.batches.admitted(record, sender, now)
    if not record.is_routine:
        m.announcing.forget(record.key)
        return out + m.rumors.tell(record, now, but=sender)
    m.anti_entropy.expect_differences(until=now + m.settings.routine.spread_within)
    if sender is None and before is not None:
        return out + m.announcing.published(before, record, now)
    m.announcing.forget(record.key)
    return out


def _report(m: Machines, record: Record, was_listed: bool, now: float) -> Out:
    """Emit the event for a record that entered the catalog."""
    artifact = record.key.text
    unlisted = m.catalog.unlisted(record)
    if not unlisted:
        return [Tell(ArtifactAnnounced(artifact, record.sequence, record.size))]
    if unlisted is Unlisted.EXPIRED:
        return [Tell(_expiry_event(m, record))] if was_listed else []
    out: Out = []
    if unlisted is Unlisted.NOT_PERMITTED:
        out += m.event_throttle.tell(record.origin, ArtifactNotPermitted(artifact, record.sequence), now)
    if record.withdrawn:
        out.append(Tell(ArtifactWithdrawn(artifact, record.sequence)))
    return out


def _expiry_event(m: Machines, record: Record) -> ArtifactExpired:
    can_be_undone = m.catalog.has_ended_with_history(record) and not (
        record.life.renamed or is_bundle(record)
    )
    last_version = record.sequence - record.withdrawn
    return ArtifactExpired(record.key.text, record.sequence, last_version if can_be_undone else 0)


def _listed(m: Machines, record: Record, before: Record | None, sender: PeerId | None, now: float) -> Out:
    """Handle a new listed version: download it if we want it, and resume what waited for its record."""
    out: Out = []
    # An author that sends its own record holds the content, unless the record is a rollback.
    is_from_holder = sender == record.signer and not is_rollback(record)
    if sender is not None and is_from_holder and not m.batches.is_ahead_of_holdings(record):
        # Without a link the author will not announce that it dropped the previous version, so assume it.
        gone = b"" if before is None or m.dialing.linked(sender) else entry_of(before)
        m.replica_map.note(Holding(entry_of(record), gone), sender)
    m.survivors.admitted(record, now)
    on_copies.changed_here(m, record.key, now)
    out += m.ranking.changed(record, now)
    conflict = m.catalog.conflict(record.kind, record.name)
    if conflict is not None and record in conflict and conflict[0].root != conflict[1].root:
        winner, loser = conflict
        out.append(Tell(ArtifactConflict(record.kind, record.name, winner.origin, loser.origin)))
    out += _author_changed(m, record, before)
    if m.rules.wants_now(record, now):
        out += m.transfer.want(record, now)
    out += m.offers.entered(record, now)
    out += m.requests.entered(record, now)
    return out + m.shared_storage.entered(record, now)


def _author_changed(m: Machines, record: Record, before: Record | None) -> Out:
    """Emit `AuthorChanged` if this record displaces another origin's as the current one."""
    if KINDS[record.kind].live or m.catalog.newer_author(record):
        return []
    others = [
        rival
        for rival in m.catalog.rivals(record.kind, record.name)
        if rival.origin != record.origin and not m.catalog.unlisted(rival)
    ]
    if not others:
        return []
    latest = others[0]
    if latest.root == record.root:
        return []  # Readers notice no change.
    if m.authorship.is_blind and not m.placement.held_sequence(latest.key):
        return []  # A newcomer does not report the cluster's past.
    if before is not None and is_older(latest, before):
        return []  # this origin's previous version was already current
    return [Tell(AuthorChanged(record.kind, record.name, record.origin, latest.origin))]


def want_changed(m: Machines, change: WantChanged, now: float) -> Out:
    """Start or stop downloading a version after the policy re-evaluated it."""
    record = change.record
    if m.catalog.get(record.key) != record:
        return []
    if m.stragglers.is_finishing(record.key) and not change.wanted:
        return []
    if change.wanted:
        return m.transfer.want(record, now)
    begun = m.transfer.wanted(record.key)
    if m.versions.visible(record.key):
        m.backups.holders_changed(record, now)
    elif begun and m.backups.is_needless(record):
        return m.transfer.unwant(record.key, now) + m.transfer.discard(begun.root)
    if begun and change.code != "disk" and m.rules.is_outranked_for(m.me, record):
        # A new player began this model before it knew the later ones. The download will never be resumed.
        return m.transfer.unwant(record.key, now) + m.transfer.discard(begun.root)
    # A full disk stops only downloads that have not begun; running ones already have their space.
    return m.transfer.unwant(record.key, now, running=change.code != "disk")


def rank_changed(m: Machines, change: RankChanged, now: float) -> Out:
    """Fetch a version that is no longer outranked, or treat one that now is as a backup copy."""
    record, out = change.record, Out()
    m.keep.changed(record.key, now)
    if m.rules.is_outranked_for(m.me, record):
        # A program that calls `wait` after every save has requested each trainer's version in its turn.
        out += m.flags.forget_request(record.key)
        m.backups.holders_changed(record, now)
        m.undo.changed(now)
    if not m.ranking.is_outranked(record):
        m.backups.end_cooldown(record.key)
    elif m.rules.census_of(record).releasing:
        m.pushes.cancel(record)  # Its targets may never fetch it now.
    if m.rules.wants_now(record, now):
        out.append(WantChanged(record, wanted=True))
    elif isinstance(verdict := m.rules.wanting(record), No):
        out.append(WantChanged(record, wanted=False, code=verdict.code))
    return out


def survivor_changed(m: Machines, change: SurvivorChanged, now: float) -> Out:
    """Handle an artifact that was lost or found."""
    on_copies.changed_here(m, change.record.key, now)
    return []


def ended(m: Machines, record: Record, now: float) -> Out:
    """Handle an artifact that is no longer listed: cancel its requests, repairs and downloads.

    Unless it expired, its files stay and are still served; only this node's own `keep` removes them.
    """
    key = record.key
    m.outline.update(m.catalog.in_memory(key.hash) or record)
    m.membership.catalog_changed()
    m.expiry.check(record, now)
    m.archiving.consider(record, now)
    m.shared_storage.forget(key)
    m.rules.forget(key)
    on_copies.changed_here(m, key, now)
    m.repair.gone(key)
    m.survivors.ended(key)
    out = m.flags.forget(key) + m.trash.superseded(m.catalog.in_memory(key.hash) or record, None)
    out += m.stragglers.ended(key, now) + m.earlier.ended(key) + m.ranking.changed(record, now)
    return out + m.requests.ended(key.hash, m.catalog.unlisted(record).value, now)


def expired(m: Machines, notice: Expired, now: float) -> Out:
    """Handle a record whose lifetime has just ended."""
    record = notice.record
    return [Tell(_expiry_event(m, record)), *ended(m, record, now)]


def archived(m: Machines, records: Sequence[Record] | None, now: float) -> None:
    """Drop what is kept about the records that the driver has archived; None: its write failed."""
    m.archiving.stored(records, now)
    for key in (record.key for record in records or ()):
        if m.catalog.in_memory(key.hash) is None:
            m.authorship.archived(key)
            m.retention_rules.archived(key)
            m.series.archived(key)
            m.keep.archived(key)


# --- our own records ------------------------------------------------------------------------------


def persisted(m: Machines, record: Record, now: float) -> Out:
    """Handle a persisted record. If it is our own, admit and announce it."""
    ticket = m.authorship.record_persisted(record)
    if ticket is None:
        return []
    before = m.catalog.get(record.key)
    if before is None or before.sequence < record.sequence or record.sequence == MAX_SEQUENCE:
        m.catalog.admit(record)
    if m.catalog.get(record.key) != record:
        return m.authorship.again(record.key)
    out: Out = []
    if before is not None and before.root != record.root:
        out += m.flags.detach(record.key, 0) + m.flags.forget_overtaken(record.key)
    if record.withdrawn or (m.authorship.is_amending(record.key) and not m.inventory.holds_content(record)):
        out += admitted(m, record, before, None, now)  # It has no content to spread.
    else:
        out += _published(m, record, before, now)
    out.append(Published(ticket, record, unchanged=False))
    out += m.authorship.next_after(record.key)
    return out


def _published(m: Machines, record: Record, before: Record | None, now: float) -> Out:
    """Make a version of ours visible, and push it to the first peers."""
    out: Out = []
    visible = m.versions.visible(record.key)
    has_content = not is_rollback(record) or (visible is not None and visible.root == record.root)
    if has_content:
        out += on_copies.became_visible(m, record, now)
    out += m.transfer.superseded(record, now)
    out += admitted(m, record, before, None, now)
    if is_rollback(record):
        out += m.older_versions.offer_rollback(record, m.placement.rollback_sources(record))
        out += m.fetching.pull(record, PRIORITIES.index("high"), None, now)[1]
    targets, refusals = m.rules.push_targets(record, now)
    if record.is_routine:
        targets = [peer for peer in targets if m.announcing.is_notified(peer, record)]
    else:
        out += _announce(m, record, targets)
    out += refusals
    names = [m.membership.name_of(peer) for peer in targets]
    return out + m.pushes.began(record, m.rules.plan(record.kind).name, names, now)


def _announce(m: Machines, record: Record, to: Iterable[PeerId]) -> Out:
    """Send a record to its push targets, or open links to them, so that they pull immediately."""
    news, set_ = News((record.packed,)), m.catalog.set_of(record)
    knowing = [peer for peer in to if m.knows_set(peer, set_)]
    return [Send(peer, news, LINK) if m.dialing.linked(peer) else NeedLink(peer) for peer in knowing]


def roll_back(
    m: Machines,
    ticket: int,
    target: Record,
    current: Record,
    now: float,
    partners: bytes = b"",
    *,
    overrides_file: bool = True,
) -> Out:
    """Publish the content of `target` in place of the version `current`; answered like `publish`."""
    key, out = target.key._replace(origin=m.name), Out()
    for record in m.versions.drop_overwritten(key, target.root):
        out += [Drop(record), *on_copies.no_longer_held(m, record, now)]
    own = m.catalog.get(key) if overrides_file else None
    draft = rollback_draft(ticket, target, current, own, m.clock.wall(now), partners)
    return out + m.authorship.publish(draft, now)


def pin(m: Machines, ticket: int, key: ArtifactKey, pinned: bool, now: float) -> Out:
    """Set or clear a pin; `Published` or `PublishRefused` answers. An author signs it for all nodes."""
    record = m.catalog.get(key)
    if record is None:
        return [PublishRefused(ticket, "no node has published it: see `ringgossip artifacts`")]
    if pinned and m.catalog.unlisted(record) and m.versions.visible(key) is None:
        return [PublishRefused(ticket, f"it is {m.catalog.unlisted(record)}, and no copy is here")]
    out = m.flags.pin(key, pinned)
    if pinned and key.origin != m.name:  # An author has deleted or offloaded its file on purpose.
        out += m.flags.forget_eviction(key)
        m.rules.reconsider(record, now)
    m.expiry.check(record, now)
    m.keep.changed(key, now)
    m.eviction.rules_changed(now)
    if key.origin == m.name:
        out += m.authorship.pin(ticket, record, pinned, now)
    else:
        out.append(Published(ticket, record, unchanged=True))
    return out
