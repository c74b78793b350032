"""Give each chunk to two peers, and send the others to those: who has something first gives few copies.

A large content spreads by itself, since its pullers hear of each other. What is short is here before
that helps: everybody asks the one who has it, and forty peers cost it forty copies. So who asks for a
chunk that left us twice is told whom to ask instead. All who want a single chunk form a tree in which
each gives it to two; of several chunks everybody exchanges with a few. Who comes back and says that too
little came of it is given the chunk; of a short content it is first sent to those who have it from us.

Nobody is referred for what is so short that talking costs more than sending it.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import islice

from ringgossip.content.record import Record
from ringgossip.identity import PeerId
from ringgossip.protocol.neighbours import nearest
from ringgossip.protocol.upload.upload_queue import Wanted

COPIES = 2
_PARTNERS = 4
_NAMED = 64  # chunks in one referral: more the wire does not allow
_TIMES = 2  # that a peer is referred for a short content
_SHORT = 2**18  # bytes
_FEW_CHUNKS = 32  # from so many on neighbours hear of a pull at once (`DownloadSettings.swarm_at_once`)
_MOST_CHUNKS = 4096  # of one content
_KEPT = 60.0  # seconds after the last question
_MOST = 64  # contents


@dataclass(slots=True)
class _Spread:
    """Who has chunks of one content through us."""

    at: float
    seed: bool  # we had all of it before anybody got a chunk from us
    given: dict[int, list[PeerId]] = field(default_factory=dict)  # who got a chunk from us
    pullers: dict[PeerId, None] = field(default_factory=dict)  # these, and who was referred, as they came


class Referrals:
    """What left us to whom, lately."""

    def __init__(self, understands: Callable[[PeerId], bool], linked: Callable[[PeerId], bool]) -> None:
        """`understands` tells whether a peer may be referred to others."""
        self._understands = understands
        self._linked = linked
        self._spreads: dict[bytes, _Spread] = {}

    def given(self, peer: PeerId, wanted: Wanted, record: Record, complete: bool, now: float) -> None:
        """This chunk of a record leaves us; `complete`: we have all of its chunks."""
        if min(record.size, record.chunk_size) < _SHORT or record.size > _MOST_CHUNKS * record.chunk_size:
            return
        spread = self._spreads.pop(wanted.root, None)
        if spread is None or now > spread.at + _KEPT:
            spread = _Spread(now, complete)
        spread.at = now
        self._spreads[wanted.root] = spread
        if len(self._spreads) > _MOST:
            del self._spreads[next(iter(self._spreads))]
        spread.pullers[peer] = None
        takers = spread.given.setdefault(wanted.index, [])
        if peer not in takers:
            takers.append(peer)

    def refer(self, peer: PeerId, wanted: Wanted, chunks: int, now: float) -> tuple[list[int], list[PeerId]]:
        """Return for which chunks of this content a peer shall ask others, and whom; none: it gets this one.

        Other chunks that have left often enough are named too, or it would ask for one after the other.
        """
        spread = self._spreads.get(wanted.root)
        if spread is None or now > spread.at + _KEPT or wanted.drained or (chunks > 1 and not spread.seed):
            return [], []
        first, times = wanted.index, wanted.referred
        if times >= (_TIMES if chunks < _FEW_CHUNKS else 1):
            return [], []
        if not self._is_spent(spread.given.get(first, ())) or not self._understands(peer):
            return [], []
        # Those that left last are the rarest, which it would ask for next. Its own may be on their way.
        foreign = (at for at, takers in reversed(spread.given.items()) if at != first and peer not in takers)
        spent = [first, *islice((at for at in foreign if self._is_spent(spread.given[at])), _NAMED - 1)]
        others = [other for other in spread.pullers if other != peer and self._linked(other)]
        spread.pullers[peer] = None
        if times or chunks >= _FEW_CHUNKS or peer in spread.given[first]:
            return spent, [other for other in spread.given[first] if other in others][:COPIES]
        if chunks == 1:
            return spent, [others[(len(others) - COPIES) // COPIES]]
        return spent, nearest(peer, others, _PARTNERS)

    def _is_spent(self, takers: Sequence[PeerId]) -> bool:
        """Tell whether enough of those who got a chunk from us are still there."""
        return len(takers) >= COPIES and sum(map(self._linked, takers)) >= COPIES
