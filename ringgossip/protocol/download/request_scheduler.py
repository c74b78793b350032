"""Decide which chunks to request from which peer, and when.

Each source has a request window of what its link delivers in a quarter of a second plus four round trips. All
sources share one budget of bytes in flight and one token bucket.

- **Source selection**: a slow or misbehaving source gets requests only for chunks that no better source has.
- **Deltas first**: so does a source that sends whole chunks, while another one sends deltas and keeps up.
- **Small before bulk**: only requests of the same or a better rank count against a download's window, so a
  new game is requested at once. Within a rank the oldest download goes first. Bulk always keeps one request
  beside the small downloads that overtake it.
- **Hedged requests**: an idle source with nothing new to offer gets requests for chunks that are overdue from
  other sources. A chunk counts as queued until its first byte arrives, and then as begun.
- **Fairness**: when our downlink is the bottleneck, the most urgent download goes first, whichever peer has
  it. Within one rank, sources share the bandwidth in proportion to the drain urgency of their downloads. A
  waiting source is never more than one request behind its share, so none starves, and an idle source
  accumulates no credit.

Sources: Goyal, Vin, Cheng 1996, start-time fair queueing; Dean and Barroso 2013, "The tail at scale".
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Final

from ringgossip._base.bit_set import without
from ringgossip._base.bounded import put_newest
from ringgossip.config.settings import PRIORITIES
from ringgossip.content.pointers import is_saved_pointer
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.protocol.core import BY_ASKING, LINK, NEVER, Out, RandomSource, RouteFailed, RouteWorked, Send
from ringgossip.protocol.download.chunk_picker import pick
from ringgossip.protocol.download.pull import ALL, ASKING, MAX_PARTIAL_SOURCES, Phase, Pull
from ringgossip.protocol.download.sources import ChunkRequest, ChunkSource
from ringgossip.protocol.download.zones import Zones
from ringgossip.protocol.lag import Lag
from ringgossip.protocol.links.breakers import Breakers
from ringgossip.protocol.links.rate_limits import LATE, TokenBucket
from ringgossip.protocol.policy.download_order import SizeClass, is_rank_of_backup
from ringgossip.protocol.policy.rules import Rules
from ringgossip.protocol.replicas.assignment.local_demand import LocalDemand
from ringgossip.protocol.settings import DownloadSettings
from ringgossip.protocol.upload.stream_count import LOCAL_RTT
from ringgossip.wire.messages import CancelChunks, GetChunks, GetPages

_HANGS = 3.0  # minimum seconds of silence until a source stops counting as active
# Hedging counts as cheap while it wastes at most this fraction of the received bytes. Waste arises when busy
# peers see a cancellation too late.
_WASTE = 0.04
_MIN_SOURCES_TO_SPARE = 8  # With fewer active partial holders, hedge even if it is not cheap.
_MAX_DUPLICATES = 0.1  # Above this fraction of duplicates, the hedge delay is no longer capped.
_MAX_UNPACED_DOWNLOADS = 64  # A scheduling round visits every download. With more than this,
_ROUND_SECONDS = 0.02  # rounds are at least this far apart.
# A source that sends over half of each chunk yields to one that needs a quarter of its bytes, unless that
# takes eight times as long.
_WHOLE_SHARE, _DELTA_GAIN, _MAX_SLOWDOWN = 0.5, 4, 8
# After a training step, a delta has under this share of its chunk's bytes. A request for four of them then
# costs the source more CPU than their bytes do, so requests and windows are this many times larger.
_SPARSE_SHARE: Final = 1 / 16
_SPARSE_BATCH: Final = 4
_SPARSE_WINDOW: Final = 2
_STARVED_RANK = -1  # the rank of a starved download; precedes every other
_BOOST_EVERY = 9  # On a slow link, starved downloads get at most one in this many requests.
_MAX_STRIKE_ENTRIES = 4096  # disconnected peers whose wrong chunks are remembered
_outstanding, _rank = attrgetter("outstanding"), attrgetter("rank")


class RequestScheduler:
    """Tracks linked peers as sources and issues their requests; updates only a pull's request state."""

    def __init__(
        self,
        *,
        settings: DownloadSettings,
        me: PeerId,
        rules: Rules,
        demand: LocalDemand,
        pullers: Callable[[Record], Sequence[PeerId]],
        breakers: Breakers,
        suspected: Callable[[PeerId], bool],
        rng: RandomSource,
        now: float,
        pulls: Mapping[bytes, Pull],
        lag: Lag,
    ) -> None:
        """`pulls` maps root to active download; the caller adds and removes entries."""
        self._settings = settings
        self._me = me
        self._lag = lag
        self._rng = rng
        self._rules = rules
        self._demand = demand
        self._breakers = breakers
        self._suspected = suspected
        self._pulls = pulls
        self._boost_at = now
        self._since_boost = 0  # requests for chunks
        self._bucket = TokenBucket(rules.settings.bandwidth.receive_bytes_per_second, now, LATE)
        self._fairness = DownloadFairness()
        self.sources: dict[PeerId, ChunkSource] = {}
        self.zones = Zones(
            settings=settings,
            me=me,
            rules=rules,
            demand=demand,
            pullers=pullers,
            sources=self.sources,
            suspected=suspected,
        )
        # Every source with open requests or in a pause after `Busy`. In a large cluster these are few.
        self.engaged: dict[PeerId, ChunkSource] = {}
        self._strikes: dict[PeerId, int] = {}  # disconnected peer -> number of wrong chunks it sent
        self._limits: dict[ArtifactKey, TokenBucket] = {}  # per-artifact rate limits set by the user
        self._request = 0
        self._scanned_at = self._scan_at = -NEVER  # last and next scan for chunks to hedge
        self._found_late: dict[bytes, LateChunks] = {}  # per-round cache, by root
        self._working: dict[bytes, int] = {}  # per-round cache: root -> active partial holders
        self.ask_at = NEVER  # when a bucket or an overdue chunk allows the next request
        self.limited_until = -NEVER  # the end of the last wait for our total rate limit
        self._filled_at = -NEVER
        self._short = False  # The last round ran out of budget or tokens and may have skipped a source.
        self._owed = 0  # per-round cache of `bytes_in_flight`

    # --- sources and limits ------------------------------------------------------------------

    def link_opened(self, peer: PeerId, now: float) -> None:
        """Add a newly linked peer as a source."""
        limit = TokenBucket(self._rules.bandwidth_limit_of(peer).rate, now, LATE)
        self.sources[peer] = ChunkSource(peer, self._strikes.pop(peer, 0), bucket=limit)

    def link_broken(self, peer: PeerId) -> None:
        """Remove a source; its outstanding requests become available to other sources."""
        source = self.sources.pop(peer, None)
        self.engaged.pop(peer, None)
        if source is None:
            return
        if source.strikes:
            # Strikes survive a reconnect.
            put_newest(self._strikes, peer, source.strikes, _MAX_STRIKE_ENTRIES)
        for pending in list(source.requests.values()):
            self.give_back(source, pending)

    def limit(self, key: ArtifactKey, bucket: TokenBucket | None) -> None:
        """Limit this artifact's download rate with `bucket` until it completes; None removes the limit."""
        self._limits.pop(key, None)
        if bucket is not None:
            self._limits[key] = bucket

    def may_receive(self, now: float) -> float:
        """Return the seconds until bytes from the object store may be received."""
        return max(0.0, self._bucket.ready_at(now) - now)

    def received(self, length: int, now: float) -> None:
        """Charge `length` bytes from the object store to the total receive limit."""
        self._bucket.take(length, now)

    def set_limits(self, total: float | None, now: float) -> None:
        """Set the total receive rate limit, and reload the per-peer limits from the rules."""
        self._bucket.set_rate(total, now, LATE)
        for source in self.sources.values():
            source.bucket.set_rate(self._rules.bandwidth_limit_of(source.peer).rate, now, LATE)

    def cancel(self, root: bytes) -> Out:
        """Cancel all outstanding chunk requests for this root."""
        out: Out = []
        for source in self.engaged.values():
            for pending in list(source.requests.values()):
                if pending.root == root and pending.waiting and not pending.pages:
                    out.append(Send(source.peer, CancelChunks(pending.request, tuple(pending.waiting)), LINK))
        return out

    def forget(self, root: bytes) -> None:
        """Drop all request state for a root whose download has ended."""
        for source in self.engaged.values():
            for pending in [pending for pending in source.requests.values() if pending.root == root]:
                source.forget(pending)
        self.engaged = {peer: source for peer, source in self.engaged.items() if not source.is_idle()}

    # --- requesting -------------------------------------------------------------------------------

    def give_back(self, source: ChunkSource, pending: ChunkRequest) -> None:
        """Abandon a request, so that its chunks can be requested from other sources."""
        self.refund(source, pending.root, sum(pending.waiting.values()))
        items = source.forget(pending)
        pull = self._pulls.get(pending.root)
        if pull is None:
            return
        if pending.pages:
            for page in pending.pages:
                if pull.pages_asked.get(page) == source.peer:
                    del pull.pages_asked[page]
        else:
            pull.give_back(items)

    def refused(self, source: ChunkSource, pending: ChunkRequest) -> None:
        """Handle a `Busy` reply: the request's chunks can be requested from other sources.

        The source's byte budget can run out in the middle of a request, and the refusal overtakes the chunks
        granted until then. Those have been charged to its budget, so we still accept them.
        """
        pull = self._pulls.get(pending.root)
        if pull is None or pending.pages or not source.busy_because or pending.asked_at > source.busy_since:
            return self.give_back(source, pending)
        items = list(pending.waiting)
        self.refund(source, pending.root, sum(pending.waiting.values()))
        for index in items:
            source.cancel(pending, index)
        source.release(pending, items)
        return pull.give_back(items)

    def refund(self, source: ChunkSource, root: bytes, unused: int) -> None:
        """Return `unused` requested bytes that will not arrive to every rate limit that counted them."""
        for bucket in self._limits_on(source, root):
            bucket.refund(unused)

    def charge(self, source: ChunkSource, root: bytes, came: int, now: float) -> None:
        """Charge the rate limits for requested bytes, or for refunded bytes that arrived anyway."""
        for bucket in self._limits_on(source, root):
            bucket.take(came, now)

    def _limits_on(self, source: ChunkSource, root: bytes) -> list[TokenBucket]:
        pull = self._pulls.get(root)
        own = self._limits.get(pull.record.key) if pull is not None else None
        return [self._bucket, source.bucket, *([] if own is None else [own])]

    def bytes_in_flight(self) -> int:
        """Return the bytes requested and not yet stored."""
        return sum(map(_outstanding, self.engaged.values()))

    def awaits_turn(self, pull: Pull, now: float) -> bool:
        """Return whether an idle download has a holder that answers, so that it only waits behind others."""
        missing = ~pull.have.as_int()
        useful = (peer for peer, chunks in pull.holders.items() if not pull.verified or chunks & missing)
        return any(self.sources[peer].is_answering(now) for peer in useful) and len(self._pulls) > 1

    def _in_turn(self, now: float) -> list[Pull]:
        """Return the downloads by urgency; periodically a starved one is moved to the front."""
        # Skip a single-chunk download that has nothing left to request: its manifest page is already
        # requested, or its chunk is and no second holder exists.
        pulls = [
            pull
            for pull in self._pulls.values()
            if pull.count > 1
            or (pull.phase in ASKING and not pull.pages_asked and (not pull.asked or len(pull.holders) > 1))
        ]
        if any(pull.record.is_preview for pull in pulls):
            # On a slow link, a preview of the next checkpoint would take bandwidth from the current one.
            busy_kinds = {pull.record.kind for pull in pulls if _holds_previews_back(pull)}
            pulls = [
                pull for pull in pulls if not (pull.record.is_preview and pull.record.kind in busy_kinds)
            ]
        pulls.sort(key=_rank)
        if self._bucket.rate and any(map(_is_about_to_ask, pulls)):
            # A backup copy would spend the tokens while the next checkpoint opens its file.
            return [pull for pull in pulls if not is_rank_of_backup(pull.rank)]
        may_boost = now >= self._boost_at and self._since_boost >= _BOOST_EVERY and self._bucket.may_take(now)
        if may_boost and pulls and pulls[-1].rank > pulls[0].rank:
            waiting = [pull for pull in pulls if pull.phase is Phase.PULLING and pull.needed]
            last = min(waiting, key=lambda pull: pull.asked_last, default=pulls[0])
            if now >= max(last.asked_last, last.started_at) + self._settings.starving:
                self._boost_at = now + self._settings.mercy
                self._since_boost = 0
                pulls.remove(last)
                pulls.insert(0, last)
        return pulls

    def fill(self, now: float) -> Out:
        """Send as many requests as windows, budget and tokens allow; best source and top rank first."""
        out: Out = []
        if len(self._pulls) > _MAX_UNPACED_DOWNLOADS and now < self._filled_at + _ROUND_SECONDS:
            self.ask_at = self._filled_at + _ROUND_SECONDS
            return out
        self.ask_at, self._filled_at = NEVER, now
        self._found_late.clear()
        self._working.clear()
        thin, self._short = self._is_thin(), False
        if not self._pulls:
            return out
        self._owed = self.bytes_in_flight()
        pulls = self._in_turn(now)
        # Consider only holders: in a large cluster they are a small part of the sources.
        holders = {peer: None for pull in pulls if pull.phase in ASKING for peer in pull.holders}
        ready = self._refresh([self.sources[peer] for peer in holders], now)
        # Rotate randomly, or every peer's first link would do most of the work.
        if len(ready) > 1:
            turn = self._rng.getrandbits(16) % len(ready)
            ready = ready[turn:] + ready[:turn]
        if thin:
            return self._fill_thin(ready, pulls, now)
        ready.sort(key=lambda source: source.rank(now))
        while ready and self._may_ask(now):
            still = []
            for source in ready:
                asked = self._ask(source, pulls, now)
                if asked:
                    out += asked
                    still.append(source)
                    if not self._may_ask(now):
                        break
            ready = still
        return out

    def _is_thin(self) -> bool:
        """Return whether sources compete for our bandwidth or in-flight budget."""
        return self._short or self._bucket.rate is not None

    def _fill_thin(self, ready: list[ChunkSource], pulls: list[Pull], now: float) -> Out:
        """Send requests one at a time, each to the source that is next in fair order."""
        out = self._ask_for_pointers(ready, pulls, now)
        while self._may_ask(now):
            for source in self._fairness.in_turn(ready, pulls, now):
                asked = self._ask(source, pulls, now)
                out += asked
                if asked:
                    break
                ready.remove(source)
            else:
                break
        return out

    def _ask_for_pointers(self, ready: list[ChunkSource], pulls: list[Pull], now: float) -> Out:
        """Request the few bytes of a save's `latest` even while our rate limit is in debt.

        The next save overwrites it, and its checkpoint could then never be delivered.
        """
        pointers = [pull for pull in pulls if is_saved_pointer(pull.record)] if self._bucket.rate else []
        out: Out = []
        for source in ready if pointers else ():
            while asked := self._ask(source, pointers, now):
                out += asked
        return out

    def refill(self, source: ChunkSource | None, now: float, alone: bool = False) -> Out:
        """Send more requests to this source, when nothing has changed for the others.

        If sources compete for our bandwidth, run a full fair round instead, unless `alone` is set.
        """
        if source is None or (self._is_thin() and not alone):
            return self.fill(now)
        out: Out = []
        ready = self._refresh([source], now) if self._pulls else []
        if not ready:
            return out
        self._found_late.clear()
        self._working.clear()
        self._owed = self.bytes_in_flight()
        pulls = self._in_turn(now)
        while self._may_ask(now):
            asked = self._ask(source, pulls, now)
            if not asked:
                break
            out += asked
        return out

    def _refresh(self, sources: list[ChunkSource], now: float) -> list[ChunkSource]:
        """Update these sources from membership and breakers; return those that may get critical requests."""
        for source in sources:
            source.suspected = self._suspected(source.peer)
            source.held_until = self._breakers.held_until(source.peer, BY_ASKING, now)
            if now < source.held_until:
                self.ask_at = min(self.ask_at, source.held_until)
        return [source for source in sources if source.may_be_asked_critically(now)]

    def _note_asked(self, source: ChunkSource, now: float) -> None:
        """Record a request to this source; for a half-open breaker, it is the single trial."""
        self.engaged[source.peer] = source
        if source.rtt >= LOCAL_RTT or self._rules.is_in_other_zone(source.peer):
            self._lag.long_link_used(now)
        self._breakers.tried(source.peer, BY_ASKING, now)
        source.held_until = self._breakers.held_until(source.peer, BY_ASKING, now)

    def _may_ask(self, now: float) -> bool:
        if not self._bucket.may_take(now):
            self._short = True
            self.limited_until = self._bucket.ready_at(now)
            self.ask_at = min(self.ask_at, self.limited_until)
            return False
        return True

    def _ask(self, source: ChunkSource, pulls: list[Pull], now: float) -> Out:
        """Send one more request to this source, or nothing."""
        settings = self._settings
        if source.chunks >= settings.most_chunks or now < source.held_until:
            return []
        if not source.bucket.may_take(now):
            self.ask_at = min(self.ask_at, source.bucket.ready_at(now))
            return []
        for pull in pulls:
            holding = pull.holders.get(source.peer)
            if holding is None:
                continue
            if pull.phase is Phase.MANIFEST:
                asked = self._ask_pages(source, pull, holding, now)
                if asked:
                    if pull.count == 1:
                        pulls.remove(pull)  # A single-chunk download has only one manifest page.
                    return asked
                continue
            if pull.phase is not Phase.PULLING or not holding:
                continue
            if now < source.spent_until and self._demand.priority_of(pull.record) != "critical":
                continue
            own = self._limits.get(pull.record.key)
            if own is not None and not own.may_take(now):
                self.ask_at = min(self.ask_at, own.ready_at(now))
                continue
            indices = self._choose(source, pull, holding, own, now)
            if indices:
                if pull.count == 1 == len(pull.holders):
                    pulls.remove(pull)
                return self._send_request(source, pull, indices, now)
        return []

    def _choose(
        self, source: ChunkSource, pull: Pull, holding: int, own: TokenBucket | None, now: float
    ) -> list[int]:
        """Return the chunks to request from this source: unrequested ones, or else overdue ones."""
        usable = holding if pull.stripes is None else holding & self.zones.allowed(pull, source.peer, now)
        usable = self._without_deltas(usable, source, pull, now)
        candidates = pull.needed if usable == ALL else pull.needed & usable
        may_hedge = not source.outstanding and pull.asked and usable
        if not candidates and not may_hedge:
            return []
        chunk_size = pull.record.chunk_size
        is_sparse = _sends_sparse_deltas(source, pull)
        window = self._window(source, chunk_size, is_partial=holding != ALL, is_sparse=is_sparse, now=now)
        is_full = source.outstanding >= window and self._owed_first(source, pull) >= window
        if is_full and not self._is_crowded_out(source, pull):
            return []
        at_work = 0 if holding == ALL or source.outstanding else self._at_work(pull, now)
        if at_work >= MAX_PARTIAL_SOURCES:
            return []
        if at_work and source.peer not in pull.neighbours(self._me):
            return []  # Partial holders beyond our neighbours only help out when no other is sending.
        limit = self._limit(pull, window, is_sparse, now)
        if not limit:
            self._short = True
            return []
        for bucket in (source.bucket, own):
            if bucket is not None and bucket.rate is not None:
                limit = min(limit, max(1, int(bucket.level(now)) // chunk_size))
        if pull.record.is_folder:
            # Request the listing first: it maps the other chunks to files (`content/folders.py`).
            candidates = candidates & pull.end or candidates
        candidates = leave_to_better(candidates, pull, source, self.sources, now)
        indices: list[int] = []
        if candidates:
            indices = pick(pull.availability.rarest(candidates), pull.count, limit, self._rng)
        if not indices and not source.outstanding and (at_work < _MIN_SOURCES_TO_SPARE or _is_cheap(pull)):
            indices = self._hedge(source, pull, usable, limit, now)
        return indices

    def _without_deltas(self, usable: int, source: ChunkSource, pull: Pull, now: float) -> int:
        """Remove the chunks that another source sends in far fewer bytes, while that makes progress.

        A player has missed a step. The trainer no longer has the player's version, and sends whole chunks.
        Another player has it in its history, and sends deltas. No node announces its history, so we go by
        what each has sent so far.
        """
        if pull.base is None or (own_share := source.wire_shares.get(pull.base.root, 0.0)) <= _WHOLE_SHARE:
            return usable
        for peer, holding in pull.holders.items():
            other = self.sources[peer]
            if other.wire_shares.get(pull.base.root, 1.0) * _DELTA_GAIN > own_share:
                continue
            idle_at = other.last_progress + _HANGS
            keeps_up = not other.meter.rate or other.meter.rate * _MAX_SLOWDOWN >= source.meter.rate
            if now < idle_at and keeps_up and other.may_be_asked(now) and other.rank(now) <= source.rank(now):
                self.ask_at = min(self.ask_at, idle_at)
                allowed = ALL if pull.stripes is None else self.zones.allowed(pull, peer, now)
                usable &= ~(holding & allowed)
        return usable

    def _window(
        self, source: ChunkSource, chunk_size: int, is_partial: bool, is_sparse: bool, now: float
    ) -> int:
        """Return the bytes that may be outstanding at a source."""
        settings = self._settings
        slack = self._lag.slack
        largest = settings.largest_window * (_SPARSE_WINDOW if is_sparse else 1)
        window = source.window(chunk_size, settings.window_seconds + slack, largest, now)
        if slack and is_partial:
            # Request a whole batch of announced chunks. The source's rate is low only for lack of new ones.
            return max(window, int(settings.largest_window * slack))
        return window

    def _at_work(self, pull: Pull, now: float) -> int:
        """Return how many partial holders are currently sending to us."""
        found = self._working.get(pull.root)
        if found is not None:
            return found
        since = now - max(_HANGS, 4 * (pull.delay + pull.usual))
        others = (self.sources[peer] for peer, holding in pull.holders.items() if holding != ALL)
        found = sum(1 for other in others if other.outstanding and other.last_progress >= since)
        self._working[pull.root] = found
        return found

    def _owed_first(self, source: ChunkSource, pull: Pull) -> int:
        """Return this source's outstanding bytes of equal or higher urgency; it sends those first."""
        if len(self._pulls) == 1:
            return source.outstanding
        return sum(
            sum(pending.waiting.values())
            for pending in source.requests.values()
            if (other := self._pulls.get(pending.root)) is None or other.rank <= pull.rank
        )

    def _is_crowded_out(self, source: ChunkSource, pull: Pull) -> bool:
        """Return whether a large download has lost a source's whole window to those that are only smaller."""
        if pull.lane is not SizeClass.BULK:
            return False
        as_small = self._demand.rank(pull.record, SizeClass.SMALL)
        others = filter(None, (self._pulls.get(pending.root) for pending in source.requests.values()))
        return all(other.lane is SizeClass.UPDATE or as_small <= other.rank < pull.rank for other in others)

    def _limit(self, pull: Pull, window: int, is_sparse: bool, now: float) -> int:
        """Return how many chunks the next request may name."""
        chunk_size, room = pull.record.chunk_size, self._settings.in_flight - self._owed
        if room < self._settings.in_flight // 2:
            # Reserve room, or a database's small chunks would keep an urgent model's large chunk out.
            urgent = (other for other in self._pulls.values() if other.rank < pull.rank and other.needed)
            room -= max(
                (other.record.chunk_size for other in urgent if other.record.chunk_size > chunk_size),
                default=0,
            )
        if room < chunk_size:
            # A chunk larger than the whole budget is allowed when nothing else is in flight.
            return 0 if self._owed else 1
        batch = self._settings.batch * (_SPARSE_BATCH if is_sparse else 1)
        most = min(batch, window // 2, self._bucket.level(now))
        if is_sparse and room < most <= len(pull.asked) * chunk_size:
            return 0  # With several sources, each stored chunk would cause a request for just one more.
        return min(self._settings.request_chunks, max(1, int(most) // chunk_size), room // chunk_size)

    def _hedge(self, source: ChunkSource, pull: Pull, holding: int, limit: int, now: float) -> list[int]:
        """Choose chunks to hedge on this idle source, because other sources may have long queues.

        A chunk that has not begun is requested from a few sources. The first to deliver a byte sends it, and
        the others are cancelled at once. A chunk that has begun but is slow is requested once more: one chunk
        at a time, since most do finish, or many if the sender is very late.

        A training node hedges no more than other nodes: senders already serve requests by weight, and hedging
        speeds up every node. In the story `training_started` with 1 MB/s uplinks, all nodes have their copy
        after 0.87 s (the lower bound is 0.75 s). Without hedging, the training node takes 1.7 s and the
        others 2.1 s.
        """
        settings, pause = self._settings, self._pause(pull)
        if now >= self._scan_at:
            # The scan visits every outstanding chunk, so all idle sources share one periodic scan.
            self._scanned_at, self._scan_at = now, now + max(pause, settings.look_at_least)
        if not pull.asked:
            return []
        if source.scanned_at.get(pull.root) == self._scanned_at:
            self.ask_at = min(self.ask_at, self._scan_at)
            return []
        if self._scanned_at not in source.scanned_at.values():
            source.scanned_at.clear()
        source.scanned_at[pull.root] = self._scanned_at
        found = self._found_late.get(pull.root)
        if found is None:
            timeout = self._late_after(pull, settings.second_ask)
            # A chunk that is barely slower than usual is probably in transit, and a hedge would duplicate it.
            # On a bulk connection, we learn that a chunk has begun only when it is complete.
            queued = 2 * pull.delay + pull.usual
            if pull.bytes_twice <= _MAX_DUPLICATES * pull.bytes_received:
                queued = min(queued, settings.very_late if pull.bytes_twice else settings.second_ask)
            queued = max(pause, queued) + 2 * self._lag.extra_timeout
            found = find_late_chunks(pull, self.engaged.values(), now, queued, timeout, settings.asked_of)
            self._found_late[pull.root] = found
        # Scan again when the next chunk becomes late. New requests and announcements can move the scan
        # forward (`_scan_by`).
        self._scan_at = min(self._scan_at, max(now + pause, found.due))
        self.ask_at = min(self.ask_at, self._scan_at)
        if few := found.of(holding, found.overdue):
            order = sorted((pull.asked.get(index, 0), self._rng.getrandbits(16), index) for index in few)
            return found.take([index for _, _, index in order[:limit]])
        if not (late := found.of(holding, found.slow)):
            return []
        start = self._rng.getrandbits(16) * len(late) >> 16
        many = now >= min(found.slow[index] for index in late) + self._late_after(pull, settings.very_late)
        return found.take((late[start:] + late[:start])[: limit if many else 1])

    def _pause(self, pull: Pull) -> float:
        """Return the seconds between scans for chunks to hedge."""
        return min(1.0, max(self._settings.look_again, self._lag.slack, 0.25 * pull.usual))

    def schedule_hedge_scan(self, pull: Pull, now: float) -> None:
        """Schedule a hedging scan after the usual pause, because a peer announced more chunks."""
        self._scan_by(max(now, self._scanned_at + self._pause(pull)))

    def _scan_by(self, when: float) -> None:
        """Move the next hedging scan forward to `when`, and the wakeup too if it waits for that scan."""
        if when < self._scan_at:
            self.ask_at = when if self.ask_at == self._scan_at else self.ask_at
            self._scan_at = when

    def _late_after(self, pull: Pull, least: float) -> float:
        """Return the seconds that a chunk may be in transit before it counts as late.

        The timeout is relative to other chunks: if all are slow, our own link is the bottleneck and hedging
        would only add load. Source: Dean and Barroso 2013, "The tail at scale".
        """
        return max(least, 2 * (pull.usual or self._settings.very_late)) + self._lag.extra_timeout

    def _send_request(self, source: ChunkSource, pull: Pull, indices: list[int], now: float) -> Out:
        self._request = self._request % (2**32 - 1) + 1
        waiting = {index: pull.length(index) for index in indices}
        priority = self._demand.priority_of(pull.record)
        pending = ChunkRequest(self._request, pull.root, waiting, now, critical=priority == "critical")
        if not source.outstanding and pull.root in self._working:
            self._working[pull.root] += 1
        source.asked(pending, now)
        self._note_asked(source, now)
        amount = sum(waiting.values())
        self._owed += amount
        self._scan_by(now + self._pause(pull))
        self._fairness.asked(source, pull, amount)
        pull.take(indices)
        pull.asked_last = now
        self._since_boost += 1
        self.charge(source, pull.root, amount, now)
        word = PRIORITIES.index(priority)
        deltas = self._rules.may_request_deltas(source.peer, pull.record)
        bases = pull.bases(indices) if deltas else b""
        referred = pull.referrals[source.peer].in_vain if source.peer in pull.referrals else 0
        wanted = GetChunks(
            self._request,
            pull.root,
            tuple(indices),
            word,
            compressed=True,
            bases=bases,
            referred=referred,
            is_update=pull.lane is SizeClass.UPDATE,
        )
        return [Send(source.peer, wanted, LINK)]

    def _ask_pages(self, source: ChunkSource, pull: Pull, holding: int, now: float) -> Out:
        if not pull.takes_pages_from(source.peer):
            return []
        if pull.builder is None or len(pull.pages_asked) >= 64:
            return []
        # Every partial holder has the manifest too, but a complete holder is sure to keep it.
        mine = (source.strikes, int(now < source.slow_until), holding != ALL)
        for peer, kept in pull.holders.items():
            other = self.sources[peer]
            if other.may_be_asked(now) and (*other.rank(now), kept != ALL) < mine:
                return []
        pages = tuple((page.level, page.index) for page in pull.builder.wanted(16, pull.pages_asked))
        if not pages:
            return []
        self._request = self._request % (2**32 - 1) + 1
        waiting = dict.fromkeys(range(len(pages)), 0)
        source.asked(ChunkRequest(self._request, pull.root, waiting, now, pages), now)
        self._note_asked(source, now)
        for position in pages:
            pull.pages_asked[position] = source.peer
        levels, indices = zip(*pages, strict=True)
        deltas = self._rules.may_request_deltas(source.peer, pull.record)
        bases = pull.page_bases(pages) if deltas else b""
        return [Send(source.peer, GetPages(self._request, pull.root, levels, indices, bases), LINK)]

    # --- responses and timeouts -------------------------------------------------------------------

    def answered(self, source: ChunkSource) -> Out:
        """Record that a source answered a request."""
        source.answered_once = True
        has_failures = self._breakers.has_failures(source.peer, BY_ASKING)
        return [RouteWorked(source.peer, BY_ASKING)] if has_failures else []

    def cancel_others(self, root: bytes, index: int) -> Out:
        """Cancel all remaining requests for a chunk that is now stored."""
        out: Out = []
        for source in self.engaged.values():
            for pending in list(source.requests.values()):
                if pending.root != root or pending.pages:
                    continue
                if source.answered(pending, index):
                    out.append(Send(source.peer, CancelChunks(pending.request, (index,)), LINK))
        return out

    def begins(self, source: ChunkSource, pending: ChunkRequest, index: int, pull: Pull, now: float) -> Out:
        """Handle a chunk's first byte: cancel the other requests for it that have not begun."""
        pending.begun[index] = now
        pull.waited(now - pending.asked_at)
        if index in pending.late:
            source.claim(pending, index)
            pull.take([index])
        out: Out = []
        if pull.asked.get(index, 0) < 2:
            return out
        for other in self.engaged.values():
            for theirs in list(other.requests.values()):
                if theirs is pending or theirs.root != pending.root or theirs.pages or index in theirs.begun:
                    continue
                length = theirs.waiting.get(index)
                if length is not None and other.answered(theirs, index):
                    pull.give_back([index])
                    self.refund(other, pending.root, length)
                    other.cancel(theirs, index)
                    out.append(Send(other.peer, CancelChunks(theirs.request, (index,)), LINK))
        return out

    def failed(self, peer: PeerId, request: int, root: bytes, index: int) -> None:
        source = self.sources.get(peer)
        pending = source.requests.get(request) if source is not None else None
        pull = self._pulls.get(root)
        if source is None or pending is None:
            return
        if source.answered(pending, index) and pull is not None:
            pull.give_back([index])

    def silent(self, source: ChunkSource, now: float) -> Out:
        """Handle a source's timeout: release those of its requests that other holders can serve.

        Its responses are still accepted, however late: on a slow downlink every source seems silent, and data
        that does arrive should not be wasted.
        """
        source.slow_until = now + self._settings.slow
        source.last_progress = now  # restarts the `silence` timeout
        out: Out = []
        if now >= source.heard_at + self._settings.silence:
            # Only total silence is a route failure. A peer that sends anything is merely slow.
            reason = f"nothing came on its link for {self._settings.silence:g} s"
            out.append(RouteFailed(source.peer, BY_ASKING, reason))
        for pending in list(source.requests.values()):
            pull = self._pulls.get(pending.root)
            if pull is None:
                source.forget(pending)
                continue
            others = [holding for peer, holding in pull.holders.items() if peer != source.peer]
            if pending.pages:
                if others:
                    self.give_back(source, pending)
                continue
            timeout = self._late_after(pull, self._settings.silence)
            movable = [
                index
                for index in pending.waiting
                if now >= pending.begun.get(index, -NEVER) + timeout
                and any(kept == ALL or kept >> index & 1 for kept in others)
            ]
            if movable:
                source.release(pending, movable)
                pull.give_back(movable)
                # Cancel the reassigned chunks, so that the source does not send them if it recovers.
                out.append(Send(source.peer, CancelChunks(pending.request, tuple(movable)), LINK))
        return out


def _sends_sparse_deltas(source: ChunkSource, pull: Pull) -> bool:
    """Return whether a model's chunks have come from this source in a small part of their bytes."""
    if pull.base is None or KINDS[pull.record.kind].live:
        return False
    return source.wire_shares.get(pull.base.root, 1.0) < _SPARSE_SHARE


def _is_about_to_ask(pull: Pull) -> bool:
    """Return whether a model for this node's own use is just beginning."""
    is_beginning = pull.phase not in (Phase.PULLING, Phase.FINISHING) and not pull.stall_reported
    return is_beginning and pull.reserves_source and not is_rank_of_backup(pull.rank)


def _holds_previews_back(pull: Pull) -> bool:
    return pull.phase is not Phase.FINISHING and not pull.stall_reported and not pull.record.is_preview


# --- source selection ------------------------------------------------------------


def leave_to_better(
    candidates: int, pull: Pull, source: ChunkSource, sources: Mapping[PeerId, ChunkSource], now: float
) -> int:
    """If this source is slow or misbehaved, remove the candidates that a better source has."""
    mine = source.rank(now)
    if mine == (0, 0) or not candidates:
        return candidates
    for peer, holding in pull.holders.items():
        other = sources[peer]
        if other.rank(now) < mine and other.may_be_asked(now):
            candidates = 0 if holding == ALL else without(candidates, holding)
    return candidates


# --- hedged requests --------------------------------------------------------------


@dataclass(slots=True)
class LateChunks:
    """The late chunks of one download, in one scheduling round."""

    overdue: dict[int, None]  # requested chunks that no source has started to send
    slow: dict[int, float]  # chunks that are arriving too slowly: index -> time of the first byte
    due: float  # when the next outstanding chunk will count as late

    def of(self, holding: int, late: Iterable[int]) -> list[int]:
        """Return the chunks in `late` that are also in `holding`, the bit set of a source's chunks."""
        return list(late) if holding == ALL else [index for index in late if holding >> index & 1]

    def take(self, indices: list[int]) -> list[int]:
        """Remove and return chunks that are being hedged, so that each is hedged once per scan."""
        for index in indices:
            self.overdue.pop(index, None)
            self.slow.pop(index, None)
        return indices


def find_late_chunks(
    pull: Pull, sources: Iterable[ChunkSource], now: float, queued_for: float, timeout: float, asked_of: int
) -> LateChunks:
    """Find the chunks to hedge.

    These are chunks queued for `queued_for` seconds at fewer than `asked_of` sources, and chunks in transit
    for `timeout` seconds from a single source.
    """
    begun, queued = dict[int, float](), dict[int, float]()
    for source in sources:
        for pending in source.requests.values():
            if pending.root == pull.root and not pending.pages:
                for index in pending.waiting:
                    if index in pending.begun:
                        begun[index] = pending.begun[index]
                    else:
                        queued[index] = pending.asked_at
    asked, due = pull.asked, NEVER
    overdue, slow = dict[int, None](), dict[int, float]()
    for index, asked_at in queued.items():
        if index not in begun and asked.get(index, 0) < asked_of:
            due = min(due, asked_at + queued_for)
            if now >= asked_at + queued_for:
                overdue[index] = None
    for index, at in begun.items():
        if asked.get(index) == 1:
            due = min(due, at + timeout)
            if now >= at + timeout:
                slow[index] = at
    return LateChunks(overdue, slow, due)


def _is_cheap(pull: Pull) -> bool:
    """Return whether hedging wastes little, because cancellations arrive in time."""
    return pull.bytes_wasted <= _WASTE * pull.bytes_received


# --- fairness when our downlink is the bottleneck -------------------------------------------------


class DownloadFairness:
    """Fair queueing among sources; each one's virtual time is its requested bytes divided by weight."""

    def __init__(self) -> None:
        self._reached = 0.0  # virtual time of the source that was served last

    def in_turn(self, ready: Sequence[ChunkSource], pulls: Sequence[Pull], now: float) -> list[ChunkSource]:
        """Return the ready sources in the order to use them. `pulls` must be sorted by urgency."""
        ranked: list[tuple[tuple[int, int], float, float, ChunkSource]] = []
        overtaken = len(pulls) > 1 and pulls[0].rank > pulls[1].rank
        # Most downloads have nothing left to request; skip them.
        asking = [
            pull
            for pull in pulls
            if pull.phase is Phase.MANIFEST or (pull.phase is Phase.PULLING and pull.needed)
        ]
        for source in ready:
            pull = next((pull for pull in asking if _gives(source, pull)), None)
            rank = NEVER if pull is None else _STARVED_RANK if overtaken and pull is pulls[0] else pull.rank
            if pull is not None:
                source.taken = max(source.taken, self._reached)
            ranked.append((source.rank(now), rank, source.taken, source))
        ranked.sort(key=lambda row: row[:3])
        if ranked and ranked[0][1] < NEVER:
            self._reached = ranked[0][2]
        return [source for *_, source in ranked]

    def asked(self, source: ChunkSource, pull: Pull, amount: int) -> None:
        """Charge a source for `amount` requested bytes of a download."""
        source.taken += amount / pull.urgency


def _gives(source: ChunkSource, pull: Pull) -> bool:
    """Return whether a source has anything of this download that is not requested yet."""
    holding = pull.holders.get(source.peer)
    if holding is None or pull.phase is Phase.MANIFEST:
        return holding is not None
    return pull.phase is Phase.PULLING and bool(pull.needed if holding == ALL else pull.needed & holding)
