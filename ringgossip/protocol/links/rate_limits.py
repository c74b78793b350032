"""Rate limits on bandwidth, and on the work that one member may request.

A token bucket takes the time as an argument. It may go into debt: a whole chunk is granted whenever the level
is not negative, and the debt is repaid before the next. In any interval at most `rate * seconds + burst + one
chunk` passes.
"""

from ringgossip.identity import PeerId
from ringgossip.protocol.core import NEVER

# Guards against float rounding: at exactly the computed time, the level may still be slightly negative.
_SLACK = 1e-6  # seconds added to the time at which a bucket is ready
# How late a busy machine may wake up without losing rate; 2.5 % of what passes in 10 s.
LATE = 0.25  # seconds

_MAX_MEMBERS = 1024  # max members with a tracked quota


class TokenBucket:
    """A rate limit in bytes per second; a rate of `None` means unlimited."""

    __slots__ = ("_burst", "_level", "_updated", "rate")

    def __init__(self, rate: float | None, now: float, burst_seconds: float = 0.1) -> None:
        self._updated = now
        # Bytes per second, or None if unlimited.
        self.rate: float | None = None
        self._burst = 0.0
        self._level = 0.0
        self.set_rate(rate, now, burst_seconds)

    def set_rate(self, rate: float | None, now: float, burst_seconds: float = 0.1) -> None:
        """Change the rate, keeping any debt. A rate of 0 blocks everything."""
        self._refill(now)
        self.rate = rate
        self._burst = 0.0 if rate is None else rate * burst_seconds
        self._level = min(self._level, self._burst)

    def _refill(self, now: float) -> None:
        if self.rate is not None and now > self._updated:
            self._level = min(self._burst, self._level + (now - self._updated) * self.rate)
        self._updated = max(now, self._updated)

    def may_take(self, now: float) -> bool:
        """Return whether a transfer of any size may start now."""
        if self.rate is None:
            return True
        self._refill(now)
        return self._level >= 0.0 and self.rate > 0.0

    def level(self, now: float) -> float:
        """Return the bytes available without going into debt; infinite (`NEVER`) if unlimited."""
        if self.rate is None:
            return NEVER
        self._refill(now)
        return max(0.0, self._level)

    def take(self, amount: float, now: float) -> None:
        """Charge `amount` bytes to the bucket."""
        if self.rate is not None:
            self._refill(now)
            self._level -= amount

    def refund(self, amount: float) -> None:
        """Refund bytes that were charged but not transferred."""
        if self.rate is not None:
            self._level = min(self._burst, self._level + amount)

    def ready_at(self, now: float) -> float:
        """Return when `may_take` becomes true; `now` if it already is."""
        if self.may_take(now):
            return now
        if not self.rate:
            return NEVER
        return now - self._level / self.rate + _SLACK


class PeerQuota:
    """A CPU quota per member, in units of about 10 us (one hash or entry examined).

    A Merkle walk costs the responder far more than the requester: a kilobyte of hashes can trigger a megabyte
    of replies. A member that exceeds its quota gets empty replies until half of the quota has refilled; other
    members are unaffected. Resuming sooner would allow only walks too short to find anything, and two very
    different catalogs would never converge.
    """

    def __init__(self, each_second: float, at_once: float) -> None:
        self._rate = each_second
        self._capacity = at_once
        self._buckets: dict[PeerId, TokenBucket] = {}
        self._spent: dict[PeerId, None] = {}  # members blocked until half of their quota refills

    def has(self, member: PeerId, now: float) -> bool:
        """Return whether this member has quota left."""
        bucket = self._buckets.get(member)
        if bucket is None:
            return True
        if member in self._spent:
            if bucket.level(now) < self._capacity / 2:
                return False
            del self._spent[member]
        if not bucket.may_take(now):
            self._spent[member] = None
            return False
        return True

    def is_spent(self, member: PeerId) -> bool:
        """Return whether this member is blocked until its quota refills."""
        return member in self._spent

    def spend(self, member: PeerId, units: float, now: float) -> None:
        """Charge `units` to a member's quota, which may go into debt."""
        bucket = self._buckets.get(member)
        if bucket is None:
            self._make_room(now)
            bucket = TokenBucket(self._rate, now, self._capacity / self._rate)
            bucket.refund(self._capacity)
            self._buckets[member] = bucket
        bucket.take(units, now)

    def _make_room(self, now: float) -> None:
        if len(self._buckets) < _MAX_MEMBERS:
            return
        # Full buckets can be dropped, because a new bucket starts full.
        for member, bucket in list(self._buckets.items()):
            if bucket.level(now) >= self._capacity:
                self._forget(member)
        if len(self._buckets) >= _MAX_MEMBERS:
            self._forget(next(iter(self._buckets)))

    def _forget(self, member: PeerId) -> None:
        del self._buckets[member]
        self._spent.pop(member, None)
