"""Fetch each chunk from outside our zone about once, and share it with the neighbours (the zone's nodes).

The neighbours that the placement rules expect to download a version are its *importers*. Every node computes
the same list, so no message is needed. A large content is dealt out to them in stripes. We request a chunk
from another zone only if it is in our stripes and no reliable neighbour has it; the rest comes from
neighbours. A small content has one importer (see `deferrals`). Sources without a zone are never restricted.

The stripes of an importer that is unlinked, suspected, refusing or not downloading are dealt out to the
others. Once our own stripes are here, a download must get a fair part of the rate that the outside offers.
Otherwise the neighbours that hold it up are passed over for a while. If that does not help, any source is
used. A critical download, such as that of a drain, uses any source from the start.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

from ringgossip._base.bit_set import full_set
from ringgossip.content.record import Record
from ringgossip.identity import PeerId
from ringgossip.protocol.core import NEVER
from ringgossip.protocol.download.pull import ALL, Pull, Stripes
from ringgossip.protocol.download.sources import ChunkRequest, ChunkSource
from ringgossip.protocol.links.connections import nearest
from ringgossip.protocol.policy.rendezvous_hashing import rendezvous
from ringgossip.protocol.policy.rules import Rules
from ringgossip.protocol.replicas.assignment.local_demand import LocalDemand
from ringgossip.protocol.settings import DownloadSettings

SMALL: Final = 4 * 2**20  # bytes up to which one node imports the whole content
TRIES: Final = 2  # waits in a row for neighbours, after which any source is used
_STRIPE: Final = 2**20  # bytes; at least one chunk
# More importers fill a long link sooner, but each announces its chunks to the whole zone.
_MAX_IMPORTERS: Final = 6
_FAIR_PART: Final = 0.25  # of the rate from outside
_ASSUMED_RATE: Final = 4e6  # bytes per second from outside, until that is measured


class Zones:
    """Decides which chunks may come from other zones, and tracks which neighbours can be relied on."""

    def __init__(
        self,
        *,
        settings: DownloadSettings,
        me: PeerId,
        rules: Rules,
        demand: LocalDemand,
        pullers: Callable[[Record], Sequence[PeerId]],
        sources: Mapping[PeerId, ChunkSource],
        suspected: Callable[[PeerId], bool],
    ) -> None:
        self._settings = settings
        self._me = me
        self._rules = rules
        self._demand = demand
        self._pullers = pullers
        self._sources = sources
        self._suspected = suspected
        self.received: Counter[int] = Counter()  # bytes by the rank of their download; the caller adds them

    # --- neighbours -------------------------------------------------------------------------------

    def applies(self, record: Record) -> bool:
        """Return whether the download of a version spares the links between zones."""
        return bool(self._rules.zone) and self._demand.priority_of(record) != "critical"

    def importers(self, record: Record) -> list[PeerId]:
        """Return the nodes of our zone that import a version, in the order that all of them compute."""
        return self._ranked(filter(self._rules.is_in_our_zone, self._pullers(record)), record)

    def _ranked(self, peers: Iterable[PeerId], record: Record) -> list[PeerId]:
        return sorted(peers, key=lambda peer: rendezvous(record.key.hash, peer, 1.0))[:_MAX_IMPORTERS]

    def is_reliable(self, peer: PeerId, record: Record, now: float) -> bool:
        """Return whether a peer is a linked neighbour that serves us, and is neither slow nor suspected."""
        source = self._sources.get(peer)
        if source is None or not self._rules.is_in_our_zone(peer) or self._suspected(peer):
            return False
        refuses = now < max(source.held_until, source.spent_until) or source.withholds(record.kind, now)
        return not refuses and not source.strikes and now >= source.slow_until

    def can_import(self, peer: PeerId, record: Record, now: float) -> bool:
        """Return whether to leave an import to this node, which may be ourselves."""
        if peer == self._me:
            return True
        return self.is_reliable(peer, record, now) and now >= self._sources[peer].late_until

    def pass_over(self, importer: PeerId, now: float) -> None:
        """Leave no imports to a neighbour for a while, because it was late."""
        if (source := self._sources.get(importer)) is not None:
            source.late_until = now + self._settings.slow

    def outside_rate(self, holders: Iterable[PeerId]) -> float:
        """Return the best rate that was measured from one of these peers in another zone; 0 if none was."""
        sources = filter(None, map(self._sources.get, filter(self._rules.is_in_other_zone, holders)))
        rate = max((source.meter.rate for source in sources), default=0.0)
        return min(rate, self._rules.settings.bandwidth.receive_bytes_per_second or NEVER)

    # --- one download -----------------------------------------------------------------------------

    def allowed(self, pull: Pull, peer: PeerId, now: float) -> int:
        """Return the set of chunks that may be requested from a peer."""
        stripes = pull.stripes
        if stripes is None or now < stripes.open_until or not self._rules.is_in_other_zone(peer):
            return ALL
        if not self.applies(pull.record):
            return ALL
        return stripes.dealt.get(self._me, 0) & ~self._inside(pull, now)

    def _inside(self, pull: Pull, now: float) -> int:
        """Return the chunks that reliable neighbours have. One that redirected us has them all."""
        found = 0
        for peer, chunks in pull.holders.items():
            if self.is_reliable(peer, pull.record, now):
                if chunks == ALL or peer in pull.referrals:
                    return ALL
                found |= chunks
        return found

    def review(self, pull: Pull, now: float) -> list[PeerId]:
        """Deal out a download's stripes and schedule the next review; return the neighbours to contact."""
        record = pull.record
        if not pull.verified or not self.applies(record):
            pull.stripes = None
            return []
        stripes = pull.stripes
        if stripes is None:
            importers = self.importers(record) if record.size > SMALL else [self._me]
            stripes = pull.stripes = Stripes(now, importers)
            self._begin_period(pull, stripes, now)
        elif now >= stripes.until:
            self._judge(pull, stripes, now)
            self._begin_period(pull, stripes, now)
        active = self._active(pull, stripes, now)
        if active != list(stripes.dealt):
            stripes.dealt = deal(stripes.importers, active, pull.count, max(1, _STRIPE // record.chunk_size))
        pull.search_at = min(pull.search_at, stripes.until)
        return self._plan_contacts(pull, stripes, now) if record.size > SMALL else []

    def _is_young(self, stripes: Stripes, now: float) -> bool:
        """Return whether some importers may not have heard of the version yet."""
        return now < stripes.began + self._settings.zone_wait / 2

    def _active(self, pull: Pull, stripes: Stripes, now: float) -> list[PeerId]:
        """Return the nodes that get stripes."""

        def is_able(peer: PeerId) -> bool:
            return self.can_import(peer, pull.record, now)

        downloading = list(filter(is_able, (self._me, *pull.holders)))
        if self._is_young(stripes, now):
            active = [peer for peer in stripes.importers if is_able(peer) or self._is_worth_dialling(peer)]
        else:
            active = [peer for peer in stripes.importers if peer in downloading]
        # Without an importer, share the work with the neighbours that were asked for this version too.
        return active or self._ranked(downloading, pull.record)

    def _plan_contacts(self, pull: Pull, stripes: Stripes, now: float) -> list[PeerId]:
        """Return the neighbours to send our `Interest` to, and review early while answers are expected."""
        contacted = pull.contacted or {}
        linked: list[PeerId] = []
        unlinked: list[PeerId] = []
        if self._inside(pull, now) != ALL:  # We depend on the other importers.
            for peer in stripes.importers:
                if self._is_worth_dialling(peer):
                    unlinked.append(peer)
                elif peer != self._me and self.can_import(peer, pull.record, now):
                    linked.append(peer)
        if self._is_young(stripes, now) or any(peer not in contacted for peer in linked):
            pull.search_at = min(pull.search_at, now + self._settings.zone_wait / 4)
        near = nearest(self._me, filter(self._rules.is_in_our_zone, self._sources), self._settings.neighbours)
        # A repeated `Interest` shows whether an importer has begun, before its first chunk has arrived.
        silent = [peer for peer in (*linked, *unlinked) if peer not in pull.holders]
        new = [peer for peer in (*linked, *unlinked, *near) if peer not in contacted]
        return list(dict.fromkeys(silent + new))

    def _is_worth_dialling(self, peer: PeerId) -> bool:
        is_down = self._suspected(peer) or self._rules.is_in_grace_period(peer)
        return peer != self._me and peer not in self._sources and not is_down

    def _received(self, pull: Pull) -> int:
        """Return the bytes of all downloads so far that are at least as urgent; they share our downlink."""
        return sum(amount for rank, amount in self.received.items() if rank <= pull.rank)

    def _begin_period(self, pull: Pull, stripes: Stripes, now: float) -> None:
        rate = self.outside_rate(pull.holders)
        two_chunks = 2 * min(pull.record.size, pull.record.chunk_size) / rate if rate else 0.0
        stripes.since, stripes.had = now, self._received(pull)
        stripes.until = now + max(self._settings.zone_wait, min(two_chunks, self._settings.silence))

    def _judge(self, pull: Pull, stripes: Stripes, now: float) -> None:
        """Pass over the neighbours that held a download up in the period that has ended."""
        offered = self._idle_outside(pull)
        if not offered & ~pull.have.as_int():
            return  # Waiting for neighbours has cost nothing.
        came = self._received(pull) - stripes.had
        fair = _FAIR_PART * (self.outside_rate(pull.holders) or _ASSUMED_RATE) * (now - stripes.since)
        is_stalled = now >= pull.last_progress + self._settings.silence
        if not is_stalled and came >= min(fair, pull.record.size - pull.bytes_done()):
            stripes.tries = 0
            return
        lacking = pull.needed & offered & ~self._inside(pull, now)
        late = [peer for peer, chunks in stripes.dealt.items() if chunks & lacking and peer != self._me]
        for peer in late:
            self.pass_over(peer, now)
        overdue = self._overdue(pull, asked_before=(stripes.since + now) / 2)
        for source in overdue:
            source.slow_until = now + self._settings.slow
        if not (late or overdue or is_stalled):
            return
        for referral in pull.referrals.values():
            if referral.until < NEVER:  # It may have named those very neighbours, so end it now.
                referral.until, referral.had = now, pull.have.count
                pull.search_at = now
        stripes.tries += 1
        if stripes.tries >= TRIES or is_stalled:
            stripes.tries, stripes.open_until = 0, now + self._settings.slow

    def _open_requests(self, pull: Pull, peer: PeerId) -> list[ChunkRequest]:
        requests = self._sources[peer].requests.values()
        return [pending for pending in requests if pending.root == pull.root and pending.waiting]

    def _idle_outside(self, pull: Pull) -> int:
        """Return the chunks that other zones offer; none while we are still importing from there."""
        offered = 0
        for peer in filter(self._rules.is_in_other_zone, pull.holders):
            if self._open_requests(pull, peer):
                return 0
            offered |= ALL if peer in pull.referrals else pull.holders[peer]
        return offered

    def _overdue(self, pull: Pull, asked_before: float) -> list[ChunkSource]:
        """Return the neighbours that have yet to answer a request from before this time."""
        overdue = []
        for peer in filter(self._rules.is_in_our_zone, pull.holders):
            requests = self._open_requests(pull, peer)
            if requests and requests[0].asked_at < asked_before:
                overdue.append(self._sources[peer])
        return overdue


def deal(importers: Sequence[PeerId], active: Sequence[PeerId], count: int, width: int) -> dict[PeerId, int]:
    """Return each active node's set of chunks, out of `count`, in stripes of `width` chunks.

    The importers take turns. Those that are active keep their stripes, and the stripes of the others are
    dealt out again, so two nodes that disagree about one importer agree about all other stripes.
    """
    dealt = dict.fromkeys(active, 0)
    period = 0
    for substitute in active:
        for importer in importers or [substitute]:
            dealt[importer if importer in dealt else substitute] |= full_set(width) << period
            period += width
    while period < count:
        dealt = {peer: chunks | chunks << period for peer, chunks in dealt.items()}
        period *= 2
    return {peer: chunks & full_set(count) for peer, chunks in dealt.items()}
