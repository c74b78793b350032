"""The dispatch table: what handles each message and each notice, and which deadlines that may move.

A handler is a state machine's method or, if several machines are involved, a function of an `on_*` module.
It returns effects, which are for the driver, and notices, which are for other state machines. Every input
ends in `finish`, which dispatches notices until only effects remain.

`schedule.py` caches the state machines' deadlines. A row's scope says which of them must be read again after
its handler: by default `ALL`; for frequent inputs only those of `TRANSFERS`, or `NOTHING_CACHED`.
"""

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from ringgossip.errors import PeerMisbehaved
from ringgossip.events import ArtifactRejected, Event
from ringgossip.identity import Address, PeerId
from ringgossip.protocol import core
from ringgossip.protocol.peer import (
    on_bucket,
    on_certificates,
    on_copies,
    on_links,
    on_members,
    on_records,
    on_remote_copies,
)
from ringgossip.protocol.peer.machines import Machines
from ringgossip.protocol.peer.schedule import ALL, NOTHING_CACHED, TRANSFERS, Scope
from ringgossip.protocol.peer.task_tickets import is_from_task, task_ticket_of
from ringgossip.protocol.replicas.holdings.replica_map import entry_of
from ringgossip.wire import messages as wire
from ringgossip.wire.messages import Message


class _Row(NamedTuple):
    handler: Callable[..., core.Out]
    scope: Scope  # the deadlines that the handler may move


def _message[T](
    kinds: Iterable[type[T]],
    handler: Callable[[Machines, T, PeerId, core.Source, float], core.Out],
    scope: Scope = ALL,
) -> dict[type, _Row]:
    return dict.fromkeys(kinds, _Row(handler, scope))


def _notice[T](
    kind: type[T], handler: Callable[[Machines, T, float], core.Out], scope: Scope = ALL
) -> dict[type, _Row]:
    return {kind: _Row(handler, scope)}


def _tagged(first: int, last: int) -> list[type[Message]]:
    """Return the message types whose wire tags are in this range. Each subject has a range of tags."""
    return [kind for tag, kind in wire.MESSAGES.items() if first <= tag <= last]


_ABOUT_MEMBERS = _tagged(10, 19)
_ABOUT_CHUNKS = _tagged(50, 59)
_ABOUT_BUCKET = _tagged(100, 109)
_AVAILABILITY: tuple[type[wire.Have | wire.NoChunks], ...] = (wire.Have, wire.NoChunks)
_FROM_HOLDERS = (wire.HaveMore, wire.Page, wire.Busy)
_FROM_REQUESTERS = [kind for kind in _ABOUT_CHUNKS if kind not in _AVAILABILITY + _FROM_HOLDERS]
_ANTI_ENTROPY = (
    wire.CatalogRoot,
    wire.SetRoots,
    wire.DigestStep,
    wire.RecordsWanted,
    wire.CertificatesWanted,
)
_DIAL_BACK = (wire.Echo, wire.DialBackWanted, wire.DialBackResult)

# Handlers take (machines, message, sender, source, now). Other messages are the driver's, and are ignored.
_MESSAGES: dict[type, _Row] = {
    # Members and links.
    **_message(
        _ABOUT_MEMBERS,
        lambda m, msg, peer, source, now: m.membership.receive(msg, peer, source, now),
        NOTHING_CACHED,
    ),
    **_message([wire.Hello], on_links.on_hello),
    **_message([wire.WallClock], on_links.on_wall_clock),
    **_message([wire.DialMe], on_members.on_dial_requested),
    **_message([wire.SignalForwarded], on_members.on_forwarded_signal),
    **_message([wire.Certificates], on_certificates.on_certificates_received),
    **_message([wire.Extensions], on_certificates.on_extensions_received),
    **_message(
        [wire.NewGossipKey], lambda m, msg, peer, _, now: m.key_rotation.ordered(msg.order, peer, now)
    ),
    **_message(_DIAL_BACK, lambda m, msg, peer, source, now: m.reachability.receive(msg, peer, source, now)),
    **_message([wire.ReportWanted], lambda m, msg, peer, _, now: m.reports.receive(msg, peer, now)),
    **_message([wire.Report], lambda m, msg, peer, _, now: m.reports.receive(msg, peer, now)),
    # The catalog.
    **_message([wire.News], on_records.on_rumor_received, NOTHING_CACHED),
    **_message([wire.NewsKnown], lambda m, msg, peer, source, now: m.rumors.receive(msg, peer, source, now)),
    **_message([wire.Records], on_records.on_records_received, NOTHING_CACHED),
    **_message([wire.Batch], on_records.on_batch_received),
    **_message(
        [wire.BatchWanted], lambda m, msg, peer, _, now: m.batches.requested(msg, peer, now), NOTHING_CACHED
    ),
    **_message(_ANTI_ENTROPY, on_records.on_anti_entropy_message),
    **_message(
        [wire.VersionsWanted], lambda m, msg, peer, _, now: m.older_versions.on_versions_wanted(msg, peer)
    ),
    **_message(
        [wire.HistoryWanted], lambda m, msg, peer, _, now: m.trash_queries.on_history_wanted(msg, peer, now)
    ),
    **_message([wire.HistoryList], lambda m, msg, peer, _, now: m.trash_queries.on_history_list(msg, peer)),
    # Chunks.
    **_message(
        _FROM_HOLDERS,
        lambda m, msg, peer, source, now: m.transfer.replies.receive(msg, peer, source, now),
        TRANSFERS,
    ),
    **_message(
        _FROM_REQUESTERS,
        lambda m, msg, peer, source, now: m.serving.receive(msg, peer, source, now),
        TRANSFERS,
    ),
    **_message(_AVAILABILITY, on_remote_copies.on_chunk_availability, TRANSFERS),
    **_message([wire.Preview], lambda m, msg, peer, _, now: m.previews.receive(msg, peer, now)),
    # Copies.
    **_message([wire.Holding], on_remote_copies.on_holdings_update, TRANSFERS),
    **_message([wire.HoldingsDigest], on_remote_copies.on_holdings_message, NOTHING_CACHED),
    **_message([wire.HoldingsWanted, wire.HoldingsList], on_remote_copies.on_holdings_message),
    **_message(
        [wire.AbsentHolder], lambda m, msg, peer, _, now: m.absent_holders.on_absence_reported(msg, peer, now)
    ),
    **_message([wire.Relayed], on_remote_copies.on_relayed_holdings),
    **_message([wire.PledgeWanted], lambda m, msg, peer, _, now: m.eviction.receive(msg, peer, now)),
    **_message([wire.Pledged], on_remote_copies.on_pledge_answered),
    **_message([wire.VerifyWanted], lambda m, msg, peer, _, now: m.verification.receive(msg, peer)),
    **_message([wire.Verified], lambda m, msg, peer, _, now: m.verification.receive(msg, peer)),
    **_message([wire.SharedPathWanted], on_remote_copies.on_location_requested),
    **_message(
        [wire.SharedPath],
        lambda m, msg, peer, _, now: m.shared_storage.on_location_received(peer, msg.entry, msg.place, now),
    ),
    **_message(_ABOUT_BUCKET, lambda m, msg, peer, _, now: m.bucket.receive(msg, peer, now)),
    # Requests.
    **_message([wire.Offer], lambda m, msg, peer, _, now: m.offers.on_offer_received(msg, peer, now)),
    **_message([wire.EarlierOffer], on_remote_copies.on_older_version_offered),
    **_message([wire.OfferAnswered], on_remote_copies.on_offer_answered),
    **_message([wire.SyncWanted], lambda m, msg, peer, _, now: m.offers.list_for(msg, peer, now)),
    **_message([wire.FolderWanted], lambda m, msg, peer, *_: [core.FolderMessage(peer, msg)], NOTHING_CACHED),
    **_message([wire.FolderListed], lambda m, msg, peer, *_: [core.FolderMessage(peer, msg)], NOTHING_CACHED),
    **_message([wire.SyncDone], lambda m, msg, peer, _, now: m.requests.list_heard(peer, msg, now)),
}

_IGNORE = _Row(lambda *_: [], NOTHING_CACHED)

# Handlers take (machines, notice, now).
_NOTICES: dict[type, _Row] = {
    **_notice(core.NeedLink, lambda m, notice, now: m.dialing.need(notice.peer, now)),
    **_notice(core.MemberUp, on_members.on_member_up),
    **_notice(core.MemberDown, on_members.on_member_down),
    **_notice(core.MemberReached, lambda m, notice, now: on_members.retry_peer(m, notice.peer, now)),
    **_notice(core.MetadataChanged, on_members.on_metadata_changed),
    **_notice(core.LimitsReached, on_members.on_keep_limits_reached),
    **_notice(core.RouteFailed, on_members.on_route_failed),
    **_notice(core.RouteWorked, on_members.on_route_worked),
    **_notice(core.LimitHit, on_members.on_resource_limit_hit),
    **_notice(core.NeedCertificate, on_certificates.on_certificate_needed),
    **_notice(
        core.CertificateReceived,
        lambda m, notice, now: on_certificates.store_certificate(m, notice.certificate, now),
    ),
    **_notice(core.HeartbeatReceived, on_records.on_heartbeat, NOTHING_CACHED),
    **_notice(core.WantChanged, on_records.on_want_changed),
    **_notice(core.RankChanged, on_records.on_rank_changed),
    **_notice(core.Expired, on_records.on_record_expired),
    **_notice(core.Retired, lambda m, notice, now: on_records.on_artifact_ended(m, notice.record, now)),
    **_notice(core.Rescanned, on_remote_copies.on_artifact_rescanned),
    **_notice(core.SurvivorChanged, on_records.on_survivor_changed),
    **_notice(
        core.OlderVersionKnown,
        lambda m, notice, now: m.lost_versions.on_older_version_known(notice.record.key, now),
    ),
    **_notice(core.RemoveCopy, on_copies.remove),
    **_notice(
        core.ReadableHere,
        lambda m, notice, now: m.requests.on_offer_answered(m.me, entry_of(notice.record), "present", now),
    ),
    **_notice(core.UnreadableHere, on_copies.on_shared_copy_unreadable),
    **_notice(core.BucketNeeded, lambda m, notice, now: m.bucket.fetch(notice, now)),
    **_notice(core.BucketVersionsNeeded, lambda m, notice, now: m.bucket.describe(notice.key.hash, now)),
    **_notice(core.BucketProgressed, on_records.on_bucket_progressed),
    **_notice(core.BucketRead, on_bucket.on_objects_read),
    **_notice(core.BucketChanged, on_bucket.on_contents_changed),
}

# TLS authenticates the sender on a link, but a datagram proves only cluster membership. Datagrams may
# therefore carry only probes, signed data and harmless messages.
_FIRST_TAG_AFTER_RUMORS = 30
_LINKS_ONLY = frozenset([wire.Hello, wire.CatalogRoot, *_tagged(_FIRST_TAG_AFTER_RUMORS, max(wire.MESSAGES))])

# The outputs that state machines react to; all others concern only the driver.
_OBSERVED = frozenset((*_NOTICES, core.Emit, core.Published, core.PublishRefused))


def receive(
    m: Machines, message: Message, sender: PeerId, source: core.Source, now: float
) -> list[core.Effect]:
    """Check that a message may come by this route, pass it to its handler, and finish the input."""
    kind = type(message)
    if isinstance(source, Address):  # a datagram
        # Links need no such check, because TLS verifies the certificate.
        if m.membership.is_muted(sender):
            return finish(m, _refuse_muted_sender(m, sender, source, now), now)
        if kind in _LINKS_ONLY:
            # Any holder of the gossip key could forge the sender of a datagram.
            reason = f"sent {kind.__name__} as a datagram"
            return finish(m, on_members.on_protocol_violation(m, sender, reason, now), now)
    else:
        if m.dialing.peer_of(source) != sender:
            if source in m.links_on_hold:
                return finish(m, on_links.on_message_while_on_hold(m, source, message, now), now)
            return []  # a late message on a link that was replaced
        m.transfer.heard(sender, now)
    handler, scope = _MESSAGES.get(kind, _IGNORE)
    try:
        out = handler(m, message, sender, source, now)
    except PeerMisbehaved as error:
        out = on_members.on_protocol_violation(m, sender, str(error), now)
        scope = ALL
    return finish(m, out, now, scope)


def _refuse_muted_sender(m: Machines, sender: PeerId, address: Address, now: float) -> core.Out:
    """Handle a datagram from a member whose release is too old, or whose certificate has ended."""
    if m.membership.is_refused(sender) and m.valid_certificate(sender) is not None:
        return m.membership.refused_heard(sender, now)
    reason = on_certificates.why_invalid(m, sender)
    return on_links.on_outsider_refused(m, str(address), reason, now)


def finish(m: Machines, out: core.Out, now: float, scope: Scope = ALL) -> list[core.Effect]:
    """End an input that may have moved the deadlines of `scope`; return all its effects, in order.

    A notice's effects take its position in `out`, so they precede later items that were decided before them.
    If a notice may undo what another state machine is about to decide, finish it before calling that machine.
    """
    if scope is not NOTHING_CACHED:
        m.schedule.touch(scope)
    for item in out:
        if type(item) in _OBSERVED:
            return _dispatch(m, out, now)
    effects: list[Any] = out  # It has no notices.
    return effects


def _dispatch(m: Machines, out: core.Out, now: float) -> list[core.Effect]:
    """Let the state machines react to the notices and events in `out`; return the effects."""
    effects: list[core.Effect] = []
    events: list[Event] = []
    _expand(m, out, effects, events, now)
    # Transfer events may decide the outcome of a sync or an offer.
    for event in events:
        m.schedule.touch(ALL)
        reactions = m.requests.observe(event, now)
        if isinstance(event, ArtifactRejected):
            reactions += m.offers.failed(event)
        _expand(m, reactions, effects, [], now)
    return effects


def _expand(m: Machines, out: core.Out, effects: list[Any], events: list[Event], now: float) -> None:
    """Append `out` to `effects`, replacing each notice by what its handler returns, depth first.

    The events among the effects are also appended to `events`.
    """
    for item in out:
        row = _NOTICES.get(type(item))
        if row is None:
            effects.append(item)
            if type(item) is core.Emit:
                events.append(item.event)
            elif isinstance(item, core.Published | core.PublishRefused) and is_from_task(item.ticket):
                # A task, such as a rollback, has published this, and awaits the answer.
                m.tasks.resume(task_ticket_of(item.ticket), item, now)
            continue
        if row.scope is not NOTHING_CACHED:
            m.schedule.touch(row.scope)
        reactions = row.handler(m, item, now)
        if reactions:
            _expand(m, reactions, effects, events, now)
