"""Notice stored objects that another program or a lifecycle rule has deleted, while members still hold them.

A writer checks one of its artifacts per scan interval, in rotation, without downloading content. After a
finding it goes on at once, because deletions come in bulk.
"""

from collections import deque
from typing import Final

from ringgossip.content.catalog import Catalog
from ringgossip.identity import PeerId
from ringgossip.protocol.bucket.access import Access
from ringgossip.protocol.bucket.contents import Contents
from ringgossip.protocol.bucket.discovery import SCAN_INTERVAL, Discovery
from ringgossip.protocol.bucket.jobs import Audit, Cause, Failed
from ringgossip.protocol.core import NEVER, Draw, Out

_SECONDS_PER_REQUEST: Final = SCAN_INTERVAL / 3  # 18 requests an hour
_CANDIDATES: Final = 200  # artifacts per search for one that is ours


class Auditor:
    """The state machine for audits."""

    def __init__(
        self,
        me: PeerId,
        catalog: Catalog,
        contents: Contents,
        access: Access,
        discovery: Discovery,
        rng: Draw,
    ) -> None:
        self._me = me
        self._catalog = catalog
        self._contents = contents
        self._access = access
        self._discovery = discovery
        self._rng = rng
        self._round: deque[bytes] = deque()  # the key hashes that are left in this round
        self._due = NEVER

    def start(self, now: float) -> None:
        """Schedule the first audit; only for a node that writes."""
        self._due = now + SCAN_INTERVAL

    def done(self, job: Audit, result: int | Failed, now: float) -> Out:
        """Handle the result of an audit."""
        if isinstance(result, Failed) and result.cause is Cause.OBJECT:
            self._due = now
            return self._discovery.found_damaged(job.record, result.reason, now)
        self._due = now + (SCAN_INTERVAL if isinstance(result, Failed) else result * _SECONDS_PER_REQUEST)
        return []

    def advance(self, now: float) -> Out:
        """Start an audit if one is due."""
        if now < self._due:
            return []
        self._due = now + SCAN_INTERVAL
        if not self._round:
            self._round = deque(self._contents.newest)
            # Start anywhere, so that a node that restarts often still gets round.
            self._round.rotate(int(self._rng.random() * len(self._round)))
        for _ in range(min(_CANDIDATES, len(self._round)) if self._access.reading.works else 0):
            record = self._catalog.with_key_hash(self._round.popleft())
            if record is None or self._catalog.unlisted(record) or not self._contents.has_exactly(record):
                continue
            if self._contents.key_holders.ranked(record, writes=True)[:1] == [self._me]:
                self._due = NEVER
                return self._access.run(Audit(record), now)
        return []

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return self._due
