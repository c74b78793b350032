"""Serve chunks to the peers that request them, and announce newly verified chunks.

Each requester has a queue. `upload_queue.py` decides when a chunk may be sent, to whom, and which
one. A chunk is *granted* when it is handed to the driver for sending.

Requests name content by its root. A peer with read restrictions is served only if we hold that root as an
artifact that it may read; `download/lifecycle.py` ensures that it cannot simply publish one with that root.

Little is granted ahead: two chunks per link, or 20 ms of its throughput. That keeps scheduling decisions
late, and control messages never wait behind a queue of chunks. For the same reason a span of uncompressed
chunks (`content/chunk_spans.py`) holds at most 10 ms of throughput.
"""

from bisect import insort
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

from ringgossip._base.bit_set import BitSet, set_of
from ringgossip._base.bounded import put_newest
from ringgossip._base.rate_meter import RateMeter
from ringgossip.config.settings import Budget
from ringgossip.content.chunk_spans import MAX_SPAN_BYTES
from ringgossip.content.chunks import HASH_BYTES, TINY_BYTES, chunk_count, chunk_length
from ringgossip.content.manifest import PAGE_BYTES
from ringgossip.content.record import Record
from ringgossip.content.saves import is_same_save
from ringgossip.identity import Address, PeerId
from ringgossip.identity.readers import Reader
from ringgossip.kinds import KINDS
from ringgossip.protocol.core import (
    LINK,
    NEVER,
    BudgetUsed,
    LimitHit,
    LinkId,
    Out,
    RandomSource,
    Send,
    SendChunk,
    SendPages,
)
from ringgossip.protocol.lag import Lag
from ringgossip.protocol.links.rate_limits import TokenBucket
from ringgossip.protocol.replicas.holdings.inventory import Inventory
from ringgossip.protocol.settings import UploadSettings
from ringgossip.protocol.upload.budget import Account
from ringgossip.protocol.upload.compression import Compression, is_slow, least_gain, pays_off, small_above
from ringgossip.protocol.upload.referrals import Referrals
from ringgossip.protocol.upload.stream_count import LOCAL_RTT
from ringgossip.protocol.upload.upload_queue import (
    BACKGROUND,
    CRITICAL,
    UPDATE_RANK,
    QueuedChunk,
    Requester,
    UploadQueue,
    order_of,
)
from ringgossip.wire.messages import (
    EXCLUDED_FROM,
    Busy,
    CancelChunks,
    GetChunks,
    GetPages,
    Have,
    HaveMore,
    Interest,
    Message,
    NoChunks,
)

# --- announcing progress --------------------------------------------------------------------------
# Announce our newly verified chunks to peers that are downloading the same content.
#
# Announcements go only to peers that sent `Interest` (`download/sources.py` keeps those few) and may lack one
# of the chunks. They are batched over a short interval, which grows while the CPU is the bottleneck.

_MAX_INDICES = 1024  # chunks per message


class ChunkAnnouncements:
    """The interested peers of each root, and the chunks not yet announced to them."""

    def __init__(self, interval: float, lag: Lag, elsewhere: Mapping[bytes, Mapping[PeerId, int]]) -> None:
        """`elsewhere` maps each root to the chunks that other peers are known to have."""
        self._interval = interval
        self._lag = lag
        self._elsewhere = elsewhere
        self._interested: dict[bytes, dict[PeerId, None]] = {}
        self._news: dict[bytes, list[int]] = {}
        self._announced_at = -NEVER
        self.due = NEVER  # next wakeup

    def __contains__(self, root: bytes) -> bool:
        return root in self._interested

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._interested)

    def interested(self, root: bytes) -> Iterable[PeerId]:
        """Return the peers that are downloading this root."""
        return self._interested.get(root, ())

    def add(self, root: bytes, peer: PeerId) -> None:
        """Register a peer's interest in a root."""
        self._interested.setdefault(root, {})[peer] = None

    def remove(self, root: bytes, peer: PeerId) -> bool:
        """Remove a peer's interest in a root; return whether it was the last one."""
        others = self._interested.get(root)
        if others is None:
            return False
        others.pop(peer, None)
        if others:
            return False
        del self._interested[root]
        return True

    def held(self, root: bytes, index: int, now: float) -> None:
        """Queue the announcement of a newly verified chunk."""
        if root in self._interested:
            self._news.setdefault(root, []).append(index)
            if self.due == NEVER:
                self.due = max(now, self._announced_at + max(self._interval, self._lag.slack))

    def forget(self, root: bytes) -> None:
        """Drop a root's pending announcements, because it is now complete or gone."""
        self._news.pop(root, None)

    def wake(self, now: float) -> Out:
        """Send the announcements that are due."""
        out: Out = []
        if now < self.due:
            return out
        self._lag.timer_fired(self.due, now)
        news, self._news, self._announced_at, self.due = self._news, {}, now, NEVER
        for root, indices in news.items():
            known = self._elsewhere.get(root, {})
            for start in range(0, len(indices), _MAX_INDICES):
                message = HaveMore(root, tuple(indices[start : start + _MAX_INDICES]))
                chunks = set_of(message.indices)
                lacking = (peer for peer in self.interested(root) if known.get(peer, 0) & chunks != chunks)
                out += [Send(peer, message, LINK) for peer in lacking]
        return out


# --- serving ----------------------------------------------------------------------------------

_BURST_SECONDS = 0.015
_AHEAD_ON_TRIAL = 2 * 2**20  # bytes; what is granted stays raw, even if the link turns out to be slow
_SPAN_SECONDS = 0.010
_MAX_SPAN_CHUNKS = 64  # as many as one refusal can name
_MAX_CHUNK_IN_SPAN = 2**17  # bytes; larger chunks gain little, and `referrals.py` decides on each of them
_PAUSE = 1.0  # seconds of idleness after which the throughput measurement restarts
_LAST_SENT = 64  # contents per peer for which sent bytes are remembered
_BITMAP = 900_000  # maximum bitmap bytes per `Have`
# Estimated bytes of a manifest page sent as a delta; it is charged before the page is read.
_PAGE_DELTA_BYTES = 4096


def _may_have_weights(record: Record) -> bool:
    """Return whether a version is a finished file. Databases and logs are left to zstd."""
    return not KINDS[record.kind].live


class Serving:
    """The state machine for uploads."""

    def __init__(
        self,
        *,
        settings: UploadSettings,
        inventory: Inventory,
        rng: RandomSource,
        now: float,
        limit_of: Callable[[PeerId], float | None] = lambda peer: None,
        weight_of: Callable[[PeerId], float] = lambda peer: 1.0,
        budget: Budget | None = None,
        spent: BudgetUsed | None = None,
        rate: float | None = None,
        reader_of: Callable[[PeerId], Reader | None] = lambda peer: None,
        is_wanted_by: Callable[[PeerId, Record], bool] = lambda peer, record: True,
        is_lasting: Callable[[PeerId], bool] = lambda peer: False,
        is_inside: Callable[[PeerId], bool] = lambda peer: False,
        is_outside: Callable[[PeerId], bool] = lambda peer: False,
        has_late_holders: Callable[[Record], bool] = lambda record: False,
        lag: Lag | None = None,
    ) -> None:
        """`rate` limits all sending, in bytes per second.

        `reader_of(peer)` returns what a peer may read; None means everything.
        `is_inside(peer)` and `is_outside(peer)` return whether a peer is in our zone, or in another.
        """
        self._settings = settings
        self._inventory = inventory
        self._limit_of = limit_of
        self._reader_of = reader_of
        self._is_wanted_by = is_wanted_by
        self._is_lasting = is_lasting
        self._has_late_holders = has_late_holders
        self._lag = lag or Lag()
        self._compression = Compression()
        self.account = Account(budget or Budget(), spent or BudgetUsed())
        # A granted chunk is sent at once, so allow only enough burst to make up for late wakeups.
        self._bucket = TokenBucket(rate, now, _BURST_SECONDS)
        self._queue = UploadQueue(settings.starving, weight_of, rng)
        self._requesters: dict[PeerId, Requester] = {}
        self._waiting: dict[PeerId, Requester] = {}  # includes every requester with a non-empty queue
        self._is_outside = is_outside
        self._abroad: dict[PeerId, Requester] = {}  # requesters in other zones with granted chunks
        self._progress = ChunkAnnouncements(settings.progress_interval, self._lag, inventory.chunks_at_peers)
        self._referrals = Referrals(
            linked=self._requesters.__contains__,
            is_inside=is_inside,
            is_outside=is_outside,
        )
        # Content to send first during a drain: root -> negative priority, lowest first.
        self._draining: dict[bytes, int] = {}
        self._grant_at = NEVER
        self.chunk_bytes_not_sent = 0  # upload bytes saved by compression and deltas

    # --- links -----------------------------------------------------------------------

    def link_opened(self, peer: PeerId, now: float) -> Out:
        """Register a newly linked peer as a requester."""
        pages = TokenBucket(self._settings.page_bytes_per_second, now, burst_seconds=1.0)
        bucket = TokenBucket(self._limit_of(peer), now)
        self._requesters[peer] = Requester(peer, pages, bucket)
        return []

    def link_measured(self, peer: PeerId, rtt: float) -> None:
        """Record the round-trip time of a peer's link."""
        if (requester := self._requesters.get(peer)) is not None:
            requester.rtt = rtt

    def link_broken(self, peer: PeerId, now: float) -> Out:
        """Drop all requests and interests of a disconnected peer."""
        requester = self._requesters.pop(peer, None)
        self._waiting.pop(peer, None)
        self._abroad.pop(peer, None)
        if requester is not None:
            for request, index in requester.granted:
                self._queue.settled(peer, request, index)
                self._compression.forget((peer, request, index))
            for root in requester.interests:
                self._lose_interest(root, peer)
        return self._grant(now)

    def _lose_interest(self, root: bytes, peer: PeerId) -> None:
        if self._progress.remove(root, peer):
            self._queue.forget(root)

    # --- messages ----------------------------------------------------------------------

    def receive(self, message: Message, sender: PeerId, source: Address | LinkId, now: float) -> Out:
        """Handle a message from a downloading peer."""
        requester = self._requesters.get(sender)
        if requester is None:
            return []
        match message:
            case Interest():
                return self._heard_interest(requester, message)
            case GetPages():
                return self._heard_get_pages(requester, message, now)
            case GetChunks():
                return self._heard_get_chunks(requester, message, now) + self._grant(now)
            case CancelChunks():
                return self._heard_cancel(requester, message) + self._grant(now)
        return []

    def _available(self, root: bytes, peer: PeerId) -> tuple[Record, BitSet | None] | None:
        """Like `Inventory.available_chunks`, but only among the artifacts that `peer` may read."""
        known = self._inventory.available_chunks(root)
        if known is None or (reader := self._reader_of(peer)) is None:
            return known
        records = self._inventory.with_content(root) or [known[0]]
        return next(((record, known[1]) for record in records if reader.may_read(*record.key)), None)

    def _unavailable(self, peer: PeerId, request: int, root: bytes, reason: str) -> Out:
        """Refuse a request. A peer cannot know our `exclude:`, so say if that is the cause."""
        known, reader = self._inventory.available_chunks(root), self._reader_of(peer)
        if known is not None and reader is not None:
            excluded = reader.refusal(known[0].kind, known[0].name) == "excluded"
            reason = EXCLUDED_FROM + known[0].kind if excluded else "you may not read it"
        return [Send(peer, NoChunks(request, root, (), reason), LINK)]

    def _base_hashes(self, peer: PeerId, record: Record, joined: bytes) -> bytes:
        """Return the delta bases of a request, or none if a delta could reveal what `peer` may not read."""
        reader = self._reader_of(peer) if joined else None
        return joined if reader is None or reader.may_use_deltas(record.kind, record.origin) else b""

    def _heard_interest(self, requester: Requester, message: Interest) -> Out:
        root = message.root
        if not message.wanted:
            requester.interests.pop(root, None)
            requester.sent.pop(root, None)
            self._lose_interest(root, requester.peer)
            return []
        if len(requester.interests) >= self._settings.interests and root not in requester.interests:
            return []
        # A peer that may not read a version learns nothing of our progress, and does not keep it here.
        if self._available(root, requester.peer) or not self._inventory.available_chunks(root):
            requester.interests[root] = None
            self._progress.add(root, requester.peer)
        return self._have(root, requester.peer)

    def _have(self, root: bytes, peer: PeerId) -> Out:
        known = self._available(root, peer)
        if known is None:
            return [Send(peer, Have(root, 0, 0, b""), LINK)]
        if known[1] is None:
            return [Send(peer, Have(root, 2, 0, b""), LINK)]
        # Even with no chunks yet, we can serve the manifest.
        bitmap = known[1].packed()
        return [
            Send(peer, Have(root, 1, start * 8, bitmap[start : start + _BITMAP]), LINK)
            for start in range(0, len(bitmap), _BITMAP)
        ]

    def _heard_get_pages(self, requester: Requester, message: GetPages, now: float) -> Out:
        known = self._available(message.root, requester.peer)
        if known is None or len(message.levels) != len(message.indices):
            return self._unavailable(requester.peer, message.request, message.root, "no manifest here")
        if not requester.pages.may_take(now):
            return [Send(requester.peer, Busy(message.request, self._settings.retry_after), LINK)]
        pages = tuple(dict.fromkeys(zip(message.levels, message.indices, strict=True)))
        record = known[0]
        hashes = self._base_hashes(requester.peer, record, message.bases)
        bases = _bases(tuple(zip(message.levels, message.indices, strict=True)), hashes)
        largest = min(PAGE_BYTES, chunk_count(record.size, record.chunk_size) * HASH_BYTES)
        requester.pages.take(largest * len(pages), now)
        few = min(largest, _PAGE_DELTA_BYTES)
        self._bucket.take(largest * (len(pages) - len(bases)) + few * len(bases), now)
        known_there = tuple(bases.get(page, b"") for page in pages) if bases else ()
        related_only = self._reader_of(requester.peer) is not None
        return [SendPages(requester.peer, message.request, message.root, pages, known_there, related_only)]

    def _heard_get_chunks(self, requester: Requester, message: GetChunks, now: float) -> Out:
        known = self._available(message.root, requester.peer)
        if known is None:
            return self._unavailable(requester.peer, message.request, message.root, "not here")
        settings = self._settings
        if message.priority != CRITICAL and self.account.left() == 0:
            spent = Busy(message.request, settings.spent_retry, self.account.spent_until())
            return [Send(requester.peer, spent, LINK), *self.account.emit_if_spent()]
        waiting = sum(len(other.queue) for other in self._waiting.values())
        indices = tuple(dict.fromkeys(message.indices))
        busy = Send(requester.peer, Busy(message.request, settings.retry_after), LINK)
        if len(requester.queue) + len(indices) > settings.queue:
            return [busy, LimitHit(requester.peer, "chunks that it waits for")]
        if waiting + len(indices) > settings.total_queue:
            return [busy]
        record, chunks = known
        count = chunk_count(record.size, record.chunk_size)
        rank = UPDATE_RANK if message.is_update else KINDS[record.kind].rank
        is_wanted = self._is_wanted_by(requester.peer, record)
        is_backup = not is_wanted and message.priority == BACKGROUND
        is_awaited = is_wanted and KINDS[record.kind].live and self._is_lasting(requester.peer)
        if not requester.queue:
            self._queue.join(requester)
            self._waiting[requester.peer] = requester
            if not requester.granted:
                self._resume(requester, message.root, now)
        requester.speed.expect(record.chunk_size)
        absent = []
        bases = _bases(message.indices, self._base_hashes(requester.peer, record, message.bases))
        for index in indices:
            if index >= count or (chunks is not None and index not in chunks):
                absent.append(index)
                continue
            length = chunk_length(index, record.size, record.chunk_size)
            wanted = QueuedChunk(message.request, message.root, index, length, rank, message.priority, now)
            wanted.is_backup, wanted.is_awaited = is_backup, is_awaited
            wanted.drained = self._rank_in_drain(wanted)
            wanted.compressed, wanted.base = message.compressed, bases.get(index, b"")
            wanted.referred = message.referred
            if requester.queue and requester.queue[-1].order > wanted.order:
                insort(requester.queue, wanted, key=order_of)
            else:
                requester.queue.append(wanted)
        if not absent:
            return []
        return [
            Send(requester.peer, NoChunks(message.request, message.root, tuple(absent), "not here"), LINK)
        ]

    def _resume(self, requester: Requester, root: bytes, now: float) -> None:
        """Account for the time in which a peer requested nothing."""
        if now > requester.left_at + _PAUSE and root not in requester.paused(now):
            requester.throughput = RateMeter(requester.throughput.sample_seconds, now)
        if root in requester.sent:
            # The peer has a rate limit, or its whole request window fits into the socket.
            requester.speed.add(0, now - requester.measured_at, self._lag.slack > 0)
        else:
            requester.speed.begin_transfer()
        requester.measured_at = now

    def _heard_cancel(self, requester: Requester, message: CancelChunks) -> Out:
        gone = set(message.indices)
        requester.queue = [
            wanted
            for wanted in requester.queue
            if wanted.request != message.request or wanted.index not in gone
        ]
        return []

    # --- granting ---------------------------------------------------------------------------------

    def _grant(self, now: float) -> Out:
        """Grant whole chunks while the links and rate limits allow."""
        out: Out = []
        self._grant_at = NEVER
        while True:
            ready = self._ready(now)
            if not ready:
                return out
            if not self._bucket.may_take(now):
                self._grant_at = min(self._grant_at, self._bucket.ready_at(now))
                return out
            # A chunk for another zone leaves the uplink mostly idle, and our neighbours depend on us.
            abroad = max(remote.rtt for remote in self._abroad.values()) if self._abroad else 0.0
            found = self._queue.take(ready, now, max(abroad, self._lag.pause))
            if found is None:
                self._grant_at = min(self._grant_at, self._queue.again_at)
                return out
            requester, wanted = found
            if requester.rtt >= LOCAL_RTT:
                self._lag.long_link_used(now)
            known = self._available(wanted.root, requester.peer)
            if known is None:
                refusal = NoChunks(wanted.request, wanted.root, (wanted.index,), "no longer here")
                out.append(Send(requester.peer, refusal, LINK))
                continue
            chunks = chunk_count(known[0].size, known[0].chunk_size)
            spent, others = self._referrals.refer(requester.peer, wanted, chunks, now)
            if spent:
                out += _refer(requester, wanted, spent, others)
                continue
            self._referrals.given(requester.peer, wanted, known[0], known[1] is None, now)
            out += self._send_chunk(requester, wanted, known[0], now)
            if self.account.left() == 0:
                out += self._refuse_queued()

    def _ready(self, now: float) -> list[Requester]:
        """Return the requesters that can take a chunk now, and schedule those that a rate limit delays."""
        ready = []
        for requester in list(self._waiting.values()):
            if not requester.queue:
                del self._waiting[requester.peer]
            elif not self._has_room(requester):
                continue
            elif requester.bucket.may_take(now):
                ready.append(requester)
            else:
                self._grant_at = min(self._grant_at, requester.bucket.ready_at(now))
        return ready

    def _send_chunk(self, requester: Requester, wanted: QueuedChunk, record: Record, now: float) -> Out:
        """Book a granted chunk, choose its encoding, and send it."""
        chunks = chunk_count(record.size, record.chunk_size)
        if not requester.granted and now > requester.left_at:
            requester.meter.restart(now)
        slot = wanted.request, wanted.index
        if self._is_outside(requester.peer):
            self._abroad[requester.peer] = requester
        rate = self._rate_to(requester)
        is_metered = self.account.left() is not None
        least = least_gain(rate, is_metered)
        tries_floats = _may_have_weights(record) or (is_slow(rate) and not KINDS[record.kind].has_games)
        compress, expected = self._compression.grant(
            (requester.peer, *slot),
            wanted.root,
            wanted.length,
            self._should_compress(requester, wanted, record),
            bool(wanted.base),
            least,
            tries_floats,
        )
        span = [wanted] if compress else self._take_span(requester, wanted, record.chunk_size)
        length = sum(member.length for member in span)
        on_wire = expected if compress else length
        before, _ = requester.granted.get(slot, (0, b""))
        requester.granted[slot] = before + length, wanted.root
        requester.granted_bytes += length
        swarm = wanted.root in self._progress
        self._queue.granted(requester, span, chunks if swarm else None, now, on_wire / length)
        chunk = requester.peer, wanted.request, wanted.root, wanted.index, length
        if compress:
            related_only = bool(wanted.base) and self._reader_of(requester.peer) is not None
            send = SendChunk(
                *chunk,
                compress=True,
                base=wanted.base,
                least_gain=least,
                related_only=related_only,
                tries_floats=tries_floats,
                small_above=self._small_above(requester, is_metered),
                keep_base=self._has_late_holders(record),
            )
        else:
            send = SendChunk(*chunk, count=len(span))
        return [send, *self._charge(requester, on_wire, now)]

    def _small_above(self, requester: Requester, is_metered: bool) -> float:
        """A trainer always lags, so here its slow samples count. The encoder is expected to be slow too."""
        rates = filter(None, (self._rate_to(requester), requester.line_with_lag.meter.rate))
        return small_above(min(rates, default=0.0), is_metered, lagging=self._lag.slack > 0)

    def _take_span(self, requester: Requester, first: QueuedChunk, chunk_size: int) -> list[QueuedChunk]:
        """Return an uncompressed chunk, and the queued chunks that go with it."""
        if chunk_size > _MAX_CHUNK_IN_SPAN or not first.may_join_span:
            return [first]
        key = requester.peer, first.request, first.index
        fitting = min(self._span_bytes(requester) // chunk_size, _MAX_SPAN_CHUNKS)
        limit = int(min(fitting - 1, self._compression.raw_followers(key)))
        span = [first, *self._queue.take_followers(requester, first, limit)] if limit > 0 else [first]
        if len(span) > 1:
            self._compression.joined(key, len(span) - 1)
            requester.spans[first.request, first.index] = span
        return span

    def _span_bytes(self, requester: Requester) -> float:
        """Return how long a span to this peer may be, given its throughput, the limits and the budget."""
        limits = self._bucket.rate, requester.bucket.rate
        left = self.account.left()
        return min(
            MAX_SPAN_BYTES,
            requester.meter.rate * (_SPAN_SECONDS + self._lag.pause),
            *(limit * _SPAN_SECONDS for limit in limits if limit is not None),
            NEVER if left is None else left,
        )

    def _should_compress(self, requester: Requester, wanted: QueuedChunk, record: Record) -> bool:
        limits = self._bucket.rate, requester.bucket.rate, self.account.left()
        return wanted.compressed and pays_off(
            is_fast=self._is_fast(requester, wanted, record),
            is_priced=any(limit is not None for limit in limits) or self._is_outside(requester.peer),
            has_base=bool(wanted.base),
            chunk_size=record.chunk_size,
            sent=requester.sent.get(wanted.root, 0),
        )

    def _is_fast(self, requester: Requester, wanted: QueuedChunk, record: Record) -> bool:
        if is_slow(requester.line.meter.rate):
            return False  # A measurement outweighs a guess.
        if wanted.base and self._lag.slack:
            return False  # To a busy sender even 1 Gbit/s seems fast, and a delta may save nearly all.
        if wanted.base and _may_have_weights(record):
            return False  # All cores make deltas, and the history needs them too. One core encrypts a link.
        return requester.speed.is_fast

    def _charge(self, requester: Requester, length: int, now: float) -> Out:
        """Charge `length` bytes to the limits and the budget; a negative value is a refund."""
        self._bucket.take(length, now)
        requester.bucket.take(length, now)
        return self.account.take(length)

    def may_send(self, now: float) -> float:
        """Return the seconds until non-chunk traffic may be sent; `NEVER` if the budget is used up."""
        return NEVER if self.account.left() == 0 else max(0.0, self._bucket.ready_at(now) - now)

    def sent(self, length: int, now: float) -> Out:
        """Charge `length` bytes of non-chunk traffic to the rate limit and the send budget."""
        self._bucket.take(length, now)
        return self.account.take(length)

    def _rate_to(self, requester: Requester) -> float:
        """Return the achievable send rate to this peer in bytes per second; 0 while unknown."""
        rates = (requester.line.meter.rate, requester.bucket.rate, self._bucket.rate)
        return min((rate for rate in rates if rate), default=0.0)

    def give_first(self, roots: Sequence[bytes], now: float) -> Out:
        """During a drain, serve critical requests for these roots first, in this order.

        An empty `roots` ends the drain.
        """
        ranks = self._ranks_of(roots)
        if ranks == self._draining:
            return []
        self._draining = ranks
        for requester in self._requesters.values():
            for wanted in requester.queue:
                wanted.drained = self._rank_in_drain(wanted)
            requester.queue.sort(key=order_of)
        return self._grant(now)

    def _ranks_of(self, roots: Sequence[bytes]) -> dict[bytes, int]:
        """Number these roots below zero. Neighbours share a number while they are tiny together.

        Nothing is sent while a lower number is in flight, so a thousand small files would go one at a time.
        """
        ranks: dict[bytes, int] = {}
        shared, room = 0, -1
        for rank, root in enumerate(roots, -len(roots)):
            record = self._inventory.complete_record(root)
            size = 0 if record is None else record.size
            if size > room:
                shared, room = rank, TINY_BYTES
            ranks[root] = shared
            room -= size
        return ranks

    def _rank_in_drain(self, wanted: QueuedChunk) -> int:
        """A stop's last games are a few chunks for their trainer, and maybe a whole file for a backup."""
        if self._draining and wanted.rank == UPDATE_RANK:
            # Yesterday's database is endangered too, but it would take all the seconds that are left.
            return -2 * (len(self._draining) + 1) - wanted.is_awaited
        rank = 2 * self._draining.get(wanted.root, 0)
        if rank and wanted.is_awaited:
            return rank - 1
        return rank if wanted.priority == CRITICAL else 0

    def _refuse_queued(self) -> Out:
        """Refuse all queued non-critical requests, because the byte budget is used up."""
        out: Out = []
        for requester in self._requesters.values():
            requests = sorted({wanted.request for wanted in requester.queue if wanted.priority != CRITICAL})
            requester.queue = [wanted for wanted in requester.queue if wanted.priority == CRITICAL]
            retry, reason = self._settings.spent_retry, self.account.spent_until()
            out += [Send(requester.peer, Busy(request, retry, reason), LINK) for request in requests]
        return out

    def _has_room(self, requester: Requester) -> bool:
        settings = self._settings
        if len(requester.granted) < settings.ahead_least:
            return True
        ahead = requester.meter.rate * (settings.ahead_seconds + self._lag.slack)
        if self._lag.slack and requester.speed.is_on_trial:
            ahead = min(ahead, _AHEAD_ON_TRIAL)
        return requester.granted_bytes < min(settings.ahead_most, ahead)

    def chunk_sent(
        self, peer: PeerId, request: int, index: int, length: int, now: float, seconds: float = 0.0
    ) -> Out:
        """Handle a fully sent chunk of `length` bytes on the wire; it waited `seconds` (0: unknown)."""
        requester = self._requesters.get(peer)
        if requester is None:
            return self._grant(now)
        is_float_delta = self._compression.is_float_delta((peer, request, index))
        more, saved = self._compression.left((peer, request, index), length)
        self.chunk_bytes_not_sent += saved
        out = self._charge(requester, more, now) if more else []
        if seconds:
            self._measure(requester, length, saved, seconds, now, may_guess=not is_float_delta)
        _, root = requester.granted.get((request, index), (0, b""))
        put_newest(requester.sent, root, requester.sent.pop(root, 0) + length + saved, _LAST_SENT)
        self._settle(requester, request, index)
        # In-flight bytes and rates are counted uncompressed.
        self._queue.sent(peer, length + saved, now)
        requester.left_at, requester.last_length = now, length + saved
        requester.throughput.add(length + saved, now)
        requester.meter.add(length + saved, now)
        return out + self._grant(now)

    def _measure(
        self, requester: Requester, length: int, saved: int, seconds: float, now: float, *, may_guess: bool
    ) -> None:
        lagging = self._lag.slack > 0
        requester.line.moved(length, seconds, now, lagging)
        requester.line_with_lag.moved(length, seconds, now)
        is_local = requester.rtt < LOCAL_RTT
        guesses = may_guess and requester.speed.guesses(is_local=is_local, length=length, saved=saved)
        elapsed = now - requester.measured_at
        waited = seconds if guesses else max(seconds, elapsed)
        requester.speed.add(length, waited, lagging, guesses, elapsed)
        requester.measured_at = now

    def chunk_unreadable(
        self, peer: PeerId, request: int, root: bytes, index: int, now: float, count: int = 1
    ) -> Out:
        """Refuse a chunk that we could not read, or that no longer matches what was published.

        The cause goes only to our own log, because it contains local paths. The chunks of a span are first
        tried one by one, since most of them may be intact.
        """
        requester = self._requesters.get(peer)
        if requester is not None:
            span = requester.spans.get((request, index))
            self._settle(requester, request, index)
            if span is not None:
                self._queue_singly(requester, span)
                return self._grant(now)
        refusal = NoChunks(request, root, tuple(range(index, index + count)), "it cannot be read here")
        return [Send(peer, refusal, LINK), *self._grant(now)]

    def _queue_singly(self, requester: Requester, span: list[QueuedChunk]) -> None:
        for wanted in span:
            wanted.alone, wanted.drained = True, self._rank_in_drain(wanted)
        requester.queue = sorted(span + requester.queue, key=order_of)
        self._waiting[requester.peer] = requester

    def _settle(self, requester: Requester, request: int, index: int) -> None:
        length, _ = requester.granted.pop((request, index), (0, b""))
        requester.granted_bytes -= length
        requester.spans.pop((request, index), None)
        if not requester.granted:
            self._abroad.pop(requester.peer, None)
        self._queue.settled(requester.peer, request, index)
        self._compression.forget((requester.peer, request, index))

    # --- progress -----------------------------------------------------------------------------

    def chunk_held(self, root: bytes, index: int, now: float) -> None:
        """Schedule the announcement of a newly verified chunk to interested peers."""
        if root in self._inventory.partial:
            self._progress.held(root, index, now)

    def root_completed(self, root: bytes, now: float) -> Out:
        """Announce to interested peers that we now have the complete content."""
        self._progress.forget(root)
        return self._announce_chunks(root)

    def _announce_chunks(self, root: bytes) -> Out:
        return [message for peer in self._progress.interested(root) for message in self._have(root, peer)]

    def root_lost(self, root: bytes, now: float) -> Out:
        """Handle a dropped version: if it was the last with this content, refuse queued requests."""
        if self._inventory.available_chunks(root) is not None:
            return []
        self._progress.forget(root)
        out = self._announce_chunks(root)
        for requester in self._requesters.values():
            requests = sorted({wanted.request for wanted in requester.queue if wanted.root == root})
            requester.queue = [wanted for wanted in requester.queue if wanted.root != root]
            for request in requests:
                out.append(Send(requester.peer, NoChunks(request, root, (), "no longer here"), LINK))
        return out

    def uploads(self, now: float) -> list[tuple[PeerId, list[bytes], float]]:
        """Return (peer, roots, bytes per second) for each peer being served."""
        return [
            (
                requester.peer,
                roots,
                requester.throughput.recent(now, requester.granted_bytes or requester.last_length),
            )
            for requester in self._requesters.values()
            if (roots := requester.pulled() or requester.paused(now))
        ]

    def backlog(self, peer: PeerId) -> int:
        """Return the bytes that a peer has requested and that are not sent yet."""
        requester = self._requesters.get(peer)
        return (
            0
            if requester is None
            else requester.granted_bytes + sum(wanted.length for wanted in requester.queue)
        )

    def sent_to(self, peer: PeerId, root: bytes) -> int:
        """Return the bytes of a content that were recently sent to a peer."""
        requester = self._requesters.get(peer)
        return 0 if requester is None else requester.sent.get(root, 0)

    def is_sending(self, peer: PeerId, root: bytes, since: float) -> bool:
        """Return whether a peer is downloading this root, and we have sent it any chunk since that time."""
        requester = self._requesters.get(peer)
        return requester is not None and root in requester.interests and requester.left_at >= since

    def is_pulled(self, root: bytes) -> bool:
        """Return whether a linked peer is downloading this root, or it is being uploaded to the bucket."""
        if any(record.root == root for record in self._inventory.retained):
            return True
        return root in self._progress or any(
            wanted.root == root for requester in self._waiting.values() for wanted in requester.queue
        )

    def is_save_pulled(self, record: Record) -> bool:
        """Return whether a linked peer is downloading any file that was published together with this one."""
        pulled = (file for root in self._progress for file in self._inventory.with_content(root))
        return any(is_same_save(file, record) for file in pulled)

    def wake(self, now: float) -> Out:
        """Send due announcements, and grant what the rate limits allow."""
        return self._progress.wake(now) + self._grant(now)

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        due = self._progress.due
        return due if due < self._grant_at else self._grant_at

    def set_limits(self, total: float | None, budget: Budget, now: float) -> Out:
        """Set the total send rate limit and the budget, and reload the per-peer limits."""
        self._bucket.set_rate(total, now, _BURST_SECONDS)
        out = self.account.change(budget)
        for requester in self._requesters.values():
            requester.bucket.set_rate(self._limit_of(requester.peer), now)
        return out + self._grant(now)

    def limits_changed(self, peer: PeerId, now: float) -> None:
        """Reload a peer's rate limit, since its node metadata may name another provider."""
        requester = self._requesters.get(peer)
        if requester is not None:
            requester.bucket.set_rate(self._limit_of(peer), now)


def _refer(requester: Requester, wanted: QueuedChunk, spent: list[int], others: list[PeerId]) -> Out:
    """Redirect the requester to `others` for the chunks in `spent`, and remove them from its queue."""
    requests, queue = {wanted.request: None}, []
    for queued in requester.queue:
        if queued.root == wanted.root and queued.index in spent:
            requests[queued.request] = None
        else:
            queue.append(queued)
    requester.queue = queue
    said = (wanted.root, tuple(spent), "others have it from here", b"".join(others))
    return [Send(requester.peer, NoChunks(request, *said), LINK) for request in requests]


def _bases[Piece](pieces: Sequence[Piece], joined: bytes) -> dict[Piece, bytes]:
    """Return the requester's delta base hashes by position, omitting zeros (no base)."""
    hashes = (joined[at : at + HASH_BYTES] for at in range(0, len(joined), HASH_BYTES))
    return {piece: hash_ for piece, hash_ in zip(pieces, hashes, strict=False) if any(hash_)}
