"""Event loop lag, and how long a lagging peer waits in order to do more in one turn.

When the network is the bottleneck, an extra message is cheap and saves time. When the CPU is, each message
and each wakeup takes time from the transfer and from the workers. Late timers reveal the second case. The
peer then announces, requests and grants more chunks at once, and waits longer before it hedges a request.

A peer does not batch while its chunks cross a long link (one with a high round-trip time). There the network
is the bottleneck whatever the workers do, and a delay would add to round trips that are already long.
"""

from collections import deque

from ringgossip.protocol.core import NEVER

_SAMPLES = 8
_NORMAL_LAG = 0.005  # seconds; the normal wait for the GIL on an idle machine
# The allowance is this multiple of the measured lag, up to a second: 10 ms of lag give 0.24 s. The factor is
# empirical, from a benchmark with many peers on few cores.
_ALLOWANCE_PER_LAG, _MAX_ALLOWANCE = 24, 1.0
_LONG_LINK_MEMORY = 10.0  # seconds after the last use of a long link until we batch again


class Lag:
    """Follows the second largest recent lag, so that one outlier has no effect."""

    __slots__ = ("_long_link_until", "_samples", "allowance", "slack")

    def __init__(self) -> None:
        self._samples = deque([0.0] * _SAMPLES, _SAMPLES)
        self._long_link_until = -NEVER
        self.allowance = 0.0  # extra seconds to allow a probe
        self.slack = 0.0  # seconds worth waiting in order to batch the messages of transfers

    @property
    def pause(self) -> float:
        """Seconds for which the driver may collect finished chunks before it reports them.

        Uploads learn that much later that a chunk was sent. So they treat the pause like a round-trip time,
        and keep more bytes in flight.
        """
        return self.slack / 4

    @property
    def extra_timeout(self) -> float:
        """Extra seconds to allow for a chunk, since the peers on its route may batch too."""
        return 4 * self.slack

    @property
    def is_overloaded(self) -> bool:
        """Whether timers are so late that the allowance is at its limit."""
        return self.allowance >= _MAX_ALLOWANCE

    def timer_fired(self, due: float, now: float) -> None:
        """Record a sample: a timer that was due at `due` ran at `now`."""
        self._samples.append(max(0.0, now - due - _NORMAL_LAG))
        self.allowance = min(_MAX_ALLOWANCE, _ALLOWANCE_PER_LAG * sorted(self._samples)[-2])
        self.slack = self.allowance if now >= self._long_link_until else 0.0

    def long_link_used(self, now: float) -> None:
        """Stop batching for a while, because a chunk is requested or sent over a long link."""
        self._long_link_until, self.slack = now + _LONG_LINK_MEMORY, 0.0
