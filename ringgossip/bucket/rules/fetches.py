"""Decide what this node fetches from the bucket: versions that are wanted, and that no live member holds.

Only the responsible reader (see `key_holders`) fetches a version; the others ask it to, and then download
from it as from any member. A fetch is an ordinary download of `Transfer` whose manifest and chunks come from
the bucket, so it has the same limits, checks and events, and it resumes after an interruption.

Awaited names go first and alone, then those that a pattern selects, then the rest; within a kind, the newest
first. What no caller asked for waits until the first read shows which versions are the newest, and which of
them `keep:` would evict.
"""

from collections.abc import Callable
from enum import IntEnum, auto
from heapq import heappop, heappush
from itertools import islice
from typing import Final, NamedTuple

from ringgossip._base.backoff import Backoff
from ringgossip.bucket.rules.access import Access
from ringgossip.bucket.rules.claims import Claims
from ringgossip.bucket.rules.contents import Contents
from ringgossip.bucket.rules.discovery import Discovery
from ringgossip.bucket.rules.jobs import Failed, FailureSource, FetchChunks, FetchManifest
from ringgossip.content.manifest import Manifest
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.sidecars import bundle_key
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS, kinds_by_rank
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import NEVER, BucketNeeded, Out, WantChanged
from ringgossip.protocol.policy.census import refusal_code
from ringgossip.protocol.replicas.holdings.older_version_lookup import OlderVersionLookup
from ringgossip.protocol.replicas.holdings.replica_map import entry_of, key_hash_of
from ringgossip.protocol.replicas.redundancy.lost_versions import GRACE
from ringgossip.wire.messages import FETCH, HURRY, BucketWanted

_LONGEST_GRACE: Final = 30.0  # while members keep joining
_RECHECK: Final = 20.0  # grows with the wait, since a whole catalog may be queued
_LONGEST_RECHECK: Final = 240.0
_POLL: Final = 5.0  # for a fetch that `Transfer` may have dropped
_UNREACHABLE: Final = 120.0  # seconds until we fetch what a live member holds, or fetches, but cannot give us
_UNANSWERED: Final = 1800.0  # the same if the responsible reader is linked, but idle
_RETRY: Final = Backoff(10.0, 3600.0)
# Fetches take download slots. A large one counts as three, so most slots stay free for transfers from peers.
_CAPACITY: Final = 8
_LARGE_WEIGHT: Final = 3
_LARGE: Final = 8 * 2**20
_BATCH: Final = 200
_PAUSE: Final = 0.01


class _Urgency(IntEnum):
    AWAITED = auto()  # A caller waits for it.
    ASKED = auto()  # A sync or another member requested it.
    SELECTED = auto()  # A pattern of `deliver:` or `want:` matches it.
    OTHER = auto()


class _Turn(NamedTuple):
    """A position in the queue; the smallest goes first."""

    urgency: _Urgency
    kind_rank: int
    age: int  # minus the time of publication
    key: ArtifactKey


class Fetches:
    """The state machine for fetches. It also runs on nodes without keys, for their requests."""

    def __init__(
        self,
        context: Context,
        *,
        older_versions: OlderVersionLookup,
        contents: Contents,
        access: Access,
        discovery: Discovery,
        claims: Claims,
        is_held: Callable[[Record], bool],
    ) -> None:
        """`is_held` returns whether a live member holds, or may hold, this very version."""
        self._me = context.rules.me
        self._catalog = context.catalog
        self._dialing = context.dialing
        self._unsent = context.unsent
        self._wants = context.wants
        self._demand = context.demand
        self._versions = context.versions
        self._placement = context.placement
        self._transfer = context.transfer
        self._older_versions = older_versions
        self._contents = contents
        self._holders = contents.key_holders
        self._access = access
        self._discovery = discovery
        self._claims = claims
        self._is_held = is_held
        self._deadlines = contents.fetch_checks
        self._first_read = discovery.first_read
        self._ranks = {kind: rank for rank, kind in enumerate(kinds_by_rank(context.rules.kinds))}
        self._ready: dict[ArtifactKey, _Turn] = {}
        self._turns: list[_Turn] = []  # a heap; entries that are not in `_ready` are stale
        self._fetching = contents.fetching
        # Requests of other members, which have already waited -> whether a caller there awaits the version.
        self._requested: dict[ArtifactKey, bool] = {}
        self._failures: dict[ArtifactKey, tuple[int, float]] = {}  # -> (count, time of the next attempt)
        self._joined_at = self._next_at = -NEVER

    # --- inputs -----------------------------------------------------------------------------------

    def awaited(self, kind: str, name: str, now: float) -> None:
        """Move the versions of a name to the front."""
        for record in (*self._catalog.named(kind, name), *self._catalog.named(kind, f"{name}/")):
            self._contents.check(record.key, now)
            self._contents.check(bundle_key(record.key), now)

    def hurried(self, key: ArtifactKey, now: float) -> None:
        """Move a version that another member has requested to the front."""
        if key in self._requested:
            self._requested[key] = True
            self._contents.check(key, now)

    def member_up(self, now: float) -> None:
        """Give a new member time to announce what it holds."""
        self._joined_at = now

    def readers_changed(self, now: float) -> None:
        """Check every waiting download again."""
        for parked in self._transfer.unserved:
            self._contents.check(parked.record.key, now)

    def requested(self, entry: bytes, sender: PeerId, now: float) -> Out:
        """Handle a member's request to fetch a version for it."""
        newest = self._catalog.with_key_hash(key_hash_of(entry))
        if newest is None or not self._access.reading.works:
            return []
        if self._me not in self._holders.ranked(newest, writes=False):
            return []
        if not all(self._holders.may_receive(peer, newest) for peer in (sender, self._me)):
            return []
        key = newest.key
        known = (newest, *self._contents.records(key))
        record = next((version for version in known if entry_of(version) == entry), None)
        if record is None:
            return self._discovery.describe(key.hash, now)
        if record in self._versions.claimed_versions(key) or not self._contents.has_exactly(record):
            return []
        self._requested.setdefault(key, False)
        self._contents.check(key, now)
        if record != self._placement.current_version(newest):
            return self._older_versions.fetch(record, now)
        self._demand.request(key, record.sequence)
        return [] if key in self._fetching else self._transfer.want(record, now)

    def needed(self, notice: BucketNeeded, now: float) -> Out:
        """Give the driver the next step of a download: the manifest, then the missing chunks."""
        record = notice.record
        return self._access.run(
            FetchChunks(record, notice.chunks) if notice.chunks else FetchManifest(record), now
        )

    def done(self, job: FetchManifest | FetchChunks, result: Manifest | Failed | None, now: float) -> Out:
        """Handle the end of a job."""
        record = job.record
        key = record.key
        if isinstance(result, Manifest):
            return self._transfer.phases.bucket_manifest(record, result, now)
        if result is None:
            self._failures.pop(key, None)
            return []
        was_cancelled = self._transfer.under_way(key) != record
        if self._fetching.get(key) == record:
            del self._fetching[key]
        out = self._transfer.phases.bucket_failed(record, now)
        if result.cause is FailureSource.OBJECT:
            out += self._discovery.found_damaged(record, result.reason, now)
        elif result.cause is FailureSource.LOCAL and not was_cancelled:
            count = self._failures.get(key, (0, now))[0] + 1
            self._failures[key] = count, now + _RETRY.delay(count)
            line = f"{key.text}@{record.sequence} cannot be fetched: {result.reason}"
            out += self._access.fault(key.hash, line, now)
        return out

    # --- deciding ---------------------------------------------------------------------------------

    def _decide(self, key_hash: bytes, now: float) -> Out:
        newest = self._catalog.with_key_hash(key_hash)
        if newest is None:
            return []
        key = newest.key
        if key in self._fetching:
            return self._follow(newest, now)
        parked = self._transfer.unserved.get(key)
        if parked is None or not self._contents.serves(parked.record):
            self._requested.pop(key, None)
            self._failures.pop(key, None)
            return []
        record = parked.record
        due = self._earliest_fetch(record, newest, parked.since)
        if now < due:
            self._deadlines.set(("", key_hash), due)
            return []
        waited = now - parked.since
        self._deadlines.set(("", key_hash), now + min(_RECHECK + waited / 4, _LONGEST_RECHECK))
        if self._is_held(record) and waited < _UNREACHABLE:
            return []
        if self._is_beyond_keep(record):
            return self._transfer.unwant(key, now)
        fetcher = self._fetcher(record, waited, now)
        if fetcher != self._me:
            actions = (FETCH, HURRY) if self._is_awaited(record) else (FETCH,)
            wishes = [BucketWanted(action, entry_of(record)) for action in actions]
            return [effect for wish in wishes for effect in self._unsent.say(fetcher, wish)]
        self._deadlines.cancel(("", key_hash))
        turn = _Turn(self._urgency(record), self._ranks[key.kind], -record.attrs.published_at, key)
        if self._ready.get(key) != turn:
            self._ready[key] = turn
            heappush(self._turns, turn)
        return []

    def _earliest_fetch(self, record: Record, newest: Record, wanted_at: float) -> float:
        """Return when the members have had time to announce their copies, and any backoff has ended."""
        key = record.key
        _, retry_at = self._failures.get(key, (0, -NEVER))
        if key in self._requested:
            return retry_at  # The requester has already waited.
        listed_at = self._first_read.listed_at(wanted_at)
        if record != newest and KINDS[key.kind].live and record in self._contents.kept(key.hash):
            listed_at = -NEVER  # Its holders have had time to say so since the newest version was listed.
        settled_at = min(max(listed_at, self._joined_at) + GRACE, wanted_at + _LONGEST_GRACE)
        return max(settled_at, retry_at)

    def _fetcher(self, record: Record, waited: float, now: float) -> PeerId:
        """Return the member that should fetch a version for which we have waited `waited` seconds."""
        readers = self._holders.ranked(record, writes=False)
        fetcher = self._claims.claimant(record.key.hash, now)
        if fetcher is None:
            fetcher = self._me if record.key in self._requested else readers[0]
        if self._me not in readers or self._claims.is_busy(fetcher, now):
            return fetcher
        timeout = _UNANSWERED if self._dialing.linked(fetcher) else _UNREACHABLE
        return self._me if waited >= timeout else fetcher

    def _is_awaited(self, record: Record) -> bool:
        if self._requested.get(record.key):
            return True
        if not self._first_read.is_awaited(record):
            return False
        return self._demand.is_requested(record) or not self._catalog.newer_author(record)

    def _urgency(self, record: Record) -> _Urgency:
        if self._is_awaited(record):
            return _Urgency.AWAITED
        if self._demand.is_requested(record) or record != self._catalog.get(record.key):
            # An older version is fetched only on request, or because no newer one is left.
            return _Urgency.ASKED
        return _Urgency.SELECTED if self._first_read.is_selected(record) else _Urgency.OTHER

    def _follow(self, newest: Record, now: float) -> Out:
        """Free the capacity of a fetch that has ended. After an older version, go on with the current one."""
        key = newest.key
        record = self._fetching[key]
        if self._transfer.under_way(key) == record:
            self._deadlines.set(("", key.hash), now + _POLL)
            return []
        del self._fetching[key]
        self._contents.check(key, now)
        return [WantChanged(newest, True)] if record != newest and self._wants.our_verdict(newest) else []

    def _start(self, now: float) -> Out:
        out: Out = []
        while self._turns and self._access.reading.works:
            turn = self._turns[0]
            key = turn.key
            if self._ready.get(key) != turn:  # It is stale.
                heappop(self._turns)
                continue
            parked = self._transfer.unserved.get(key)
            if parked is not None and not self._may_start(parked.record, turn.urgency):
                break
            heappop(self._turns)
            del self._ready[key]
            if parked is None or key in self._fetching or not self._contents.serves(parked.record):
                self._contents.check(key, now)
            elif self._is_beyond_keep(parked.record):
                out += self._transfer.unwant(key, now)  # Newer versions have been read since it was wanted.
            else:
                out += self._fetch(parked.record, now)
        return out

    def _is_beyond_keep(self, record: Record) -> bool:
        is_newest = record == self._catalog.get(record.key)
        return is_newest and refusal_code(self._wants.our_verdict(record)) == "evicted"

    def _may_start(self, record: Record, urgency: _Urgency) -> bool:
        first_read = self._first_read
        running = self._fetching.values()
        used = sum(map(_weight, running)) + _weight(record)
        if urgency == _Urgency.AWAITED:
            return used <= _CAPACITY + _LARGE_WEIGHT
        if used > _CAPACITY or any(map(self._is_awaited, running)):
            return False
        if urgency == _Urgency.ASKED or not first_read.is_loading():
            return True
        return urgency == _Urgency.SELECTED and first_read.has_read_selected()

    def _fetch(self, record: Record, now: float) -> Out:
        self._fetching[record.key] = record
        self._deadlines.set(("", record.key.hash), now + _POLL)
        return self._transfer.want(record, now, insist=True)

    def advance(self, now: float) -> Out:
        """Decide about the artifacts that are due, in batches, and start what can start."""
        out: Out = []
        if now >= self._next_at:
            due = list(islice(iter(lambda: self._deadlines.pop_due(now), None), _BATCH))
            self._next_at = now + _PAUSE if len(due) == _BATCH else now
            for _, key_hash in due:
                assert isinstance(key_hash, bytes)
                out += self._decide(key_hash, now)
        return out + self._start(now)

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return max(self._next_at, self._deadlines.next())


def _weight(record: Record) -> int:
    return _LARGE_WEIGHT if record.size > _LARGE else 1
