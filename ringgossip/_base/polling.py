"""Timers for periodic checks that cost an idle peer little.

Waking up costs more than a check that finds nothing. So all such timers expire at multiples of their
intervals, and share their wakeups. Trio's clock has a random offset, so two peers do not wake together.
"""

import math

import trio


async def next_tick(interval: float) -> None:
    """Sleep until the next multiple of `interval` that is at least half of it away."""
    await trio.sleep_until(math.ceil(trio.current_time() / interval + 0.5) * interval)


class Poll:
    """A timer whose interval doubles while its check finds nothing to do, up to `max_factor` times."""

    def __init__(self, interval: float, max_factor: int = 4) -> None:
        self._interval = interval
        self._max_factor = max_factor
        self._factor = 1

    async def wait(self, *, has_work: bool) -> None:
        """Sleep until the next check, given what the last one has found."""
        self._factor = 1 if has_work else min(2 * self._factor, self._max_factor)
        await next_tick(self._interval * self._factor)
