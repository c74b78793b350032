"""Exponential backoff with jitter.

A retry loop owns a `Backoff` and calls `failed` and `reset`. Code that stores its own failure counts, for
example one per peer, shares a `Backoff` and calls only `delay`.
"""

from dataclasses import dataclass, field
from typing import Protocol

_MAX_STEPS = 64  # Keeps the power finite after months of failures.


class JitterSource(Protocol):
    """The part of `random.Random` that jitter needs."""

    def random(self) -> float:
        """Return a number from 0 up to 1."""


@dataclass(slots=True)
class Backoff:
    """Delays that start at `first` and grow by `factor` with each consecutive failure, up to `longest`.

    Given a random generator, a delay is spread evenly over plus or minus the share `jitter`, so that peers
    that failed together do not retry together.
    """

    first: float
    longest: float
    jitter: float = 0.25
    factor: float = 2.0
    failures: int = field(default=0, init=False)  # calls of `failed` since the last `reset`

    def delay(self, failures: int, rng: JitterSource | None = None) -> float:
        """Return the delay after this many consecutive failures; `first` for one or none."""
        delay: float = min(self.longest, self.first * self.factor ** min(max(0, failures - 1), _MAX_STEPS))
        return delay if rng is None else delay * (1 - self.jitter + 2 * self.jitter * rng.random())

    def failed(self, rng: JitterSource | None = None) -> float:
        """Count a failure, and return the delay before the next attempt."""
        self.failures += 1
        return self.delay(self.failures, rng)

    def reset(self) -> None:
        """Start again from `first`, after a success."""
        self.failures = 0
