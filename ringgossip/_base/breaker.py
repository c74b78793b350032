"""The circuit breaker: after repeated failures, stop using something for a time that grows.

A breaker is closed until `threshold` consecutive failures open it. When its time is over it is half open: the
next failure reopens it for longer. A success removes it from its table. Source: Nygard, Release It! (2007).
"""

import math
from collections.abc import Hashable
from dataclasses import dataclass

from ringgossip._base.backoff import Backoff, JitterSource


@dataclass(slots=True)
class Breaker:
    """The failures of one thing since its last success."""

    failures: int = 0
    times: int = 0  # how often it has opened
    until: float = -math.inf  # It stays open until this time.
    tried_at: float = -math.inf  # when the current trial began; set by an owner that allows one at a time
    failed_at: float = -math.inf
    reason: str = ""  # of the last failure

    @property
    def tripped(self) -> bool:
        """Whether it is open or half open."""
        return self.times > 0

    def failed(
        self, reason: str, now: float, backoff: Backoff, threshold: int = 1, rng: JitterSource | None = None
    ) -> float | None:
        """Record a failure. If that opens or reopens the breaker, return for how many seconds."""
        self.failures += 1
        self.reason, self.failed_at = reason, now
        if now < self.until:
            return None  # Already open: this attempt began earlier, or was a last resort.
        if not self.tripped and self.failures < threshold:
            return None
        self.times += 1
        seconds = backoff.delay(self.times, rng)
        self.until, self.tried_at = now + seconds, -math.inf
        return seconds


def breaker_for[Key: Hashable](table: dict[Key, Breaker], key: Key, max_breakers: int) -> Breaker:
    """Return the breaker of `key`, adding a closed one if needed. A full table drops its oldest."""
    if key not in table:
        if len(table) >= max_breakers:
            del table[next(iter(table))]
        table[key] = Breaker()
    return table[key]
