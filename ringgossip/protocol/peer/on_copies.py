"""Reactions to copies: ours appearing and disappearing, and other peers' reports about theirs.

Each function passes one event to the state machines that it concerns, and returns their effects. `m` holds
them all: `machines.py` shows the class of each, whose module explains it. These are easy to confuse:

- `older_versions` finds the records of old versions, and fetches one for a user, as for `rollback`. `earlier`
  replicates, unasked, the old versions that have data which the newest one lacks.
- `offers` invites peers to download a version, and answers their invitations. `pushes` only reports whether
  our new version has reached its first recipients.
- `audience` says which peers hear of a routine version at once. The others get it later, from `batches`,
  except for `batches.followers`: peers that have subscribed to all our routine records for a while.
- `clean_ups` decides whether to keep a database's old version because rows were deleted from it since.
- `survivors` chooses an older version to fall back on when the newest has no living holder.
- `rules.weights` scores peers, for example to choose those that we gossip with or push a version to.

A version is *routine* (`Record.is_routine`) if only the content of a growing file has changed; see
`protocol/routine/`. `anchor_of` is equal for a non-routine version and all the routine ones that follow it.
`replicas/holdings/claims.py` explains the *claims* that keep a copy, and the *causes* that remove one.
"""

from ringgossip.config.settings import PRIORITIES
from ringgossip.content.descent import descent_text
from ringgossip.content.record import ArtifactKey, Record, anchor_of, unpack_record
from ringgossip.events import (
    ArtifactCompleted,
    ArtifactEvicted,
    ArtifactSetAside,
    ArtifactShrank,
    CopyConfirmed,
    PublicationWithdrawn,
    StorageTrouble,
)
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.protocol.core import (
    Cause,
    Drop,
    Evict,
    Out,
    RemoveCopy,
    Rescanned,
    SendLocation,
    Source,
    Tell,
    UnreadableHere,
)
from ringgossip.protocol.peer.machines import Machines
from ringgossip.protocol.peer.schedule import ALL
from ringgossip.protocol.replicas.holdings.replica_map import entries_of, entry_of, key_hash_of, version_of
from ringgossip.wire.messages import (
    EarlierOffer,
    Have,
    Holding,
    Message,
    NoChunks,
    OfferAnswered,
    PlaceWanted,
    Pledged,
    Relayed,
)


def finalised(m: Machines, record: Record, path: str, now: float) -> Out:
    """Handle a downloaded copy that is now verified and visible."""
    m.backups.downloaded(record, now)
    out = became_visible(m, record, now)
    m.count("artifacts_completed")
    if m.versions.visible(record.key) == record:
        out.append(Tell(ArtifactCompleted(record.key.text, record.sequence, record.size, path)))
    out += m.transfer.phases.finalised(record, now)
    return out


def found(m: Machines, record: Record, now: float) -> Out:
    """Handle an unindexed file that the store verified to be a copy of this version."""
    out = became_visible(m, record, now) + m.transfer.unwant(record.key, now)
    newest = m.catalog.get(record.key)
    if newest is not None and newest != record and m.rules.wants_now(newest, now):
        out += m.transfer.want(newest, now)
    return out


def became_visible(m: Machines, record: Record, now: float) -> Out:
    """Handle a complete version that became readable here, by download or by publication.

    Updates the state machines of this peer (`m`), and returns their effects. The version usually becomes the
    *visible* one, the newest of its artifact here. An older one that was fetched comes through here too.

    The order follows from `m.versions.became_visible`, which changes what this node holds:

    1. Before it, read what it would change: whether the version was requested, which one was visible, and
       whether that stays because the new one may lack some of its data.
    2. After it, announce the copy. Only then retract a version that it overwrote, so that peers do not see us
       without any copy in between.
    3. Notify the machines that wait for a copy, or have work because of it. Most only set a timer, and none
       of these calls depends on another.
    4. For our own new version, start replication. Repair ignores a version that is not visible yet.
    """
    is_asked = m.rules.is_asked(record)  # Then a caller on any node may be waiting for this copy.
    # These three only stop waiting for the version, and could also come later.
    m.older_versions.arrived(record, now)
    m.earlier.arrived(record, now)
    m.shared_storage.forget(record.key)
    keeps_before = m.versions.keeps_visible(record)
    before = m.versions.visible(record.key)
    if record.origin != m.name:
        m.rules.weights.saved(m.placement.sources(record), now)

    # Hold and announce it. A routine update of a growing file is announced to most peers only later.
    replaced = m.versions.became_visible(record, keeps_before, now)
    is_update = before is not None and record.is_routine and anchor_of(before) == anchor_of(record)
    concerned, audience = _to_notify(m, record, is_update and not is_asked, now)
    out = m.replica_map.held(record, concerned, now, audience)
    out += m.trash.arrived(record, now) + m.serving.root_completed(record.root, now)
    if replaced is not None:  # Its author signed two versions with one sequence.
        out += no_longer_held(m, replaced, now)
    if keeps_before and before is not None:
        kept_as = f"{record.name}@{before.sequence}"
        reason = descent_text(before, record) or "games were deleted between the two"
        out.append(Tell(ArtifactShrank(record.key.text, record.sequence, kept_as, reason)))

    # Notify the machines that wait for it, or that may now upload, remove or offer something.
    m.offers.here(record.key)
    changed_here(m, record.key, now)
    m.bucket.uploads.changed(record, now)
    m.pending_fetches.check(record.key, now)
    m.bucket.kept.check(record, now)
    out += m.requests.held(m.me, record.key.hash, record.sequence, now)
    m.expiry.check(record, now)
    # The author allows this save to be undone, so the file that it replaced may now be an undo copy.
    if (m.versions.visible(record.key) or record).life.undoable:
        m.undo.changed(now)
    # Have `earlier` check soon whether an old version here needs more copies. That may be so if the version
    # before stays (`keeps_before`), if this one is itself old and has data that the newest may lack
    # (`is_earlier`), or if either belongs to the last checkpoint whose files all survive (`is_last_whole`).
    is_earlier = record in m.inventory.as_predecessors or m.placement.is_irreplaceable(record)
    is_last_whole = any(map(m.placement.is_of_last_whole_save, (record, before or record)))
    if keeps_before or is_earlier or is_last_whole:
        m.earlier.changed(now)
    m.relaying.held(record, now)

    if record.origin == m.name and m.versions.visible(record.key) == record:
        m.unsent_versions.published(record, now)
        m.drain.published(record.key, now)
        out += m.repair.published(record, now)
    return out


def changed_here(m: Machines, key: ArtifactKey, now: float) -> None:
    """Update the indexes that follow an artifact's current version and our copies of it."""
    m.keep.changed(key, now)
    if newest := m.catalog.in_memory(key.hash):
        m.rules.copies_changed(newest)


def _to_notify(
    m: Machines, record: Record, is_routine: bool, now: float
) -> tuple[list[PeerId], set[PeerId] | None]:
    """Return who hears at once of a change of our copy, and who within a second; None stands for all."""
    concerned = m.shared_storage.concerned(record)
    if not is_routine:
        return concerned, None
    if record.signer not in m.membership.alive():
        return concerned, None  # All members are working out which version has survived.
    recipients = m.audience.recipients(record)
    if record.signer == m.me:
        concerned = list(dict.fromkeys(concerned + recipients))  # It shares a packet with the record.
    return concerned, {*recipients, *m.batches.followers(now), *m.audience.leaving(record.kind)}


def lost(m: Machines, record: Record, reason: str, now: float, deleted: bool) -> Out:
    """Stop serving a damaged or modified copy, and pull it again if we want it.

    With `deleted`, the user removed the source of our own version; it is then pulled only on request.
    """
    out = m.trash.forget(record)
    if not m.inventory.holds(record):
        return out
    m.clean_ups.losing(record)
    was_predecessor = m.versions.is_predecessor(record)
    m.versions.lost(record)
    out += no_longer_held(m, record, now)
    if was_predecessor and KINDS[record.kind].has_games and not m.versions.is_ours(record):
        out += m.earlier.fetch(record, now)  # A reader may have written to it through a second path.
    if record.origin == m.name:
        out.append(Tell(PublicationWithdrawn(record.key.text, record.sequence, reason)))
    if deleted:
        m.rules.forget(record.key)
        out += m.flags.evict(record)
    elif record.origin == m.name:
        # An author wants its own version back, whatever its role.
        m.rules.ask(record.key, record.sequence, "high")
    newest = m.catalog.get(record.key)
    if newest is not None and m.placement.current(newest) == record and m.rules.wanting(newest):
        out += m.transfer.want(record, now)
    return out


def remove(m: Machines, leaving: RemoveCopy, now: float) -> Out:
    """Delete a copy or move it into the trash; do nothing to it if it must stay.

    A user may have pinned the copy since its removal was proposed. So the guard (`replicas/removal/guard.py`), which
    checks every removal against the copy's claims, decides at this moment.
    """
    if m.guard.obstacle(leaving, now):
        # An upload to the bucket may have begun in the same wakeup, after the sweep that chose this copy.
        m.expiry.check(leaving.record, now)
        return []
    record = leaving.record
    names = tuple(sorted(map(m.membership.name_of, leaving.holders)))
    newest = m.versions.visible(record.key) == record
    # Other trainers have saved `best.pth` since, and this node delivers theirs: this author's is *outranked*
    # (`policy/ranking.py`). The nodes that go on holding it may have only a later version than ours, so ours
    # goes into the trash if it can, like an expired copy or one that was kept for `rollback`.
    is_outranked = leaving.cause is Cause.SURPLUS and m.rules.is_outranked_for(m.me, record)
    goes_into_trash = (is_outranked or leaving.cause in (Cause.EXPIRED, Cause.UNDO_OVER)) and m.trash.takes(
        record
    )
    # A move into the trash is reported only if it takes the file away from readers. They already do not get
    # an outranked copy, or one that is *set aside*: deleted by its author, but kept here for `rollback`.
    was_delivered = newest and not is_outranked and not m.undo.is_set_aside(record.key)
    if leaving.cause is Cause.KEEP:
        m.growing.evicting(record, now)
    m.versions.lost(record, let_go=True)
    out: Out = []
    if newest:
        m.rules.forget(record.key)
        m.backups.removed(leaving, now)
        may_return = leaving.cause in (Cause.SURPLUS, Cause.NO_ROOM)  # if we are chosen again, and have room
        # Otherwise persist the eviction, or we would download the listed version again.
        if not may_return and not m.catalog.is_unlisted(record.key):
            out += m.flags.evict(record)
    if leaving.cause is Cause.REDUNDANT:
        m.rules.predecessor_removed(now)
    out += m.earlier.removed(leaving) + no_longer_held(m, record, now)
    if goes_into_trash:
        out += m.trash.put(record, now)
        return [*out, Tell(ArtifactSetAside(record.key.text, record.sequence))] if was_delivered else out
    event = ArtifactEvicted(record.key.text, record.sequence, leaving.reason, names)
    return [*out, Evict(record), Tell(event), *m.trash.forget(record)]


def drop_superseded(m: Machines, now: float) -> Out:
    """Delete the versions that no claim keeps any more, or put them into the trash."""
    out: Out = []
    for record in m.versions.drop_superseded(now, m.guard.is_superseded):
        out += m.trash.put(record, now) if m.trash.takes(record) else [Drop(record), *m.trash.forget(record)]
        out += no_longer_held(m, record, now)
    return out


def no_longer_held(m: Machines, record: Record, now: float) -> Out:
    """Notify the other state machines and peers that we no longer hold this version."""
    m.eviction.gone(record)
    changed_here(m, record.key, now)
    m.unsent_versions.recount(record.key)
    m.archiving.consider(record, now)
    m.survivors.copy_dropped(entry_of(record), now)
    if m.versions.visible(record.key) is None:
        m.repair.gone(record.key)
    successor = m.versions.visible(record.key)
    is_update = successor is not None and successor.is_routine and anchor_of(successor) == anchor_of(record)
    concerned, audience = _to_notify(m, record, is_update, now)
    out = m.replica_map.dropped(record, concerned, now, audience)
    out += m.serving.root_lost(record.root, now) + m.keep.gone(record)
    if m.undo.is_set_aside(record.key) and m.versions.visible(record.key) is None:
        out += m.undo.forget(record.key)
        # A model's sidecars, the small files that accompany it, stay as long as the model is here. Now that
        # it is gone, schedule the sweep that removes expired copies.
        m.expiry.check(record, now)
    if not m.replica_map.has(entry_of(record)):
        m.relaying.dropped(record, now)
    return out


def unreadable_here(m: Machines, found: UnreadableHere, now: float) -> Out:
    """Report an unreadable file on the shared disk, and download it if it was requested."""
    record, name = found.record, m.membership.name_of(found.holder)
    event = StorageTrouble(
        f"{name} has {record.key.text} on the disk of storage group "
        f"{m.rules.storage_group}, but it cannot be read here: {found.reason}; "
        "see `shared_folder` of node.yaml"
    )
    out = m.event_throttle.tell(name, event, now)
    if found.asked:
        code, more = m.fetching.fetch(record, PRIORITIES.index("low"), None, now)
        out += more
        if code:
            out += m.requests.answered(m.me, entry_of(record), code, now)
    return out


# --- the copies of other peers --------------------------------------------------------------------


def holdings_received(m: Machines, message: Message, sender: PeerId, source: Source, now: float) -> Out:
    """Handle a message about the versions that a linked peer holds."""
    out, added = m.replica_map.receive(message, sender, source, now)
    return out + confirmed(m, sender, added, now)


def holding_received(m: Machines, message: Holding, sender: PeerId, source: Source, now: float) -> Out:
    """Handle a peer's update of its holdings, which usually moves only the deadlines of transfers."""
    out = holdings_received(m, message, sender, source, now)
    if out or m.tasks.running or m.placement.draining or m.shared_storage.shares():
        m.schedule.touch(ALL)
    return out


def availability_received(
    m: Machines, message: Have | NoChunks, sender: PeerId, source: Source, now: float
) -> Out:
    """Handle a peer's report of which chunks it can serve.

    We download version 7 of a growing database, and a holder replies that it has none of it. It may have
    replaced 7 by a routine version 8, whose record would reach us only with the next batch. So request the
    newest record from that holder, unless we already have a later version to download (`pull.newer`).
    """
    # State 0 means "no chunks". `others` are the peers that the sender refers us to instead.
    is_absent = message.state == 0 if isinstance(message, Have) else not message.others
    pull = m.transfer.pull_of(message.root) if is_absent else None
    out: Out = []
    if pull is not None and pull.newer is None and sender in pull.holders:
        out += m.batches.not_served(pull.record, sender)
    return out + m.transfer.replies.receive(message, sender, source, now)


def relayed(m: Machines, message: Relayed, sender: PeerId, source: Source, now: float) -> Out:
    """Handle, or pass on, the holdings of a peer that has no link to their origin."""
    out, holding = m.relaying.receive(message, sender, now)
    if holding is None:
        return out
    holder = PeerId(message.sender)
    return out + confirmed(m, holder, m.replica_map.note(holding, holder), now)


def confirmed(m: Machines, holder: PeerId, entries: list[bytes], now: float) -> Out:
    """Handle another peer's confirmation that it has verified copies of these versions."""
    out: Out = []
    for entry in m.replica_map.take_dropped():
        m.survivors.copy_dropped(entry, now)
        if newest := m.catalog.in_memory(key_hash_of(entry)):
            m.backups.holders_changed(newest, now)
            m.repair.holders_changed(newest.key)
            m.rules.copies_changed(newest)
    if not entries:
        return out
    name = m.membership.name_of(holder)
    for entry in entries:
        sequence, root = version_of(entry)
        out += m.transfer.replies.holder_known(root, holder, now)
        # Several names, or versions that differ only in metadata, may share the same content.
        for own in m.inventory.with_content(root):
            if own.origin == m.name and own.key.hash == key_hash_of(entry) and own.sequence == sequence:
                m.rules.weights.given(holder, now)
                out.append(Tell(CopyConfirmed(own.key.text, sequence, name)))
    for entry in entries:
        out += m.offers.answered(holder, entry)
        out += m.pushes.confirmed(key_hash_of(entry), version_of(entry)[0], name, now)
        out += m.requests.held(holder, key_hash_of(entry), version_of(entry)[0], now)
    for entry in entries:
        record = m.catalog.in_memory(key_hash_of(entry))
        if record is not None:
            out += m.survivors.copy_found(record.key, now)
            m.rules.copies_changed(record)
            m.eviction.holders_changed(record.key)
            # We are a spot instance that would hold a growing file only as a backup, and a non-ephemeral node
            # has it now. Cancel our download, unless it was requested or we want it for another reason.
            if m.placement.is_spared(m.me, record) and not m.rules.is_asked(record):
                out += [] if m.rules.wanting(record) else m.transfer.unwant(record.key, now)
            out += m.transfer.copy_confirmed(record.key, holder, now)
            m.unsent_versions.recount(record.key)
            m.drain.changed(record.key.hash, now)
            if m.versions.visible(record.key) or m.transfer.wanted(record.key):
                m.backups.holders_changed(record, now)
            out += m.repair.copied(record.key, now)
            m.retention_rules.changed(record, now)
    return out + m.shared_storage.copied(holder, entries, now)


def rescanned(m: Machines, notice: Rescanned, now: float) -> Out:
    """Have the other copies of an artifact counted again."""
    m.repair.holders_changed(notice.record.key)
    m.eviction.holders_changed(notice.record.key)
    return []


def earlier_offered(m: Machines, offer: EarlierOffer, sender: PeerId, source: Source, now: float) -> Out:
    """Answer the offer of an earlier version of a database, and have its record verified if we take it."""
    record = unpack_record(offer.record)
    if record.kind not in m.catalog.kinds or (newest := m.catalog.get(record.key)) is None:
        return []
    refusal = m.fetching.refusal(m.me, newest) or ("" if m.rules.has_room_for(record) else "disk")
    if not offer.needed and m.rules.settings.collects and m.earlier.wants(record):
        refusal = refusal or m.clean_ups.consider_offer(record, newest)
    out, is_taken = m.earlier.offered(record, offer.needed, sender, refusal)
    return out + (m.admission.offer((offer.record,), sender).effects if is_taken else [])


def offer_answered(m: Machines, message: OfferAnswered, sender: PeerId, source: Source, now: float) -> Out:
    """Handle a peer's answer to our offer."""
    out: Out = []
    for entry in entries_of(message.entries):
        out += m.offers.answered(sender, entry)
        m.earlier.answered(entry, sender, message.code, now)
        out += m.drain.offer_answered(entry, sender, message.code, now)
    out += m.requests.answered(sender, message.entries, message.code, now)
    if message.code in ("", "present"):
        return out
    for entry in entries_of(message.entries):
        record = m.catalog.with_key_hash(key_hash_of(entry))
        if record is None or record.sequence != version_of(entry)[0]:
            continue
        m.repair.refused(record.key, sender)
        if message.code == "disk":
            m.placement.had_no_room(record.key, sender)
        if not message.code.startswith(("failed:", "not_wanted")):
            for effect in m.rules.refusal_heard(sender, record.kind, message.code):
                if isinstance(effect, Tell):  # throttled, in case the answer keeps changing
                    out += m.event_throttle.tell(f"{sender.hex()} {record.kind}", effect.event, now)
    return out


def pledged(m: Machines, message: Pledged, sender: PeerId, source: Source, now: float) -> Out:
    """Handle a holder's answer to our request for a *pledge*: a promise to keep its copy for ten minutes.

    We request pledges before we shut down (`drain`) and before we remove our own copy (`eviction`). The
    answer does not say which of the two has sent the request, so both get it.
    """
    m.drain.pledged(message, sender, now)
    return m.eviction.receive(message, sender, now)


def location_requested(m: Machines, message: PlaceWanted, sender: PeerId, source: Source, now: float) -> Out:
    """Reveal the location of our copy, but only to a peer that shares our disk."""
    record = m.placement.held_version(message.entry)
    exact = record is not None and entry_of(record) == message.entry
    ours = exact and m.shared_storage.is_in_group(sender)
    ours = ours and record is not None and not m.rules.read_refusal(sender, record)
    return [SendLocation(sender, message.entry, record if ours else None)]
