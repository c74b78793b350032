"""Measure a rate, such as bytes per second, in consecutive samples. The caller passes in the time."""

import math
from dataclasses import dataclass, field


@dataclass(slots=True)
class RateMeter:
    """An exponentially weighted moving average of samples.

    A sample ends with the first `add` after `sample_seconds`, or once it holds `sample_amount`. The newest
    sample counts with `weight`; 1 turns smoothing off. Call `restart` when work begins or resumes, so that
    idle time does not count as slowness.
    """

    sample_seconds: float
    since: float = 0.0  # when the current sample began
    sample_amount: float = math.inf
    weight: float = 0.5
    rate: float = field(default=0.0, init=False)  # per second; 0 until the first sample ends
    amount: int = field(default=0, init=False)  # in the current sample

    def restart(self, now: float) -> None:
        """Discard the current sample and begin a new one. `rate` is kept."""
        self.since, self.amount = now, 0

    def add(self, amount: int, now: float) -> bool:
        """Count `amount`; return whether that ended a sample and updated `rate`."""
        self.amount += amount
        seconds = now - self.since
        if seconds <= 0 or (seconds < self.sample_seconds and self.amount < self.sample_amount):
            return False
        sample = self.amount / seconds
        self.rate = (1 - self.weight) * self.rate + self.weight * sample if self.rate else sample
        self.since, self.amount = now, 0
        return True

    def recent(self, now: float, in_flight: int = 0) -> float:
        """Return `rate`, lowered once the current sample is overdue: a stalled transfer decays towards 0.

        `in_flight` is an amount that may have moved since the last `add`.
        """
        seconds = now - self.since
        if seconds > 2 * self.sample_seconds:
            return min(self.rate, (self.amount + in_flight) / seconds)
        return self.rate
