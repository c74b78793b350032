"""Reactions to our own copies appearing and disappearing. For other peers', see `on_remote_copies.py`.

Each function passes one event to the state machines that it concerns, and returns their effects. `m` holds
them all: `machines.py` shows the class of each, whose module explains it. `checkpoints`, `live` and `bucket`
are the capabilities, and get one call for each event. `offers` invites peers to download a version, and
`rules.weights` scores them, for example to choose those that we gossip with.

`live/rules/` explains routine versions (`Record.is_routine`). `anchor_of` is equal for a
non-routine version and all the routine ones that follow it.
"""

from ringgossip.config.settings import PRIORITIES
from ringgossip.content.descent import descent_text
from ringgossip.content.record import ArtifactKey, Record, anchor_of
from ringgossip.events import (
    ArtifactCompleted,
    ArtifactEvicted,
    ArtifactSetAside,
    ArtifactShrank,
    PublicationWithdrawn,
    StorageTrouble,
)
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.protocol.core import Cause, Drop, Emit, Evict, Out, RemoveCopy, UnreadableHere
from ringgossip.protocol.peer.machines import Machines
from ringgossip.protocol.replicas.holdings.replica_map import entry_of

_ALL_PEERS: None = None  # what `replica_map` takes instead of a set of peers


def on_download_finalised(m: Machines, record: Record, path: str, now: float) -> Out:
    """Handle a downloaded copy that is now verified and visible."""
    m.backups.on_download_complete(record, now)
    if (pull := m.transfer.pull_of(record.root)) is not None:
        m.checkpoints.on_downloaded(record, pull.bytes_received - pull.bytes_spared)
    out = on_copy_added(m, record, now)
    m.count("artifacts_completed")
    if m.versions.visible(record.key) == record:
        out.append(Emit(ArtifactCompleted(record.key.text, record.sequence, record.size, path)))
    out += m.transfer.phases.finalised(record, now)
    is_idle = m.transfer.wanted(record.key) is None
    if m.inventory.is_thin(record) and is_idle and not m.catalog.unlisted(record):
        out += m.transfer.want(record, now)  # It does nothing unless the skipped files are needed too.
    return out


def on_copy_found(m: Machines, record: Record, now: float) -> Out:
    """Handle an unindexed file that the store verified to be a copy of this version."""
    out = on_copy_added(m, record, now)
    out += m.transfer.unwant(record.key, now)
    newest = m.catalog.get(record.key)
    if newest is not None and newest != record and m.wants.wants_now(newest, now):
        # The file was an older version, and `unwant` has cancelled the download of any version.
        out += m.transfer.want(newest, now)
    return out


def on_copy_added(m: Machines, record: Record, now: float) -> Out:
    """Handle a complete version that became readable here, by download or by publication.

    It usually becomes the visible one. An older one that was fetched comes through here too.

    The order follows from `m.versions.on_version_completed`, which changes what this node holds:

    1. Before it, read what it would change: whether the version was requested, which one was visible, and
       whether that stays because the new one may lack some of its data.
    2. After it, announce the copy. Only then retract a version that it overwrote, so that peers do not see us
       without any copy in between.
    3. Notify the machines that wait for a copy, or have work because of it. Most only set a timer, and none
       of these calls depends on another.
    4. For our own new version, start replication. Repair ignores a version that is not visible yet.
    """
    is_requested = m.demand.is_requested(record)  # Then a caller on any node may be waiting for this copy.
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
    at_once, soon = _peers_to_notify(m, record, now, may_defer=is_update and not is_requested)
    out = m.replica_map.on_copy_added(record, at_once, now, soon)
    out += m.trash.on_version_completed(record, now)
    out += m.serving.root_completed(record.root, now)
    if overwritten is not None:  # Its author signed two versions with one sequence.
        out += on_copy_dropped(m, overwritten, now)
    if keeps_previous and previous is not None:
        out.append(Emit(_shrank_event(previous, record)))

    # Notify the machines that wait for it, or that may now upload, remove or offer something.
    m.offers.forget_offerers(record.key)
    update_indexes(m, record.key, now)
    m.bucket.on_copy_added(record, now)
    if not m.demand.lacks_needed_files(record):
        out += m.requests.on_copy_confirmed(m.me, record.key.hash, record.sequence, now)
    m.expiry.schedule_sweep_for(record, now)
    m.checkpoints.on_copy_added(m.versions.visible(record.key) or record, now)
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
    """Return who hears at once of a change of our copy, and who within a second (perhaps `_ALL_PEERS`)."""
    at_once = m.shared_storage.peers_to_notify(record)
    if not may_defer:
        return at_once, _ALL_PEERS
    if record.signer not in m.membership.alive():
        return at_once, _ALL_PEERS  # All members are working out which version has survived.
    urgent, soon = m.live.peers_to_notify(record, now)
    return list(dict.fromkeys(at_once + urgent)), soon


def on_copy_lost(m: Machines, record: Record, reason: str, now: float, deleted: bool) -> Out:
    """Stop serving a damaged or modified copy, and pull it again if we want it.

    With `deleted`, the user removed the source of our own version; it is then pulled only on request.
    """
    out = m.trash.forget(record)
    if not m.inventory.holds(record):
        return out  # It was only in the trash, or has been removed already.
    m.hidden_deletions.on_copy_damaged(record)
    was_predecessor = m.versions.is_predecessor(record)
    m.versions.on_copy_lost(record)
    out += on_copy_dropped(m, record, now)
    if was_predecessor and KINDS[record.kind].has_games and not m.versions.is_ours(record):
        # A reader may have written to it through a delivered link.
        out += m.older_version_repair.fetch(record, now)
    if record.origin == m.name:
        out.append(Emit(PublicationWithdrawn(record.key.text, record.sequence, reason)))
    if deleted:
        m.demand.forget(record.key)
        out += m.flags.mark_evicted(record)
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

    A user may have pinned the copy since its removal was proposed. So the guard decides at this moment.
    """
    record = removal.record
    if m.guard.obstacle(removal, now):
        # An upload to the bucket may have begun in the same wakeup, after the sweep that chose this copy.
        m.expiry.schedule_sweep_for(record, now)
        return []
    holder_names = tuple(sorted(m.membership.name_of(holder) for holder in removal.holders))
    was_visible = m.versions.visible(record.key) == record
    # The keepers of an outranked `best.pth` (`policy/outranked_versions.py`) may have only a later version
    # than ours, so ours goes into the trash if it can, like an expired copy or an undo copy.
    is_outranked = removal.cause is Cause.SURPLUS and m.rules.is_outranked_for(m.me, record)
    belongs_in_trash = is_outranked or removal.cause in (Cause.EXPIRED, Cause.UNDO_OVER)
    goes_into_trash = belongs_in_trash and m.trash.would_accept(record)
    # A move into the trash is reported only if it takes the file away from readers. They already do not get
    # an outranked copy, or one that is set aside.
    was_delivered = was_visible and not is_outranked and not m.ended_versions.is_set_aside(record.key)

    out = _stop_holding(m, removal, now, was_visible=was_visible)
    if goes_into_trash:
        out += m.trash.put(record, now)
        if was_delivered:
            out.append(Emit(ArtifactSetAside(record.key.text, record.sequence)))
    else:
        out.append(Evict(record))
        out.append(Emit(ArtifactEvicted(record.key.text, record.sequence, removal.reason, holder_names)))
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
            # Without this flag we would download the listed version again.
            out += m.flags.mark_evicted(record)
    if removal.cause is Cause.REDUNDANT:
        m.rules.on_predecessor_removed(now)
    out += m.older_version_repair.on_copy_removed(removal)
    out += on_copy_dropped(m, record, now)
    return out


def drop_superseded(m: Machines, now: float) -> Out:
    """Delete the versions that no claim keeps any more, or put them into the trash."""
    out: Out = []
    for record in m.versions.drop_superseded(now, m.guard.may_drop_as_superseded):
        if m.trash.would_accept(record):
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
    m.archiving.schedule_check(record, now)
    m.lost_versions.on_copy_dropped(entry_of(record), now)
    remaining = m.versions.visible(record.key)
    if remaining is None:
        m.repair.stop_tracking(record.key)
    is_update = remaining is not None and _is_routine_update(record, remaining)
    at_once, soon = _peers_to_notify(m, record, now, may_defer=is_update)
    out = m.replica_map.on_copy_dropped(record, at_once, now, soon)
    out += m.serving.root_lost(record.root, now)
    out += m.keep.on_copy_dropped(record)
    if m.ended_versions.is_set_aside(record.key) and remaining is None:
        out += m.undo.forget(record.key)
        # A model's sidecars stay as long as it is here. It is gone now, so schedule a sweep.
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
    out = m.event_throttle.emit(holder_name, event, now)
    if notice.asked:
        code, fetch_effects = m.fetching.fetch(record, PRIORITIES.index("low"), None, now)
        out += fetch_effects
        if code:  # No download has begun: the version is present, or this node refuses it.
            out += m.requests.on_offer_answered(m.me, entry_of(record), code, now)
    return out
