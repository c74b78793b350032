"""Request the records of a large difference between catalogs a few batches at a time.

Requested at once, they would fill the link ahead of chunk requests, and overflow the queue for verification.
"""

from collections import deque
from collections.abc import Callable
from typing import Final

from ringgossip.content.catalog import Catalog
from ringgossip.content.digest import ENTRY_BYTES, DigestEntry
from ringgossip.identity import PeerId
from ringgossip.protocol.core import LINK, NEVER, Out, Send
from ringgossip.wire.messages import RecordsWanted

BATCH: Final = 500  # keys per request
_MAX_BATCHES: Final = 80  # queued per peer, at most 2.6 MB; the next walk finds the rest
_PER_PEER: Final = 2  # unanswered requests; twice as many in all, so that one silent peer blocks no other
_MAX_UNVERIFIED: Final = 1000
_TIMEOUT: Final = 10.0  # A peer does not answer while we are over its quota.
_POLL: Final = 0.02


class RecordBacklog:
    """The entries that walks have found, and that we have yet to request."""

    def __init__(self, catalog: Catalog, unverified: Callable[[], int]) -> None:
        self._catalog = catalog
        self._unverified = unverified
        self._queues: dict[PeerId, deque[tuple[str, bytes]]] = {}
        self._deadlines: dict[PeerId, list[float]] = {}  # of the unanswered requests
        self._due = NEVER
        self.taken = 0  # batches that have left the queues

    def __len__(self) -> int:
        return sum(map(len, self._queues.values()))

    def add(self, peer: PeerId, set_: str, entries: list[DigestEntry], now: float) -> None:
        """Queue entries that a peer has and we lack."""
        queue = self._queues.setdefault(peer, deque())
        for start in range(0, len(entries), BATCH):
            if len(queue) < _MAX_BATCHES:
                queue.append((set_, b"".join(key + value for key, value in entries[start : start + BATCH])))
        self._due = min(self._due, now)

    def answered(self, peer: PeerId) -> None:
        """Handle records from a peer."""
        del self._deadlines.get(peer, [])[:1]

    def forget(self, peer: PeerId) -> None:
        """Drop what we meant to request from a peer."""
        self.taken += len(self._queues.pop(peer, ()))
        self._deadlines.pop(peer, None)

    def wake(self, now: float) -> Out:
        """Send the requests for which there is room."""
        if now < self._due:
            return []
        for peer in [
            peer for peer, deadlines in self._deadlines.items() if not deadlines or now > deadlines[0]
        ]:
            if self._deadlines.pop(peer):
                self.forget(peer)
        out: Out = []
        room = 2 * _PER_PEER - sum(map(len, self._deadlines.values()))
        for peer, queue in list(self._queues.items()) if self._unverified() < _MAX_UNVERIFIED else ():
            deadlines = self._deadlines.setdefault(peer, [])
            while queue and len(out) < room and len(deadlines) < _PER_PEER:
                self.taken += 1
                if (request := self._request(*queue.popleft())).keys:
                    deadlines.append(now + _TIMEOUT)
                    out.append(Send(peer, request, LINK))
            if not queue:
                del self._queues[peer]
        self._due = now + _POLL if self._queues else NEVER
        return out

    def _request(self, set_: str, entries: bytes) -> RecordsWanted:
        """Return the request for those entries that have not arrived meanwhile."""
        digest = self._catalog.digest(set_)
        pairs = (entries[at : at + ENTRY_BYTES] for at in range(0, len(entries), ENTRY_BYTES))
        return RecordsWanted(
            set_, b"".join(pair[:32] for pair in pairs if digest.get(pair[:32]) != pair[32:])
        )

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return self._due
