"""Draw peers with probability proportional to their weights, without starving any.

With weights alone, a light peer among heavy ones could wait without bound. `FairSampler` therefore puts a
peer first that has been skipped for too long.

Source: sampling uses exponential races, which equal successive draws without replacement (Efraimidis and
Spirakis 2006, "Weighted random sampling with a reservoir").
"""

from collections.abc import Hashable, Iterable, Mapping
from heapq import nsmallest
from math import ceil, fsum, log

from ringgossip.protocol.core import RandomSource

# A peer is overdue after this many times its expected wait. That happens by chance in one turn of 150, so
# moving it to the front skews the shares by less than 1 %.
OVERDUE_FACTOR = 5


def sample[Key: Hashable](weights: Mapping[Key, float], count: int, rng: RandomSource) -> list[Key]:
    """Return up to `count` distinct keys, sampled by weight without replacement.

    Weights must not be negative, and a key with weight 0 is never drawn. One random number is consumed per
    key, so a change of weights does not shift later draws.
    """
    # An exponential race: each key finishes after a random time whose rate is its weight.
    finish_times: dict[Key, float] = {}
    for key, weight in weights.items():
        exponential = -log(1 - rng.random())
        if weight > 0:
            finish_times[key] = exponential / weight
    return nsmallest(count, finish_times, key=lambda key: finish_times[key])


class FairSampler[Key: Hashable]:
    """Repeated weighted sampling that tracks how long each key has waited, to prevent starvation."""

    def __init__(self) -> None:
        self._missed_draws: dict[Key, int] = {}

    def draw(self, weights: Mapping[Key, float], count: int, rng: RandomSource) -> list[Key]:
        """Return up to `count` keys of `weights`; overdue keys come first, longest wait first."""
        chosen = self.order(weights, count, rng)[:count]
        self.note(weights, chosen)
        return chosen

    def order(self, weights: Mapping[Key, float], count: int, rng: RandomSource) -> list[Key]:
        """Return all keys with positive weight in draw order; the caller will take `count` of them."""
        total = fsum(weights.values())
        drawn = sample(weights, len(weights), rng)
        if count <= 0:
            return drawn

        def wait_if_overdue(key: Key) -> int:
            missed = self._missed_draws.get(key, 0)
            if missed >= max_missed_draws(weights[key], total, count):
                return missed
            return 0

        # The sort is stable, so the keys that are not overdue stay in the order of the draw.
        return sorted(drawn, key=wait_if_overdue, reverse=True)

    def note(self, weights: Mapping[Key, float], chosen: Iterable[Key]) -> None:
        """Record which keys were chosen. Keys missing from `weights` lose their waiting time."""
        chosen_keys = set(chosen)
        missed_draws = {}
        for key in weights:
            if key in chosen_keys:
                missed_draws[key] = 0
            else:
                missed_draws[key] = self._missed_draws.get(key, 0) + 1
        self._missed_draws = missed_draws


def max_missed_draws(weight: float, total: float, count: int) -> int:
    """Return the number of missed draws after which a peer is overdue.

    Several peers may be overdue at once, so the longest wait is this plus the number of candidates divided by
    `count`.
    """
    return ceil(OVERDUE_FACTOR * total / (weight * count))
