"""The dispatch table: what handles each message and each notice, and which deadlines that may move.

A handler is a state machine's method or, if several machines are involved, a function of an `on_*` module.
Every input ends in `finish`, which dispatches notices until only effects remain.
"""

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple, TypeVar

from ringgossip.errors import PeerMisbehaved
from ringgossip.events import ArtifactRejected, Event
from ringgossip.identity import Address, PeerId
from ringgossip.protocol import core
from ringgossip.protocol.peer import on_bucket, on_certificates, on_copies, on_links, on_members, on_records
from ringgossip.protocol.peer.machines import Machines
from ringgossip.protocol.peer.schedule import ALL, MEMBERSHIP, TRANSFERS, Scope
from ringgossip.protocol.replicas.holdings.replica_map import entry_of
from ringgossip.wire import messages as wire
from ringgossip.wire.messages import Message

_T = TypeVar("_T")


class _Row(NamedTuple):
    handler: Callable[..., core.Out]
    scope: Scope


def _message(
    kinds: Iterable[type[_T]],
    handler: Callable[[Machines, _T, PeerId, core.Source, float], core.Out],
    scope: Scope = ALL,
) -> dict[type, _Row]:
    return dict.fromkeys(kinds, _Row(handler, scope))


def _notice(
    kind: type[_T], handler: Callable[[Machines, _T, float], core.Out], scope: Scope = ALL
) -> dict[type, _Row]:
    return {kind: _Row(handler, scope)}


def _tagged(first: int, last: int) -> list[type[Message]]:
    return [kind for tag, kind in wire.MESSAGES.items() if first <= tag <= last]


_AVAILABILITY: tuple[type[wire.Have | wire.NoChunks], ...] = (wire.Have, wire.NoChunks)
_FROM_HOLDERS = (wire.HaveMore, wire.Page, wire.Busy)
_FROM_REQUESTERS = [kind for kind in _tagged(50, 59) if kind not in _AVAILABILITY + _FROM_HOLDERS]
_ANTI_ENTROPY = (
    wire.CatalogRoot,
    wire.SetRoots,
    wire.DigestStep,
    wire.RecordsWanted,
    wire.CertificatesWanted,
)
_DIAL_BACK = (wire.Echo, wire.KnockWanted, wire.Knocked)

# Handlers take (machines, message, sender, source, now). Other messages are the driver's, and are ignored.
_MESSAGES: dict[type, _Row] = {
    # Members and links.
    **_message(
        _tagged(10, 19),
        lambda m, x, peer, source, now: m.membership.receive(x, peer, source, now),
        MEMBERSHIP,
    ),
    **_message([wire.Hello], on_links.greeted),
    **_message([wire.WallClock], on_links.clock_received),
    **_message([wire.DialMe], on_members.dial_requested),
    **_message([wire.SignalTold], on_members.signal_received),
    **_message([wire.Certificates], on_certificates.received),
    **_message([wire.Extensions], on_certificates.extensions_received),
    **_message([wire.NewGossipKey], lambda m, x, peer, _, now: m.key_rotation.ordered(x.order, peer, now)),
    **_message(_DIAL_BACK, lambda m, x, peer, source, now: m.reachability.receive(x, peer, source, now)),
    **_message([wire.ReportWanted], lambda m, x, peer, _, now: m.reports.receive(x, peer, now)),
    **_message([wire.Report], lambda m, x, peer, _, now: m.reports.receive(x, peer, now)),
    # The catalog.
    **_message([wire.News], on_records.news_received, MEMBERSHIP),
    **_message([wire.NewsKnown], lambda m, x, peer, source, now: m.rumors.receive(x, peer, source, now)),
    **_message([wire.Records], on_records.received, MEMBERSHIP),
    **_message([wire.Batch], on_records.batch_received),
    **_message([wire.BatchWanted], lambda m, x, peer, _, now: m.batches.requested(x, peer, now), MEMBERSHIP),
    **_message(_ANTI_ENTROPY, on_records.comparison_received),
    **_message([wire.VersionsWanted], lambda m, x, peer, _, now: m.older_versions.answer(x, peer)),
    **_message([wire.HistoryWanted], lambda m, x, peer, _, now: m.recall.answer(x, peer, now)),
    **_message([wire.HistoryList], lambda m, x, peer, _, now: m.recall.listed(x, peer)),
    # Chunks.
    **_message(
        _FROM_HOLDERS,
        lambda m, x, peer, source, now: m.transfer.replies.receive(x, peer, source, now),
        TRANSFERS,
    ),
    **_message(
        _FROM_REQUESTERS, lambda m, x, peer, source, now: m.serving.receive(x, peer, source, now), TRANSFERS
    ),
    **_message(_AVAILABILITY, on_copies.availability_received, TRANSFERS),
    # Copies.
    **_message([wire.Holding], on_copies.holding_received, TRANSFERS),
    **_message([wire.HoldingsDigest], on_copies.holdings_received, MEMBERSHIP),
    **_message([wire.HoldingsWanted, wire.HoldingsList], on_copies.holdings_received),
    **_message([wire.AbsentHolder], lambda m, x, peer, _, now: m.awaiting.reported(x, peer, now)),
    **_message([wire.Relayed], on_copies.relayed),
    **_message([wire.PledgeWanted], lambda m, x, peer, _, now: m.eviction.receive(x, peer, now)),
    **_message([wire.Pledged], on_copies.pledged),
    **_message([wire.VerifyWanted], lambda m, x, peer, _, now: m.verification.receive(x, peer)),
    **_message([wire.Verified], lambda m, x, peer, _, now: m.verification.receive(x, peer)),
    **_message([wire.PlaceWanted], on_copies.location_requested),
    **_message(
        [wire.Placed], lambda m, x, peer, _, now: m.shared_storage.placed(peer, x.entry, x.place, now)
    ),
    **_message(_tagged(100, 109), lambda m, x, peer, _, now: m.bucket.receive(x, peer, now)),
    # Requests.
    **_message([wire.Offer], lambda m, x, peer, _, now: m.offers.heard(x, peer, now)),
    **_message([wire.EarlierOffer], on_copies.earlier_offered),
    **_message([wire.OfferAnswered], on_copies.offer_answered),
    **_message([wire.SyncWanted], lambda m, x, peer, _, now: m.offers.list_for(x, peer, now)),
    **_message([wire.SyncDone], lambda m, x, peer, _, now: m.requests.list_heard(peer, x, now)),
}

_IGNORE = _Row(lambda *_: [], MEMBERSHIP)

# Handlers take (machines, notice, now).
_NOTICES: dict[type, _Row] = {
    **_notice(core.NeedLink, lambda m, x, now: m.dialing.need(x.peer, now)),
    **_notice(core.MemberUp, on_members.up),
    **_notice(core.MemberDown, on_members.down),
    **_notice(core.MemberReached, lambda m, x, now: on_members.try_again(m, x.peer, now)),
    **_notice(core.MetadataChanged, on_members.metadata_changed),
    **_notice(core.LimitsReached, on_members.limits_reached),
    **_notice(core.RouteFailed, on_members.route_failed),
    **_notice(core.RouteWorked, on_members.route_worked),
    **_notice(core.LimitHit, on_members.limit_hit),
    **_notice(core.NeedCertificate, on_certificates.needed),
    **_notice(core.CertificateReceived, lambda m, x, now: on_certificates.arrived(m, x.certificate, now)),
    **_notice(core.HeartbeatReceived, on_records.heartbeat, MEMBERSHIP),
    **_notice(core.WantChanged, on_records.want_changed),
    **_notice(core.RankChanged, on_records.rank_changed),
    **_notice(core.Expired, on_records.expired),
    **_notice(core.Retired, lambda m, x, now: on_records.ended(m, x.record, now)),
    **_notice(core.Rescanned, on_copies.rescanned),
    **_notice(core.SurvivorChanged, on_records.survivor_changed),
    **_notice(core.OlderVersionKnown, lambda m, x, now: m.survivors.older_version_known(x.record.key, now)),
    **_notice(core.RemoveCopy, on_copies.remove),
    **_notice(
        core.ReadableHere, lambda m, x, now: m.requests.answered(m.me, entry_of(x.record), "present", now)
    ),
    **_notice(core.UnreadableHere, on_copies.unreadable_here),
    **_notice(core.BucketNeeded, lambda m, x, now: m.bucket.fetches.needed(x, now)),
    **_notice(core.BucketVersionsNeeded, lambda m, x, now: m.bucket.discovery.describe(x.key.hash, now)),
    **_notice(core.BucketProgressed, on_records.bucket_progressed),
    **_notice(core.BucketRead, on_bucket.read),
    **_notice(core.BucketChanged, on_bucket.changed),
}

# TLS authenticates the sender on a link, but a datagram proves only cluster membership. Datagrams may
# therefore carry only probes, signed data and harmless messages.
_LINKS_ONLY = frozenset(kind for tag, kind in wire.MESSAGES.items() if tag in (1, 3) or tag >= 30)

# The outputs that state machines react to; all others concern only the driver.
_OBSERVED = frozenset((*_NOTICES, core.Tell, core.Published, core.PublishRefused))


def receive(
    m: Machines, message: Message, sender: PeerId, source: core.Source, now: float
) -> list[core.Effect]:
    """Check that a message may come by this route, pass it to its handler, and finish the input."""
    kind = type(message)
    if isinstance(source, Address):
        if m.membership.is_muted(sender):
            if m.membership.is_refused(sender) and m.valid_certificate(sender) is not None:
                return finish(m, m.membership.refused_heard(sender, now), now)
            # Links need no such check, because TLS verifies the certificate.
            reason = on_certificates.why_invalid(m, sender)
            return finish(m, on_links.outsider_refused(m, str(source), reason, now), now)
        if kind in _LINKS_ONLY:
            # Any holder of the gossip key could forge the sender of a datagram.
            reason = f"sent {kind.__name__} as a datagram"
            return finish(m, on_members.misbehaved(m, sender, reason, now), now)
    else:
        if m.dialing.peer_of(source) != sender:
            if source in m.links_on_hold:
                return finish(m, on_links.spoke_on_hold(m, source, message, now), now)
            return []  # a late message on a link that was replaced
        m.transfer.heard(sender, now)
    handler, scope = _MESSAGES.get(kind, _IGNORE)
    try:
        out = handler(m, message, sender, source, now)
    except PeerMisbehaved as error:
        out, scope = on_members.misbehaved(m, sender, str(error), now), ALL
    return finish(m, out, now, scope)


def finish(m: Machines, out: core.Out, now: float, scope: Scope = ALL) -> list[core.Effect]:
    """End an input that may have moved the deadlines of `scope`; return all its effects, in order.

    A notice's effects take its position in `out`, so they precede later items that were decided before them.
    If a notice may undo what another state machine is about to decide, finish it before calling that machine.
    """
    if scope:
        m.schedule.touch(scope)
    for item in out:
        if type(item) in _OBSERVED:
            break
    else:
        effects: list[Any] = out
        return effects
    effects, events = [], list[Event]()
    _expand(m, out, effects, events, now)
    # Transfer events may decide the outcome of a sync or an offer.
    for event in events:
        m.schedule.touch(ALL)
        more = m.requests.observe(event, now)
        if isinstance(event, ArtifactRejected):
            more += m.offers.failed(event)
        _expand(m, more, effects, [], now)
    return effects


def _expand(m: Machines, out: core.Out, effects: list[Any], events: list[Event], now: float) -> None:
    """Append `out` to `effects`, replacing each notice by what its handler returns, depth first."""
    for item in out:
        row = _NOTICES.get(type(item))
        if row is None:
            effects.append(item)
            if type(item) is core.Tell:
                events.append(item.event)
            elif isinstance(item, core.Published | core.PublishRefused) and item.ticket < 0:
                m.tasks.resume(-item.ticket, item, now)
            continue
        if row.scope:
            m.schedule.touch(row.scope)
        if more := row.handler(m, item, now):
            _expand(m, more, effects, events, now)
