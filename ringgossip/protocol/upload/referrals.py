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

from ringgossip._base.bit_set import set_of
from ringgossip._base.bounded import put_newest
from ringgossip.content.record import Record
from ringgossip.identity import PeerId
from ringgossip.protocol.links.connections import nearest
from ringgossip.protocol.upload.upload_queue import QueuedChunk

COPIES = 2
_PARTNERS = 4
_NAMED = 64  # chunks per redirect; the wire format's limit
_TIMES = 2  # maximum redirects of one peer for a small content
_SHORT = 2**18  # bytes; smaller contents or chunks are never redirected
# Content with fewer chunks counts as small. Larger downloads are announced to neighbours immediately
# (`DownloadSettings.swarm_at_once`).
_SMALL_CONTENT_CHUNKS = 32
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
    # Bit sets of the chunks that redirects have named, by peer and by how often it had returned to us.
    named: dict[tuple[PeerId, int], int] = field(default_factory=dict)
    is_exported: bool = False  # A chunk went to another zone.


def _may_redirect(spread: _Spread, wanted: QueuedChunk, chunks: int) -> bool:
    """Return whether a request for a content of `chunks` chunks may be redirected at all."""
    if wanted.drained:
        return False  # A drain has no time for detours.
    if chunks > 1 and not spread.seed:
        return False  # We are one of the downloaders that the seed redirects to.
    return wanted.referred < (_TIMES if chunks < _SMALL_CONTENT_CHUNKS else 1)


class Referrals:
    """Tracks which chunks were recently sent to which peers, and decides on redirects.

    `is_inside` and `is_outside` return whether a peer is in our zone, or in another.
    """

    def __init__(
        self,
        *,
        linked: Callable[[PeerId], bool],
        is_inside: Callable[[PeerId], bool],
        is_outside: Callable[[PeerId], bool],
    ) -> None:
        self._linked = linked
        self._is_inside = is_inside
        self._is_outside = is_outside
        self._spreads: dict[bytes, _Spread] = {}

    def given(self, peer: PeerId, wanted: QueuedChunk, record: Record, complete: bool, now: float) -> None:
        """Record that a chunk is being sent to `peer`; `complete` means that we have the whole content."""
        if min(record.size, record.chunk_size) < _SHORT or record.size > _MAX_CHUNKS * record.chunk_size:
            return
        spread = self._spreads.pop(wanted.root, None)
        if spread is None or now > spread.at + _KEPT:
            spread = _Spread(now, complete)
        spread.at = now
        spread.is_exported |= self._is_outside(peer)
        put_newest(self._spreads, wanted.root, spread, _MAX_CONTENTS)
        spread.pullers[peer] = None
        takers = spread.given.setdefault(wanted.index, [])
        if peer not in takers:
            takers.append(peer)

    def refer(
        self, peer: PeerId, wanted: QueuedChunk, chunks: int, now: float
    ) -> tuple[list[int], list[PeerId]]:
        """Return the chunks to redirect this peer for, and the peers to try; empty to serve the chunk.

        Other chunks that were sent often enough are included, or the peer would request them one by one.
        """
        spread = self._spreads.get(wanted.root)
        if spread is None or now > spread.at + _KEPT or not _may_redirect(spread, wanted, chunks):
            return [], []
        first = wanted.index
        copies = 1 if self._is_outside(peer) or spread.is_exported else COPIES
        if not self._is_spent(spread.given.get(first, ()), peer, copies):
            return [], []
        # Also redirect the most recently sent chunks: they are the rarest, so the peer would request them
        # next. Skip those that we sent to this peer, which may still be in flight. Skip those that it knows
        # of too: a late worker would otherwise get the same list in reply to each of a thousand requests.
        named = spread.named.get((peer, wanted.referred), 0) | 1 << first
        recent = (
            index
            for index, takers in reversed(spread.given.items())
            if not named >> index & 1 and peer not in takers and self._is_spent(takers, peer, copies)
        )
        spread.pullers[peer] = None
        spent = [first, *islice(recent, _NAMED - 1)]
        spread.named[peer, wanted.referred] = named | set_of(spent)
        return spent, self._alternatives(spread, peer, wanted, chunks)

    def _alternatives(self, spread: _Spread, peer: PeerId, wanted: QueuedChunk, chunks: int) -> list[PeerId]:
        """Return the peers that a redirected requester should try."""
        others = [other for other in spread.pullers if other != peer and self._is_source_for(peer, other)]
        takers = spread.given[wanted.index]
        if wanted.referred or chunks >= _SMALL_CONTENT_CHUNKS or peer in takers:
            return [taker for taker in takers if taker in others][:COPIES]
        if chunks == 1:
            return [others[max(0, len(others) - COPIES) // COPIES]]  # its parent in the tree
        return nearest(peer, others, _PARTNERS)

    def _is_spent(self, takers: Sequence[PeerId], peer: PeerId, copies: int) -> bool:
        """Return whether enough peers that got a chunk from us are still linked, and one may serve `peer`."""
        if len(takers) < copies or sum(map(self._linked, takers)) < copies:
            return False
        return any(other != peer and self._is_source_for(peer, other) for other in takers)

    def _is_source_for(self, peer: PeerId, other: PeerId) -> bool:
        return self._linked(other) and not (self._is_inside(peer) and self._is_outside(other))
