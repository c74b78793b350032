"""Decide which chunk is sent next, and to which peer.

All requesters share one order:

1. Urgency: data being saved by a drain, then small updates and checkpoints, then everything else, and backup
   copies last. While a chunk is in flight, nothing less urgent is sent, because sharing the uplink would
   delay it.
2. Fairness: the requester that has received least, relative to its weight and its request's priority. Twice
   the weight gets twice the bytes. Requesters within one chunk of the minimum count as tied.
3. Rarity: the requester that wants the chunk that we have sent least often. The chunk is then available from
   more peers sooner, and peers have different chunks to exchange.
4. Random choice. If all senders used the same order, the first requester would get the same chunk from
   several at once, and the last one would get none.

To prevent starvation, requests that were passed over for `starving` seconds get up to a ninth of the bytes.

Within one requester's queue, `QueuedChunk.order` sorts chunks by their urgency (`level`), then by the `rank`
of their artifact's kind, and then by the `priority` of their request.

To save system calls, chunks of one request may be sent as a span (`content/chunk_spans.py`).

Sources: for 2, start-time fair queueing (Goyal, Vin, Cheng 1996). For 3, rarest first comes within two rounds
of the lower bound of Mundinger, Weber, Weiss 2008, and random choice does not.
"""

from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from operator import attrgetter

from ringgossip._base.rate_meter import RateMeter
from ringgossip.config.settings import PRIORITIES
from ringgossip.identity import PeerId
from ringgossip.protocol.core import NEVER, RandomSource
from ringgossip.protocol.links.rate_limits import TokenBucket
from ringgossip.protocol.policy.download_order import SHARES
from ringgossip.protocol.upload.compression import SendRate
from ringgossip.protocol.upload.concurrency import ConcurrencyLimit
from ringgossip.protocol.upload.link_speed import LinkSpeed

BACKGROUND = PRIORITIES.index("background")
NORMAL = PRIORITIES.index("normal")
CRITICAL = PRIORITIES.index("critical")

UPDATE_RANK = -1  # of a small update, before that of any kind
_ORDINARY, _BACKUP = 1, 2  # the urgency levels that may starve; checkpoints have 0
# Multiplier that makes the urgency dominate the sort key; it exceeds ranks times priorities.
_LEVEL_STRIDE = 2**32
_LOOKAHEAD = 32  # queue entries compared for rarity; small, as this runs for every chunk
_URGENT_BYTES_PER_STARVED_BYTE = 8  # so starved requests get a ninth of the bytes
_MAX_PAUSE = 10.0  # seconds between two chunks, after which an upload is no longer shown


@dataclass(slots=True)
class QueuedChunk:
    """A requested chunk that is not granted yet."""

    request: int
    root: bytes
    index: int
    length: int
    rank: int  # rank of the artifact's kind, or `UPDATE_RANK`; a lower rank is served first
    priority: int = NORMAL
    asked_at: float = 0.0
    drained: int = 0  # below 0 for data being saved by a drain; the smallest goes first
    compressed: bool = False  # The requester accepts compression.
    base: bytes = b""  # hash of the requester's delta base for this chunk
    referred: int = 0  # how often the requester was redirected without success
    is_backup: bool = False  # The requester will hold it only for others.
    # It is part of a growing file, such as a database, and the requester wants that file and is expected to
    # stay in the cluster. A drain serves such chunks sooner.
    is_awaited: bool = False
    alone: bool = False  # It was part of a span that could not be read, so it is retried by itself.

    @property
    def may_join_span(self) -> bool:
        """Whether it may be part of a span. Each chunk with a base gets its own chance to be a delta."""
        return not self.alone and not self.base

    @property
    def order(self) -> int:
        """The sort key within a requester's queue: urgency, then kind, then priority."""
        return self.level * _LEVEL_STRIDE + self.rank * len(PRIORITIES) + CRITICAL - self.priority

    @property
    def level(self) -> int:
        """The urgency across all requesters; the smallest goes first."""
        return self.drained or (_BACKUP if self.is_backup else int(self.rank > 0))

    @property
    def priority_weight(self) -> float:
        """The weight of its request's priority in fair queueing."""
        return SHARES[PRIORITIES[self.priority]]


def order_of(wanted: QueuedChunk) -> int:
    """Return the order, for sorted insertion."""
    return wanted.order


@dataclass(slots=True)
class Requester:
    """A linked peer as a requester; `queue` is sorted in serving order."""

    peer: PeerId
    pages: TokenBucket  # limits the bytes of manifest pages (lists of chunk hashes) that it may request
    bucket: TokenBucket  # its bandwidth limit
    queue: list[QueuedChunk] = field(default_factory=list)
    # Chunks being sent to this peer: (request number, chunk index) -> (length in bytes, content root).
    granted: dict[tuple[int, int], tuple[int, bytes]] = field(default_factory=dict)
    spans: dict[tuple[int, int], list[QueuedChunk]] = field(default_factory=dict)  # the spans among `granted`
    granted_bytes: int = 0
    virtual_time: float = 0.0  # bytes granted, divided by their weight; the lowest goes next
    served_at: dict[int, float] = field(default_factory=dict)  # by level, of its last chunk in a regular turn
    # Its rate while chunks are in flight, which sizes the grants.
    meter: RateMeter = field(default_factory=lambda: RateMeter(0.05))
    rtt: float = 0.0  # round-trip time without queueing, in seconds
    left_at: float = -NEVER  # when its last chunk was sent
    last_length: int = 0  # of that chunk
    # The roots that it is downloading, and of which it wants us to announce new chunks. An ordered set.
    interests: dict[bytes, None] = field(default_factory=dict)
    line: SendRate = field(default_factory=SendRate)  # measured on its link; a slow link gets compression
    line_with_lag: SendRate = field(default_factory=SendRate)  # also from the samples that `line` discards
    speed: LinkSpeed = field(default_factory=LinkSpeed)
    measured_at: float = 0.0  # the end of the last wait reported to `speed`
    # Its rate including pauses, for status displays.
    throughput: RateMeter = field(default_factory=lambda: RateMeter(0.5))
    sent: dict[bytes, int] = field(default_factory=dict)  # root -> bytes sent, for the latest roots

    def paused(self, now: float) -> list[bytes]:
        """Return the roots of which it is about to request more, as when it limits its own rate."""
        is_recent = now < self.left_at + _MAX_PAUSE
        return [root for root in self.sent if is_recent and root in self.interests]

    def pulled(self) -> list[bytes]:
        """Return the roots for which it has granted or queued chunks."""
        return list(dict.fromkeys([root for _, root in self.granted.values()] + [w.root for w in self.queue]))


class UploadQueue:
    """Chooses the next chunk to send, and tracks the chunks in flight."""

    def __init__(self, starving: float, weight_of: Callable[[PeerId], float], rng: RandomSource) -> None:
        self._limit = ConcurrencyLimit()
        self._starving = starving
        self._weight_of = weight_of
        self._rng = rng
        self._virtual_clock = 0.0  # the highest virtual time at which a requester was served
        # For each level that may starve: the bytes of more urgent levels granted since its last chunk.
        self._bytes_sent_ahead = {_ORDINARY: 0, _BACKUP: 0}
        self._sent: dict[bytes, bytearray] = {}  # root -> how often each chunk was sent, at most 255
        self.again_at = NEVER  # when to call `take` again after it returned None, if no chunk finishes

    def join(self, requester: Requester) -> None:
        """Reactivate an idle requester. It gets no credit for idle time, which could starve others."""
        requester.virtual_time = max(requester.virtual_time, self._virtual_clock)

    def take(
        self, ready: Sequence[Requester], now: float, rtt: float = 0.0
    ) -> tuple[Requester, QueuedChunk] | None:
        """Return the next requester and its chunk, removed from its queue; None if none may go now.

        `rtt` is the round-trip time of a long link that the chunks in flight are on.
        """
        self.again_at = NEVER
        level = min(requester.queue[0].level for requester in ready)
        starved = self._find_starved(ready, _ORDINARY, now) or self._find_starved(ready, _BACKUP, now)
        if starved is not None:
            requester, position = starved
        elif self._limit.allows(level, now, max(rtt, *(requester.rtt for requester in ready))):
            first = [requester for requester in ready if requester.queue[0].level == level]
            # In a drain, two half copies save nothing, so serve one peer at a time.
            requester, position = (
                (min(first, key=lambda requester: requester.peer), 0) if level < 0 else self._fairest(first)
            )
            if level in self._bytes_sent_ahead:
                requester.served_at[level] = now
        else:
            self.again_at = self._limit.again_at
            return None
        return requester, requester.queue.pop(position)

    def take_followers(self, requester: Requester, first: QueuedChunk, limit: int) -> list[QueuedChunk]:
        """Remove and return up to `limit` queued chunks that form a span with the chunk just taken."""
        if self._bytes_sent_ahead.get(first.level):
            return []  # A starved request has earned only one chunk.
        queue, sent = requester.queue, self._sent.get(first.root)

        def follows(wanted: QueuedChunk, distance: int) -> bool:
            if (wanted.index, wanted.request, wanted.root) != (
                first.index + distance,
                first.request,
                first.root,
            ):
                return False
            is_as_rare = sent is None or sent[wanted.index] <= sent[first.index]
            return is_as_rare and wanted.may_join_span

        start = next((at for at, wanted in enumerate(queue[:_LOOKAHEAD]) if follows(wanted, 1)), len(queue))
        followers: list[QueuedChunk] = []
        for wanted in queue[start : start + limit]:
            if not follows(wanted, len(followers) + 1):
                break
            followers.append(wanted)
        del queue[start : start + len(followers)]
        return followers

    def _find_starved(
        self, ready: Sequence[Requester], level: int, now: float
    ) -> tuple[Requester, int] | None:
        """Return a requester that is starved at this level, and the queue position of its next such chunk."""
        if not self._bytes_sent_ahead[level]:
            return None
        found = None
        for requester in ready:
            queue = requester.queue
            if queue[-1].level < level or (
                found is not None and found[0].virtual_time <= requester.virtual_time
            ):
                continue
            position = bisect_left(queue, level, key=attrgetter("level"))
            wanted = queue[position]
            waited = now - max(wanted.asked_at, requester.served_at.get(level, 0.0))
            is_earned = self._bytes_sent_ahead[level] >= _URGENT_BYTES_PER_STARVED_BYTE * wanted.length
            if wanted.level == level and waited >= self._starving and is_earned:
                found = requester, position
        return found

    def _fairest(self, requesters: Sequence[Requester]) -> tuple[Requester, int]:
        """Return the next of these equally urgent requesters, and the queue position of its chunk."""
        if len(requesters) == 1:
            return requesters[0], self._rarest(requesters[0].queue)[1]
        least = min(requester.virtual_time for requester in requesters)
        tied = [
            requester
            for requester in requesters
            if requester.virtual_time == least
            or requester.virtual_time - self._cost(requester, requester.queue[0]) < least
        ]
        start = self._rng.getrandbits(16) * len(tied) >> 16 if len(tied) > 1 else 0
        best, position, fewest = tied[start], 0, 256
        for requester in (*tied[start:], *tied[:start]):
            times, rarest = self._rarest(requester.queue)
            if times < fewest:
                fewest, best, position = times, requester, rarest
            if not times:
                break
        return best, position

    def _cost(self, requester: Requester, wanted: QueuedChunk) -> float:
        return wanted.length / (wanted.priority_weight * self._weight_of(requester.peer))

    def _rarest(self, queue: Sequence[QueuedChunk]) -> tuple[int, int]:
        """Return the send count and queue position of the least-sent chunk near the head of the queue.

        Only chunks with the same content and order as the first are considered.
        """
        first = queue[0]
        sent = self._sent.get(first.root)
        if sent is None:
            return 0, 0
        fewest, best = sent[first.index], 0
        for position in range(1, min(_LOOKAHEAD, len(queue))):
            if not fewest:
                break
            wanted = queue[position]
            if wanted.root == first.root and wanted.order == first.order and sent[wanted.index] < fewest:
                fewest, best = sent[wanted.index], position
        return fewest, best

    def granted(
        self,
        requester: Requester,
        span: Sequence[QueuedChunk],
        chunks: int | None,
        now: float,
        compression_ratio: float = 1.0,
    ) -> None:
        """Account for a granted body of one or more chunks.

        `compression_ratio` is its expected size on the wire, divided by its length. `chunks` is its content's
        chunk count if peers have registered interest in it, otherwise None.
        """
        first, length = span[0], sum(wanted.length for wanted in span)
        self._limit.granted((requester.peer, first.request, first.index), length, first.level, now)
        for level, passed in self._bytes_sent_ahead.items():
            if first.level <= level:
                self._bytes_sent_ahead[level] = passed + length if first.level < level else 0
        self._virtual_clock = max(self._virtual_clock, requester.virtual_time)
        requester.virtual_time += compression_ratio * self._cost(requester, first) * (length / first.length)
        if chunks is not None:
            sent = self._sent.get(first.root)
            if sent is None:
                sent = self._sent[first.root] = bytearray(chunks)
            for wanted in span:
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
