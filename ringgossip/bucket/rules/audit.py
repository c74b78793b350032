"""Notice stored objects that another program or a lifecycle rule has deleted, while members still hold them.

A writer checks a few of its artifacts an hour, in rotation, without downloading content. After a
finding it goes on at once, because deletions come in bulk.

During a drain, a node with keys audits every version that has too few copies without the bucket. A listed
record does not show that its base and patches exist, or that the bucket is still there.
"""

from collections import deque
from typing import Final

from ringgossip.bucket.rules.access import Access
from ringgossip.bucket.rules.contents import contents_of
from ringgossip.bucket.rules.discovery import SCAN_INTERVAL, Discovery
from ringgossip.bucket.rules.jobs import Audit, Failed, FailureSource
from ringgossip.content.record import Record
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import NEVER, BucketChanged, Out
from ringgossip.protocol.replicas.holdings.replica_map import entry_of
from ringgossip.protocol.replicas.holdings.required_copies import Holder

_SECONDS_PER_REQUEST: Final = SCAN_INTERVAL / 3  # 18 requests an hour
_CANDIDATES: Final = 200  # artifacts per search for one that is ours
_DRAIN_AUDITS: Final = 8  # at once
_DRAIN_POLL: Final = 1.0  # seconds between searches for versions that reached the bucket during a drain


class Auditor:
    """The state machine for audits."""

    def __init__(self, context: Context, *, access: Access, discovery: Discovery) -> None:
        self._catalog = context.catalog
        self._placement = context.placement
        self._contents = contents_of(context)
        self._access = access
        self._discovery = discovery
        self._rng = context.rng
        self._round: deque[bytes] = deque()  # the key hashes that are left in this round
        self._due = NEVER
        self._for_drain: deque[Record] = deque()  # versions that we hold, and may have to audit
        self._draining: set[Record] = set()  # the stored versions whose audit for a drain is running
        self._search_at = NEVER

    def start(self, now: float) -> None:
        """Schedule the first audit; only for a node that writes."""
        self._due = now + SCAN_INTERVAL

    def drain(self, now: float) -> None:
        """Begin the audits of a drain. Those of an earlier drain no longer count."""
        if not self._placement.draining:
            self._contents.audited.clear()
        self._search_at = now

    def uploaded(self, record: Record) -> None:
        """Audit a new upload next if we are draining: a patch relies on objects that were written earlier."""
        if self._placement.draining:
            self._for_drain.appendleft(record)

    def _advance_drain(self, now: float) -> Out:
        placement = self._placement
        if not placement.draining:
            self._for_drain.clear()
            self._search_at = NEVER
        elif now >= self._search_at:
            self._search_at = now + _DRAIN_POLL
            if not self._for_drain and self._access.reading.works:
                self._for_drain.extend(placement.short_in_drain)
        out: Out = []
        while self._for_drain and len(self._draining) < _DRAIN_AUDITS and self._access.reading.works:
            out += self._audit_for_drain(self._for_drain.popleft(), now)
        return out

    def _audit_for_drain(self, held: Record, now: float) -> Out:
        """Audit the stored version on which the drain of `held` would rely."""
        if held not in self._placement.short_in_drain:
            return []
        is_exact = bool(self._placement.short_in_drain[held])  # No later version stands in for this one.
        if self._contents.evidence(held, is_exact=is_exact) is not Holder.BUCKET_READABLE:
            return []
        stored = held if is_exact else self._newest_stored(held)
        if stored is None:
            return self._discovery.describe(held.key.hash, now)
        if stored in self._draining:
            return []
        self._draining.add(stored)
        return self._access.run(Audit(stored), now)

    def _newest_stored(self, held: Record) -> Record | None:
        """Return the record of the bucket's newest version of an artifact, if we have that record."""
        entry = self._contents.newest[held.key.hash]
        known = (held, self._catalog.get(held.key), *self._contents.records(held.key))
        return next((record for record in known if record is not None and entry_of(record) == entry), None)

    def done(self, job: Audit, result: int | Failed, now: float) -> Out:
        """Handle the result of an audit."""
        if job.record in self._draining:
            self._draining.remove(job.record)
            if not isinstance(result, Failed):
                self._contents.audited.add(entry_of(job.record))
                return [BucketChanged(job.record.key.hash, b"")]
            is_damaged = result.cause is FailureSource.OBJECT
            return self._discovery.found_damaged(job.record, result.reason, now) if is_damaged else []
        if isinstance(result, Failed) and result.cause is FailureSource.OBJECT:
            self._due = now
            return self._discovery.found_damaged(job.record, result.reason, now)
        self._due = now + (SCAN_INTERVAL if isinstance(result, Failed) else result * _SECONDS_PER_REQUEST)
        return []

    def advance(self, now: float) -> Out:
        """Start the audits that are due."""
        return self._advance_drain(now) + self._advance_round(now)

    def _advance_round(self, now: float) -> Out:
        if now < self._due:
            return []
        self._due = now + SCAN_INTERVAL
        if not self._round:
            self._round = deque(self._contents.newest)
            # Start anywhere, so that a node that restarts often still gets round.
            self._round.rotate(int(self._rng.random() * len(self._round)))
        for _ in range(min(_CANDIDATES, len(self._round)) if self._access.reading.works else 0):
            record = self._catalog.in_memory(self._round.popleft())
            if record is None or self._catalog.unlisted(record) or not self._contents.has_exactly(record):
                continue
            if self._contents.key_holders.is_ours_to_write(record):
                self._due = NEVER
                return self._access.run(Audit(record), now)
        return []

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return min(self._due, self._search_at)
