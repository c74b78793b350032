"""TCP for chunk data: how many connections a link uses, and how fast their congestion windows let it send.

`StreamCount` chooses the number, as in production. Chunks are striped over the connections, so a link is one
ordered pipe that sends the sum of their windows each round trip. Windows follow their expected value and not
single packets, so the model costs one call per chunk:

- **Slow start.** A window starts at 10 segments (RFC 6928) and doubles each round trip.
- **The send buffer** limits every window. A lost segment keeps the buffer occupied until it is repaired.
- **BBR** ignores random loss up to 20 %, where its probing gain of 1.25 no longer makes up for it.
- **CUBIC** leaves slow start at the first loss, and each further loss takes it closer to its average window.

Not modelled: losses from a queue that overflows, and the CPU time of the peers.
"""

import math
from dataclasses import dataclass
from functools import lru_cache

from ringgossip.config.settings import Streams
from ringgossip.protocol.upload.stream_count import BACKLOG, IDLE_TIMEOUT, LOCAL_RTT, StreamCount

MSS = 1460
INITIAL_WINDOW = 10 * MSS
# The largest window of one connection, in bytes. Linux allows a send buffer of 4 MiB (tcp_wmem), including
# its own overhead. The value is fitted to a measured lossless BBR connection: 25 MB/s at 100 ms.
MAX_WINDOW = 5 * 2**19

_HANDSHAKE_ROUNDS = 2  # Round trips until a new connection can carry data.
_BBR_MAX_LOSS = 0.2
_CUBIC_BETA = 0.7  # the share of its window that CUBIC keeps after a loss
# When the expected number of losses per connection reaches this value, half of them have had a loss.
_FIRST_LOSS = math.log(2)
_MIN_RTO = 0.2  # seconds that Linux adds to the round-trip time for a retransmission timeout


def cubic_window(rtt: float, loss: float) -> float:
    """Return CUBIC's average window under random loss, in bytes: its own, or Reno's where that is larger.

    Sources: RFC 8312, section 5.1; for Reno, Mathis, Semke, Mahdavi and Ott 1997.
    """
    return MSS * max(1.054 * math.pow(rtt / loss, 0.75), math.sqrt(1.5 / loss)) if loss else math.inf


@lru_cache(maxsize=64)
def buffer_window(loss: float) -> float:
    """Return how many bytes a full send buffer delivers per round trip.

    The buffer is free once its unluckiest segment has arrived. That takes one round trip, and a k-th further
    one if any segment is lost k times.
    """
    segments = MAX_WINDOW / MSS
    return MAX_WINDOW / math.fsum(1.0 - math.pow(1.0 - loss**k, segments) for k in range(20))


class Sender:
    """One node's `streams` settings, and its links that share `streams.total`."""

    __slots__ = ("_active", "streams")

    def __init__(self, streams: Streams) -> None:
        self.streams = streams
        self._active: dict[Connections, float] = {}  # when each link last sent, oldest first

    @property
    def links(self) -> int:
        """How many links are sending."""
        return len(self._active)

    def share(self, link: Connections, now: float) -> int:
        """Count `link` as sending, and return its share of the node's connections."""
        active = self._active
        active.pop(link, None)
        active[link] = now
        while active[oldest := next(iter(active))] < now - IDLE_TIMEOUT:
            del active[oldest]
        return max(1, self.streams.total // len(active))


@dataclass(slots=True)
class _Group:
    """Connections that were opened together, and therefore have the same window."""

    count: int
    opens_at: float
    window: float = INITIAL_WINDOW
    losses: float = 0.0  # expected number of lost packets per connection


class Connections:
    """The connections that carry chunks in one direction of a link."""

    __slots__ = ("_clock", "_groups", "_max_count", "_policy", "_sender", "count")

    def __init__(self, sender: Sender, max_count: int) -> None:
        """`max_count` is what the receiver and the route allow."""
        self._sender = sender
        self._max_count = min(max_count, sender.streams.per_peer)
        self._policy = StreamCount()
        self._groups = [_Group(1, -math.inf)]
        self._clock = -math.inf  # The time until which the data sent so far occupies the congestion windows.
        self.count = 1

    def send(self, size: int, backlog: int, now: float, rtt: float, loss: float) -> float:
        """Send `size` of the `backlog` bytes that wait; return the seconds until the last can leave."""
        bbr = self._sender.streams.congestion == "bbr" and rtt >= LOCAL_RTT
        if now > self._clock + IDLE_TIMEOUT:
            self._close_down_to(1)
        self._adapt_count(size, backlog, now, rtt, bbr)
        ceiling = buffer_window(loss)
        average = ceiling if bbr and loss < _BBR_MAX_LOSS else min(ceiling, cubic_window(rtt, loss))
        if not bbr and (timeouts := (now - self._clock) / (rtt + _MIN_RTO)) >= 1:
            self._restart_after_idle(timeouts)
        # An idle link can send a whole window at once, so start up to one round trip in the past.
        clock, left = max(self._clock, now - rtt), float(size)
        while left:
            groups = [group for group in self._groups if group.opens_at <= clock + rtt]
            flight = math.fsum([group.count * group.window for group in groups])
            part = min(left, flight)
            left -= part
            clock += rtt * part / flight
            for group in groups:
                _advance(group, part / flight, loss, average, ceiling)
        self._clock = clock
        return max(0.0, clock - now)

    def _adapt_count(self, size: int, backlog: int, now: float, rtt: float, bbr: bool) -> None:
        policy, groups = self._policy, self._groups
        if self.count == 1 and backlog <= BACKLOG:
            return
        limit = min(self._max_count, self._sender.share(self, now))
        if backlog > BACKLOG:
            policy.backlog(now, rtt, limit, bbr, self._sender.links)
        policy.delivered(size, backlog > size, now, rtt, limit)
        if policy.wanted > self.count:
            groups.append(_Group(policy.wanted - self.count, now + _HANDSHAKE_ROUNDS * rtt))
            self.count = policy.wanted
        self._close_down_to(policy.wanted)

    def _close_down_to(self, count: int) -> None:
        """Close the newest connections."""
        while self.count > count:
            self.count -= 1
            self._groups[-1].count -= 1
            if not self._groups[-1].count:
                self._groups.pop()

    def _restart_after_idle(self, timeouts: float) -> None:
        """Halve the windows for each retransmission timeout without data (RFC 2861); BBR does not."""
        for group in self._groups:
            halved = max(INITIAL_WINDOW, group.window * math.pow(0.5, timeouts))
            group.window = min(group.window, halved)


def _advance(group: _Group, rounds: float, loss: float, average: float, ceiling: float) -> None:
    """Update a window after `rounds` round trips (at most one), on its way to `average`."""
    window = group.window
    losses = rounds * window / MSS * loss
    group.losses += losses
    if group.losses < _FIRST_LOSS:
        window *= math.pow(2.0, rounds)
    elif window < average:
        window = min(average, window * math.pow(2.0, rounds))
    else:
        window = average + (window - average) * math.pow(_CUBIC_BETA, losses)
    group.window = min(window, ceiling)
