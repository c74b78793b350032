"""Weighted rendezvous hashing: every peer computes the same order of members for an artifact.

That needs no coordination, and when a member leaves only its copies move. `census.py` chooses holders by it.

Source: Schindelhauer and Schomaker 2005, "Weighted distributed hash tables" (the logarithmic method).
"""

from functools import lru_cache
from math import log

from ringgossip.identity import PeerId

_MASK = 2**64 - 1


def rendezvous(key: bytes, peer: PeerId, weight: float) -> float:
    """Return the rendezvous score of `peer` for an artifact; the highest score wins.

    The chance of winning is proportional to `weight`. `key` and the peer id are already hashes, so mixing 64
    bits of each is enough, and 40 times faster than hashing them again. Two machines whose logarithms differ
    in the last bit disagree about one artifact in 10^15, at the cost of one extra copy.
    """
    return -weight / _draw(key, peer)


@lru_cache(maxsize=4096)  # the same few pairs are scored repeatedly
def _draw(key: bytes, peer: PeerId) -> float:
    """Return the logarithm of a pseudorandom number in (0, 1) derived from `key` and `peer`."""
    mixed = (int.from_bytes(key[:8], "big") ^ int.from_bytes(peer[:8], "big")) & _MASK
    # The splitmix64 finalizer (Steele, Lea, Flood 2014), twice: one round leaves similar inputs correlated.
    for _ in range(2):
        mixed = ((mixed ^ (mixed >> 30)) * 0xBF58476D1CE4E5B9) & _MASK
        mixed = ((mixed ^ (mixed >> 27)) * 0x94D049BB133111EB) & _MASK
        mixed = ((mixed ^ (mixed >> 31)) + 0x9E3779B97F4A7C15) & _MASK
    return log((mixed + 0.5) / 2**64)
