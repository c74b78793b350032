"""Decide which chunk is sent next, to which peer, and how many are in flight at once.

All requesters share one order:

1. Urgency: data being saved by a drain, then checkpoints, then everything else. While a chunk is in flight,
   nothing less urgent is sent, because sharing the uplink would delay it.
2. Fairness: the requester that has received least, relative to its weight and its request's priority. Twice
   the share gets twice the bytes. Requesters within one chunk of the minimum count as tied.
3. Rarity: the requester that wants the chunk that we have sent least often. The chunk is then available from
   more peers sooner, and peers have different chunks to exchange.
4. Random choice. If all senders used the same order, the first requester would get the same chunk from
   several at once, and the last one would get none.

To prevent starvation, requests that were passed over for `starving` seconds share up to a ninth of the bytes.

Sources: for 2, start-time fair queueing (Goyal, Vin, Cheng 1996). For 3, rarest first comes within two rounds
of the lower bound of Mundinger, Weber, Weiss 2008, and random choice does not.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import islice

from ringgossip.config.settings import PRIORITIES
from ringgossip.content.record import Record
from ringgossip.identity import PeerId
from ringgossip.protocol.connections import nearest
from ringgossip.protocol.core import NEVER, Draw
from ringgossip.protocol.policy.weights import share_of
from ringgossip.protocol.rate_limits import TokenBucket
from ringgossip.protocol.upload.compression import Line

# --- throughput -------------------------------------------------------------------------------
# Measure the upload rate to a peer, including pauses, for status displays.

_THROUGHPUT_SAMPLE = 0.5  # minimum sample length in seconds
_SLOW = 1.0  # seconds after which an unfinished sample lowers the reported rate


@dataclass(slots=True)
class Throughput:
    """A throughput estimate, smoothed over the last samples."""

    _rate: float = 0.0
    _since: float = 0.0
    _bytes: int = 0

    def begin(self, now: float) -> None:
        """Reset the estimate, because a transfer starts after an idle period."""
        self._rate, self._since, self._bytes = 0.0, now, 0

    def moved(self, length: int, now: float) -> None:
        """Record `length` bytes sent."""
        self._bytes += length
        seconds = now - self._since
        if seconds >= _THROUGHPUT_SAMPLE:
            sample = self._bytes / seconds
            self._rate = 0.5 * (self._rate + sample) if self._rate else sample
            self._since, self._bytes = now, 0

    def rate(self, under_way: int, now: float) -> float:
        """Return bytes per second; the value decays while the `under_way` bytes are stuck."""
        seconds = now - self._since
        return min(self._rate, (self._bytes + under_way) / seconds) if seconds > _SLOW else self._rate


# --- the queue --------------------------------------------------------------------------------

NORMAL = PRIORITIES.index("normal")
CRITICAL = PRIORITIES.index("critical")

# Multiplier that makes the drain position dominate the sort key; it exceeds ranks times priorities.
_WORDS = 1000
_LOOK_AHEAD = 32  # queue entries compared for rarity; small, as this runs for every chunk
_SHARE = 8  # urgent bytes sent per byte of a starved request

_Key = tuple[PeerId, int, int]  # peer, request, chunk


@dataclass(slots=True)
class Wanted:
    """A requested chunk that is not granted yet."""

    request: int
    root: bytes
    index: int
    length: int
    rank: int  # rank of the artifact's kind; a lower rank is served first
    priority: int = NORMAL
    asked_at: float = 0.0
    drained: int = 0  # below 0 for data being saved by a drain; the smallest goes first
    compressed: bool = False  # The requester accepts compression.
    base: bytes = b""  # hash of the requester's delta base for this chunk
    referred: int = 0  # how often the requester was redirected without success

    @property
    def order(self) -> int:
        """The sort key within a requester's queue: drain position, then kind, then priority."""
        return self.drained * _WORDS + self.rank * len(PRIORITIES) + CRITICAL - self.priority

    @property
    def level(self) -> int:
        """The urgency across all requesters; the smallest goes first."""
        return self.drained or int(self.rank > 0)

    @property
    def share(self) -> float:
        """The relative share of the uplink for its priority."""
        return share_of(PRIORITIES[self.priority])


_LAST = 1  # the urgency level of ordinary, non-urgent chunks


def order_of(wanted: Wanted) -> int:
    """Return the order, for sorted insertion."""
    return wanted.order


@dataclass(slots=True)
class Requester:
    """A linked peer as a requester; `queue` is sorted in serving order."""

    peer: PeerId
    pages: TokenBucket
    bucket: TokenBucket
    queue: list[Wanted] = field(default_factory=list)
    # Chunks being sent to this peer: (request number, chunk index) -> (length in bytes, content root).
    granted: dict[tuple[int, int], tuple[int, bytes]] = field(default_factory=dict)
    granted_bytes: int = 0
    given: float = 0.0  # virtual time: bytes sent divided by share; the lowest goes next
    served_at: float = 0.0  # when it last got a non-urgent chunk in its regular turn
    rate: float = 0.0
    rtt: float = 0.0  # round-trip time without queueing, in seconds
    sample_start: float = 0.0
    sample_bytes: int = 0
    left_at: float = -NEVER  # when its last chunk was sent
    interests: dict[bytes, None] = field(default_factory=dict)
    line: Line = field(default_factory=Line)
    throughput: Throughput = field(default_factory=Throughput)
    sent: dict[bytes, int] = field(default_factory=dict)  # root -> bytes sent, for the latest roots

    def pulled(self) -> list[bytes]:
        """Return the roots for which it has granted or queued chunks."""
        return list(dict.fromkeys([root for _, root in self.granted.values()] + [w.root for w in self.queue]))


class UploadQueue:
    """Chooses the next chunk to send, and tracks the chunks in flight."""

    def __init__(self, starving: float, weight_of: Callable[[PeerId], float], rng: Draw) -> None:
        self._limit = ConcurrencyLimit()
        self._starving = starving
        self._weight_of = weight_of
        self._rng = rng
        self._reached = 0.0  # virtual time of the requester served last
        self._urgent_bytes = 0  # urgent bytes sent since the last non-urgent chunk
        self._sent: dict[bytes, bytearray] = {}  # root -> how often each chunk was sent, at most 255
        self.again_at = NEVER  # when to call `take` again after it returned None, if no chunk finishes

    def join(self, requester: Requester) -> None:
        """Reactivate an idle requester. It gets no credit for idle time, which could starve others."""
        requester.given = max(requester.given, self._reached)

    def take(
        self, ready: Sequence[Requester], now: float, slack: float = 0.0
    ) -> tuple[Requester, Wanted] | None:
        """Return the next requester and its chunk, removed from its queue; None if none may go now.

        `slack` is the time in seconds for which CPU lag may delay the next grant.
        """
        self.again_at = NEVER
        level = min(requester.queue[0].level for requester in ready)
        if (overtaken := self._overtaken(ready, now)) is not None:
            requester, place = overtaken
        elif self._limit.allows(level, now, slack, max(requester.rtt for requester in ready)):
            first = [requester for requester in ready if requester.queue[0].level == level]
            # In a drain, two half copies save nothing, so serve one peer at a time.
            requester, place = (
                (min(first, key=lambda one: one.peer), 0) if level < 0 else self._fairest(first)
            )
            if level == _LAST:
                requester.served_at = now
        else:
            self.again_at = self._limit.again_at
            return None
        return requester, requester.queue.pop(place)

    def _overtaken(self, ready: Sequence[Requester], now: float) -> tuple[Requester, int] | None:
        """Return a requester starved by urgent traffic, and the queue position of its next chunk."""
        if not self._urgent_bytes:
            return None
        found = None
        for requester in ready:
            if not requester.queue[-1].rank or (found is not None and found[0].given <= requester.given):
                continue
            place = next(place for place, wanted in enumerate(requester.queue) if wanted.rank)
            wanted = requester.queue[place]
            waited = now - max(wanted.asked_at, requester.served_at)
            if waited >= self._starving and self._urgent_bytes >= _SHARE * wanted.length:
                found = requester, place
        return found

    def _fairest(self, requesters: Sequence[Requester]) -> tuple[Requester, int]:
        """Return the next of these equally urgent requesters, and the queue position of its chunk."""
        if len(requesters) == 1:
            return requesters[0], self._rarest(requesters[0].queue)[1]
        least = min(requester.given for requester in requesters)
        level = [
            requester
            for requester in requesters
            if requester.given == least or requester.given - self._cost(requester, requester.queue[0]) < least
        ]
        start = self._rng.getrandbits(16) * len(level) >> 16 if len(level) > 1 else 0
        best, place, fewest = level[start], 0, 256
        for requester in (*level[start:], *level[:start]):
            times, rarest = self._rarest(requester.queue)
            if times < fewest:
                fewest, best, place = times, requester, rarest
            if not times:
                break
        return best, place

    def _cost(self, requester: Requester, wanted: Wanted) -> float:
        return wanted.length / (wanted.share * self._weight_of(requester.peer))

    def _rarest(self, queue: Sequence[Wanted]) -> tuple[int, int]:
        """Return the send count and queue position of the least-sent chunk near the head of the queue.

        Only chunks with the same content and order as the first are considered.
        """
        first = queue[0]
        sent = self._sent.get(first.root)
        if sent is None:
            return 0, 0
        fewest, best = sent[first.index], 0
        for place in range(1, min(_LOOK_AHEAD, len(queue))):
            if not fewest:
                break
            wanted = queue[place]
            if wanted.root == first.root and wanted.order == first.order and sent[wanted.index] < fewest:
                fewest, best = sent[wanted.index], place
        return fewest, best

    def granted(
        self, requester: Requester, wanted: Wanted, chunks: int | None, now: float, share: float = 1.0
    ) -> None:
        """Account for a granted chunk.

        `share` is its expected compression ratio. `chunks` is its content's chunk count if peers have
        registered interest in it, otherwise None.
        """
        self._limit.granted((requester.peer, wanted.request, wanted.index), wanted.length, wanted.level, now)
        self._urgent_bytes = self._urgent_bytes + wanted.length if wanted.level < _LAST else 0
        self._reached = max(self._reached, requester.given)
        requester.given += share * self._cost(requester, wanted)
        if chunks is not None:
            sent = self._sent.get(wanted.root)
            if sent is None:
                sent = self._sent[wanted.root] = bytearray(chunks)
            sent[wanted.index] = min(255, sent[wanted.index] + 1)

    def settled(self, peer: PeerId, request: int, index: int) -> None:
        """Remove a chunk from those in flight, because it was sent or abandoned."""
        self._limit.settled((peer, request, index))

    def sent(self, peer: PeerId, length: int, now: float) -> None:
        """Record `length` bytes sent to a peer."""
        self._limit.progressed(peer, now)
        self._limit.sent(length, now)

    def forget(self, root: bytes) -> None:
        """Drop the send counts of a content that no peer is downloading."""
        self._sent.pop(root, None)


_AHEAD = 0.05  # Seconds of throughput that may always be in flight, to keep the uplink busy.
# On a high-latency link a chunk spends several round trips in TCP slow start while the uplink is idle. So 4
# round trips of throughput may be in flight too; this rate (bytes/s) is assumed until one is measured.
_ROUNDS, _ASSUMED_RATE = 4, 12.5e6
_MIN_GAIN = 1.4  # throughput gain required to keep a doubled limit
_FIRST = 1.0  # seconds of sending before the first probe; short transfers need none
_COOLDOWN = 8.0  # seconds between probes; doubles after each unsuccessful one
_MAX_COOLDOWN = 240.0
# A chunk in flight stops counting toward the limit (is stale) after this multiple of the expected send time,
# which is bytes in flight / best rate.
_STALE = 1.5
_MIN_STALE = 0.1  # minimum seconds before a chunk in flight counts as stale
_STALE_UNKNOWN = 10.0  # seconds before a chunk counts as stale while no rate has been measured
_FADES = 0.9  # decay of the best rate per sample
_SELDOM = 16  # A failed probe delays chunks, so the next one waits at least this multiple of its duration.
_LONG_SAMPLE = 1.0  # seconds; a throughput sample this long needs only a quarter as many chunks
_SAMPLE = 0.05  # seconds; shorter samples measure the scheduler, not the link


class ConcurrencyLimit:
    """Limits the chunks in flight to all peers to the fewest that fill the uplink.

    Chunks that share an uplink all arrive late. Sent in sequence, the first can be passed on while the second
    is being sent. But receivers may be slower than our uplink, and then more must be served at once. Only
    probing reveals this: the limit (`places`) is doubled for a while, and halved again if throughput barely
    rises. A chunk that takes far longer than the others stops counting, so that one slow peer does not block
    the rest.
    """

    def __init__(self) -> None:
        self.places = 1
        self.rate = 0.0  # total bytes per second
        self._best_rate = 0.0  # highest recent rate; decays
        self._latest_rate = 0.0  # rate of the current sample
        # Chunks in flight, each with its (start time, length in bytes, urgency level).
        self._under_way: dict[_Key, tuple[float, int, int]] = {}
        self._bytes = 0
        self._before = 0.0  # throughput before the limit was doubled on trial; 0 outside a trial
        self._rest = _COOLDOWN
        self._try_at = NEVER
        self._start = 0.0
        self._left_at = -NEVER  # when the last chunk was sent
        self._count = self._amount = 0
        self._was_held = False  # The limit blocked a grant during this sample.
        self.again_at = NEVER  # after `allows` refused: when a chunk in flight becomes stale

    def allows(self, level: int, now: float, slack: float = 0.0, rtt: float = 0.0) -> bool:
        """Return whether another chunk of this level may go; not while a more urgent one is in flight."""
        if not self._under_way:
            return True
        patience = _STALE_UNKNOWN
        if self._best_rate:
            patience = max(_MIN_STALE, _STALE * self._bytes / self._best_rate)
        fresh = [
            (other, since)
            for since, _, other in self._under_way.values()
            if other <= level and now < since + patience
        ]
        if not fresh:
            return True
        if min(fresh)[0] == level:
            room = max(self._best_rate or _ASSUMED_RATE, self._latest_rate) * _ROUNDS * rtt - self._bytes
            if room >= self._bytes / len(self._under_way):  # room for one more of average size
                return True
            if len(fresh) < self.places or self._bytes < self.rate * (_AHEAD + slack):
                return True
            self._was_held = True
        self.again_at = min(since for _, since in fresh) + patience
        return False

    def granted(self, key: _Key, length: int, level: int, now: float) -> None:
        """Add a chunk to those in flight."""
        if not self._under_way and now > self._left_at:
            self._start, self._count, self._amount = now, 0, 0  # Exclude idle time.
            if self._try_at == NEVER:
                self._try_at = now + _FIRST
        before = self._under_way.get(key, (0.0, 0, 0))[1]
        self._under_way[key] = (now, before + length, level)
        self._bytes += length

    def settled(self, key: _Key) -> None:
        """Remove a chunk from those in flight, because it was sent or abandoned."""
        self._bytes -= self._under_way.pop(key, (0.0, 0, 0))[1]

    def progressed(self, peer: PeerId, now: float) -> None:
        """Restart the timer of this peer's next chunk, which was only queued behind the one just sent."""
        for key, (_, length, level) in self._under_way.items():
            if key[0] == peer:
                self._under_way[key] = (now, length, level)
                return

    def sent(self, length: int, now: float) -> None:
        """Record `length` bytes sent, and adjust the limit when a sample is complete."""
        self._left_at = now
        self._count += 1
        self._amount += length
        seconds = now - self._start
        if seconds >= _SAMPLE:
            self._latest_rate = self._amount / seconds
        enough = self.places * (4 if seconds < _LONG_SAMPLE else 1)
        if seconds < _SAMPLE or (self.rate and self._count < enough):
            return
        self.rate = self._amount / seconds
        self._best_rate = max(self.rate, _FADES * self._best_rate)
        self._start, self._count, self._amount = now, 0, 0
        held, self._was_held = self._was_held, False
        if self._before and self.rate < _MIN_GAIN * self._before:
            self.places, self._before = max(1, self.places // 2), 0.0
            rest = max(self._rest, _SELDOM * seconds)
            self._try_at, self._rest = now + rest, min(_MAX_COOLDOWN, 2 * rest)
        elif self._before or (held and now >= self._try_at):
            self._rest = _COOLDOWN if self._before else self._rest
            self.places, self._before = 2 * self.places, self.rate


# --- referrals --------------------------------------------------------------------------------
# Send each chunk to two peers and redirect (refer) later requesters to them, so the seed sends few copies.
#
# A large content spreads without this, because its downloaders discover each other. A small one is complete
# before that helps: every peer requests from the seed, and forty peers cost it forty copies. So a request for
# a chunk that we have sent twice is answered with the peers to request it from. For a single chunk the
# requesters form a binary tree; for several chunks each exchanges with a few partners. A requester that
# returns because too little arrived gets the chunk from us. For a small content, it is first redirected once
# more, to the peers that got the chunk directly from us.
#
# Content so small that a redirect costs more than sending it is never redirected.

COPIES = 2
_PARTNERS = 4
_NAMED = 64  # chunks per redirect; the wire format's limit
_TIMES = 2  # maximum redirects of one peer for a small content
_SHORT = 2**18  # bytes; smaller contents or chunks are never redirected
# Content with fewer chunks counts as small. Larger downloads are announced to neighbours immediately
# (`DownloadSettings.swarm_at_once`).
_FEW_CHUNKS = 32
_MAX_CHUNKS = 4096  # Larger contents are never redirected.
_KEPT = 60.0  # seconds for which a content is tracked after its last grant
_MAX_CONTENTS = 64  # contents tracked


@dataclass(slots=True)
class _Spread:
    """The peers that got chunks of one content from us, directly or by redirect."""

    at: float
    seed: bool  # We had the complete content before we served any of it.
    given: dict[int, list[PeerId]] = field(default_factory=dict)  # chunk -> peers that we sent it to
    pullers: dict[PeerId, None] = field(default_factory=dict)  # served or redirected, in arrival order


class Referrals:
    """Tracks which chunks were recently sent to which peers, and decides on redirects."""

    def __init__(self, understands: Callable[[PeerId], bool], linked: Callable[[PeerId], bool]) -> None:
        """`understands` returns whether a peer supports redirects."""
        self._understands = understands
        self._linked = linked
        self._spreads: dict[bytes, _Spread] = {}

    def given(self, peer: PeerId, wanted: Wanted, record: Record, complete: bool, now: float) -> None:
        """Record that a chunk is being sent to `peer`; `complete` means that we have the whole content."""
        if min(record.size, record.chunk_size) < _SHORT or record.size > _MAX_CHUNKS * record.chunk_size:
            return
        spread = self._spreads.pop(wanted.root, None)
        if spread is None or now > spread.at + _KEPT:
            spread = _Spread(now, complete)
        spread.at = now
        self._spreads[wanted.root] = spread
        if len(self._spreads) > _MAX_CONTENTS:
            del self._spreads[next(iter(self._spreads))]
        spread.pullers[peer] = None
        takers = spread.given.setdefault(wanted.index, [])
        if peer not in takers:
            takers.append(peer)

    def refer(self, peer: PeerId, wanted: Wanted, chunks: int, now: float) -> tuple[list[int], list[PeerId]]:
        """Return the chunks to redirect this peer for, and the peers to try; empty to serve the chunk.

        Other chunks that were sent often enough are included, or the peer would request them one by one.
        """
        spread = self._spreads.get(wanted.root)
        if spread is None or now > spread.at + _KEPT or wanted.drained or (chunks > 1 and not spread.seed):
            return [], []
        first, times = wanted.index, wanted.referred
        if times >= (_TIMES if chunks < _FEW_CHUNKS else 1):
            return [], []
        if not self._is_spent(spread.given.get(first, ())) or not self._understands(peer):
            return [], []
        # Also redirect the most recently sent chunks: they are the rarest, so the peer would request them
        # next. Skip those that we sent to this peer, which may still be in flight.
        foreign = (at for at, takers in reversed(spread.given.items()) if at != first and peer not in takers)
        spent = [first, *islice((at for at in foreign if self._is_spent(spread.given[at])), _NAMED - 1)]
        others = [other for other in spread.pullers if other != peer and self._linked(other)]
        spread.pullers[peer] = None
        if times or chunks >= _FEW_CHUNKS or peer in spread.given[first]:
            return spent, [other for other in spread.given[first] if other in others][:COPIES]
        if chunks == 1:
            return spent, [others[(len(others) - COPIES) // COPIES]]
        return spent, nearest(peer, others, _PARTNERS)

    def _is_spent(self, takers: Sequence[PeerId]) -> bool:
        """Return whether enough peers that got a chunk from us are still linked."""
        return len(takers) >= COPIES and sum(map(self._linked, takers)) >= COPIES
