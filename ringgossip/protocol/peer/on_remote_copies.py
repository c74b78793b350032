"""Reactions to other peers' messages about copies: what they hold, offer, refuse, and promise to keep.

Each function passes one message to the state machines that it concerns, and returns their effects. `m` holds
them all: `machines.py` shows the class of each.

`m.offers` invites peers to download a version, and answers their invitations. `m.pushes` only reports whether
our new version has reached its first recipients.
"""

from ringgossip.content.record import Record, unpack_record
from ringgossip.events import (
    CopyConfirmed,
)
from ringgossip.identity import PeerId
from ringgossip.protocol.core import Emit, Out, Rescanned, SendLocation, Source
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
    Pledged,
    Relayed,
    SharedPathWanted,
)

_HAS_NO_CHUNKS = 0  # a value of `Have.state`
_ACCEPTING_CODES = ("", "present")  # answers to an offer: the peer will download the version, or has it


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
            out += m.batches.request_newest_record(pull.record, sender)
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
                out.append(Emit(CopyConfirmed(held.key.text, sequence, holder_name)))

    # Complete the offers, pushes and syncs that waited for these copies.
    for entry in added:
        key_hash = key_hash_of(entry)
        sequence, _root = version_of(entry)
        out += m.offers.drop_pending_offer(holder, entry)
        out += m.pushes.on_copy_confirmed(key_hash, sequence, holder_name, now)
        out += m.requests.on_copy_confirmed(holder, key_hash, sequence, now)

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
    # As an ephemeral node we would hold a growing file only as a backup, and a lasting node has it now.
    # Cancel our download, unless it was requested or we want it for another reason.
    if m.placement.is_skipped_spot(m.me, newest):
        is_still_wanted = m.demand.is_requested(newest) or bool(m.wants.our_verdict(newest))
        if not is_still_wanted:
            out += m.transfer.unwant(key, now)
    out += m.transfer.copy_confirmed(key, holder, now)
    m.unsent_versions.recount(key)
    m.drain.schedule_recount(key.hash, now)
    if m.versions.visible(key) or m.transfer.wanted(key):
        m.backups.on_holders_changed(newest, now)
    out += m.repair.on_copy_confirmed(key, now)
    m.retention_rules.schedule_pass(newest, now)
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
        out += m.offers.drop_pending_offer(sender, entry)
        m.older_version_repair.on_offer_answered(entry, sender, message.code, now)
        out += m.drain.on_offer_answered(entry, sender, message.code, now)
    out += m.requests.on_offer_answered(sender, message.entries, message.code, now)
    if message.code not in _ACCEPTING_CODES:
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
        return []  # These are about one version. `target_selection` notes only refusals of a whole kind.
    out: Out = []
    for effect in m.target_selection.on_refusal(peer, newest.kind, code):
        if isinstance(effect, Emit):  # throttled, in case the answer keeps changing
            out += m.event_throttle.emit(f"{peer.hex()} {newest.kind}", effect.event, now)
    return out


def on_pledge_answered(m: Machines, message: Pledged, sender: PeerId, source: Source, now: float) -> Out:
    """Handle a holder's answer to our request for a pledge.

    We request pledges before we shut down (`drain`) and before we remove our own copy (`eviction`). The
    answer does not say which of the two has sent the request, so both get it.
    """
    m.drain.on_pledge_answered(message, sender, now)
    return m.eviction.receive(message, sender, now)


def on_location_requested(
    m: Machines, message: SharedPathWanted, sender: PeerId, source: Source, now: float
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
