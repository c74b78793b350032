"""Read a version back from the bucket, byte for byte, before `offload` deletes the original.

An origin without keys requests that from the responsible reader. The result counts for one scan interval.
"""

from collections.abc import Iterable
from typing import Final

from ringgossip.bucket.rules.access import Access
from ringgossip.bucket.rules.contents import contents_of
from ringgossip.bucket.rules.discovery import SCAN_INTERVAL, Discovery
from ringgossip.bucket.rules.jobs import Failed, FailureSource, Verify
from ringgossip.bucket.rules.uploads import Uploads
from ringgossip.content.record import Record
from ringgossip.identity import PeerId
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import NEVER, Out
from ringgossip.protocol.replicas.holdings.replica_map import entry_of
from ringgossip.wire.messages import VERIFY, BucketNews, BucketWanted

_REQUEST_INTERVAL: Final = 5.0  # seconds between the requests of a caller that waits for a verification
_AT_ONCE: Final = 2


class Verification:
    """The state machine for verifications: our own, and those that other members request."""

    def __init__(self, context: Context, *, access: Access, discovery: Discovery, uploads: Uploads) -> None:
        self._me = context.me
        self._unsent = context.unsent
        self._contents = contents_of(context)
        self._holders = self._contents.key_holders
        self._access = access
        self._discovery = discovery
        self._uploads = uploads
        self._verified: dict[bytes, float] = {}  # entry -> when it was read back and found intact
        self._verifying: dict[bytes, dict[PeerId, None]] = {}  # entry -> the members that wait for that
        self._asked_at: dict[bytes, float] = {}

    def request(self, record: Record, now: float) -> Out:
        """Take the next step for a version of ours: hurry its upload, or have it read back."""
        entry = entry_of(record)
        self._verified = _recent(self._verified, now)
        self._asked_at = _recent(self._asked_at, now)
        if self.is_verified(record, now) or now < self._asked_at.get(entry, -NEVER) + _REQUEST_INTERVAL:
            return []
        if not self._contents.has_exactly(record):
            self._uploads.on_artifact_changed(record, now, urgent=True)
            self._asked_at[entry] = now - 0.8 * _REQUEST_INTERVAL  # Check for the upload more often.
            return []
        self._asked_at[entry] = now
        readers = self._holders.ranked(record, writes=False)
        if self._me in readers:
            return self.read_back(record, self._me, now)
        return self._unsent.say(readers[0], BucketWanted(VERIFY, entry)) if readers else []

    def is_verified(self, record: Record, now: float) -> bool:
        """Return whether a version was recently read back, and is still stored."""
        verified_at = self._verified.get(entry_of(record), -NEVER)
        return now < verified_at + SCAN_INTERVAL and self._contents.has_exactly(record)

    def news_received(self, news: BucketNews, sender: PeerId, now: float) -> None:
        """Handle a reader's report. The original is deleted after it, so a token node may not make it."""
        if self._holders.is_enrolled(sender) and news.verified in self._asked_at:
            self._verified[news.verified] = now

    def read_back(self, record: Record, requester: PeerId, now: float) -> Out:
        """Verify a version for a member, or for ourselves."""
        entry = entry_of(record)
        if self.is_verified(record, now):
            return self._confirm(entry, [requester])
        if entry in self._verifying:
            self._verifying[entry][requester] = None
            return []
        if not self._access.reading.works or len(self._verifying) >= _AT_ONCE:
            return []  # The request is repeated.
        self._verifying[entry] = {requester: None}
        return self._access.run(Verify(record), now)

    def done(self, job: Verify, failed: Failed | None, now: float) -> Out:
        """Handle the end of a job."""
        entry = entry_of(job.record)
        waiting = self._verifying.pop(entry)
        if failed is None:
            self._verified = _recent(self._verified, now) | {entry: now}
            return self._confirm(entry, waiting)
        if failed.cause is FailureSource.OBJECT:
            return self._discovery.found_damaged(job.record, failed.reason, now)
        return []

    def _confirm(self, entry: bytes, peers: Iterable[PeerId]) -> Out:
        news = BucketNews(entry, b"", verified=entry)
        return [effect for peer in peers if peer != self._me for effect in self._unsent.say(peer, news)]


def _recent(times: dict[bytes, float], now: float) -> dict[bytes, float]:
    return {entry: at for entry, at in times.items() if now < at + SCAN_INTERVAL}
