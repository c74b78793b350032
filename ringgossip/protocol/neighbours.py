"""Choose the few peers that another one deals with most: always the same, and for both sides.

Every pair has a distance that both compute and nobody can choose, so those nearest to each make a random
graph. In it what one says reaches all within a few steps.
"""

from collections.abc import Iterable
from functools import lru_cache, partial

from ringgossip.content.hashing import hash_bytes
from ringgossip.identity import PeerId


@lru_cache(maxsize=4096)
def distance(one: PeerId, other: PeerId) -> bytes:
    """Return how far two peers are from each other, to be compared only."""
    return hash_bytes(min(one, other) + max(one, other))


def nearest(me: PeerId, others: Iterable[PeerId], count: int) -> list[PeerId]:
    """Return the `count` nearest of `others`, the nearest first."""
    return sorted(others, key=partial(distance, me))[:count]
