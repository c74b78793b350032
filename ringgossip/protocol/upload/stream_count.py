"""Decide over how many TCP connections chunks are sent to one peer: as few as fill the link.

One connection is limited by its send buffer (4 MiB a round trip with the defaults of Linux) and, without
BBR, by packet loss. Neither limit can be told from a full link except by trying, so this is a hill climb
on the delivery rate:

- **Startup.** As soon as data queues on a link that is not local, `FIRST` connections are used. With a
  loss-based congestion control the number then doubles while the rate still grows.
- **Probing.** From then on, half or twice as many are tried now and then. Half as many stay if the rate
  holds; twice as many stay if it rises, and are tried only while the network is the limit. The cooldown
  doubles with each probe that changes nothing.
- **Backing off.** Heavy loss starts a probe with half as many at once.
"""

from collections.abc import Callable

from ringgossip._base.backoff import Backoff
from ringgossip._base.rate_meter import RateMeter
from ringgossip.protocol.core import NEVER

LOCAL_RTT = 0.001  # seconds; below it one connection fills any link
BACKLOG = 2**20  # bytes; a smaller backlog is sent before more connections could open
# At 100 ms and 1 Gbit/s, 8 BBR connections beat 4, and also 16, whose startups overflow the link's queue.
FIRST = 8
IDLE_TIMEOUT = 10.0  # seconds without data, after which all but one connection are closed

_GAIN = 1.2  # the rate must rise by this factor to justify twice as many connections
_HOLDS = 0.9  # half as many are enough if this share of the rate remains
# Loss above this share is probably our own doing: several BBR connections overflow a short queue together.
_CONGESTED = 0.03
_HOLDS_WHEN_CONGESTED = 0.7
# During startup, a rate sample lasts this many round trips, and at least this many seconds.
_STARTUP_ROUNDS, _MIN_STARTUP_SAMPLE = 2, 0.1
_PROBE_ROUNDS, _MIN_PROBE_SAMPLE = 10, 1.0
_FIRST_PROBE = 3.0  # seconds; until then the rate and the loss are those of TCP's own startup
_FIRST_COOLDOWN, _MAX_COOLDOWN = 10.0, 160.0


class StreamCount:
    """The number of connections for one direction of one link. The caller reads `wanted`."""

    def __init__(self, packets: Callable[[], tuple[int, int]] = lambda: (0, 0)) -> None:
        """`packets` returns how many packets were sent so far, and how many of them were retransmissions."""
        self._packets, self._counted = packets, packets()
        self._restart()
        self._active_at = -NEVER

    def _restart(self) -> None:
        self.wanted = 1
        self._meter = RateMeter(_MIN_STARTUP_SAMPLE, since=NEVER, weight=1.0)
        self._started = self._startup = False
        self._limited_bytes = 0  # in the current sample
        self._settling = False  # the sample under way follows a change, and is discarded
        # The connection count and delivery rate before the current probe; None outside a probe.
        self._before: tuple[int, float] | None = None
        self._upward = True
        self._congested = False  # whether the link was congested when the current probe began
        # From this time on, congestion immediately starts a probe with fewer connections.
        self._back_off_at = -NEVER
        self._probe_at, self._cooldown = NEVER, Backoff(_FIRST_COOLDOWN, _MAX_COOLDOWN)

    @property
    def rate(self) -> float:
        """Bytes per second in the last sample."""
        return self._meter.rate

    def backlog(self, now: float, rtt: float, limit: int, bbr: bool, senders: int = 1) -> None:
        """Handle a send backlog above `BACKLOG` bytes. `limit` is the maximum number of connections.

        `senders` links of this node, this one included, have a backlog: they fill its uplink together.
        """
        self._touch(now)
        if not self._started and rtt >= LOCAL_RTT:
            self._started, self._startup = True, not bbr
            self.wanted = min(max(1, FIRST // senders), limit)
            self._settling = True
            self._probe_at = self._back_off_at = now + _FIRST_PROBE

    def delivered(self, length: int, limited: bool, now: float, rtt: float, limit: int) -> None:
        """Record `length` more bytes delivered; `limited` means that they had to wait for the network."""
        self._touch(now)
        self.wanted = min(self.wanted, limit)
        meter = self._meter
        if meter.since == NEVER:
            meter.restart(now)
            return
        self._limited_bytes += length * limited
        previous, amount = meter.rate, meter.amount + length
        meter.sample_seconds = self._sample_length(rtt)
        if not meter.add(length, now):
            return
        limited = 2 * self._limited_bytes >= amount
        self._limited_bytes = 0
        congested = self._loss() > _CONGESTED
        if not self._started:
            return
        if self._settling:
            self._settling = False
        elif self._before is not None:
            self._judge_probe(*self._before, limited, now)
        elif self._startup:
            self._startup = not congested and self.wanted < limit and self.rate >= _GAIN * previous
            if self._startup and limited:
                self.wanted = min(2 * self.wanted, limit)
        elif congested and self.wanted > 1 and now >= self._back_off_at:
            self._upward, self._congested = False, True
            self._probe(now, limit)
        # While the rate still rises by itself, any probe would seem to succeed.
        elif now >= self._probe_at and (limited or self.wanted > 1) and self.rate < _GAIN * previous:
            self._upward, self._congested = self._upward and limited, False
            self._probe(now, limit)

    def _loss(self) -> float:
        """Return the share of packets that were retransmissions since the last call."""
        before, self._counted = self._counted, self._packets()
        return (self._counted[1] - before[1]) / max(1, self._counted[0] - before[0])

    def _touch(self, now: float) -> None:
        if now > self._active_at + IDLE_TIMEOUT:
            self._restart()
        self._active_at = now

    def _sample_length(self, rtt: float) -> float:
        if self._startup or not self._started:
            return max(_MIN_STARTUP_SAMPLE, _STARTUP_ROUNDS * rtt)
        return max(_MIN_PROBE_SAMPLE, _PROBE_ROUNDS * rtt)

    def _probe(self, now: float, limit: int) -> None:
        count = min(2 * self.wanted, limit) if self._upward else max(1, self.wanted // 2)
        if count == self.wanted:
            self._turn_back(now)
        else:
            self._before, self._settling, self.wanted = (self.wanted, self.rate), True, count

    def _judge_probe(self, count: int, rate: float, limited: bool, now: float) -> None:
        self._before = None
        if self._upward:
            better = self.rate >= _GAIN * rate
        else:
            better = self.rate >= (_HOLDS_WHEN_CONGESTED if self._congested else _HOLDS) * rate or not limited
        if better:
            self._cooldown.reset()
        else:
            self.wanted = count
            self._turn_back(now)

    def _turn_back(self, now: float) -> None:
        self._upward = not self._upward
        self._probe_at = now + self._cooldown.failed()
        self._back_off_at = self._probe_at if self._congested else self._back_off_at
