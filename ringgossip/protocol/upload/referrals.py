"""Send each chunk to two peers and redirect (refer) later requesters to them, so the seed sends few copies.

A large content spreads without this, because its downloaders discover each other. A small one is complete
before that helps: every peer requests from the seed, and forty peers cost it forty copies. So a request for
a chunk that we have sent twice is answered with the peers to request it from. For a single chunk the
requesters form a binary tree; for several chunks each exchanges with a few partners. A requester that
returns because too little arrived gets the chunk from us. For a small content, it is first redirected once
more, to the peers that got the chunk directly from us.

Content so small that a redirect costs more than sending it is never redirected. A requester in our
zone is never redirected to another zone, so it may need the second copy: once other zones take part,
requesters are redirected after the first.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import islice

from ringgossip.content.record import Record
from ringgossip.identity import PeerId
from ringgossip.protocol.connections import nearest
from ringgossip.protocol.upload.upload_queue import Wanted

COPIES = 2
_PARTNERS = 4
_NAMED = 64  # chunks per redirect; the wire format's limit
_TIMES = 2  # maximum redirects of one peer for a small content
_SHORT = 2**18  # bytes; smaller contents or chunks are never redirected
# Content with fewer chunks counts as small. Larger downloads are announced to neighbours immediately
# (`DownloadSettings.swarm_at_once`).
_FEW_CHUNKS = 32
_MAX_CHUNKS = 4096  # Larger contents are never redirected.
_KEPT = 60.0  # seconds for which a content is tracked after its last grant
_MAX_CONTENTS = 64  # contents tracked


@dataclass(slots=True)
class _Spread:
    """The peers that got chunks of one content from us, directly or by redirect."""

    at: float
    seed: bool  # We had the complete content before we served any of it.
    given: dict[int, list[PeerId]] = field(default_factory=dict)  # chunk -> peers that we sent it to
    pullers: dict[PeerId, None] = field(default_factory=dict)  # served or redirected, in arrival order
    is_exported: bool = False  # A chunk went to another zone.


class Referrals:
    """Tracks which chunks were recently sent to which peers, and decides on redirects.

    `_understands` returns whether a peer supports redirects. `_is_inside` and `_is_outside` return whether a
    peer is in our zone, or in another.
    """

    def __init__(
        self,
        *,
        understands: Callable[[PeerId], bool],
        linked: Callable[[PeerId], bool],
        is_inside: Callable[[PeerId], bool],
        is_outside: Callable[[PeerId], bool],
    ) -> None:
        self._understands = understands
        self._linked = linked
        self._is_inside = is_inside
        self._is_outside = is_outside
        self._spreads: dict[bytes, _Spread] = {}

    def given(self, peer: PeerId, wanted: Wanted, record: Record, complete: bool, now: float) -> None:
        """Record that a chunk is being sent to `peer`; `complete` means that we have the whole content."""
        if min(record.size, record.chunk_size) < _SHORT or record.size > _MAX_CHUNKS * record.chunk_size:
            return
        spread = self._spreads.pop(wanted.root, None)
        if spread is None or now > spread.at + _KEPT:
            spread = _Spread(now, complete)
        spread.at = now
        spread.is_exported |= self._is_outside(peer)
        self._spreads[wanted.root] = spread
        if len(self._spreads) > _MAX_CONTENTS:
            del self._spreads[next(iter(self._spreads))]
        spread.pullers[peer] = None
        takers = spread.given.setdefault(wanted.index, [])
        if peer not in takers:
            takers.append(peer)

    def refer(self, peer: PeerId, wanted: Wanted, chunks: int, now: float) -> tuple[list[int], list[PeerId]]:
        """Return the chunks to redirect this peer for, and the peers to try; empty to serve the chunk.

        Other chunks that were sent often enough are included, or the peer would request them one by one.
        """
        spread = self._spreads.get(wanted.root)
        if spread is None or now > spread.at + _KEPT or wanted.drained or (chunks > 1 and not spread.seed):
            return [], []
        first, times = wanted.index, wanted.referred
        if times >= (_TIMES if chunks < _FEW_CHUNKS else 1):
            return [], []
        copies = 1 if self._is_outside(peer) or spread.is_exported else COPIES
        if not self._is_spent(spread.given.get(first, ()), peer, copies) or not self._understands(peer):
            return [], []
        # Also redirect the most recently sent chunks: they are the rarest, so the peer would request them
        # next. Skip those that we sent to this peer, which may still be in flight.
        foreign = (at for at, takers in reversed(spread.given.items()) if at != first and peer not in takers)
        spent = [
            first,
            *islice((at for at in foreign if self._is_spent(spread.given[at], peer, copies)), _NAMED - 1),
        ]
        others = [other for other in spread.pullers if other != peer and self._is_source_for(peer, other)]
        spread.pullers[peer] = None
        if times or chunks >= _FEW_CHUNKS or peer in spread.given[first]:
            return spent, [other for other in spread.given[first] if other in others][:COPIES]
        if chunks == 1:
            return spent, [others[max(0, len(others) - COPIES) // COPIES]]
        return spent, nearest(peer, others, _PARTNERS)

    def _is_spent(self, takers: Sequence[PeerId], peer: PeerId, copies: int) -> bool:
        """Return whether enough peers that got a chunk from us are still linked, and one may serve `peer`."""
        if len(takers) < copies or sum(map(self._linked, takers)) < copies:
            return False
        return any(other != peer and self._is_source_for(peer, other) for other in takers)

    def _is_source_for(self, peer: PeerId, other: PeerId) -> bool:
        return self._linked(other) and not (self._is_inside(peer) and self._is_outside(other))
