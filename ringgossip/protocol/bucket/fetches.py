"""Decide what this node fetches from the bucket: versions that are wanted, and that no live member holds.

Only the responsible reader (see `key_holders`) fetches a version; the others ask it to, and then download
from it as from any member. A fetch is an ordinary download of `Transfer` whose manifest and chunks come from
the bucket, so it has the same limits, checks and events, and it resumes after an interruption.

If a database once shrank, the versions before that are fetched first, and kept like those of any other peer.
"""

from collections.abc import Callable
from itertools import islice
from typing import Final

from ringgossip._base.backoff import Backoff
from ringgossip.content.catalog import Catalog
from ringgossip.content.manifest import Manifest
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS, kinds_by_rank
from ringgossip.protocol.bucket.access import Access
from ringgossip.protocol.bucket.claims import Claims
from ringgossip.protocol.bucket.contents import Contents
from ringgossip.protocol.bucket.discovery import Discovery
from ringgossip.protocol.bucket.jobs import Cause, Failed, FetchChunks, FetchManifest
from ringgossip.protocol.connections import Dialing, Unsent
from ringgossip.protocol.core import NEVER, BucketNeeded, Out, WantChanged
from ringgossip.protocol.download.transfer import Transfer
from ringgossip.protocol.policy.rules import Rules
from ringgossip.protocol.replicas.history import History
from ringgossip.protocol.replicas.inventory import Versions
from ringgossip.protocol.replicas.placement import Placement
from ringgossip.protocol.replicas.replica_map import entry_of
from ringgossip.protocol.replicas.survivors import GRACE
from ringgossip.protocol.timers import Deadlines
from ringgossip.wire.messages import FETCH, BucketWanted

_LONGEST_GRACE: Final = 30.0  # while members keep joining
_RECHECK, _LONGEST_RECHECK = 20.0, 240.0  # grows with the wait, since a whole catalog may be queued
_POLL: Final = 5.0  # for a fetch that `Transfer` may have dropped
_UNREACHABLE: Final = 120.0  # seconds until we fetch what a live member holds, or fetches, but cannot give us
_UNANSWERED: Final = 1800.0  # the same if the responsible reader is linked, but idle
_RETRY: Final = Backoff(10.0, 3600.0)
# Fetches take download slots. A large one counts as three, so most slots stay free for transfers from peers.
_CAPACITY, _LARGE_WEIGHT, _LARGE = 8, 3, 8 * 2**20
_BATCH: Final = 200
_PAUSE: Final = 0.01


class Fetches:
    """The state machine for fetches. It also runs on nodes without keys, for their requests."""

    def __init__(
        self,
        catalog: Catalog,
        dialing: Dialing,
        unsent: Unsent,
        rules: Rules,
        versions: Versions,
        placement: Placement,
        transfer: Transfer,
        history: History,
        contents: Contents,
        access: Access,
        discovery: Discovery,
        claims: Claims,
        is_held: Callable[[Record], bool],
    ) -> None:
        """`is_held` returns whether a live member holds, or may hold, this very version."""
        self._me = rules.me
        self._catalog = catalog
        self._dialing = dialing
        self._unsent = unsent
        self._rules = rules
        self._versions = versions
        self._placement = placement
        self._transfer = transfer
        self._history = history
        self._contents = contents
        self._holders = contents.key_holders
        self._access = access
        self._discovery = discovery
        self._claims = claims
        self._is_held = is_held
        self._deadlines = Deadlines()  # by key hash
        self._ready: dict[str, dict[ArtifactKey, None]] = {kind: {} for kind in kinds_by_rank()}
        self._fetching: dict[ArtifactKey, Record] = {}
        self._requested: dict[ArtifactKey, None] = {}  # by other members, which have already waited
        self._failures: dict[ArtifactKey, tuple[int, float]] = {}  # -> (count, time of the next attempt)
        self._joined_at = self._next_at = -NEVER

    # --- inputs -----------------------------------------------------------------------------------

    def is_fetching(self, record: Record) -> bool:
        """Return whether the download of this version comes from the bucket."""
        return bool(self._fetching) and self._fetching.get(record.key) == record

    def check(self, key: ArtifactKey, now: float) -> None:
        """Check an artifact soon, if the bucket has it: its download waits, or has ended."""
        if self._contents.newest and (key.hash in self._contents.newest or key in self._fetching):
            self._deadlines.set(("", key.hash), now)

    def member_up(self, now: float) -> None:
        """Give a new member time to announce what it holds."""
        self._joined_at = now

    def readers_changed(self, now: float) -> None:
        """Check every waiting download again."""
        for parked in self._transfer.unserved:
            self.check(parked.record.key, now)

    def requested(self, entry: bytes, sender: PeerId, now: float) -> Out:
        """Handle a member's request to fetch a version for it."""
        newest = self._catalog.with_key_hash(entry[:32])
        if (
            newest is None
            or not self._access.reading.works
            or self._me not in self._holders.ranked(newest, False)
        ):
            return []
        if not all(self._holders.may_receive(peer, newest) for peer in (sender, self._me)):
            return []
        key = newest.key
        record = next((one for one in (newest, *self._contents.records(key)) if entry_of(one) == entry), None)
        if record is None:
            return self._discovery.describe(key.hash, now)
        if record in self._versions.held(key) or not self._contents.has_exactly(record):
            return []
        self._requested[key] = None
        self.check(key, now)
        if record != self._placement.current(newest):
            return self._history.fetch(record, now)
        self._rules.ask(key, record.sequence)
        return [] if key in self._fetching else self._transfer.want(record, now)

    def needed(self, notice: BucketNeeded, now: float) -> Out:
        """Give the driver the next step of a download: the manifest, then the missing chunks."""
        record = notice.record
        return self._access.run(
            FetchChunks(record, notice.chunks) if notice.chunks else FetchManifest(record), now
        )

    def done(self, job: FetchManifest | FetchChunks, result: Manifest | Failed | None, now: float) -> Out:
        """Handle the end of a job."""
        record, key = job.record, job.record.key
        if isinstance(result, Manifest):
            return self._transfer.bucket_manifest(record, result, now)
        if result is None:
            self._failures.pop(key, None)
            return []
        was_cancelled = self._transfer.under_way(key) != record
        if self._fetching.get(key) == record:
            del self._fetching[key]
        out = self._transfer.bucket_failed(record, now)
        if result.cause is Cause.OBJECT:
            out += self._discovery.found_damaged(record, result.reason, now)
        elif result.cause is Cause.LOCAL and not was_cancelled:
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
        record, waited = parked.record, now - parked.since
        settled = min(max(parked.since, self._joined_at) + GRACE, parked.since + _LONGEST_GRACE)
        due = max(-NEVER if key in self._requested else settled, self._failures.get(key, (0, -NEVER))[1])
        self._deadlines.set(
            ("", key_hash), due if now < due else now + min(_RECHECK + waited / 4, _LONGEST_RECHECK)
        )
        if now < due or (self._is_held(record) and waited < _UNREACHABLE):
            return []
        readers = self._holders.ranked(record, writes=False)
        fetcher = self._claims.claimant(key_hash, now) or (self._me if key in self._requested else readers[0])
        timeout = _UNANSWERED if self._dialing.linked(fetcher) else _UNREACHABLE
        gave_up = waited >= timeout and not self._claims.is_busy(fetcher, now) and self._me in readers
        if fetcher != self._me and not gave_up:
            return self._unsent.say(fetcher, BucketWanted(FETCH, entry_of(record)))
        if KINDS[key.kind].live and self._contents.described(key_hash) is None:
            return self._discovery.describe(key_hash, now)
        self._deadlines.cancel(("", key_hash))
        self._ready[key.kind][key] = None
        return []

    def _follow(self, newest: Record, now: float) -> Out:
        """Free the capacity of a fetch that has ended. After a kept version, go on with the current one."""
        key, record = newest.key, self._fetching[newest.key]
        if self._transfer.under_way(key) == record:
            self._deadlines.set(("", key.hash), now + _POLL)
            return []
        del self._fetching[key]
        self.check(key, now)
        return [WantChanged(newest, True)] if record != newest and self._rules.wanting(newest) else []

    def _start(self, now: float) -> Out:
        out: Out = []
        for ready in self._ready.values() if self._access.reading.works else ():
            while ready:
                parked = self._transfer.unserved.get(key := next(iter(ready)))
                used = sum(map(_weight, self._fetching.values()))
                if parked is not None and used + _weight(parked.record) > _CAPACITY:
                    break
                del ready[key]
                if parked is not None and key not in self._fetching and self._contents.serves(parked.record):
                    out += self._fetch(parked.record, now)
                else:
                    self.check(key, now)
        return out

    def _fetch(self, wanted: Record, now: float) -> Out:
        key, out = wanted.key, Out()
        described, visible = self._contents.described(key.hash), self._versions.visible(key)
        held = 0 if visible is None else visible.sequence
        records = () if described is None else described.records
        kept = [
            one for one in records if described and one.sequence in described.kept and held <= one.sequence
        ]
        if visible is not None and visible in kept:
            self._versions.pin_when_superseded(visible)
        record = min((one for one in (*kept, wanted) if one != visible), key=lambda one: one.sequence)
        if record != wanted:
            out += self._transfer.unwant(key, now)
        self._fetching[key] = record
        self._deadlines.set(("", key.hash), now + _POLL)
        return out + self._transfer.want(record, now, insist=True)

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
