"""The state of one download: its phase, its chunks, and who has them."""

from bisect import bisect
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum

from ringgossip.content.chunks import HASH_BYTES, chunk_count, chunk_length
from ringgossip.content.manifest import Manifest, ManifestBuilder
from ringgossip.content.record import Record
from ringgossip.identity import PeerId
from ringgossip.protocol.connections import nearest
from ringgossip.protocol.core import NEVER
from ringgossip.protocol.download.chunk_picker import Availability, ChunkSet, every, full_set, set_of, without

# --- how many are asked at once ---------------------------------------------------------------
#
# Limit how many of those who pull the same are asked at once: a few, and more while that brings more.
#
# If everybody asks everybody, every queue is as long as there are peers. Then most chunks are asked of a
# second holder before the first begins, many come twice, and no link moves enough to become fast. A few bring
# as much if all have similar lines. Where they are slower than ours more must be asked, and only trying
# tells: twice as many are for a while, and if hardly more comes, it was enough before.
#
# Whole holders are not counted: they are few, or nobody pulls and all of them are needed.

FEW = 8
_ENOUGH = 1.4  # times as much must come, or twice as many were not worth it
_SAMPLE = 1.0  # seconds
_FIRST = 2.0  # seconds until the first try: at the beginning more comes all the time
_REST = 8.0  # seconds until the next; doubles while tries bring nothing
_LONGEST_REST = 240.0


class SourceLimit:
    """The limit of one pull."""

    __slots__ = ("_amount", "_before", "_count", "_held", "_rest", "_start", "_try_at", "places")

    def __init__(self) -> None:
        self.places = FEW
        self._before = 0.0  # bytes a second with half as many places, while we try; else 0
        self._rest = _REST
        self._try_at = NEVER
        self._start = -NEVER
        self._amount = self._count = 0
        self._held = False  # one more would have been asked if there were a place

    def allows(self, at_work: int) -> bool:
        """Tell whether one more may be asked while so many are."""
        if at_work < self.places:
            return True
        self._held = True
        return False

    def stored(self, amount: int, now: float) -> None:
        """A chunk is here: measure, and perhaps try more places or fewer."""
        if self._try_at == NEVER:
            self._start, self._try_at = now, now + _FIRST
        self._amount += amount
        self._count += 1
        seconds = now - self._start
        if seconds < _SAMPLE or self._count < 4 * self.places:
            return
        rate = self._amount / seconds
        self._start, self._amount, self._count = now, 0, 0
        held, self._held = self._held, False
        if self._before and rate < _ENOUGH * self._before:
            self.places, self._before = self.places // 2, 0.0
            self._try_at, self._rest = now + self._rest, min(_LONGEST_REST, 2 * self._rest)
        elif self._before or (held and now >= self._try_at):
            self._rest = _REST if self._before else self._rest
            self.places, self._before = 2 * self.places, rate


# --- the download -----------------------------------------------------------------------------

ALL = -1  # as a bit set: every bit is set
_NONE = bytes(HASH_BYTES)


class Phase(Enum):
    """The life of a pull; each phase waits for one thing."""

    RESERVING = "reserving space"
    FINDING_PAGES = "looking for known manifest pages"
    MANIFEST = "fetching the manifest"
    PREPARING = "opening the partial file"
    PULLING = "pulling chunks"
    FINISHING = "checking and renaming"


ASKING = (Phase.MANIFEST, Phase.PULLING)  # something is asked of holders


@dataclass(slots=True)
class Referral:
    """A holder has sent us to others."""

    others: Sequence[PeerId] = ()
    until: float = NEVER  # when to judge what they have brought; `NEVER`: we went back
    had: int = 0  # chunks that were here when that time began
    slow: bool = False  # too little came in the time before
    in_vain: int = 0  # how often we went back


@dataclass(slots=True, eq=False)
class Pull:
    """The state of one transfer. `needed` are chunks that nobody was asked for yet.

    While it is pulled, every chunk is in exactly one of `have`, `copying`,
    `needed` and `asked`. Nothing here grows with the size that a record claims
    before the manifest is proven: a record may claim anything.
    """

    record: Record
    rank: int  # smaller goes first
    started_at: float
    urgency: float = 1.0  # among those of one rank: twice the weight, twice the bytes
    phase: Phase = Phase.RESERVING
    builder: ManifestBuilder | None = None
    manifest: Manifest | None = None
    base: Manifest | None = None  # of an older version that is here: what changed may come as a patch of it
    pages_asked: dict[tuple[int, int], PeerId] = field(default_factory=dict)
    have: ChunkSet = field(default_factory=lambda: ChunkSet(0))
    copying: int = 0
    needed: int = 0
    asked: dict[int, int] = field(default_factory=dict)  # chunk -> how many peers were asked
    availability: Availability = field(default_factory=Availability)
    # ALL, or the chunks it has: until the manifest is proven only whether it has something (0).
    holders: dict[PeerId, int] = field(default_factory=dict)
    told: dict[PeerId, None] | None = None  # peers that know that we are interested; None: nobody need
    reach: int = 0  # so many others that may pull it are told, besides known holders
    expected: Sequence[PeerId] = ()  # others who pull it by the rules, sorted
    referrals: dict[PeerId, Referral] = field(default_factory=dict)  # by the holders that sent us to others
    newer: Record | None = None
    _share: tuple[int, int, int] = (1, 0, ALL)  # pullers, our place among them, the chunks of that place
    look_at: float = -NEVER  # when to look for more holders
    last_progress: float = 0.0
    asked_last: float = -NEVER
    stall_told: bool = False
    bytes_received: int = 0  # as whole chunks...
    bytes_spared: int = 0  # ... of which so many did not travel
    bytes_wasted: int = 0  # that came although somebody else had begun to send them
    bytes_twice: int = 0  # that came when the chunk was here
    rate: float = 0.0
    usual: float = 0.0  # seconds from a chunk's first byte to its end, smoothed; 0 while unknown
    delay: float = 0.0  # seconds from asking for a chunk to its first byte, smoothed; 0 while unknown
    at_once: SourceLimit = field(default_factory=SourceLimit)  # of those who pull the same
    root: bytes = field(init=False)  # the content's identity
    count: int = field(init=False)  # of chunks
    partial_holders: int = 0
    _neighbours: tuple[int, dict[PeerId, None]] | None = None  # of how many places; made when needed
    _rate_since: float = 0.0
    _rate_bytes: int = 0

    def __post_init__(self) -> None:
        self.count = chunk_count(self.record.size, self.record.chunk_size)
        self.root = self.record.root

    def length(self, index: int) -> int:
        """Bytes of one chunk."""
        return chunk_length(index, self.record.size, self.record.chunk_size)

    @property
    def end(self) -> int:
        """The last two chunks."""
        return full_set(self.count) ^ full_set(max(0, self.count - 2))

    def bases(self, indices: list[int]) -> bytes:
        """Return the hashes, joined, of the chunks that the base has in these places; zeros where none."""
        if self.base is None or self.manifest is None:
            return b""
        found = []
        for index in indices:
            hash_ = self.base.chunk_hash(index) if index < self.base.chunk_count else _NONE
            # The same chunk, and yet it is needed: ours cannot be read.
            found.append(hash_ if hash_ != self.manifest.chunk_hash(index) else _NONE)
        return b"".join(found) if any(hash_ != _NONE for hash_ in found) else b""

    def page_bases(self, pages: Sequence[tuple[int, int]]) -> bytes:
        """Return the same for pages of the manifest, `(level, index)`."""
        if self.base is None:
            return b""
        found = [self.base.identity(level, index) or _NONE for level, index in pages]
        return b"".join(found) if any(hash_ != _NONE for hash_ in found) else b""

    def begin(self, have: int, copying: int, now: float) -> None:
        """The partial file is open: what is there, what is being copied from our own store."""
        everything = full_set(self.count)
        have &= everything
        self.have = ChunkSet(self.count, have)
        self.copying = without(copying & everything, have)
        self.needed = everything ^ have ^ self.copying
        self.phase = Phase.PULLING
        self.last_progress = self._rate_since = now

    @property
    def complete(self) -> bool:
        """Every chunk is here and verified."""
        return self.phase is Phase.PULLING and not self.needed and not self.copying and not self.asked

    def take(self, indices: list[int]) -> None:
        """These chunks were asked of one more peer."""
        for index in indices:
            self.asked[index] = self.asked.get(index, 0) + 1
        self.needed = without(self.needed, set_of(indices))

    def give_back(self, indices: list[int]) -> None:
        """A request for these chunks came to nothing."""
        freed = []
        for index in indices:
            times = self.asked.get(index, 0)
            if times > 1:
                self.asked[index] = times - 1
            elif times == 1:
                del self.asked[index]
                freed.append(index)
        self.needed |= set_of(freed)

    def stored(self, index: int, amount: int, now: float) -> bool:
        """A chunk is verified and written; return False if it was here already."""
        if self.phase is not Phase.PULLING or index >= self.count or index in self.have:
            return False
        self.have.add(index)
        if self.asked.pop(index, None) is None:
            # A late answer, to a question that had been given up.
            bit = 1 << index
            self.needed = without(self.needed, bit)
            self.copying = without(self.copying, bit)
        self.last_progress = now
        self.stall_told = False
        self.bytes_received += amount
        self.at_once.stored(amount, now)
        self._rate_bytes += amount
        seconds = now - self._rate_since
        if seconds >= 0.5:
            sample = self._rate_bytes / seconds
            self.rate = sample if not self.rate else 0.5 * (self.rate + sample)
            self._rate_since, self._rate_bytes = now, 0
        return True

    def took(self, seconds: float) -> None:
        """So long a chunk was on its way, whoever sent it."""
        self.usual = 0.75 * self.usual + 0.25 * seconds if self.usual else seconds

    def waited(self, seconds: float) -> None:
        """So long nothing came of a chunk that was asked for, whoever sent it."""
        self.delay = 0.75 * self.delay + 0.25 * seconds if self.delay else seconds

    def copied(self, done: int, failed: int, now: float) -> None:
        """Chunks were copied from elsewhere in our store, or could not be."""
        done &= self.copying
        failed = without(failed & self.copying, done)
        self.copying ^= done ^ failed
        self.have.add_all(done)
        self.needed |= failed
        self.last_progress = now

    # --- holders -------------------------------------------------------------------

    @property
    def proven(self) -> bool:
        """Whether the manifest is, so that sets of chunks may be kept."""
        return self.phase is Phase.PULLING

    def set_holder(self, peer: PeerId, chunks: int) -> None:
        """A peer told what it has: `ALL`, or a set."""
        self._leave_count(peer)
        self.holders[peer] = chunks
        if chunks != ALL:
            self.availability.add(chunks)
            self.partial_holders += 1
            self._neighbours = None

    def _leave_count(self, peer: PeerId) -> None:
        before = self.holders.get(peer, ALL)
        if before != ALL:
            self.availability.remove(before)
            self.partial_holders -= 1
            self._neighbours = None

    def hear_some(self, peer: PeerId, chunks: int) -> None:
        """A peer that had these chunks, or some that we cannot name yet, says so."""
        before = self.holders.get(peer, 0)
        if before != ALL:
            self.set_holder(peer, before | chunks)

    def add_to_holder(self, peer: PeerId, indices: tuple[int, ...]) -> None:
        """A peer verified more chunks; those that do not exist are ignored."""
        before = self.holders.get(peer, 0)
        if before == ALL:
            return
        if peer not in self.holders:
            self.partial_holders += 1
            self._neighbours = None
        more = 0
        if self.proven:
            more = without(set_of(index for index in indices if index < self.count), before)
        self.holders[peer] = before | more
        self.availability.add(more)

    def remove_from_holder(self, peer: PeerId, indices: tuple[int, ...]) -> None:
        """A peer does not have these after all; no indices: it has nothing."""
        before = self.holders.get(peer)
        if before is None:
            return
        if not indices:
            self.drop_holder(peer)
        elif self.proven:
            known = full_set(self.count) if before == ALL else before
            self.set_holder(peer, without(known, set_of(index for index in indices if index < self.count)))

    def share_of(self, me: PeerId) -> int:
        """Return the chunks that this peer should ask whole holders for first.

        All who pull the same root divide it by the order of their ids, so that
        different chunks leave the seed first although nobody speaks of it.
        Without this it sends 1.5 copies to two receivers instead of 1.3 (measured).
        """
        pullers = self.expected
        if len(pullers) < self.partial_holders:
            pullers = sorted(peer for peer, holding in self.holders.items() if holding != ALL)
        count, place = len(pullers) + 1, bisect(pullers, me)
        if self._share[:2] != (count, place):
            self._share = (count, place, every(self.count, count, place))
        return self._share[2]

    def neighbours(self, me: PeerId) -> dict[PeerId, None]:
        """Return those who pull the same and are asked first: always the same few, for every content.

        Chunks then move on few links, which become fast and stay so, and each pair costs a connection.
        """
        if self._neighbours is None or self._neighbours[0] != self.at_once.places:
            others = (peer for peer, holding in self.holders.items() if holding != ALL)
            self._neighbours = self.at_once.places, dict.fromkeys(nearest(me, others, self.at_once.places))
        return self._neighbours[1]

    def drop_holder(self, peer: PeerId) -> None:
        """Nothing more is to be had from this peer."""
        self._leave_count(peer)
        self.holders.pop(peer, None)
        for place in [place for place, asked in self.pages_asked.items() if asked == peer]:
            del self.pages_asked[place]

    def offered(self) -> bool:
        """Tell whether some linked peer has anything that we still need."""
        if not self.proven:
            return bool(self.holders)
        return any(holding == ALL or holding & self.needed for holding in self.holders.values())

    def bytes_done(self) -> int:
        """Bytes that are here, for people to look at."""
        if self.phase is Phase.FINISHING or not self.count:
            return self.record.size
        whole = len(self.have) * self.record.chunk_size
        if self.count - 1 in self.have:
            whole -= self.record.chunk_size - self.length(self.count - 1)
        return whole
