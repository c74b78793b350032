"""The choice of the next chunk to request: rarest first, with random ties.

A chunk set is an integer used as a bit set. The number of holders of each chunk is kept in bit planes (a
vertical counter): plane k holds bit k of every chunk's count. Adding a holder is a ripple-carry addition over
the planes, and finding the rarest candidates walks down from the highest plane. Both take a few big-integer
operations regardless of the number of chunks: exact rarest first for a 50 GB database (800,000 chunks) takes
about a millisecond.

Source: Legout, Urvoy-Keller, Michiardi 2006, "Rarest first and choke algorithms are enough".
"""

from itertools import chain, islice
from typing import Final

from ringgossip._base.bit_set import bits_of, full_set, without
from ringgossip.protocol.core import RandomSource

_WINDOW: Final = (1 << 1024) - 1


class Availability:
    """The number of partial holders of each chunk.

    Peers with a complete copy add the same amount to every chunk, so they are not counted.
    """

    __slots__ = ("_planes",)

    def __init__(self) -> None:
        self._planes: list[int] = []

    def add(self, chunks: int) -> None:
        """Count one more holder for each of these chunks."""
        carry = chunks
        for level, plane in enumerate(self._planes):
            if not carry:
                return
            self._planes[level] = plane ^ carry
            carry &= plane
        if carry:
            self._planes.append(carry)

    def remove(self, chunks: int) -> None:
        """Count one holder fewer for each of these chunks, which must have been added before."""
        borrow = chunks
        for level, plane in enumerate(self._planes):
            if not borrow:
                break
            self._planes[level] = plane ^ borrow
            borrow = without(borrow, plane)
        while self._planes and not self._planes[-1]:
            self._planes.pop()

    def rarest(self, candidates: int) -> int:
        """Return those of `candidates` that have the fewest holders."""
        for plane in reversed(self._planes):
            scarcer = without(candidates, plane)
            if scarcer:
                candidates = scarcer
        return candidates


def pick(candidates: int, count: int, limit: int, rng: RandomSource) -> list[int]:
    """Return up to `limit` of `candidates`, ascending from a random position and wrapping around.

    `count` is the total number of chunks. Adjacent chunks are picked together for sequential disk I/O.
    """
    if not candidates or limit <= 0:
        return []
    start = rng.getrandbits(32) * count >> 32
    above = candidates >> start
    if (near := above & _WINDOW).bit_count() >= limit:  # Fast path: avoids scanning the whole set.
        return [start + index for index in islice(bits_of(near), limit)]
    upwards = (start + index for index in bits_of(above))
    return list(islice(chain(upwards, bits_of(candidates & full_set(start))), limit))
