"""The state of one download (`Pull`): its phase, its chunks, and their holders."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from enum import Enum

from ringgossip._base.bit_set import BitSet, full_set, set_of, without
from ringgossip._base.rate_meter import RateMeter
from ringgossip.content.chunks import HASH_BYTES, chunk_count, chunk_length
from ringgossip.content.manifest import Manifest, ManifestBuilder
from ringgossip.content.record import Record
from ringgossip.events import TransferStarted
from ringgossip.filters import Skipping
from ringgossip.identity import PeerId
from ringgossip.protocol.core import NEVER
from ringgossip.protocol.download.chunk_picker import Availability
from ringgossip.protocol.links.connections import nearest
from ringgossip.protocol.policy.download_order import SizeClass

# The most partial holders (peers downloading the same content) to request from at once. Without a limit, each
# upload queue is as long as the cluster is large, and most chunks are hedged and arrive twice. With 8, a
# swarm of mostly slow uplinks takes a quarter longer. Complete holders are not counted.
MAX_PARTIAL_SOURCES = 16

ALL = -1  # as a bit set: every bit is set
_NONE = bytes(HASH_BYTES)


class Phase(Enum):
    """The phases of a download; each waits for one kind of event."""

    RESERVING = "reserving space"
    FINDING_PAGES = "looking for known manifest pages"
    MANIFEST = "fetching the manifest"
    PREPARING = "opening the partial file"
    PULLING = "pulling chunks"
    FINISHING = "checking and renaming"


ASKING = (Phase.MANIFEST, Phase.PULLING)  # the phases that send requests to holders


@dataclass(slots=True)
class Referral:
    """A holder's redirect to other peers, to which it has already sent the chunks."""

    others: Sequence[PeerId] = ()
    # When to check whether the redirect is delivering chunks; `NEVER` once we went back to the holder.
    until: float = NEVER
    had: int = 0  # number of chunks that were stored when the current evaluation period began
    slow: bool = False  # Too little arrived in the previous period.
    in_vain: int = 0  # how often we returned to the holder


@dataclass(slots=True)
class Stripes:
    """Which node of our zone fetches which chunks from other zones (see `zones`)."""

    began: float
    importers: Sequence[PeerId]
    dealt: dict[PeerId, int] = field(default_factory=dict)  # active importer -> its set of chunks
    # The current evaluation period, and the bytes that had been received when it began.
    since: float = 0.0
    until: float = 0.0
    had: int = 0
    tries: int = 0  # periods in a row in which neighbours held the download up
    open_until: float = -NEVER  # Any chunk may come from any source until this time.


@dataclass(slots=True, eq=False)
class Pull:
    """The state of one download. `needed` are the chunks that have not been requested yet.

    In the pulling phase, every chunk is in exactly one of `have`, `copying`, `needed`, `asked` and `skipped`.
    A record's size is untrusted, so nothing here grows with it until the manifest is verified.
    """

    record: Record
    rank: int  # download priority; a lower rank is served first
    started_at: float
    urgency: float = 1.0  # weight within a rank: twice the weight gets twice the bytes
    lane: SizeClass = SizeClass.BULK
    phase: Phase = Phase.RESERVING
    builder: ManifestBuilder | None = None
    manifest: Manifest | None = None
    base: Manifest | None = None  # delta base: the manifest of a local older version
    # Until the top page has arrived: whether a peer may send it. None if any may (see `lifecycle`).
    vouches: Callable[[PeerId], bool] | None = None
    pages_asked: dict[tuple[int, int], PeerId] = field(default_factory=dict)
    have: BitSet = field(default_factory=lambda: BitSet(0))
    copying: int = 0
    needed: int = 0
    skipping: Skipping | None = None  # the files of a folder that it leaves out
    skipped: int = 0  # With `skipping`: the chunks that the store has not asked for so far.
    is_choosing: bool = False  # It waits for the result of `ChooseChunks`.
    asked: dict[int, int] = field(default_factory=dict)  # chunk -> how many peers were asked
    availability: Availability = field(default_factory=Availability)
    # The chunks that each peer has: `ALL`, or a bit set. A partial holder's set is 0 until the manifest is
    # verified.
    holders: dict[PeerId, int] = field(default_factory=dict)
    # The peers that we sent an `Interest` message to; None if this download is not announced.
    contacted: dict[PeerId, None] | None = None
    reach: int = 0  # how many neighbours get our `Interest`, besides known holders
    expected: Sequence[PeerId] = ()  # other peers expected to download it under the rules, sorted
    referrals: dict[PeerId, Referral] = field(default_factory=dict)  # by the holder that redirected us
    stripes: Stripes | None = None  # None if this node has no zone
    newer: Record | None = None
    shares_slot: bool = False  # with the other files of its save (see `lifecycle`)
    has_moved: bool = False  # It took over the slot of an earlier version (see `lifecycle`).
    reserves_source: bool = False  # Holders are asked to keep the version, however few chunks it has.
    from_bucket: bool = False  # The manifest and the chunks come from the bucket, as if copied locally.
    search_at: float = -NEVER  # when to search for more holders
    last_progress: float = 0.0
    asked_last: float = -NEVER
    stall_reported: bool = False
    bytes_received: int = 0  # counted as uncompressed chunks
    bytes_spared: int = 0  # the part of `bytes_received` that compression and deltas saved
    bytes_wasted: int = 0  # bytes that arrived although their request was cancelled
    bytes_twice: int = 0  # bytes that arrived for chunks already stored
    meter: RateMeter = field(default_factory=lambda: RateMeter(0.5))
    usual: float = 0.0  # seconds from a chunk's first byte to its end, smoothed; 0 while unknown
    delay: float = 0.0  # seconds from a chunk's request to its first byte, smoothed; 0 while unknown
    root: bytes = field(init=False)  # the root hash that identifies the content
    count: int = field(init=False)  # number of chunks
    partial_holders: int = 0
    _neighbours: dict[PeerId, None] | None = None  # cache

    def __post_init__(self) -> None:
        self.count = chunk_count(self.record.size, self.record.chunk_size)
        self.root = self.record.root

    def length(self, index: int) -> int:
        """Return the length of a chunk in bytes."""
        return chunk_length(index, self.record.size, self.record.chunk_size)

    @property
    def end(self) -> int:
        """The bit set of the file's last two chunks."""
        return full_set(self.count) ^ full_set(max(0, self.count - 2))

    @property
    def awaits_top_page(self) -> bool:
        """Whether nothing has shown yet that the record describes content that exists."""
        return self.builder is not None and not self.builder.begun

    def takes_pages_from(self, peer: PeerId) -> bool:
        """Return whether manifest pages may be requested from a peer now."""
        return self.vouches is None or not self.awaits_top_page or self.vouches(peer)

    @property
    def is_update(self) -> bool:
        """Whether it brings our copy of a growing file up to a routine version."""
        return self.base is not None and self.record.is_routine

    def bases(self, indices: list[int]) -> bytes:
        """Return the base's concatenated hashes at these indices: zeros where it has none, empty if none."""
        if self.base is None or self.manifest is None:
            return b""
        found = []
        for index in indices:
            hash_ = self.base.chunk_hash(index) if index < self.base.chunk_count else _NONE
            # Skip an identical base chunk: we would have copied it, so it must be unreadable.
            found.append(hash_ if hash_ != self.manifest.chunk_hash(index) else _NONE)
        return b"".join(found) if any(hash_ != _NONE for hash_ in found) else b""

    def page_bases(self, pages: Sequence[tuple[int, int]]) -> bytes:
        """Like `bases`, for manifest pages `(level, index)`."""
        if self.base is None:
            return b""
        found = [self.base.identity(level, index) or _NONE for level, index in pages]
        return b"".join(found) if any(hash_ != _NONE for hash_ in found) else b""

    def begin(self, have: int, copying: int, now: float) -> None:
        """Enter the pulling phase with the chunks already stored and those being copied locally."""
        everything = full_set(self.count)
        have &= everything
        self.have = BitSet.of(self.count, have)
        self.copying = without(copying & everything, have)
        self.needed = everything ^ have ^ self.copying
        if self.skipping is not None:  # The last chunk has the end of the listing, which shows the rest.
            self.skipped = self.needed & full_set(self.count - 1)
            self.needed ^= self.skipped
        self.phase = Phase.PULLING
        self.last_progress = now
        self.meter.restart(now)

    def started_event(self) -> TransferStarted:
        """Return the event that says how many chunks are missing."""
        record = self.record
        return TransferStarted(record.key.text, record.sequence, record.size, self.count - self.have.count)

    @property
    def awaits_disk(self) -> bool:
        """Whether its next step depends only on our own disk."""
        if self.phase is Phase.PULLING:
            return bool(self.copying or self.is_choosing) and not (
                self.needed or self.asked or self.from_bucket
            )
        if self.phase is Phase.RESERVING:
            return not self.from_bucket  # This phase includes reading the manifest from the bucket.
        return self.phase is not Phase.MANIFEST

    @property
    def complete(self) -> bool:
        """Whether every chunk is stored and verified, except for those `skipped`."""
        return self.phase is Phase.PULLING and not self.needed and not self.copying and not self.asked

    def take(self, indices: list[int]) -> None:
        """Record that these chunks were requested from one more peer."""
        for index in indices:
            self.asked[index] = self.asked.get(index, 0) + 1
        self.needed = without(self.needed, set_of(indices))

    def give_back(self, indices: list[int]) -> None:
        """Undo one request for each of these chunks; those with none left become `needed` again."""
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
        """Mark a chunk as verified and written; return False if it already was."""
        if self.phase is not Phase.PULLING or index >= self.count or index in self.have:
            return False
        self.have.add(index)
        if self.asked.pop(index, None) is None:
            # A late response to an abandoned request.
            bit = 1 << index
            self.needed = without(self.needed, bit)
            self.copying = without(self.copying, bit)
            self.skipped = without(self.skipped, bit)
        self.last_progress = now
        self.stall_reported = False
        self.bytes_received += amount
        self.meter.add(amount, now)
        return True

    def took(self, seconds: float) -> None:
        """Add a sample of a chunk's transfer time, from any source."""
        self.usual = 0.75 * self.usual + 0.25 * seconds if self.usual else seconds

    def waited(self, seconds: float) -> None:
        """Add a sample of a chunk's time to first byte, from any source."""
        self.delay = 0.75 * self.delay + 0.25 * seconds if self.delay else seconds

    def copied(self, done: int, failed: int, now: float) -> None:
        """Record the result of local copying; failed chunks become `needed`."""
        done &= self.copying
        failed = without(failed & self.copying, done)
        self.copying ^= done ^ failed
        self.have.add_all(done)
        if self.skipping is not None:
            self.skipped |= failed & full_set(self.count - 1)
        self.needed |= without(failed, self.skipped)
        self.last_progress = now

    # --- holders -------------------------------------------------------------------

    @property
    def verified(self) -> bool:
        """Whether the manifest is verified, which makes it safe to allocate chunk sets."""
        return self.phase is Phase.PULLING

    def set_holder(self, peer: PeerId, chunks: int) -> None:
        """Record what a peer has: `ALL`, or a chunk set."""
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
        """Add chunks to a partial holder; `chunks` is 0 while the manifest is unverified."""
        before = self.holders.get(peer, 0)
        if before != ALL:
            self.set_holder(peer, before | chunks)

    def add_to_holder(self, peer: PeerId, indices: tuple[int, ...]) -> None:
        """Add newly announced chunks to a holder, ignoring indices out of range."""
        before = self.holders.get(peer, 0)
        if before == ALL:
            return
        if peer not in self.holders:
            self.partial_holders += 1
            self._neighbours = None
        more = 0
        if self.verified:
            more = without(set_of(index for index in indices if index < self.count), before)
        self.holders[peer] = before | more
        self.availability.add(more)

    def remove_from_holder(self, peer: PeerId, indices: tuple[int, ...]) -> None:
        """Remove these chunks from a holder; with no indices, remove the holder."""
        before = self.holders.get(peer)
        if before is None:
            return
        if not indices:
            self.drop_holder(peer)
        elif self.verified:
            known = full_set(self.count) if before == ALL else before
            self.set_holder(peer, without(known, set_of(index for index in indices if index < self.count)))

    def neighbours(self, me: PeerId) -> dict[PeerId, None]:
        """Return the preferred partial holders: the same few peers for every content.

        Traffic then stays on a few connections, which become fast and stay fast, and fewer are opened.
        """
        if self._neighbours is None:
            others = (peer for peer, holding in self.holders.items() if holding != ALL)
            self._neighbours = dict.fromkeys(nearest(me, others, MAX_PARTIAL_SOURCES))
        return self._neighbours

    def drop_holder(self, peer: PeerId) -> None:
        """Remove a holder and release the manifest pages requested from it."""
        self._leave_count(peer)
        self.holders.pop(peer, None)
        for page in [page for page, asked in self.pages_asked.items() if asked == peer]:
            del self.pages_asked[page]

    def offered(self) -> bool:
        """Return whether any linked peer has something that we still need."""
        if not self.verified:
            return bool(self.holders)
        return any(holding == ALL or holding & self.needed for holding in self.holders.values())

    def bytes_to_fetch(self) -> int:
        """Return the bytes of the chunks that have yet to be requested."""
        return min(self.record.size, self.needed.bit_count() * self.record.chunk_size)

    def bytes_done(self) -> int:
        """Return the bytes stored so far, for progress reports."""
        if self.phase is Phase.FINISHING or not self.count:
            return self.record.size
        whole = self.have.count * self.record.chunk_size
        if self.count - 1 in self.have:
            whole -= self.record.chunk_size - self.length(self.count - 1)
        return whole
