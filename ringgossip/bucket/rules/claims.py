"""Announce long transfers to the members with keys, so that a change of membership starts no second one.

A claim is advice, not a lock: it lapses unless it is repeated, and two transfers of one version do no harm.
"""

from typing import Final

from ringgossip.bucket.rules.access import Access
from ringgossip.bucket.rules.jobs import FetchChunks, Upload
from ringgossip.bucket.rules.key_holders import KeyHolders
from ringgossip.identity import PeerId
from ringgossip.protocol.core import NEVER, Out
from ringgossip.protocol.links.connections import Unsent
from ringgossip.wire.messages import BucketBusy

_LONG: Final = 4.0  # seconds until a job is claimed; less than a newcomer waits before it fetches
_REPEAT: Final = 60.0
_LEASE: Final = 150.0


class Claims:
    """Our claims, and those of the other members."""

    def __init__(self, *, me: PeerId, key_holders: KeyHolders, access: Access, unsent: Unsent) -> None:
        self._me = me
        self._holders = key_holders
        self._access = access
        self._unsent = unsent
        self._theirs: dict[PeerId, tuple[bytes, float]] = {}  # member -> (key hashes, end of the lease)
        self._ours = b""
        self._due = self._repeat_at = NEVER

    def received(self, message: BucketBusy, sender: PeerId, now: float) -> None:
        """Replace a member's claims."""
        if self._holders.is_believed(sender):
            self._theirs[sender] = message.key_hashes, now + _LEASE

    def holders_changed(self, peer: PeerId, now: float) -> None:
        """Forget the claims of a member that has gone, and repeat ours for one that is new."""
        if peer not in self._holders.ours:
            self._theirs.pop(peer, None)
        elif self._ours:
            self._repeat_at = now

    def claimant(self, key_hash: bytes, now: float) -> PeerId | None:
        """Return the other member that is uploading or fetching an artifact, if any."""
        return next(
            (peer for peer, (keys, end) in self._theirs.items() if now < end and key_hash in keys), None
        )

    def is_busy(self, peer: PeerId, now: float) -> bool:
        """Return whether a member has claimed anything."""
        keys, end = self._theirs.get(peer, (b"", -NEVER))
        return bool(keys) and now < end

    def advance(self, now: float) -> Out:
        """Send our claims if they have changed, or are due to be repeated."""
        jobs = [
            (job.record.key.hash, began + _LONG)
            for job, began in self._access.running.values()
            if isinstance(job, Upload | FetchChunks)
        ]
        ours = b"".join(key_hash for key_hash, due in jobs if due <= now)
        self._due = min((due for _, due in jobs if due > now), default=NEVER)
        if ours == self._ours and now < self._repeat_at:
            return []
        self._ours = ours
        self._repeat_at = now + _REPEAT if ours else NEVER
        others = [peer for peer in self._holders.ours if peer != self._me]
        return [effect for peer in others for effect in self._unsent.say(peer, BucketBusy(ours))]

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return min(self._due, self._repeat_at)
