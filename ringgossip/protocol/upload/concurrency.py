"""The upload limit: how many chunks are in flight to all peers at once."""

from ringgossip._base.backoff import Backoff
from ringgossip._base.rate_meter import RateMeter
from ringgossip.identity import PeerId
from ringgossip.protocol.core import NEVER

_Key = tuple[PeerId, int, int]  # peer, request, chunk

_AHEAD = 0.05  # Seconds of throughput that may always be in flight, to keep the uplink busy.
# On a high-latency link a chunk spends several round trips in TCP slow start while the uplink is idle. So 4
# round trips of throughput may be in flight too; this rate (bytes/s) is assumed until one is measured.
_ROUNDS, _ASSUMED_RATE = 4, 12.5e6
_MIN_GAIN = 1.4  # throughput gain required to keep a doubled limit
_FIRST = 1.0  # seconds of sending before the first probe; short transfers need none
_COOLDOWN = 8.0  # seconds between probes; doubles after each unsuccessful one
_MAX_COOLDOWN = 240.0
# A chunk in flight stops counting toward the limit (is stale) after this multiple of the expected send time,
# which is bytes in flight / best rate.
_STALE = 1.5
_MIN_STALE = 0.1  # minimum seconds before a chunk in flight counts as stale
_STALE_UNKNOWN = 10.0  # seconds before a chunk counts as stale while no rate has been measured
_FADES = 0.9  # decay of the best rate per sample
_SELDOM = 16  # A failed probe delays chunks, so the next one waits at least this multiple of its duration.
_LONG_SAMPLE = 1.0  # seconds; a throughput sample this long needs only a quarter as many chunks
_SAMPLE = 0.05  # seconds; shorter samples measure the scheduler, not the link


class ConcurrencyLimit:
    """Limits the chunks in flight to all peers to the fewest that fill the uplink.

    Chunks that share an uplink all arrive late. Sent in sequence, the first can be passed on while the second
    is being sent. But receivers may be slower than our uplink, and then more must be served at once. Only
    probing reveals this: the limit (`max_in_flight`) is doubled for a while, and halved again if throughput
    barely rises. A chunk that takes far longer than the others stops counting, so that one slow peer does not
    block the rest.
    """

    def __init__(self) -> None:
        self.max_in_flight = 1
        self._meter = RateMeter(_SAMPLE, weight=1.0)
        self._best_rate = 0.0  # highest recent rate; decays
        self._latest_rate = 0.0  # rate of the current sample
        # Chunks in flight, each with its (start time, length in bytes, urgency level).
        self._under_way: dict[_Key, tuple[float, int, int]] = {}
        self._bytes = 0
        self._before = 0.0  # throughput before the limit was doubled on trial; 0 outside a trial
        self._cooldown = Backoff(_COOLDOWN, _MAX_COOLDOWN)
        self._try_at = NEVER
        self._left_at = -NEVER  # when the last chunk was sent
        self._count = 0  # chunks in the current sample
        self._was_held = False  # The limit blocked a grant during this sample.
        self.again_at = NEVER  # after `allows` refused: when a chunk in flight becomes stale

    @property
    def rate(self) -> float:
        """Total bytes per second in the last sample."""
        return self._meter.rate

    def allows(self, level: int, now: float, rtt: float = 0.0) -> bool:
        """Return whether another chunk of this level may go; not while a more urgent one is in flight."""
        if not self._under_way:
            return True
        timeout = _STALE_UNKNOWN
        if self._best_rate:
            timeout = max(_MIN_STALE, _STALE * self._bytes / self._best_rate)
        fresh = [
            (other, since)
            for since, _, other in self._under_way.values()
            if other <= level and now < since + timeout
        ]
        if not fresh:
            return True
        if min(fresh)[0] == level:
            room = max(self._best_rate or _ASSUMED_RATE, self._latest_rate) * _ROUNDS * rtt - self._bytes
            if room >= self._bytes / len(self._under_way):  # room for one more of average size
                return True
            if len(fresh) < self.max_in_flight or self._bytes < self.rate * _AHEAD:
                return True
            self._was_held = True
        self.again_at = min(since for _, since in fresh) + timeout
        return False

    def granted(self, key: _Key, length: int, level: int, now: float) -> None:
        """Add a chunk to those in flight."""
        if not self._under_way and now > self._left_at:
            self._meter.restart(now)  # Exclude idle time.
            self._count = 0
            if self._try_at == NEVER:
                self._try_at = now + _FIRST
        before = self._under_way.get(key, (0.0, 0, 0))[1]
        self._under_way[key] = (now, before + length, level)
        self._bytes += length

    def settled(self, key: _Key) -> None:
        """Remove a chunk from those in flight, because it was sent or abandoned."""
        self._bytes -= self._under_way.pop(key, (0.0, 0, 0))[1]

    def progressed(self, peer: PeerId, now: float) -> None:
        """Restart the timer of this peer's next chunk, which was only queued behind the one just sent."""
        for key, (_, length, level) in self._under_way.items():
            if key[0] == peer:
                self._under_way[key] = (now, length, level)
                return

    def sent(self, length: int, now: float) -> None:
        """Record `length` bytes sent, and adjust the limit when a sample is complete."""
        self._left_at = now
        self._count += 1
        meter = self._meter
        seconds = now - meter.since
        if seconds >= _SAMPLE:
            self._latest_rate = (meter.amount + length) / seconds
        enough = self.max_in_flight * (4 if seconds < _LONG_SAMPLE else 1)
        meter.sample_seconds = NEVER if meter.rate and self._count < enough else _SAMPLE
        if not meter.add(length, now):
            return
        self._best_rate = max(self.rate, _FADES * self._best_rate)
        self._count = 0
        held, self._was_held = self._was_held, False
        if self._before and self.rate < _MIN_GAIN * self._before:
            self.max_in_flight, self._before = max(1, self.max_in_flight // 2), 0.0
            rest = self._cooldown.failed()
            if rest < _SELDOM * seconds:
                rest = _SELDOM * seconds
                self._cooldown = Backoff(2 * rest, _MAX_COOLDOWN)
            self._try_at = now + rest
        elif self._before or (held and now >= self._try_at):
            if self._before:
                self._cooldown = Backoff(_COOLDOWN, _MAX_COOLDOWN)
            self.max_in_flight, self._before = 2 * self.max_in_flight, self.rate
