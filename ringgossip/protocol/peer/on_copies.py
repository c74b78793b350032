"""Reactions to copies: ours appearing and disappearing, and other peers' reports about theirs.

Each function passes one event to the state machines that it concerns, and returns their effects. `m` holds
them all: `machines.py` shows the class of each, whose module explains it. These are easy to confuse:

- `offers` invites peers to download a version, and answers their invitations. `pushes` only reports whether
  our new version has reached its first recipients.
- `audience` says which peers hear of a routine version at once. The others get it later, from `batches`,
  except for `batches.followers`: peers that have subscribed to all our routine records for a while.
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

_HAS_NO_CHUNKS = 0  # a value of `Have.state`


def on_download_finalised(m: Machines, record: Record, path: str, now: float) -> Out:
    """Handle a downloaded copy that is now verified and visible."""
    m.backups.on_download_complete(record, now)
    out = on_copy_added(m, record, now)
    m.count("artifacts_completed")
    if m.versions.visible(record.key) == record:
        out.append(Tell(ArtifactCompleted(record.key.text, record.sequence, record.size, path)))
    out += m.transfer.phases.finalised(record, now)
    return out


def on_copy_found(m: Machines, record: Record, now: float) -> Out:
    """Handle an unindexed file that the store verified to be a copy of this version."""
    out = on_copy_added(m, record, now)
    out += m.transfer.unwant(record.key, now)
    newest = m.catalog.get(record.key)
    if newest is not None and newest != record and m.wants.wants_now(newest, now):
        out += m.transfer.want(newest, now)
    return out


def on_copy_added(m: Machines, record: Record, now: float) -> Out:
    """Handle a complete version that became readable here, by download or by publication.

    Updates the state machines of this peer (`m`), and returns their effects. The version usually becomes the
    *visible* one, the newest of its artifact here. An older one that was fetched comes through here too.

    The order follows from `m.versions.on_version_completed`, which changes what this node holds:

    1. Before it, read what it would change: whether the version was requested, which one was visible, and
       whether that stays because the new one may lack some of its data.
    2. After it, announce the copy. Only then retract a version that it overwrote, so that peers do not see us
       without any copy in between.
    3. Notify the machines that wait for a copy, or have work because of it. Most only set a timer, and none
       of these calls depends on another.
    4. For our own new version, start replication. Repair ignores a version that is not visible yet.
    """
    is_asked = m.demand.is_requested(record)  # Then a caller on any node may be waiting for this copy.
    # These three only stop waiting for the version, and could also come later.
    m.older_versions.on_version_completed(record, now)
    m.older_version_repair.on_version_completed(record, now)
    m.shared_storage.forget(record.key)
    keeps_previous = m.versions.keeps_visible_as_predecessor(record)
    previous = m.versions.visible(record.key)
    if record.origin != m.name:
        m.rules.weights.on_version_received(m.placement.sources(record), now)

    # Hold and announce it. A routine update of a growing file is announced to most peers only later.
    overwritten = m.versions.on_version_completed(record, keeps_previous, now)
    is_update = previous is not None and _is_routine_update(previous, record)
    at_once, soon = _peers_to_notify(m, record, now, may_defer=is_update and not is_asked)
    out = m.replica_map.on_copy_added(record, at_once, now, soon)
    out += m.trash.on_version_completed(record, now)
    out += m.serving.root_completed(record.root, now)
    if overwritten is not None:  # Its author signed two versions with one sequence.
        out += on_copy_dropped(m, overwritten, now)
    if keeps_previous and previous is not None:
        out.append(Tell(_shrank_event(previous, record)))

    # Notify the machines that wait for it, or that may now upload, remove or offer something.
    m.offers.here(record.key)
    update_indexes(m, record.key, now)
    m.bucket.uploads.changed(record, now)
    m.pending_fetches.check(record.key, now)
    m.bucket.kept.check(record, now)
    out += m.requests.held(m.me, record.key.hash, record.sequence, now)
    m.expiry.schedule_sweep_for(record, now)
    newest_here = m.versions.visible(record.key) or record
    if newest_here.life.undoable:
        m.undo.schedule_check(now)  # The file that this save replaced may now be an undo copy.
    if _may_old_version_need_copies(m, record, previous) or keeps_previous:
        m.older_version_repair.schedule_round(now)
    m.relayed_receipts.on_copy_added(record, now)

    if record.origin == m.name and m.versions.visible(record.key) == record:
        m.unsent_versions.on_version_published(record, now)
        m.drain.on_version_published(record.key, now)
        out += m.repair.on_new_current_version(record, now)
    return out


def _is_routine_update(old: Record, new: Record) -> bool:
    """Return whether `new` is routine, and no non-routine version separates it from `old`."""
    return new.is_routine and anchor_of(old) == anchor_of(new)


def _shrank_event(previous: Record, record: Record) -> ArtifactShrank:
    """Return the event that says why `previous` stays beside the new version."""
    kept_as = f"{record.name}@{previous.sequence}"
    reason = descent_text(previous, record) or "games were deleted between the two"
    return ArtifactShrank(record.key.text, record.sequence, kept_as, reason)


def _may_old_version_need_copies(m: Machines, arrived: Record, previous: Record | None) -> bool:
    """Return whether a version's arrival may leave an old version here that has to be replicated.

    That is so if the version is itself old and has data that the newest may lack, or if it or the one that
    was visible before belongs to the last checkpoint whose files all survive.
    """
    has_unique_data = arrived in m.inventory.as_predecessors or m.placement.is_irreplaceable(arrived)
    if m.placement.is_of_last_whole_save(arrived):
        return True
    if previous is not None and m.placement.is_of_last_whole_save(previous):
        return True
    return has_unique_data


def update_indexes(m: Machines, key: ArtifactKey, now: float) -> None:
    """Update the indexes that follow an artifact's current version and our copies of it."""
    m.keep.on_artifact_changed(key, now)
    newest = m.catalog.in_memory(key.hash)
    if newest is not None:
        m.rescanner.on_copies_changed(newest)


def _peers_to_notify(
    m: Machines, record: Record, now: float, *, may_defer: bool
) -> tuple[list[PeerId], set[PeerId] | None]:
    """Return who hears at once of a change of our copy, and who within a second; None stands for all."""
    at_once = m.shared_storage.peers_to_notify(record)
    if not may_defer:
        return at_once, None
    if record.signer not in m.membership.alive():
        return at_once, None  # All members are working out which version has survived.
    recipients = m.audience.recipients(record)
    if record.signer == m.me:
        at_once = list(dict.fromkeys(at_once + recipients))  # It shares a packet with the record.
    soon = {*recipients, *m.batches.followers(now), *m.audience.leaving(record.kind)}
    return at_once, soon


def on_copy_lost(m: Machines, record: Record, reason: str, now: float, deleted: bool) -> Out:
    """Stop serving a damaged or modified copy, and pull it again if we want it.

    With `deleted`, the user removed the source of our own version; it is then pulled only on request.
    """
    out = m.trash.forget(record)
    if not m.inventory.holds(record):
        return out
    m.hidden_deletions.on_copy_damaged(record)
    was_predecessor = m.versions.is_predecessor(record)
    m.versions.on_copy_lost(record)
    out += on_copy_dropped(m, record, now)
    if was_predecessor and KINDS[record.kind].has_games and not m.versions.is_ours(record):
        out += m.older_version_repair.fetch(
            record, now
        )  # A reader may have written to it through a second path.
    if record.origin == m.name:
        out.append(Tell(PublicationWithdrawn(record.key.text, record.sequence, reason)))
    if deleted:
        m.demand.forget(record.key)
        out += m.flags.evict(record)
    elif record.origin == m.name:
        # An author wants its own version back, whatever its role.
        m.demand.request(record.key, record.sequence, "high")
    newest = m.catalog.get(record.key)
    if newest is None:
        return out
    is_current = m.placement.current_version(newest) == record
    if is_current and m.wants.our_verdict(newest):
        out += m.transfer.want(record, now)
    return out


def remove(m: Machines, removal: RemoveCopy, now: float) -> Out:
    """Delete a copy or move it into the trash; do nothing to it if it must stay.

    A user may have pinned the copy since its removal was proposed. So `replicas/removal/guard.py`, which
    checks every removal against the copy's claims, decides at this moment.
    """
    record = removal.record
    if m.guard.obstacle(removal, now):
        # An upload to the bucket may have begun in the same wakeup, after the sweep that chose this copy.
        m.expiry.schedule_sweep_for(record, now)
        return []
    holder_names = tuple(sorted(m.membership.name_of(holder) for holder in removal.holders))
    was_visible = m.versions.visible(record.key) == record
    # Other trainers have saved `best.pth` since, and this node delivers theirs: this author's is outranked
    # (`policy/ranking.py`). The nodes that go on holding it may have only a later version than ours, so ours
    # goes into the trash if it can, like an expired copy or one that was kept for `rollback`.
    is_outranked = removal.cause is Cause.SURPLUS and m.rules.is_outranked_for(m.me, record)
    belongs_in_trash = is_outranked or removal.cause in (Cause.EXPIRED, Cause.UNDO_OVER)
    goes_into_trash = belongs_in_trash and m.trash.takes(record)
    # A move into the trash is reported only if it takes the file away from readers. They already do not get
    # an outranked copy, or one that its author has deleted and that is set aside here for `rollback`.
    was_delivered = was_visible and not is_outranked and not m.endings.is_set_aside(record.key)

    out = _stop_holding(m, removal, now, was_visible=was_visible)
    if goes_into_trash:
        out += m.trash.put(record, now)
        if was_delivered:
            out.append(Tell(ArtifactSetAside(record.key.text, record.sequence)))
    else:
        out.append(Evict(record))
        out.append(Tell(ArtifactEvicted(record.key.text, record.sequence, removal.reason, holder_names)))
        out += m.trash.forget(record)
    return out


def _stop_holding(m: Machines, removal: RemoveCopy, now: float, *, was_visible: bool) -> Out:
    """Take a copy out of the inventory, and notify the state machines. The caller disposes of its file."""
    record = removal.record
    if removal.cause is Cause.KEEP:
        m.growing.postpone_if_growing(record, now)
    m.versions.on_copy_lost(record, let_go=True)
    out: Out = []
    if was_visible:
        m.demand.forget(record.key)
        m.backups.on_copy_removed(removal, now)
        may_return = removal.cause in (Cause.SURPLUS, Cause.NO_ROOM)  # if we are chosen again, and have room
        if not may_return and not m.catalog.is_unlisted(record.key):
            out += m.flags.evict(record)  # Without this flag we would download the listed version again.
    if removal.cause is Cause.REDUNDANT:
        m.rules.on_predecessor_removed(now)
    out += m.older_version_repair.on_copy_removed(removal)
    out += on_copy_dropped(m, record, now)
    return out


def drop_superseded(m: Machines, now: float) -> Out:
    """Delete the versions that no claim keeps any more, or put them into the trash."""
    out: Out = []
    for record in m.versions.drop_superseded(now, m.guard.is_superseded):
        if m.trash.takes(record):
            out += m.trash.put(record, now)
        else:
            out.append(Drop(record))
            out += m.trash.forget(record)
        out += on_copy_dropped(m, record, now)
    return out


def on_copy_dropped(m: Machines, record: Record, now: float) -> Out:
    """Notify the other state machines and peers that we no longer hold this version."""
    m.eviction.on_copy_dropped(record)
    update_indexes(m, record.key, now)
    m.unsent_versions.recount(record.key)
    m.archiving.consider(record, now)
    m.lost_versions.on_copy_dropped(entry_of(record), now)
    remaining = m.versions.visible(record.key)
    if remaining is None:
        m.repair.stop_tracking(record.key)
    is_update = remaining is not None and _is_routine_update(record, remaining)
    at_once, soon = _peers_to_notify(m, record, now, may_defer=is_update)
    out = m.replica_map.on_copy_dropped(record, at_once, now, soon)
    out += m.serving.root_lost(record.root, now)
    out += m.keep.on_copy_dropped(record)
    if m.endings.is_set_aside(record.key) and remaining is None:
        out += m.undo.forget(record.key)
        # A model's sidecars, the small files that accompany it, stay as long as the model is here. Now that
        # it is gone, schedule the sweep that removes expired copies.
        m.expiry.schedule_sweep_for(record, now)
    if not m.replica_map.is_announced(entry_of(record)):
        m.relayed_receipts.on_copy_dropped(record, now)
    return out


def on_shared_copy_unreadable(m: Machines, notice: UnreadableHere, now: float) -> Out:
    """Report an unreadable file on the shared disk, and download it if it was requested."""
    record = notice.record
    holder_name = m.membership.name_of(notice.holder)
    event = StorageTrouble(
        f"{holder_name} has {record.key.text} on the disk of storage group "
        f"{m.rules.storage_group}, but it cannot be read here: {notice.reason}; "
        "see `shared_folder` of node.yaml"
    )
    out = m.event_throttle.tell(holder_name, event, now)
    if notice.asked:
        code, fetch_effects = m.fetching.fetch(record, PRIORITIES.index("low"), None, now)
        out += fetch_effects
        if code:  # No download has begun: the version is present, or this node refuses it.
            out += m.requests.answered(m.me, entry_of(record), code, now)
    return out


# --- the copies of other peers --------------------------------------------------------------------


def on_holdings_message(m: Machines, message: Message, sender: PeerId, source: Source, now: float) -> Out:
    """Handle a message about the versions that a linked peer holds."""
    out, added = m.replica_map.receive(message, sender, source, now)
    return out + _on_remote_copies_changed(m, sender, added, now)


def on_holdings_update(m: Machines, message: Holding, sender: PeerId, source: Source, now: float) -> Out:
    """Handle a peer's update of its holdings, which usually moves only the deadlines of transfers."""
    out = on_holdings_message(m, message, sender, source, now)
    if out or _may_await_remote_copies(m):
        m.schedule.touch(ALL)
    return out


def _may_await_remote_copies(m: Machines) -> bool:
    """Return whether a user's request, a drain or a shared disk may be waiting for other peers' copies."""
    return bool(m.tasks.running or m.placement.draining or m.shared_storage.has_storage_group())


def on_chunk_availability(
    m: Machines, message: Have | NoChunks, sender: PeerId, source: Source, now: float
) -> Out:
    """Handle a peer's report of which chunks it can serve.

    We download version 7 of a growing database, and a holder replies that it has none of it. It may have
    replaced 7 by a routine version 8, whose record would reach us only with the next batch. So request the
    newest record from that holder, unless we already have a later version to download (`pull.newer`).
    """
    if isinstance(message, Have):
        lacks_version = message.state == _HAS_NO_CHUNKS
    else:
        lacks_version = not message.others  # the peers that the sender refers us to instead
    out: Out = []
    if lacks_version:
        pull = m.transfer.pull_of(message.root)
        if pull is not None and pull.newer is None and sender in pull.holders:
            out += m.batches.not_served(pull.record, sender)
    return out + m.transfer.replies.receive(message, sender, source, now)


def on_relayed_holdings(m: Machines, message: Relayed, sender: PeerId, source: Source, now: float) -> Out:
    """Handle, or pass on, the holdings of a peer that has no link to their origin."""
    out, holding = m.relayed_receipts.receive(message, sender, now)
    if holding is None:
        return out
    holder = PeerId(message.sender)
    added = m.replica_map.apply_announcement(holding, holder)
    return out + _on_remote_copies_changed(m, holder, added, now)


def _on_remote_copies_changed(m: Machines, holder: PeerId, added: list[bytes], now: float) -> Out:
    """Handle the copies that another peer has dropped, and those that it has newly verified (`added`)."""
    for entry in m.replica_map.take_dropped():
        _on_remote_copy_dropped(m, entry, now)
    if not added:
        return []
    holder_name = m.membership.name_of(holder)
    out: Out = []

    # Use the holder as a source, and report the copies of our own versions.
    for entry in added:
        sequence, root = version_of(entry)
        out += m.transfer.replies.holder_known(root, holder, now)
        # Several names, or versions that differ only in metadata, may share the same content.
        for held in m.inventory.with_content(root):
            if held.origin != m.name:
                continue
            if held.key.hash == key_hash_of(entry) and held.sequence == sequence:
                m.rules.weights.on_member_pulled(holder, now)
                out.append(Tell(CopyConfirmed(held.key.text, sequence, holder_name)))

    # Complete the offers, pushes and syncs that waited for these copies.
    for entry in added:
        key_hash = key_hash_of(entry)
        sequence, _root = version_of(entry)
        out += m.offers.answered(holder, entry)
        out += m.pushes.on_copy_confirmed(key_hash, sequence, holder_name, now)
        out += m.requests.held(holder, key_hash, sequence, now)

    for entry in added:
        newest = m.catalog.in_memory(key_hash_of(entry))
        if newest is not None:
            out += _on_remote_copy_added(m, newest, holder, now)
    out += m.shared_storage.on_copies_announced(holder, added, now)
    return out


def _on_remote_copy_dropped(m: Machines, entry: bytes, now: float) -> None:
    """Notify the state machines that count copies that a version has lost one."""
    m.lost_versions.on_copy_dropped(entry, now)
    newest = m.catalog.in_memory(key_hash_of(entry))
    if newest is not None:
        m.backups.on_holders_changed(newest, now)
        m.repair.on_holders_changed(newest.key)
        m.rescanner.on_copies_changed(newest)


def _on_remote_copy_added(m: Machines, newest: Record, holder: PeerId, now: float) -> Out:
    """Notify the state machines that count copies that `holder` has some version of this artifact."""
    key = newest.key
    out = m.lost_versions.on_copy_found(key, now)
    m.rescanner.on_copies_changed(newest)
    m.eviction.on_holders_changed(key)
    # We are a spot instance that would hold a growing file only as a backup, and a non-ephemeral node
    # has it now. Cancel our download, unless it was requested or we want it for another reason.
    if m.placement.is_spared(m.me, newest):
        is_still_wanted = m.demand.is_requested(newest) or bool(m.wants.our_verdict(newest))
        if not is_still_wanted:
            out += m.transfer.unwant(key, now)
    out += m.transfer.copy_confirmed(key, holder, now)
    m.unsent_versions.recount(key)
    m.drain.schedule_recount(key.hash, now)
    if m.versions.visible(key) or m.transfer.wanted(key):
        m.backups.on_holders_changed(newest, now)
    out += m.repair.on_copy_confirmed(key, now)
    m.retention_rules.changed(newest, now)
    return out


def on_artifact_rescanned(m: Machines, notice: Rescanned, now: float) -> Out:
    """Have the other copies of an artifact counted again."""
    m.repair.on_holders_changed(notice.record.key)
    m.eviction.on_holders_changed(notice.record.key)
    return []


def on_older_version_offered(
    m: Machines, offer: EarlierOffer, sender: PeerId, source: Source, now: float
) -> Out:
    """Answer the offer of an earlier version of a database, and have its record verified if we take it."""
    record = unpack_record(offer.record)
    if record.kind not in m.catalog.kinds:
        return []
    newest = m.catalog.get(record.key)
    if newest is None:
        return []
    refusal = m.fetching.refusal(m.me, newest)
    if not refusal and not m.demand.has_room_for(record):
        refusal = "disk"
    is_only_for_collector = (
        not offer.needed and m.rules.settings.collects and m.older_version_repair.wants(record)
    )
    if not refusal and is_only_for_collector:
        refusal = m.hidden_deletions.consider_offer(record, newest)
    out, is_taken = m.older_version_repair.on_offer_received(record, offer.needed, sender, refusal)
    if is_taken:
        out += m.admission.offer((offer.record,), sender).effects
    return out


def on_offer_answered(m: Machines, message: OfferAnswered, sender: PeerId, source: Source, now: float) -> Out:
    """Handle a peer's answer to our offer."""
    out: Out = []
    for entry in entries_of(message.entries):
        out += m.offers.answered(sender, entry)
        m.older_version_repair.on_offer_answered(entry, sender, message.code, now)
        out += m.drain.on_offer_answered(entry, sender, message.code, now)
    out += m.requests.answered(sender, message.entries, message.code, now)
    is_accepted = message.code in ("", "present")
    if not is_accepted:
        for entry in entries_of(message.entries):
            out += _on_offer_refused(m, entry, sender, message.code, now)
    return out


def _on_offer_refused(m: Machines, entry: bytes, peer: PeerId, code: str, now: float) -> Out:
    """Handle a peer's refusal of one version, unless that version is no longer the newest."""
    newest = m.catalog.with_key_hash(key_hash_of(entry))
    if newest is None:
        return []
    sequence, _root = version_of(entry)
    if sequence != newest.sequence:
        return []
    m.repair.on_offer_declined(newest.key, peer)
    if code == "disk":
        m.offering.on_offer_declined_for_size(newest.key, peer)
    if code.startswith(("failed:", "not_wanted")):
        return []
    out: Out = []
    for effect in m.spreading.on_refusal(peer, newest.kind, code):
        if isinstance(effect, Tell):  # throttled, in case the answer keeps changing
            out += m.event_throttle.tell(f"{peer.hex()} {newest.kind}", effect.event, now)
    return out


def on_pledge_answered(m: Machines, message: Pledged, sender: PeerId, source: Source, now: float) -> Out:
    """Handle a holder's answer to our request for a *pledge*: a promise to keep its copy for ten minutes.

    We request pledges before we shut down (`drain`) and before we remove our own copy (`eviction`). The
    answer does not say which of the two has sent the request, so both get it.
    """
    m.drain.on_pledge_answered(message, sender, now)
    return m.eviction.receive(message, sender, now)


def on_location_requested(
    m: Machines, message: PlaceWanted, sender: PeerId, source: Source, now: float
) -> Out:
    """Reveal the location of our copy, but only to a peer that shares our disk."""
    return [SendLocation(sender, message.entry, _copy_to_reveal(m, message.entry, sender))]


def _copy_to_reveal(m: Machines, entry: bytes, requester: PeerId) -> Record | None:
    """Return exactly this version if we hold it, and the requester shares our disk and may read it."""
    record = m.placement.held_version(entry)
    if record is None or entry_of(record) != entry:
        return None
    if not m.shared_storage.is_in_group(requester):
        return None
    if m.rules.read_refusal(requester, record):
        return None
    return record
