"""Decide which chunks to ask of which peer, and when.

Every source has a window of what its link brings in a quarter of a second and four round
trips; all of them share one budget of bytes in flight and one token bucket.

- **Source selection**: who misbehaved or is slow is asked only for what nobody better has. A whole holder
  is asked only for what no other puller has yet, while those that do are at work: otherwise, where
  processors and not lines are what is short, seed and pullers send alike. Where nobody is referred to others,
  as with databases, this spares the seed up to a tenth of what it sends (measured).
- **Hedged requests**: when nothing is left to ask an idle source for, it is asked for what somebody else
  owes us for too long. A chunk is *queued* until its first byte comes, then it has *begun*.
- **Fairness**: when we cannot take all that is offered, what is most urgent comes first, whoever has it. Of
  what is equally urgent the sources share our line as the drain urgency of what we pull from them: twice
  the weight, twice the bytes. A source that waits is never more than one request behind its share, so none
  starves, and one that had nothing to give has saved nothing up.

Sources: start-time fair queueing (Goyal, Vin, Cheng 1996); reference, "Priority Scoring"; hedged requests,
Dean and Barroso 2013, "The tail at scale".
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from operator import attrgetter

from ringgossip.config.settings import PRIORITIES
from ringgossip.content.record import ArtifactKey
from ringgossip.identity import PeerId
from ringgossip.protocol.breakers import Breakers
from ringgossip.protocol.core import BY_ASKING, LINK, NEVER, Draw, Out, RouteFailed, RouteWorked, Send
from ringgossip.protocol.download.chunk_picker import pick, without
from ringgossip.protocol.download.pull import ALL, ASKING, FEW, Phase, Pull
from ringgossip.protocol.download.sources import Ask, Source
from ringgossip.protocol.policy.rules import Rules
from ringgossip.protocol.rate_limits import LATE, TokenBucket
from ringgossip.protocol.settings import DownloadSettings
from ringgossip.protocol.timers import Lag
from ringgossip.wire.messages import CancelChunks, GetChunks, GetPages

_CLEARLY = 1.5  # times as fast as a puller: whose line is that much wider gives more than one copy
_LATELY = 1.0  # seconds: who has brought nothing for so long may hang, or is slow, and the seed helps
_HANGS = 3.0  # seconds, or much longer than others take: it keeps nobody else from being asked
_WASTE = 0.04  # of what comes may come in vain; busy peers hear too late what is not needed any more
_MUCH_TWICE = 0.1  # of what comes: then nobody is asked again while all take long
# A round of asking looks at every pull: with so many, what happens within these seconds shares one round.
_MANY, _GATHER = 64, 0.02
_MERCY = -1  # goes before every rank
_MOST_STRUCK = 4096  # peers that sent wrong chunks and are not linked now
_outstanding, _rank = attrgetter("outstanding"), attrgetter("rank")


class RequestScheduler:
    """The linked peers as sources of chunks, and what each is asked for; it changes pulls only by that."""

    def __init__(
        self,
        settings: DownloadSettings,
        me: PeerId,
        rules: Rules,
        breakers: Breakers,
        suspected: Callable[[PeerId], bool],
        rng: Draw,
        now: float,
        pulls: Mapping[bytes, Pull],
        lag: Lag,
    ) -> None:
        """`pulls` are those under way, by root; their owner adds and removes them."""
        self._settings = settings
        self._me = me
        self._lag = lag
        self._rng = rng
        self._rules = rules
        self._breakers = breakers
        self._suspected = suspected
        self._pulls = pulls
        self._mercy_at = now
        self._bucket = TokenBucket(rules.settings.bandwidth.receive_bytes_per_second, now, LATE)
        self._fairness = DownloadFairness()
        self.sources: dict[PeerId, Source] = {}
        # Among them all that owe us something or said that they are busy: few of a large cluster.
        self.engaged: dict[PeerId, Source] = {}
        self._strikes: dict[PeerId, int] = {}  # of peers that are not linked now
        self._limits: dict[ArtifactKey, TokenBucket] = {}  # what a user said of single artifacts
        self._request = 0
        self._looked_at = self._look_at = -NEVER  # when idle sources were looked at; when they are again
        self._found_late: dict[bytes, LateChunks] = {}  # while one round of asking lasts, by root
        self._working: dict[bytes, int] = {}  # the same: how many pullers of a root send us something
        self.ask_at = NEVER  # when a bucket or an overdue chunk allows the next request
        self._filled_at = -NEVER
        self._short = False  # budget or bucket ended the last round: somebody may have been left out
        self._owed = 0  # `outstanding`, kept while one round of asking lasts

    # --- sources and limits ------------------------------------------------------------------

    def link_opened(self, peer: PeerId, now: float) -> None:
        """A peer can be asked from now on."""
        limit = TokenBucket(self._rules.limit_of(peer).rate, now, LATE)
        self.sources[peer] = Source(peer, self._strikes.pop(peer, 0), bucket=limit)

    def link_broken(self, peer: PeerId) -> Source | None:
        """It can no longer be asked; return what was known of it. What it was asked for goes to others."""
        source = self.sources.pop(peer, None)
        self.engaged.pop(peer, None)
        if source is None:
            return None
        if source.strikes:
            # A new link does not make a liar honest; the table is as bounded as the cluster.
            self._strikes[peer] = source.strikes
            if len(self._strikes) > _MOST_STRUCK:
                del self._strikes[next(iter(self._strikes))]
        for ask in list(source.asks.values()):
            self.give_back(source, ask)
        return source

    def limit(self, key: ArtifactKey, bucket: TokenBucket | None) -> None:
        """Pull this artifact no faster than `bucket` allows; None: as fast as it comes."""
        self._limits.pop(key, None)
        if bucket is not None:
            self._limits[key] = bucket

    def set_limits(self, total: float | None, now: float) -> None:
        """Change the limits of receiving, in total and from each peer."""
        self._bucket.set_rate(total, now, LATE)
        for source in self.sources.values():
            source.bucket.set_rate(self._rules.limit_of(source.peer).rate, now, LATE)

    def cancel(self, root: bytes) -> Out:
        """Nobody need send chunks of this root any more."""
        out: Out = []
        for source in self.engaged.values():
            for ask in list(source.asks.values()):
                if ask.root == root and ask.waiting and not ask.pages:
                    out.append(Send(source.peer, CancelChunks(ask.request, tuple(ask.waiting)), LINK))
        return out

    def forget(self, root: bytes) -> None:
        """This root is no longer pulled."""
        for source in self.engaged.values():
            for ask in [ask for ask in source.asks.values() if ask.root == root]:
                source.forget(ask)
        self.engaged = {peer: source for peer, source in self.engaged.items() if not source.is_idle()}

    # --- asking ---------------------------------------------------------------------------

    def give_back(self, source: Source, ask: Ask) -> None:
        """A request came to nothing: its chunks may be asked of others."""
        self.refund(source, ask.root, sum(ask.waiting.values()))
        items = source.forget(ask)
        pull = self._pulls.get(ask.root)
        if pull is None:
            return
        if ask.pages:
            for place in ask.pages:
                if pull.pages_asked.get(place) == source.peer:
                    del pull.pages_asked[place]
        else:
            pull.give_back(items)

    def refused(self, source: Source, ask: Ask) -> None:
        """The source is busy: the chunks of this request may be asked of others.

        A byte budget can end in the middle of a request, and the refusal overtakes the chunks that were
        granted until then. They are paid for, so they stay welcome.
        """
        pull = self._pulls.get(ask.root)
        if pull is None or ask.pages or not source.busy_because or ask.asked_at > source.busy_since:
            return self.give_back(source, ask)
        items = list(ask.waiting)
        self.refund(source, ask.root, sum(ask.waiting.values()))
        for index in items:
            source.cancel(ask, index)
        source.release(ask, items)
        return pull.give_back(items)

    def refund(self, source: Source, root: bytes, unused: int) -> None:
        """Bytes asked of `source` will not come: every limit against which they counted has them back."""
        for bucket in self._limits_on(source, root):
            bucket.refund(unused)

    def charge(self, source: Source, root: bytes, came: int, now: float) -> None:
        """Bytes are asked for, or come although they were given back: they were under way."""
        for bucket in self._limits_on(source, root):
            bucket.take(came, now)

    def _limits_on(self, source: Source, root: bytes) -> list[TokenBucket]:
        pull = self._pulls.get(root)
        own = self._limits.get(pull.record.key) if pull is not None else None
        return [self._bucket, source.bucket, *([] if own is None else [own])]

    def outstanding(self) -> int:
        """Return the bytes asked for and not yet stored."""
        return sum(map(_outstanding, self.engaged.values()))

    def _in_turn(self, now: float) -> list[Pull]:
        """Return the pulls, the most urgent first; once a second one that is overtaken all the time."""
        # Nothing can be asked of a single chunk, or its single page, that its only holder owes us.
        pulls = [
            pull
            for pull in self._pulls.values()
            if pull.count > 1
            or (pull.phase in ASKING and not pull.pages_asked and (not pull.asked or len(pull.holders) > 1))
        ]
        pulls.sort(key=_rank)
        if now >= self._mercy_at and pulls and pulls[-1].rank > pulls[0].rank:
            waiting = [pull for pull in pulls if pull.phase is Phase.PULLING and pull.needed]
            last = min(waiting, key=lambda pull: pull.asked_last, default=pulls[0])
            if now >= max(last.asked_last, last.started_at) + self._settings.starving:
                self._mercy_at = now + self._settings.mercy
                pulls.remove(last)
                pulls.insert(0, last)
        return pulls

    def fill(self, now: float) -> Out:
        """Ask as much as windows, budget and bucket allow; the best source and the first pull first."""
        out: Out = []
        if len(self._pulls) > _MANY and now < self._filled_at + _GATHER:
            self.ask_at = self._filled_at + _GATHER
            return out
        self.ask_at, self._filled_at = NEVER, now
        self._found_late.clear()
        self._working.clear()
        thin, self._short = self._is_thin(), False
        if not self._pulls:
            return out
        self._owed = self.outstanding()
        pulls = self._in_turn(now)
        # Of many members, few have something of what is pulled now.
        holders = {peer: None for pull in pulls if pull.phase in ASKING for peer in pull.holders}
        ready = [source for peer in holders if self._is_ready(source := self.sources[peer], now)]
        # Random order, or the first link of every peer would do most of the work.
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
        """Tell whether what one source is asked for may be missing for another."""
        return self._short or self._bucket.rate is not None

    def _fill_thin(self, ready: list[Source], pulls: list[Pull], now: float) -> Out:
        """Ask one source after the other, each time the one whose turn it is."""
        out: Out = []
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

    def refill(self, source: Source | None, now: float, alone: bool = False) -> Out:
        """Ask this source for more, when nothing has changed for the others.

        Where our line is thin, all are asked in a fair order, unless `alone`.
        """
        if source is None or (self._is_thin() and not alone):
            return self.fill(now)
        out: Out = []
        if not self._pulls or not self._is_ready(source, now):
            return out
        self._found_late.clear()
        self._working.clear()
        self._owed = self.outstanding()
        pulls = self._in_turn(now)
        while self._may_ask(now):
            asked = self._ask(source, pulls, now)
            if not asked:
                break
            out += asked
        return out

    def _is_ready(self, source: Source, now: float) -> bool:
        """Tell whether a source may be asked, if only for what is critical."""
        source.suspected = self._suspected(source.peer)
        source.held_until = self._breakers.held_until(source.peer, BY_ASKING, now)
        if now < source.held_until:
            self.ask_at = min(self.ask_at, source.held_until)
        return source.may_be_asked_critically(now)

    def _note_asked(self, source: Source, now: float) -> None:
        """If its breaker is half open, that was the one trial."""
        self.engaged[source.peer] = source
        self._breakers.tried(source.peer, BY_ASKING, now)
        source.held_until = self._breakers.held_until(source.peer, BY_ASKING, now)

    def _may_ask(self, now: float) -> bool:
        if not self._bucket.may_take(now):
            self._short = True
            self.ask_at = min(self.ask_at, self._bucket.ready_at(now))
            return False
        return True

    def _ask(self, source: Source, pulls: list[Pull], now: float) -> Out:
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
                        pulls.remove(pull)  # That was its only page.
                    return asked
                continue
            if pull.phase is not Phase.PULLING or not holding:
                continue
            if now < source.spent_until and self._rules.priority_of(pull.record) != "critical":
                continue
            own = self._limits.get(pull.record.key)
            if own is not None and not own.may_take(now):
                self.ask_at = min(self.ask_at, own.ready_at(now))
                continue
            indices = self._choose(source, pull, holding, own, now)
            if indices:
                if pull.count == 1 == len(pull.holders):
                    pulls.remove(pull)
                return self._send_ask(source, pull, indices, now)
        return []

    def _choose(
        self, source: Source, pull: Pull, holding: int, own: TokenBucket | None, now: float
    ) -> list[int]:
        """Return chunks to ask of this source, which nobody else owes us (or for too long)."""
        settings = self._settings
        candidates = pull.needed if holding == ALL else pull.needed & holding
        if not candidates and (source.outstanding or not pull.asked):
            return []
        chunk_size = pull.record.chunk_size
        slack = self._lag.slack
        window = source.window(chunk_size, settings.window_seconds + slack, settings.largest_window, now)
        if slack and pull.partial_holders and holding != ALL:
            # Its rate says how seldom it had something new: ask at once for all that it has told of.
            window = max(window, int(settings.largest_window * slack))
        if source.outstanding >= window and self._owed_first(source, pull) >= window:
            return []
        at_work = 0 if holding == ALL or source.outstanding else self._at_work(pull, now)
        if at_work and source.peer not in pull.neighbours(self._me):
            at_work = pull.at_once.places
        if not pull.at_once.allows(at_work):
            return []
        limit = self._limit(pull, window, now)
        if not limit:
            self._short = True
            return []
        if source.bucket.rate is not None:
            limit = min(limit, max(1, int(source.bucket.level(now)) // chunk_size))
        if own is not None and own.rate is not None:
            limit = min(limit, max(1, int(own.level(now)) // chunk_size))
        if pull.record.is_folder:
            # There stands to which files all the rest belongs (`content/folders.py`).
            candidates = candidates & pull.end or candidates
        candidates = leave_to_better(candidates, pull, source, self.sources, now)
        if candidates and holding == ALL:
            candidates = leave_to_pullers(candidates, pull, source, self.sources, now)
            if not candidates:
                self.ask_at = min(self.ask_at, now + settings.look_at_least)
                return []
        indices: list[int] = []
        if candidates:
            rarest = pull.availability.rarest(candidates)
            if holding == ALL:
                rarest = rarest & pull.share_of(self._me) or rarest
            indices = pick(rarest, pull.count, limit, self._rng)
        if not indices and not source.outstanding and (at_work < FEW or _is_cheap(pull)):
            indices = self._hurry(source, pull, holding, limit, now)
        return indices

    def _at_work(self, pull: Pull, now: float) -> int:
        """Return how many of those who pull the same send us something now."""
        found = self._working.get(pull.root)
        if found is not None:
            return found
        since = now - max(_HANGS, 4 * (pull.delay + pull.usual))
        others = (self.sources[peer] for peer, holding in pull.holders.items() if holding != ALL)
        found = sum(1 for other in others if other.outstanding and other.last_progress >= since)
        self._working[pull.root] = found
        return found

    def _owed_first(self, source: Source, pull: Pull) -> int:
        """Return the bytes that this source owes us and that are as urgent: it sends what is urgent first."""
        if len(self._pulls) == 1:
            return source.outstanding
        return sum(
            sum(ask.waiting.values())
            for ask in source.asks.values()
            if (other := self._pulls.get(ask.root)) is None or other.rank <= pull.rank
        )

    def _limit(self, pull: Pull, window: int, now: float) -> int:
        """Return how many chunks the next request may name."""
        chunk_size, room = pull.record.chunk_size, self._settings.in_flight - self._owed
        if room < self._settings.in_flight // 2:
            # Else small chunks of a database would take each bit of room before a model's chunk fits.
            urgent = (other for other in self._pulls.values() if other.rank < pull.rank and other.needed)
            room -= max(
                (other.record.chunk_size for other in urgent if other.record.chunk_size > chunk_size),
                default=0,
            )
        if room < chunk_size:
            # A chunk larger than the whole budget must pass too, alone.
            return 0 if self._owed else 1
        most = min(self._settings.batch, window // 2, self._bucket.level(now))
        return min(self._settings.request_chunks, max(1, int(most) // chunk_size), room // chunk_size)

    def _hurry(self, source: Source, pull: Pull, holding: int, limit: int, now: float) -> list[int]:
        """Choose chunks that others owe us: this source is idle, and they may have long queues.

        What nobody has begun to send is asked of a few; whose first byte comes first sends it, and the
        others hear at once that they need not. What somebody has begun and does not end for long is asked
        once more: one at a time, since most come after all; many from a peer that is very late.

        Whoever trains asks no more than others here: every giver serves by weight what it is asked, whoever
        hurries, and all are sooner for it. In `training_started` with uplinks of 1 MB/s everywhere the node
        that trains has its copy after 0.87 s, as all have (0.75 s is the least); without this after 1.7 s,
        and the others after 2.1 s.
        """
        settings, pause = self._settings, self._pause(pull)
        if now >= self._look_at:
            # All idle sources are looked at together, now and then: it goes through everything asked for.
            self._looked_at, self._look_at = now, now + max(pause, settings.look_at_least)
        if not pull.asked:
            return []
        if source.looked_at.get(pull.root) == self._looked_at:
            self.ask_at = min(self.ask_at, self._look_at)
            return []
        if self._looked_at not in source.looked_at.values():
            source.looked_at.clear()
        source.looked_at[pull.root] = self._looked_at
        found = self._found_late.get(pull.root)
        if found is None:
            patience = self._patience(pull, settings.second_ask)
            # What takes hardly longer than others did is on its way: to ask again would bring it twice. On a
            # bulk connection we hear that it has begun when it is whole.
            queued = 2 * pull.delay + pull.usual
            if pull.bytes_twice <= _MUCH_TWICE * pull.bytes_received:
                queued = min(queued, settings.very_late if pull.bytes_twice else settings.second_ask)
            queued = max(pause, queued) + 2 * self._lag.patience
            found = look_for_late(pull, self.engaged.values(), now, queued, patience, settings.asked_of)
            self._found_late[pull.root] = found
        # Nothing else becomes late before then, but what is asked for or heard of from now on (`_look_by`).
        self._look_at = min(self._look_at, max(now + pause, found.due))
        self.ask_at = min(self.ask_at, self._look_at)
        if few := found.of(holding, found.overdue):
            order = sorted((pull.asked.get(index, 0), self._rng.getrandbits(16), index) for index in few)
            return found.take([index for _, _, index in order[:limit]])
        if not (late := found.of(holding, found.slow)):
            return []
        start = self._rng.getrandbits(16) * len(late) >> 16
        many = now >= min(found.slow[index] for index in late) + self._patience(pull, settings.very_late)
        return found.take((late[start:] + late[:start])[: limit if many else 1])

    def _pause(self, pull: Pull) -> float:
        """Return how many seconds lie between two looks at idle sources."""
        return min(1.0, max(self._settings.look_again, self._lag.slack, 0.25 * pull.usual))

    def look_soon(self, pull: Pull, now: float) -> None:
        """Somebody has more of this pull: idle sources are looked at after the usual pause."""
        self._look_by(max(now, self._looked_at + self._pause(pull)))

    def _look_by(self, when: float) -> None:
        """Something changed for idle sources: look at them by then, if one waits for it."""
        if when < self._look_at:
            self.ask_at = when if self.ask_at == self._look_at else self.ask_at
            self._look_at = when

    def _patience(self, pull: Pull, least: float) -> float:
        """Return how many seconds a chunk may be on its way before it is late.

        Late is what takes longer than others do: if all are slow, our own line is, and asking again fills it.
        Source: hedged requests, Dean and Barroso 2013, "The tail at scale".
        """
        return max(least, 2 * (pull.usual or self._settings.very_late)) + self._lag.patience

    def _send_ask(self, source: Source, pull: Pull, indices: list[int], now: float) -> Out:
        self._request = self._request % (2**32 - 1) + 1
        waiting = {index: pull.length(index) for index in indices}
        priority = self._rules.priority_of(pull.record)
        critical, compressed = priority == "critical", self._rules.compresses(source.peer)
        ask = Ask(self._request, pull.root, waiting, now, critical=critical, compressed=compressed)
        if not source.outstanding and pull.root in self._working:
            self._working[pull.root] += 1
        source.asked(ask, now)
        self._note_asked(source, now)
        amount = sum(waiting.values())
        self._owed += amount
        self._look_by(now + self._pause(pull))
        self._fairness.asked(source, pull, amount)
        pull.take(indices)
        pull.asked_last = now
        self.charge(source, pull.root, amount, now)
        word = PRIORITIES.index(priority)
        bases = pull.bases(indices) if compressed else b""
        referred = pull.referrals[source.peer].in_vain if source.peer in pull.referrals else 0
        wanted = GetChunks(self._request, pull.root, tuple(indices), word, compressed, bases, referred)
        return [Send(source.peer, wanted, LINK)]

    def _ask_pages(self, source: Source, pull: Pull, holding: int, now: float) -> Out:
        if pull.builder is None or len(pull.pages_asked) >= 64:
            return []
        # Whoever has some chunks has the manifest, but a whole copy is sure to last.
        mine = (source.strikes, int(now < source.slow_until), holding != ALL)
        for peer, kept in pull.holders.items():
            other = self.sources[peer]
            if other.may_be_asked(now) and (*other.rank(now), kept != ALL) < mine:
                return []
        pages = tuple((page.level, page.index) for page in pull.builder.wanted(16, pull.pages_asked))
        if not pages:
            return []
        self._request = self._request % (2**32 - 1) + 1
        source.asked(Ask(self._request, pull.root, dict.fromkeys(range(len(pages)), 0), now, pages), now)
        self._note_asked(source, now)
        for place in pages:
            pull.pages_asked[place] = source.peer
        levels, indices = zip(*pages, strict=True)
        bases = pull.page_bases(pages) if self._rules.compresses(source.peer) else b""
        return [Send(source.peer, GetPages(self._request, pull.root, levels, indices, bases), LINK)]

    # --- what becomes of it ----------------------------------------------------------------

    def answered(self, source: Source) -> Out:
        """It answered something that was asked of it."""
        source.answered_once = True
        troubled = self._breakers.troubled(source.peer, BY_ASKING)
        return [RouteWorked(source.peer, BY_ASKING)] if troubled else []

    def cancel_others(self, root: bytes, index: int) -> Out:
        """This chunk is here: whoever else was asked for it, or the same peer again, need not send it."""
        out: Out = []
        for source in self.engaged.values():
            for ask in list(source.asks.values()):
                if ask.root != root or ask.pages:
                    continue
                if source.answered(ask, index):
                    out.append(Send(source.peer, CancelChunks(ask.request, (index,)), LINK))
        return out

    def begins(self, source: Source, ask: Ask, index: int, pull: Pull, now: float) -> Out:
        """The first byte of a chunk is here: who else was asked for it and has not begun need not send it."""
        ask.begun[index] = now
        pull.waited(now - ask.asked_at)
        if index in ask.late:
            source.claim(ask, index)
            pull.take([index])
        out: Out = []
        if pull.asked.get(index, 0) < 2:
            return out
        for other in self.engaged.values():
            for theirs in list(other.asks.values()):
                if theirs is ask or theirs.root != ask.root or theirs.pages or index in theirs.begun:
                    continue
                length = theirs.waiting.get(index)
                if length is not None and other.answered(theirs, index):
                    pull.give_back([index])
                    self.refund(other, ask.root, length)
                    other.cancel(theirs, index)
                    out.append(Send(other.peer, CancelChunks(theirs.request, (index,)), LINK))
        return out

    def failed(self, peer: PeerId, request: int, root: bytes, index: int) -> None:
        source = self.sources.get(peer)
        ask = source.asks.get(request) if source is not None else None
        pull = self._pulls.get(root)
        if source is not None and ask is not None and source.answered(ask, index) and pull is not None:
            pull.give_back([index])

    def silent(self, source: Source, now: float) -> Out:
        """Ask others for what they have of it.

        It may answer late, however late: on a thin line everybody seems silent, and what came all the
        same must not have come in vain.
        """
        source.slow_until = now + self._settings.slow
        source.last_progress = now  # the next look is a whole `silence` away
        out: Out = []
        if now >= source.heard_at + self._settings.silence:
            # Who says anything is only slow: its queue may be long, its line thin. Asking others is enough.
            reason = f"nothing came on its link for {self._settings.silence:g} s"
            out.append(RouteFailed(source.peer, BY_ASKING, reason))
        for ask in list(source.asks.values()):
            pull = self._pulls.get(ask.root)
            if pull is None:
                source.forget(ask)
                continue
            others = [holding for peer, holding in pull.holders.items() if peer != source.peer]
            if ask.pages:
                if others:
                    self.give_back(source, ask)
                continue
            patience = self._patience(pull, self._settings.silence)
            movable = [
                index
                for index in ask.waiting
                if now >= ask.begun.get(index, -NEVER) + patience
                and any(kept == ALL or kept >> index & 1 for kept in others)
            ]
            if movable:
                source.release(ask, movable)
                pull.give_back(movable)
                # What it has not begun it shall not send any more, should it come back.
                out.append(Send(source.peer, CancelChunks(ask.request, tuple(movable)), LINK))
        return out


# --- source selection ------------------------------------------------------------


def leave_to_better(
    candidates: int, pull: Pull, source: Source, sources: Mapping[PeerId, Source], now: float
) -> int:
    """Return what nobody better has, if this source misbehaved or is slow."""
    mine = source.rank(now)
    if mine == (0, 0) or not candidates:
        return candidates
    for peer, holding in pull.holders.items():
        other = sources[peer]
        if other.rank(now) < mine and other.may_be_asked(now):
            candidates = 0 if holding == ALL else without(candidates, holding)
    return candidates


def leave_to_pullers(
    candidates: int, pull: Pull, source: Source, sources: Mapping[PeerId, Source], now: float
) -> int:
    """Return what no puller at work has, if this whole holder brings hardly more than one of them.

    It is asked once to see what it brings: else one slow puller with many chunks could keep us from it.
    """
    if not source.rate and not source.outstanding:
        return candidates
    theirs, rate, count = 0, 0.0, 0
    for peer, holding in pull.holders.items():
        other = sources[peer]
        at_work = other.outstanding and now < other.last_progress + _LATELY
        if holding > 0 and at_work and other.may_be_asked(now):
            theirs |= holding
            rate, count = rate + other.rate, count + 1
    return candidates if source.rate * count > _CLEARLY * rate else without(candidates, theirs)


# --- hedged requests --------------------------------------------------------------


@dataclass(slots=True)
class LateChunks:
    """What is late of one pull, in one round of asking."""

    overdue: dict[int, None]  # nobody has begun these
    slow: dict[int, float]  # somebody has, since then
    due: float  # when the next one becomes late

    def of(self, holding: int, late: Iterable[int]) -> list[int]:
        """Return those of `late` that a source with these chunks could send."""
        return list(late) if holding == ALL else [index for index in late if holding >> index & 1]

    def take(self, indices: list[int]) -> list[int]:
        """These are asked of one more: of the next one, after the next look."""
        for index in indices:
            self.overdue.pop(index, None)
            self.slow.pop(index, None)
        return indices


def look_for_late(
    pull: Pull, sources: Iterable[Source], now: float, queued_for: float, patience: float, asked_of: int
) -> LateChunks:
    """Find what is late: queued for so long, of fewer than `asked_of`; begun for `patience`, of one."""
    begun, queued = dict[int, float](), dict[int, float]()
    for source in sources:
        for ask in source.asks.values():
            if ask.root == pull.root and not ask.pages:
                for index in ask.waiting:
                    at = ask.begun.get(index)
                    (queued if at is None else begun)[index] = ask.asked_at if at is None else at
    asked, due = pull.asked, NEVER
    overdue, slow = dict[int, None](), dict[int, float]()
    for index, asked_at in queued.items():
        if index not in begun and asked.get(index, 0) < asked_of:
            due = min(due, asked_at + queued_for)
            if now >= asked_at + queued_for:
                overdue[index] = None
    for index, at in begun.items():
        if asked.get(index) == 1:
            due = min(due, at + patience)
            if now >= at + patience:
                slow[index] = at
    return LateChunks(overdue, slow, due)


def _is_cheap(pull: Pull) -> bool:
    """Tell whether those who are asked for the same chunk hear in time that they need not send it."""
    return pull.bytes_wasted <= _WASTE * pull.bytes_received


# --- fairness, when our line is thin -----------------------------------------------


class DownloadFairness:
    """How far everybody has come, in bytes divided by their weights."""

    def __init__(self) -> None:
        self._reached = 0.0  # where the one whose turn it was last stood

    def in_turn(self, ready: Sequence[Source], pulls: Sequence[Pull], now: float) -> list[Source]:
        """Return who may be asked, the first first. `pulls` are in the order in which each gives them."""
        places: list[tuple[tuple[int, int], float, float, Source]] = []
        overtaken = len(pulls) > 1 and pulls[0].rank > pulls[1].rank
        # Of most pulls, everything is asked for: nobody has something of them that nobody owes us.
        asking = [
            pull
            for pull in pulls
            if pull.phase is Phase.MANIFEST or (pull.phase is Phase.PULLING and pull.needed)
        ]
        for source in ready:
            pull = next((pull for pull in asking if _gives(source, pull)), None)
            rank = NEVER if pull is None else _MERCY if overtaken and pull is pulls[0] else pull.rank
            if pull is not None:
                source.taken = max(source.taken, self._reached)
            places.append((source.rank(now), rank, source.taken, source))
        places.sort(key=lambda place: place[:3])
        if places and places[0][1] < NEVER:
            self._reached = places[0][2]
        return [source for *_, source in places]

    def asked(self, source: Source, pull: Pull, amount: int) -> None:
        """So many bytes of a pull were asked of a source."""
        source.taken += amount / pull.urgency


def _gives(source: Source, pull: Pull) -> bool:
    """Tell whether a source has something of a pull that nobody owes us."""
    holding = pull.holders.get(source.peer)
    if holding is None or pull.phase is Phase.MANIFEST:
        return holding is not None
    return pull.phase is Phase.PULLING and bool(pull.needed if holding == ALL else pull.needed & holding)
