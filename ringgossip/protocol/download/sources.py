"""The linked peers that we download from, their outstanding requests, and the search for more holders.

A peer that has our `Interest` in a content announces which chunks it has and receives. Besides known holders,
only a few *neighbours* get the `Interest`, the same ones for every content (`links/connections.py`). The
cost of a chunk in messages and connections therefore does not grow with the cluster. More neighbours are
added when nothing arrives, or when links are so slow that messages are negligible next to chunks. Links to
unlinked holders are opened a few at a time.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from ringgossip._base.backoff import Backoff
from ringgossip._base.bounded import put_newest
from ringgossip._base.rate_meter import RateMeter
from ringgossip.content.record import Record
from ringgossip.identity import PeerId
from ringgossip.protocol.core import LINK, NEVER, NeedLink, Out, RandomSource, Send
from ringgossip.protocol.download.pull import ALL, ASKING, Pull, Referral
from ringgossip.protocol.lag import Lag
from ringgossip.protocol.links.connections import nearest
from ringgossip.protocol.links.rate_limits import TokenBucket
from ringgossip.protocol.settings import DownloadSettings
from ringgossip.wire.messages import Interest

RATE_SAMPLE = 0.1  # seconds; shorter samples measure the scheduler, not the link
# With loss most chunks wait for a retransmission, and are stored 2 to 3.5 round trips after the request.
_WINDOW_ROUNDS = 4
# During TCP slow start the measured rate is too low, so assume this rate (bytes/s) for 10 round trips.
_SLOW_START_ROUNDS, _ASSUMED_RATE = 10, 64e6
FIRST_DOUBT = 5.0  # seconds of distrust after a wrong chunk; doubles with each one
MAX_DOUBT = 300.0
_REFERRED = 3.0  # seconds for which we follow a holder's redirect before evaluating it
_REFERRED_BLINDLY = 1.0  # replaces `_REFERRED` if we have no link to any peer that the holder named
# A redirect is too slow if the remaining chunks would take more than this many `_REFERRED` periods.
_REFERRED_ROUNDS = 7
_MAX_CANCELLED = 64  # cancelled chunks remembered per source; more than are ever in flight on one link
_MAX_BASES = 32  # more than are downloaded at once
FORGIVEN_AFTER = 256  # good chunks that cancel one strike, since a disk can fail just once


@dataclass(slots=True, eq=False)
class ChunkRequest:
    """One request: chunks of one root (or pages of its manifest) still expected from one peer."""

    request: int
    root: bytes
    waiting: dict[int, int]  # chunk index -> length in bytes; for pages, position in `pages` -> 0
    asked_at: float
    pages: tuple[tuple[int, int], ...] = ()
    critical: bool = False  # requested with critical priority
    # Chunks that were reassigned to other sources, but are still accepted if this peer sends them.
    late: dict[int, int] = field(default_factory=dict)
    begun: dict[int, float] = field(default_factory=dict)  # index -> arrival time of its first byte


@dataclass(slots=True, eq=False)  # Identity comparison keeps the frequent list searches fast.
class ChunkSource:
    """A linked peer as a source of chunks."""

    peer: PeerId
    strikes: int = 0  # wrong chunks and manifest pages that the peer sent, including on earlier links
    requests: dict[int, ChunkRequest] = field(default_factory=dict)
    outstanding: int = 0  # bytes requested and not yet stored, excluding late ones
    chunks: int = 0  # number of chunks and manifest pages that are outstanding
    meter: RateMeter = field(default_factory=lambda: RateMeter(RATE_SAMPLE, -NEVER))
    rtt: float = 0.0  # round-trip time without queueing, in seconds; 0 while unknown
    busy_until: float = -NEVER
    # The reason that the peer gave for a lasting refusal; empty if its queue was merely full.
    busy_because: str = ""
    busy_since: float = -NEVER  # when the peer first refused with `busy_because`
    spent_until: float = -NEVER  # The peer serves only critical requests until this time.
    slow_until: float = -NEVER
    late_until: float = -NEVER  # We leave no imports into our zone to the peer until this time.
    withheld: dict[str, float] = field(default_factory=dict)  # kind -> until when we assume it excludes us
    held_until: float = -NEVER  # blocked by its circuit breaker
    suspected: bool = False
    answered_once: bool = False  # whether the peer has answered any request on the current link
    last_progress: float = -NEVER
    received_at: float = -NEVER  # when its last chunk was stored
    heard_at: float = -NEVER  # when anything last arrived on its link
    doubted_until: float = -NEVER  # We ignore the peer's claim to a complete copy until this time.
    doubted_root: bytes | None = None  # the content to which that applies; None for all
    # Limits the rate at which we download from this peer.
    bucket: TokenBucket = field(default_factory=lambda: TokenBucket(None, 0.0))
    # Cancelled and refunded chunks that may still arrive: (request, chunk) -> root.
    cancelled: dict[tuple[int, int], bytes] = field(default_factory=dict)
    scanned_at: dict[bytes, float] = field(default_factory=dict)  # root -> time of its last hedging scan
    taken: float = 0.0  # virtual time for fair queueing: bytes requested, divided by weight
    # By the root of our delta base: its chunks' length on the wire / their length, smoothed.
    wire_shares: dict[bytes, float] = field(default_factory=dict)
    _good: int = 0
    _busy_from: float = -NEVER  # when it last went from idle to having requests

    def window(self, chunk_size: int, seconds: float, largest: int, now: float) -> int:
        """Return how many bytes may be outstanding: at least two chunks.

        That is what arrives in `seconds`, up to `largest`, plus a multiple of the bandwidth-delay product.
        """
        rate = self.meter.rate
        least = 2 * chunk_size if rate else max(2 * chunk_size, 2**21)
        if not self.chunks or now < self._busy_from + _SLOW_START_ROUNDS * self.rtt:
            least += int(_ASSUMED_RATE * self.rtt) // chunk_size * chunk_size
        return max(least, min(largest, int(rate * seconds)) + int(rate * _WINDOW_ROUNDS * self.rtt))

    def asked(self, pending: ChunkRequest, now: float) -> None:
        """Note a request that was sent."""
        if not self.chunks:
            self.last_progress = self._busy_from = now
            self.meter.restart(now)
        self.requests[pending.request] = pending
        self.outstanding += sum(pending.waiting.values())
        self.chunks += len(pending.waiting)

    def progressed(self, pending: ChunkRequest, now: float) -> None:
        """Record that a response to `pending` has begun to arrive."""
        self.last_progress = self.heard_at = now
        if pending.asked_at > self.busy_since:  # Older requests may have been granted before the refusal.
            self.busy_because = ""

    def withholds(self, kind: str, now: float) -> bool:
        """Return whether the peer recently said that its `exclude:` keeps this kind from us."""
        return now < self.withheld.get(kind, now)

    def refuses(self, reason: str, now: float) -> None:
        """Record a `Busy` reply; a non-empty reason marks a lasting refusal."""
        if reason and not self.busy_because:
            self.busy_since = now
        self.busy_because = reason

    def received(self, amount: int, now: float) -> None:
        """Account for a stored chunk from this source, and update its rate."""
        self.last_progress = self.received_at = now
        if self.strikes:
            self._good += 1
            if self._good >= FORGIVEN_AFTER:
                self._good, self.strikes = 0, self.strikes - 1
        self.meter.add(amount, now)

    def shrank(self, base: bytes, share: float) -> None:
        """Add a sample of how much of a chunk's length it had to send, when we offered this delta base."""
        smoothed = 0.75 * self.wire_shares.pop(base, share) + 0.25 * share
        put_newest(self.wire_shares, base, smoothed, _MAX_BASES)

    def lied(self, root: bytes, now: float) -> None:
        """Record wrong data. The distrust expires with exponential backoff, as its disk may be repaired."""
        self.strikes += 1
        # One damaged file must not stop the others, of which the peer may be the only holder.
        has_other_damage = now < self.doubted_until and self.doubted_root != root
        self.doubted_root = None if has_other_damage else root
        self.doubted_until = now + Backoff(FIRST_DOUBT, MAX_DOUBT).delay(self.strikes)

    def is_doubted(self, root: bytes, now: float) -> bool:
        """Return whether to ignore the peer's claim to a complete copy of this content."""
        return now < self.doubted_until and self.doubted_root in (root, None)

    def answered(self, pending: ChunkRequest, item: int) -> bool:
        """Remove one item from a request; return whether it was outstanding (not late or unknown)."""
        length = pending.waiting.pop(item, None)
        pending.begun.pop(item, None)
        if length is None:
            pending.late.pop(item, None)
        else:
            self.outstanding -= length
            self.chunks -= 1
        if not pending.waiting and not pending.late:
            self.requests.pop(pending.request, None)
        return length is not None

    def release(self, pending: ChunkRequest, items: Iterable[int]) -> None:
        """Stop counting some items of a request as outstanding, but accept late responses."""
        for item in items:
            length = pending.waiting.pop(item)
            pending.late[item] = length
            self.outstanding -= length
            self.chunks -= 1

    def claim(self, pending: ChunkRequest, item: int) -> None:
        """Count a late item as outstanding again, because this source has begun to send it."""
        length = pending.late.pop(item)
        pending.waiting[item] = length
        self.outstanding += length
        self.chunks += 1

    def forget(self, pending: ChunkRequest) -> list[int]:
        """Drop a request that will not be answered; return its outstanding items."""
        items = list(pending.waiting)
        self.outstanding -= sum(pending.waiting.values())
        self.chunks -= len(items)
        self.requests.pop(pending.request, None)
        return items

    def cancel(self, pending: ChunkRequest, item: int) -> None:
        """Remember a refunded chunk that may already be in flight."""
        put_newest(self.cancelled, (pending.request, item), pending.root, _MAX_CANCELLED)

    def root_of(self, request: int, index: int) -> bytes:
        """Return the content of a requested or cancelled chunk; empty if we know of no such request."""
        pending = self.requests.get(request)
        return self.cancelled.get((request, index), b"") if pending is None else pending.root

    def is_idle(self) -> bool:
        """Return whether this source has no open request and no busy pause."""
        return not self.requests and self.busy_until == self.spent_until == -NEVER

    def stalled_at(self, timeout: float) -> float:
        """Return when this source counts as silent; `NEVER` while nothing is expected from it."""
        return self.last_progress + timeout if self.chunks else NEVER

    def may_be_asked(self, now: float) -> bool:
        """Return whether it accepts non-critical requests and is neither busy nor blocked by its breaker."""
        return now >= self.spent_until and self.may_be_asked_critically(now)

    def may_be_asked_critically(self, now: float) -> bool:
        """Return whether it is neither busy nor blocked by its breaker."""
        return now >= self.busy_until and now >= self.held_until

    def is_answering(self, now: float) -> bool:
        """Return whether it has lately neither refused us nor let a request time out."""
        return self.may_be_asked(now) and not self.busy_because and now >= self.slow_until

    def rank(self, now: float) -> tuple[int, int]:
        """Return a sort key, lowest first: strikes, then whether it is slow or suspected to be down."""
        return self.strikes, int(now < self.slow_until or self.suspected)


class HolderSearch:
    """Finds holders for downloads; `holders` lists the peers with a complete copy, linked or not."""

    def __init__(
        self,
        *,
        settings: DownloadSettings,
        me: PeerId,
        rng: RandomSource,
        holders: Callable[[Record], Iterable[PeerId]],
        pullers: Callable[[Record], Iterable[PeerId]],
        sources: Mapping[PeerId, ChunkSource],
        wanters: Callable[[Record], Sequence[PeerId]] = lambda record: (),
        review: Callable[[Pull, float], list[PeerId]] = lambda pull, now: [],
        is_inside: Callable[[PeerId], bool] = lambda peer: False,
        lag: Lag | None = None,
    ) -> None:
        """`pullers` lists the other peers that are expected to download a record.

        `review` is `Zones.review`, and `is_inside` returns whether a peer is in our zone.
        """
        self._review = review
        self._is_inside = is_inside
        self._me = me
        self._lag = lag or Lag()
        self._pullers = pullers
        self._wanters = wanters
        self._settings = settings
        self._rng = rng
        self._holders = holders
        self._sources = sources

    def send_interest(self, pull: Pull, now: float) -> Out:
        """Send our `Interest` to the linked holders and to neighbours. They keep the version for us then."""
        settings = self._settings
        if pull.count < settings.swarm_chunks and not pull.reserves_source:
            return []
        if pull.contacted is None:
            pull.contacted = {}
            out = self._announce(pull, [peer for peer in self._to_try(pull, now) if peer in self._sources])
            return out + self._reach(pull, settings.neighbours if pull.count >= settings.swarm_at_once else 0)
        # On the second call the manifest is verified: have the partial holders resend their chunk sets.
        return self._announce(pull, [peer for peer in pull.contacted if pull.holders.get(peer) == 0])

    def _to_try(self, pull: Pull, now: float) -> Iterable[PeerId]:
        """Return the holders to use. A backup copy is updated from its author, for as long as that works.

        Only the author has the delta bases of a holder that skips versions, and it spares the trainer.
        """
        holders = self._holders(pull.record)
        author = pull.record.signer
        if not pull.is_update or self._me in self._wanters(pull.record) or author not in self._sources:
            return holders
        is_stuck = now >= pull.last_progress + self._settings.look_interval
        return holders if is_stuck or self._sources[author].suspected else [author]

    def _reach(self, pull: Pull, count: int) -> Out:
        """Send `Interest` to `count` linked neighbours, preferring those expected to download it too."""
        contacted, sources = pull.contacted, self._sources
        if contacted is None or count <= pull.reach:
            return []
        pull.reach = count
        if pull.is_update:  # Only the nodes that want it download it at the same time.
            wanters = self._wanters(pull.record)
            partners = [peer for peer in wanters if peer in sources] if self._me in wanters else []
            return self._invite(pull, nearest(self._me, partners, count))
        pull.expected = pull.expected or sorted(set(self._pullers(pull.record)) - {self._me})
        expected = {peer: None for peer in pull.expected if peer in sources}
        peers = nearest(self._me, expected, count)
        peers += nearest(self._me, [peer for peer in sources if peer not in expected], count - len(peers))
        return self._invite(pull, peers)

    def _needed_reach(self, pull: Pull, now: float) -> int:
        """Return how many neighbours a download needs: more if it is starved or slow."""
        settings = self._settings
        if self._is_starved(pull, now) or pull.usual >= settings.second_ask + self._lag.extra_timeout:
            return max(settings.neighbours, min(2 * pull.reach, len(self._sources)))
        return settings.neighbours

    def _is_starved(self, pull: Pull, now: float) -> bool:
        return now >= pull.last_progress + self._settings.swarm_after + self._lag.extra_timeout

    def is_welcome(self, pull: Pull, peer: PeerId) -> bool:
        """Return whether to use another complete holder; not if the download has enough holders."""
        known = peer in pull.holders or peer in (pull.contacted or ())
        return known or not pull.reach or len(pull.holders) <= pull.reach or self._is_inside(peer)

    def _announce(self, pull: Pull, peers: list[PeerId]) -> Out:
        assert pull.contacted is not None
        pull.contacted.update(dict.fromkeys(peers))
        return [Send(peer, Interest(pull.root, True), LINK) for peer in peers]

    def ask_others(self, pull: Pull, giver: PeerId, peers: list[PeerId], now: float) -> Out:
        """Follow the redirect of `giver` to `peers`; we return to `giver` if too little arrives."""
        referral = pull.referrals.setdefault(giver, Referral())
        referral.others = peers
        if referral.until == NEVER:
            self._wait_for_others(pull, referral, now)
        if pull.contacted is None:
            pull.contacted = {}
        # Neighbours will have the chunks soon, and a link used for one chunk costs more than the chunk.
        # In a zone they will not: these chunks are ours to import.
        is_imported = pull.stripes is not None and not self._is_inside(giver)
        return self._invite(pull, peers) if is_imported or pull.count < self._settings.swarm_at_once else []

    def _invite(self, pull: Pull, peers: Iterable[PeerId]) -> Out:
        contacted = pull.contacted or {}
        return self._announce(
            pull, [peer for peer in peers if peer in self._sources and peer not in contacted]
        )

    def _wait_for_others(self, pull: Pull, referral: Referral, now: float) -> None:
        linked = pull.partial_holders > 1 or any(peer in self._sources for peer in referral.others)
        referral.until = now + (_REFERRED if linked else _REFERRED_BLINDLY) + self._lag.extra_timeout
        referral.had = pull.have.count
        pull.search_at = min(pull.search_at, referral.until)

    def _judge_referrals(self, pull: Pull, now: float) -> Out:
        """Return to a holder if its redirect yielded nothing, or too little in two periods in a row."""
        out: Out = []
        for giver, referral in pull.referrals.items():
            if now < referral.until:
                pull.search_at = min(pull.search_at, referral.until)
                if self._is_starved(pull, now):
                    out += self._invite(pull, referral.others)
                continue
            came, slow_before = pull.have.count - referral.had, referral.slow
            referral.slow = came * _REFERRED_ROUNDS < pull.count - pull.have.count
            if not referral.slow or (came and not slow_before):
                self._wait_for_others(pull, referral, now)
            else:
                referral.until, referral.in_vain = NEVER, min(2, referral.in_vain + 1)
                if giver in pull.holders and giver not in self._holders(pull.record):
                    out += self._announce(pull, [giver])  # The holder replies with the chunks that it has.
        return out

    def withdraw_interest(self, pull: Pull) -> Out:
        """Withdraw our `Interest` from every peer that has it."""
        contacted, pull.contacted = pull.contacted or {}, None
        return [Send(peer, Interest(pull.root, False), LINK) for peer in contacted]

    def add_holders(self, pull: Pull, now: float) -> Out:
        """Add linked holders to the download, and request links to a few unlinked ones."""
        if pull.phase not in ASKING or now < pull.search_at:
            return []
        out: Out = []
        pull.search_at = now + self._settings.look_interval
        if pull.contacted is not None and pull.reach < len(self._sources):
            more_at = pull.started_at + self._settings.swarm_after
            if now >= more_at:
                # The download is taking a while, so exchanging chunks with other downloaders pays off.
                out += self._reach(pull, self._needed_reach(pull, now))
                more_at = now + self._settings.swarm_after
            pull.search_at = min(pull.search_at, more_at)
        out += self._judge_referrals(pull, now)
        unlinked = []
        for peer in self._to_try(pull, now):
            if peer not in self._sources:
                unlinked.append(peer)
            elif self._is_new_holder(pull, self._sources[peer], now):
                pull.set_holder(peer, ALL)
        neighbours = self._review(pull, now)
        if neighbours:
            pull.contacted = pull.contacted or {}
            out += self._announce(pull, [peer for peer in neighbours if peer in self._sources])
            out += [NeedLink(peer) for peer in neighbours if peer not in self._sources]
        for _ in range(min(self._settings.new_links, len(unlinked))):
            out.append(NeedLink(unlinked.pop(self._rng.getrandbits(16) * len(unlinked) >> 16)))
        return out

    def _is_new_holder(self, pull: Pull, source: ChunkSource, now: float) -> bool:
        """Return whether to begin using a linked peer that claims a complete copy."""
        referral = pull.referrals.get(source.peer)
        if referral is not None and referral.until < NEVER:
            return False  # It has redirected us to others.
        if source.is_doubted(pull.root, now) or source.withholds(pull.record.kind, now):
            return False
        return pull.holders.get(source.peer) != ALL and self.is_welcome(pull, source.peer)
