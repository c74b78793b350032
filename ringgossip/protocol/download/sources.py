"""The linked peers that we download from, what each still owes us, and how more of them are found.

Who knows that we pull something tells us what it has and gets. Besides its known holders only a few
*neighbours* are told, the same for every content (`protocol/connections.py`): what a chunk costs in messages
and connections then does not grow with the cluster. More are told when nothing comes, and where lines are so
slow that messages cost nothing beside chunks. Holders without a link are linked, a few at a time.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field

from ringgossip.content.record import Record
from ringgossip.identity import PeerId
from ringgossip.protocol.connections import nearest
from ringgossip.protocol.core import LINK, NEVER, Draw, Effect, NeedLink, Notice, Send
from ringgossip.protocol.download.pull import ALL, ASKING, FEW, Pull, Referral
from ringgossip.protocol.rate_limits import TokenBucket
from ringgossip.protocol.settings import DownloadSettings
from ringgossip.protocol.timers import Lag
from ringgossip.wire.messages import Interest

RATE_SAMPLE = 0.1  # seconds; shorter samples measure the scheduler, not the link
# With loss most chunks wait for a retransmission, and are stored 2 to 3.5 round trips after the request.
_WINDOW_ROUNDS = 4
# While TCP's slow start doubles the rate each round trip, the measured one says little: this one is assumed.
_SLOW_START_ROUNDS, _ASSUMED_RATE = 10, 64e6
FIRST_DOUBT = 5.0  # seconds; doubles with each wrong chunk
LONGEST_DOUBT = 300.0
_REFERRED = 3.0  # seconds for which only others are asked for chunks that a holder gave to them
_REFERRED_BLINDLY = 1.0  # the same if we have a link with none of them
_REFERRED_ROUNDS = 7  # if the rest would take longer than so many such times, we go back
_MOST_CANCELLED = 64  # more than are ever under way on one link
FORGIVEN_AFTER = 256  # good chunks that make up for a wrong one: a disk may err once


@dataclass(slots=True, eq=False)
class Ask:
    """One request: chunks of one root (or pages of its manifest) still expected from one peer."""

    request: int
    root: bytes
    waiting: dict[int, int]  # chunk index -> length in bytes; for pages: place in `pages` -> 0
    asked_at: float
    pages: tuple[tuple[int, int], ...] = ()
    critical: bool = False  # it was asked for as such
    compressed: bool = False  # chunks may come shorter than they are
    late: dict[int, int] = field(default_factory=dict)  # given to others meanwhile; still welcome
    begun: dict[int, float] = field(default_factory=dict)  # bodies on their way to our disk, since when


@dataclass(slots=True, eq=False)  # each is itself, and lists are searched for it all the time
class Source:
    """A linked peer as a giver of chunks."""

    peer: PeerId
    strikes: int = 0  # wrong chunks and pages, on earlier links too
    asks: dict[int, Ask] = field(default_factory=dict)
    outstanding: int = 0  # bytes asked for and not yet stored, late ones aside
    chunks: int = 0  # the same in chunks and pages
    rate: float = 0.0  # bytes a second, smoothed; 0 while unknown
    rtt: float = 0.0  # of its link without queues, in seconds; 0 while unknown
    busy_until: float = -NEVER
    busy_because: str = ""  # of what no waiting for a place will help
    busy_since: float = -NEVER  # when it first gave that reason
    spent_until: float = -NEVER  # it gives only what is asked for as critical until then
    slow_until: float = -NEVER
    held_until: float = -NEVER  # by its breaker
    suspected: bool = False
    answered_once: bool = False  # on this link
    last_progress: float = -NEVER
    heard_at: float = -NEVER  # anything at all on its link
    doubted_until: float = -NEVER  # what it is said to have in whole is not believed until then
    bucket: TokenBucket = field(default_factory=lambda: TokenBucket(None, 0.0))  # what it may send us
    # Given back to the limits, and may come: request, chunk -> root.
    cancelled: dict[tuple[int, int], bytes] = field(default_factory=dict)
    looked_at: dict[bytes, float] = field(default_factory=dict)  # when for a second ask, of which pull
    taken: float = 0.0  # of our line, when it is too thin for all: see `DownloadFairness`
    _good: int = 0
    _busy_from: float = -NEVER  # when it was last asked while it owed nothing
    _sample_start: float = -NEVER
    _sample_bytes: int = 0

    def window(self, chunk_size: int, seconds: float, largest: int, now: float) -> int:
        """Return how many bytes may be outstanding: at least two chunks.

        That is what `seconds` bring, up to `largest`, plus a multiple of the bandwidth-delay product.
        """
        least = 2 * chunk_size if self.rate else max(2 * chunk_size, 2**21)
        if not self.chunks or now < self._busy_from + _SLOW_START_ROUNDS * self.rtt:
            least += int(_ASSUMED_RATE * self.rtt) // chunk_size * chunk_size
        return max(least, min(largest, int(self.rate * seconds)) + int(self.rate * _WINDOW_ROUNDS * self.rtt))

    def asked(self, ask: Ask, now: float) -> None:
        """Note a request that was sent."""
        if not self.chunks:
            self.last_progress = self._busy_from = now
            self._sample_start, self._sample_bytes = now, 0
        self.asks[ask.request] = ask
        self.outstanding += sum(ask.waiting.values())
        self.chunks += len(ask.waiting)

    def progressed(self, ask: Ask, now: float) -> None:
        """It lives: something of what we asked began to arrive."""
        self.last_progress = self.heard_at = now
        if ask.asked_at > self.busy_since:  # else it was on its way before the refusal
            self.busy_because = ""

    def refuses(self, reason: str, now: float) -> None:
        """It says that it is busy; with a reason, for long."""
        if reason and not self.busy_because:
            self.busy_since = now
        self.busy_because = reason

    def received(self, amount: int, now: float) -> None:
        """A chunk from it was stored; keep the rate up to date."""
        self.last_progress = now
        if self.strikes:
            self._good += 1
            if self._good >= FORGIVEN_AFTER:
                self._good, self.strikes = 0, self.strikes - 1
        self._sample_bytes += amount
        seconds = now - self._sample_start
        if seconds >= RATE_SAMPLE:
            sample = self._sample_bytes / seconds
            self.rate = sample if not self.rate else 0.5 * (self.rate + sample)
            self._sample_start, self._sample_bytes = now, 0

    def lied(self, now: float) -> None:
        """It sent wrong bytes. Its disk may be repaired, so it is believed again, later each time."""
        self.strikes += 1
        self.doubted_until = now + min(LONGEST_DOUBT, FIRST_DOUBT * 2 ** min(self.strikes - 1, 16))

    def answered(self, ask: Ask, item: int) -> bool:
        """Strike one item off a request; return whether it was counted on (not late, not unknown)."""
        length = ask.waiting.pop(item, None)
        ask.begun.pop(item, None)
        if length is None:
            ask.late.pop(item, None)
        else:
            self.outstanding -= length
            self.chunks -= 1
        if not ask.waiting and not ask.late:
            self.asks.pop(ask.request, None)
        return length is not None

    def release(self, ask: Ask, items: Iterable[int]) -> None:
        """Stop counting on some items of a request, but accept late answers."""
        for item in items:
            length = ask.waiting.pop(item)
            ask.late[item] = length
            self.outstanding -= length
            self.chunks -= 1

    def claim(self, ask: Ask, item: int) -> None:
        """Count again on an item that others were asked for meanwhile: it comes from here."""
        length = ask.late.pop(item)
        ask.waiting[item] = length
        self.outstanding += length
        self.chunks += 1

    def forget(self, ask: Ask) -> list[int]:
        """Drop a request that will not be answered; return the items that were counted on."""
        items = list(ask.waiting)
        self.outstanding -= sum(ask.waiting.values())
        self.chunks -= len(items)
        self.asks.pop(ask.request, None)
        return items

    def cancel(self, ask: Ask, item: int) -> None:
        """Note what was given back to the limits although it may be under way already."""
        self.cancelled[ask.request, item] = ask.root
        if len(self.cancelled) > _MOST_CANCELLED:
            del self.cancelled[next(iter(self.cancelled))]

    def is_idle(self) -> bool:
        """Tell whether nothing is expected from it, and no pause of its own has to end."""
        return not self.asks and self.busy_until == self.spent_until == -NEVER

    def stalled_at(self, timeout: float) -> float:
        """Return when this source counts as silent; `NEVER` while nothing is expected from it."""
        return self.last_progress + timeout if self.chunks else NEVER

    def may_be_asked(self, now: float) -> bool:
        """Tell whether it is neither busy nor held by its breaker, and gives what is not critical."""
        return now >= self.spent_until and self.may_be_asked_critically(now)

    def may_be_asked_critically(self, now: float) -> bool:
        """Tell whether it is neither busy nor held by its breaker."""
        return now >= self.busy_until and now >= self.held_until

    def rank(self, now: float) -> tuple[int, int]:
        """Return how late it should be asked: wrong chunks weigh most, then slowness and what others say."""
        return self.strikes, int(now < self.slow_until or self.suspected)


Out = list[Effect | Notice]


class HolderSearch:
    """Makes holders known to pulls; `holders` names peers known to have all of a record, linked or not."""

    def __init__(
        self,
        settings: DownloadSettings,
        me: PeerId,
        rng: Draw,
        holders: Callable[[Record], Iterable[PeerId]],
        pullers: Callable[[Record], Iterable[PeerId]],
        sources: Mapping[PeerId, Source],
        lag: Lag,
    ) -> None:
        """`pullers` names peers that are expected to pull a record too."""
        self._me = me
        self._pullers = pullers
        self._lag = lag
        self._settings = settings
        self._rng = rng
        self._holders = holders
        self._sources = sources

    def tell(self, pull: Pull) -> Out:
        """Tell linked peers that we pull this: those who hold it, and neighbours."""
        settings = self._settings
        if pull.count < settings.swarm_chunks:
            return []
        if pull.told is None:
            pull.told = {}
            out = self._say(pull, [peer for peer in self._holders(pull.record) if peer in self._sources])
            return out + self._reach(pull, settings.neighbours if pull.count >= settings.swarm_at_once else 0)
        # The second time, when the manifest is proven, only those that have a part.
        return self._say(pull, [peer for peer in pull.told if pull.holders.get(peer) == 0])

    def _reach(self, pull: Pull, count: int) -> Out:
        """Tell so many neighbours: first of those who are expected to pull it, then of any who are linked."""
        told, sources = pull.told, self._sources
        if told is None or count <= pull.reach:
            return []
        pull.reach = count
        pull.expected = pull.expected or sorted(set(self._pullers(pull.record)) - {self._me})
        expected = {peer: None for peer in pull.expected if peer in sources}
        peers = nearest(self._me, expected, count)
        peers += nearest(self._me, [peer for peer in sources if peer not in expected], count - len(peers))
        return self._tell_new(pull, peers)

    def _needed_reach(self, pull: Pull, now: float) -> int:
        """Return how many neighbours a pull needs: more where few bring too little."""
        settings = self._settings
        if self._is_starved(pull, now) or pull.usual >= settings.second_ask + self._lag.patience:
            return max(settings.neighbours, min(2 * pull.reach, len(self._sources)))
        return settings.neighbours * pull.at_once.places // FEW

    def _is_starved(self, pull: Pull, now: float) -> bool:
        return now >= pull.last_progress + self._settings.swarm_after + self._lag.patience

    def is_welcome(self, pull: Pull, peer: PeerId) -> bool:
        """Tell whether one more whole holder is of use: not while enough neighbours give what we need."""
        known = peer in pull.holders or peer in (pull.told or ())
        return known or not pull.reach or len(pull.holders) <= pull.reach

    def _say(self, pull: Pull, peers: list[PeerId]) -> Out:
        assert pull.told is not None
        pull.told.update(dict.fromkeys(peers))
        return [Send(peer, Interest(pull.root, True), LINK) for peer in peers]

    def ask_others(self, pull: Pull, giver: PeerId, peers: list[PeerId], now: float) -> Out:
        """These have some chunks, or get them now, as a holder says, which gives them if too little comes."""
        referral = pull.referrals.setdefault(giver, Referral())
        referral.others = peers
        if referral.until == NEVER:
            self._wait_for_others(pull, referral, now)
        if pull.told is None:
            pull.told = {}
        # Neighbours will have them soon; a link that is used for one chunk costs more than the chunk.
        return [] if pull.count >= self._settings.swarm_at_once else self._tell_new(pull, peers)

    def _tell_new(self, pull: Pull, peers: Iterable[PeerId]) -> Out:
        told = pull.told or {}
        return self._say(pull, [peer for peer in peers if peer in self._sources and peer not in told])

    def _wait_for_others(self, pull: Pull, referral: Referral, now: float) -> None:
        linked = pull.partial_holders > 1 or any(peer in self._sources for peer in referral.others)
        referral.until = now + (_REFERRED if linked else _REFERRED_BLINDLY) + self._lag.patience
        referral.had = len(pull.have)
        pull.look_at = min(pull.look_at, referral.until)

    def _judge_referrals(self, pull: Pull, now: float) -> Out:
        """Go back to holders whose others bring nothing, or too little twice in a row."""
        out: Out = []
        for giver, referral in pull.referrals.items():
            if now < referral.until:
                pull.look_at = min(pull.look_at, referral.until)
                if self._is_starved(pull, now):
                    out += self._tell_new(pull, referral.others)
                continue
            came, slow_before = len(pull.have) - referral.had, referral.slow
            referral.slow = came * _REFERRED_ROUNDS < pull.count - len(pull.have)
            if not referral.slow or (came and not slow_before):
                self._wait_for_others(pull, referral, now)
            else:
                referral.until, referral.in_vain = NEVER, min(2, referral.in_vain + 1)
                if giver in pull.holders and giver not in self._holders(pull.record):
                    out += self._say(pull, [giver])  # It answers with what it has.
        return out

    def tell_end(self, pull: Pull) -> Out:
        """Tell those who know that we pull this that we no longer do."""
        told, pull.told = pull.told or {}, None
        return [Send(peer, Interest(pull.root, False), LINK) for peer in told]

    def look(self, pull: Pull, now: float) -> Out:
        """Make linked holders known to the pull; ask for links to some others."""
        if pull.phase not in ASKING or now < pull.look_at:
            return []
        out: Out = []
        pull.look_at = now + self._settings.look_interval
        if pull.told is not None and pull.reach < len(self._sources):
            more_at = pull.started_at + self._settings.swarm_after
            if now >= more_at:
                # It takes its time: whoever pulls it as well may have chunks for us, and we for them.
                out += self._reach(pull, self._needed_reach(pull, now))
                more_at = now + self._settings.swarm_after
            pull.look_at = min(pull.look_at, more_at)
        out += self._judge_referrals(pull, now)
        strangers = []
        for peer in self._holders(pull.record):
            source = self._sources.get(peer)
            if source is not None:
                referred = peer in pull.referrals and pull.referrals[peer].until < NEVER
                believed = now >= source.doubted_until and not referred
                if believed and pull.holders.get(peer) != ALL and self.is_welcome(pull, peer):
                    pull.set_holder(peer, ALL)
            else:
                strangers.append(peer)
        for _ in range(min(self._settings.new_links, len(strangers))):
            out.append(NeedLink(strangers.pop(self._rng.getrandbits(16) * len(strangers) >> 16)))
        return out
