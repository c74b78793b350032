"""Decide which chunk leaves next, to whom, and how many are on their way at once.

There is one order for all who ask:

1. What is urgent goes first: what a drain brings to safety, then checkpoints, then everything else. While
   something is under way nothing less urgent leaves: what shares an uplink with a chunk makes it late.
2. Of that, whoever was given least for its weight and its priority word is next: twice the share is twice the
   bytes. Who is less than one chunk ahead counts as level with the last: shares are kept to within a chunk.
3. Of those, whoever can be given the chunk that left us least often: it spreads from many peers sooner, and
   nobody is left with what all the others have.
4. Of those, anybody. If all peers went through the others in one order, the first would get the same chunk
   from several at once, and the last none.

Nobody starves: who was overtaken for `starving` seconds shares up to a ninth of what leaves.

Sources: start-time fair queueing (Goyal, Vin, Cheng 1996) for 2; for 3, that rarest first comes within
two rounds of the least time of Mundinger, Weber, Weiss 2008 and random choice does not.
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
#
# Measure how many bytes a second a peer gets from us, pauses included, for people to look at.

_THROUGHPUT_SAMPLE = 0.5  # seconds at least
_SLOW = 1.0  # seconds after which a sample that has not ended says something too


@dataclass(slots=True)
class Throughput:
    """What passes, smoothed over the last samples."""

    _rate: float = 0.0
    _since: float = 0.0
    _bytes: int = 0

    def begin(self, now: float) -> None:
        """Something is to pass after nothing was: forget how fast it went before."""
        self._rate, self._since, self._bytes = 0.0, now, 0

    def moved(self, length: int, now: float) -> None:
        """So many bytes have passed."""
        self._bytes += length
        seconds = now - self._since
        if seconds >= _THROUGHPUT_SAMPLE:
            sample = self._bytes / seconds
            self._rate = 0.5 * (self._rate + sample) if self._rate else sample
            self._since, self._bytes = now, 0

    def rate(self, under_way: int, now: float) -> float:
        """Return bytes a second; less and less while what is `under_way` does not pass."""
        seconds = now - self._since
        return min(self._rate, (self._bytes + under_way) / seconds) if seconds > _SLOW else self._rate


# --- the queue --------------------------------------------------------------------------------

NORMAL = PRIORITIES.index("normal")
CRITICAL = PRIORITIES.index("critical")

_WORDS = 1000  # more than there are ranks and words
_LOOK_AHEAD = 32  # places of a queue that are compared: this runs for every chunk
_SHARE = 8  # times as many bytes of what is urgent leave before what it overtook for too long

_Key = tuple[PeerId, int, int]  # peer, request, chunk


@dataclass(slots=True)
class Wanted:
    """One chunk that was asked for and is not granted yet."""

    request: int
    root: bytes
    index: int
    length: int
    rank: int  # of the kind
    priority: int = NORMAL
    asked_at: float = 0.0
    drained: int = 0  # below 0: what a drain brings to safety, the smallest first
    compressed: bool = False  # the asker takes it so
    base: bytes = b""  # the hash of an older chunk that the asker has in its place
    referred: int = 0  # how often the asker was sent to others in vain

    @property
    def order(self) -> int:
        """Where it stands in its asker's queue: kinds go before words."""
        return self.drained * _WORDS + self.rank * len(PRIORITIES) + CRITICAL - self.priority

    @property
    def level(self) -> int:
        """How urgent it is, whoever asks: the smallest goes first."""
        return self.drained or int(self.rank > 0)

    @property
    def share(self) -> float:
        """The share of the uplink that its priority word buys."""
        return share_of(PRIORITIES[self.priority])


_LAST = 1  # the level of what is not urgent


def order_of(wanted: Wanted) -> int:
    """Return the order, for sorted insertion."""
    return wanted.order


@dataclass(slots=True)
class Requester:
    """A linked peer as one who asks; its queue is in the order in which it is served."""

    peer: PeerId
    pages: TokenBucket
    bucket: TokenBucket
    queue: list[Wanted] = field(default_factory=list)
    # (request, index) -> bytes, and the root that they belong to
    granted: dict[tuple[int, int], tuple[int, bytes]] = field(default_factory=dict)
    granted_bytes: int = 0
    given: float = 0.0  # bytes over shares, since everybody's start: who was given least is next
    served_at: float = 0.0  # when it was last given something that is not urgent, in its turn
    rate: float = 0.0
    rtt: float = 0.0  # of its link without queues, in seconds
    sample_start: float = 0.0
    sample_bytes: int = 0
    left_at: float = -NEVER  # when the last chunk left
    interests: dict[bytes, None] = field(default_factory=dict)
    line: Line = field(default_factory=Line)
    throughput: Throughput = field(default_factory=Throughput)
    sent: dict[bytes, int] = field(default_factory=dict)  # root -> bytes, of the last few

    def pulled(self) -> list[bytes]:
        """Return the roots of which it is sent something, or waits for its turn."""
        return list(dict.fromkeys([root for _, root in self.granted.values()] + [w.root for w in self.queue]))


class UploadQueue:
    """Chooses what leaves next, and knows what is under way."""

    def __init__(self, starving: float, weight_of: Callable[[PeerId], float], rng: Draw) -> None:
        self._limit = ConcurrencyLimit()
        self._starving = starving
        self._weight_of = weight_of
        self._rng = rng
        self._reached = 0.0  # what the one who was served last had been given
        self._urgent_bytes = 0  # that left since something else did
        self._sent: dict[bytes, bytearray] = {}  # root -> how often each chunk was sent, at most 255
        self.again_at = NEVER  # when `take`, which found nobody, may find somebody although nothing ended

    def join(self, requester: Requester) -> None:
        """It asks again. It has saved nothing up meanwhile, or it could starve the others."""
        requester.given = max(requester.given, self._reached)

    def take(
        self, ready: Sequence[Requester], now: float, slack: float = 0.0
    ) -> tuple[Requester, Wanted] | None:
        """Return who of these is next and what it gets, which leaves its queue; None: nobody now.

        `slack`: seconds for which we may not get to grant more.
        """
        self.again_at = NEVER
        level = min(requester.queue[0].level for requester in ready)
        if (overtaken := self._overtaken(ready, now)) is not None:
            requester, place = overtaken
        elif self._limit.allows(level, now, slack, max(requester.rtt for requester in ready)):
            first = [requester for requester in ready if requester.queue[0].level == level]
            # Of what a drain brings to safety half of two copies is none: one after the other has it.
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
        """Return who waited too long behind what is urgent, and the place of what it gets."""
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
        """Return who is next of those who are as urgent, and the place of what it gets."""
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
        """Return how often the chunk was sent that should leave next, and its place.

        Looks at what is of the same content and as urgent as the first.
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
        """A chunk goes out, this `share` of it. `chunks`: how many its content has, if several pull it."""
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
        """A chunk has left, or will not."""
        self._limit.settled((peer, request, index))

    def sent(self, peer: PeerId, length: int, now: float) -> None:
        """So much has left for a peer."""
        self._limit.progressed(peer, now)
        self._limit.sent(length, now)

    def forget(self, root: bytes) -> None:
        """Nobody pulls this content any more."""
        self._sent.pop(root, None)


_AHEAD = 0.05  # seconds: what leaves in them may always be under way, so that no uplink waits for us
# On a long link a chunk waits some round trips for TCP's slow start, while the uplink is idle. So what leaves
# in so many round trips may be under way too; until the first sample, at this many bytes a second.
_ROUNDS, _ASSUMED_RATE = 4, 12.5e6
_ENOUGH = 1.4  # times as much must leave, or twice as many were not worth it
_FIRST = 1.0  # seconds of giving before the first try: what is short needs none
_REST = 8.0  # seconds until the next try; doubles while tries bring nothing
_MAX_COOLDOWN = 240.0
_STALE = 1.5  # times what all that is under way takes at the best rate that was seen
_STALE_LEAST = 0.1  # seconds
_STALE_UNKNOWN = 10.0  # seconds, until the first chunk has left
_FADES = 0.9  # of the best rate is left with each that is worse
_SELDOM = 16  # times as long as a try in vain took passes until the next: it makes chunks late
_LONG_SAMPLE = 1.0  # seconds; fewer chunks say enough then
_SAMPLE = 0.05  # seconds; what is measured in less is the scheduler


class ConcurrencyLimit:
    """How many chunks may be under way to all peers together: as few as fill the uplink.

    Chunks that share an uplink arrive late together: with one after the other, the first can be passed on
    while the second leaves. But peers may take less than our uplink gives; then more of them must be served
    at once. Only trying tells: twice as many are served for a while, and if hardly more leaves, it was enough
    before. A chunk that takes far longer than the others counts no longer, so that one slow peer does not
    keep out the rest.
    """

    def __init__(self) -> None:
        self.places = 1
        self.rate = 0.0  # bytes a second, of all together
        self._best_rate = 0.0  # that was seen; it fades
        self._latest_rate = 0.0  # of the sample under way
        self._under_way: dict[_Key, tuple[float, int, int]] = {}  # since when, bytes, level
        self._bytes = 0
        self._before = 0.0  # the rate with half as many places, while we try; else 0
        self._rest = _REST
        self._try_at = NEVER
        self._start = 0.0
        self._left_at = -NEVER  # when the last chunk left
        self._count = self._amount = 0
        self._was_held = False  # somebody would have been given more if there were more places
        self.again_at = NEVER  # when one more may be allowed although nothing ended, if `allows` said no

    def allows(self, level: int, now: float, slack: float = 0.0, rtt: float = 0.0) -> bool:
        """Tell whether one more chunk of this level may be granted: none beside what is more urgent."""
        if not self._under_way:
            return True
        patience = _STALE_UNKNOWN
        if self._best_rate:
            patience = max(_STALE_LEAST, _STALE * self._bytes / self._best_rate)
        fresh = [
            (other, since)
            for since, _, other in self._under_way.values()
            if other <= level and now < since + patience
        ]
        if not fresh:
            return True
        if min(fresh)[0] == level:
            room = max(self._best_rate or _ASSUMED_RATE, self._latest_rate) * _ROUNDS * rtt - self._bytes
            if room >= self._bytes / len(self._under_way):  # for one more of their size
                return True
            if len(fresh) < self.places or self._bytes < self.rate * (_AHEAD + slack):
                return True
            self._was_held = True
        self.again_at = min(since for _, since in fresh) + patience
        return False

    def granted(self, key: _Key, length: int, level: int, now: float) -> None:
        """A chunk goes out."""
        if not self._under_way and now > self._left_at:
            self._start, self._count, self._amount = now, 0, 0  # idle time is not slowness
            if self._try_at == NEVER:
                self._try_at = now + _FIRST
        before = self._under_way.get(key, (0.0, 0, 0))[1]
        self._under_way[key] = (now, before + length, level)
        self._bytes += length

    def settled(self, key: _Key) -> None:
        """A chunk has left, or will not."""
        self._bytes -= self._under_way.pop(key, (0.0, 0, 0))[1]

    def progressed(self, peer: PeerId, now: float) -> None:
        """A chunk has left for this peer: its next one was not slow so far, it only waited for its turn."""
        for key, (_, length, level) in self._under_way.items():
            if key[0] == peer:
                self._under_way[key] = (now, length, level)
                return

    def sent(self, length: int, now: float) -> None:
        """So much has left: measure, and perhaps try more or fewer places."""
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
        if self._before and self.rate < _ENOUGH * self._before:
            self.places, self._before = max(1, self.places // 2), 0.0
            rest = max(self._rest, _SELDOM * seconds)
            self._try_at, self._rest = now + rest, min(_MAX_COOLDOWN, 2 * rest)
        elif self._before or (held and now >= self._try_at):
            self._rest = _REST if self._before else self._rest
            self.places, self._before = 2 * self.places, self.rate


# --- referrals --------------------------------------------------------------------------------
#
# Give each chunk to two peers, and send the others to those: who has something first gives few copies.
#
# A large content spreads by itself, since its pullers hear of each other. What is short is here before that
# helps: everybody asks the one who has it, and forty peers cost it forty copies. So who asks for a chunk that
# left us twice is told whom to ask instead. All who want a single chunk form a tree in which each gives it to
# two; of several chunks everybody exchanges with a few. Who comes back and says that too little came of it is
# given the chunk; of a short content it is first sent to those who have it from us.
#
# Nobody is referred for what is so short that talking costs more than sending it.

COPIES = 2
_PARTNERS = 4
_NAMED = 64  # chunks in one referral: more the wire does not allow
_TIMES = 2  # that a peer is referred for a short content
_SHORT = 2**18  # bytes
_FEW_CHUNKS = 32  # from so many on neighbours hear of a pull at once (`DownloadSettings.swarm_at_once`)
_MAX_CHUNKS = 4096  # of one content
_KEPT = 60.0  # seconds after the last question
_MAX_CONTENTS = 64  # contents


@dataclass(slots=True)
class _Spread:
    """Who has chunks of one content through us."""

    at: float
    seed: bool  # we had all of it before anybody got a chunk from us
    given: dict[int, list[PeerId]] = field(default_factory=dict)  # who got a chunk from us
    pullers: dict[PeerId, None] = field(default_factory=dict)  # these, and who was referred, as they came


class Referrals:
    """What left us to whom, lately."""

    def __init__(self, understands: Callable[[PeerId], bool], linked: Callable[[PeerId], bool]) -> None:
        """`understands` tells whether a peer may be referred to others."""
        self._understands = understands
        self._linked = linked
        self._spreads: dict[bytes, _Spread] = {}

    def given(self, peer: PeerId, wanted: Wanted, record: Record, complete: bool, now: float) -> None:
        """This chunk of a record leaves us; `complete`: we have all of its chunks."""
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
        """Return for which chunks of this content a peer shall ask others, and whom; none: it gets this one.

        Other chunks that have left often enough are named too, or it would ask for one after the other.
        """
        spread = self._spreads.get(wanted.root)
        if spread is None or now > spread.at + _KEPT or wanted.drained or (chunks > 1 and not spread.seed):
            return [], []
        first, times = wanted.index, wanted.referred
        if times >= (_TIMES if chunks < _FEW_CHUNKS else 1):
            return [], []
        if not self._is_spent(spread.given.get(first, ())) or not self._understands(peer):
            return [], []
        # Those that left last are the rarest, which it would ask for next. Its own may be on their way.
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
        """Tell whether enough of those who got a chunk from us are still there."""
        return len(takers) >= COPIES and sum(map(self._linked, takers)) >= COPIES
