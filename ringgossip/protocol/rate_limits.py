"""Rate limits on bandwidth, on the work that one member may request, and on repeated events.

A token bucket takes the time as an argument. It may go into debt: a whole chunk is granted whenever the level
is not negative, and the debt is repaid before the next. In any interval at most `rate * seconds + burst + one
chunk` passes.
"""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from ringgossip.content.catalog import Catalog
from ringgossip.events import Event, StrangerRefused
from ringgossip.identity import PeerId
from ringgossip.protocol.core import NEVER, Effect, LimitHit, Notice, Tell

if TYPE_CHECKING:
    from ringgossip.identity.certificate import NodeCertificate

# Guards against float rounding: at exactly the computed time, the level may still be slightly negative.
_SLACK = 1e-6  # seconds added to the time at which a bucket is ready
# How late a busy machine may wake up without losing rate; 2.5 % of what passes in 10 s.
LATE = 0.25  # seconds

_MAX_MEMBERS = 1024  # max members with a tracked quota

_MAX_SUBJECTS = 256

# Minimum seconds between two events about unauthenticated peers.
STRANGERS_INTERVAL = 30.0
_MAX_HOSTS = 1000
_MAX_REASONS = 8


class TokenBucket:
    """A rate limit in bytes per second; a rate of `None` means unlimited."""

    __slots__ = ("_burst", "_level", "_rate", "_updated")

    def __init__(self, rate: float | None, now: float, burst_seconds: float = 0.1) -> None:
        self._updated = now
        self._rate: float | None = None
        self._burst = 0.0
        self._level = 0.0
        self.set_rate(rate, now, burst_seconds)

    @property
    def rate(self) -> float | None:
        """Bytes per second, or None if unlimited."""
        return self._rate

    def set_rate(self, rate: float | None, now: float, burst_seconds: float = 0.1) -> None:
        """Change the rate, keeping any debt. A rate of 0 blocks everything."""
        self._refill(now)
        self._rate = rate
        self._burst = 0.0 if rate is None else rate * burst_seconds
        self._level = min(self._level, self._burst)

    def _refill(self, now: float) -> None:
        if self._rate is not None and now > self._updated:
            self._level = min(self._burst, self._level + (now - self._updated) * self._rate)
        self._updated = max(now, self._updated)

    def may_take(self, now: float) -> bool:
        """Return whether a transfer of any size may start now."""
        if self._rate is None:
            return True
        self._refill(now)
        return self._level >= 0.0 and self._rate > 0.0

    def level(self, now: float) -> float:
        """Return the bytes available without going into debt; infinite (`NEVER`) if unlimited."""
        if self._rate is None:
            return NEVER
        self._refill(now)
        return max(0.0, self._level)

    def take(self, amount: float, now: float) -> None:
        """Charge `amount` bytes to the bucket."""
        if self._rate is not None:
            self._refill(now)
            self._level -= amount

    def refund(self, amount: float) -> None:
        """Refund bytes that were charged but not transferred."""
        if self._rate is not None:
            self._level = min(self._burst, self._level + amount)

    def ready_at(self, now: float) -> float:
        """Return when `may_take` becomes true; `now` if it already is."""
        if self.may_take(now):
            return now
        if not self._rate:
            return NEVER
        return now - self._level / self._rate + _SLACK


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


class EventThrottle:
    """Throttles events: the first about a subject is emitted, then at most one per `pause` seconds.

    This keeps a misbehaving peer from flooding the log.
    """

    def __init__(self, pause: float = 30.0) -> None:
        self._pause = pause
        self._told: dict[tuple[str, str], float] = {}

    def tell(self, subject: str, event: Event, now: float) -> list[Effect | Notice]:
        """Emit `event`, unless one of its type was emitted recently for this subject."""
        key = (subject, type(event).__name__)
        last = self._told.get(key)
        if last is not None and now < last + self._pause:
            return []
        if len(self._told) >= _MAX_SUBJECTS:
            # A flood from many addresses: evict the oldest entry, so that both the table and the log stay
            # bounded.
            oldest = next(iter(self._told))
            if now < self._told[oldest] + 1.0:
                return []
            del self._told[oldest]
        self._told.pop(key, None)
        self._told[key] = now
        return [Tell(event)]


class LimitsHit:
    """Records which member hit which limit, how often and when, so that operators can see it."""

    def __init__(self) -> None:
        # (member or token, limit) -> (number of hits, time of the last hit), with the most recent last.
        self._hits: dict[tuple[PeerId | str, str], tuple[int, float]] = {}

    def note(self, hit: LimitHit, now: float) -> None:
        """Record that a member hit a limit."""
        key = (hit.member, hit.limit)
        times, _ = self._hits.pop(key, (0, now))
        if len(self._hits) >= _MAX_SUBJECTS:
            del self._hits[next(iter(self._hits))]
        self._hits[key] = (times + 1, now)

    def latest(self) -> list[tuple[PeerId | str, str, int, float]]:
        """Return (member or token, limit, count, last time) tuples, most recent first."""
        return [(*key, *hit) for key, hit in reversed(self._hits.items())]


class RefusalSummary:
    """Summarizes refused unauthenticated peers in at most one event per 30 seconds.

    Anyone who can reach our port can cause any number of refusals, from forged addresses too. The first
    refusal after a quiet period is reported immediately, because it is usually a misconfigured node.
    """

    def __init__(self) -> None:
        self._count = 0
        self._latest = ""
        self._hosts: dict[str, None] = {}
        self._reasons: dict[str, None] = {}
        self._next = -NEVER  # earliest time of the next event

    def refused(self, address: str, reason: str, now: float) -> list[Effect | Notice]:
        """Count one refusal, and emit the summary if it is due."""
        self._count += 1
        self._latest = address
        if len(self._hosts) < _MAX_HOSTS:
            self._hosts[address.rpartition(":")[0]] = None
        if len(self._reasons) < _MAX_REASONS:
            self._reasons[reason] = None
        return self.wake(now)

    def wake(self, now: float) -> list[Effect | Notice]:
        """Emit the summary of refusals since the last one, if it is due."""
        if now < self.next_wakeup():
            return []
        event = StrangerRefused(self._latest, "; ".join(self._reasons), self._count, len(self._hosts))
        self._next = now + STRANGERS_INTERVAL
        self._count = 0
        self._hosts.clear()
        self._reasons.clear()
        return [Tell(event)]

    def next_wakeup(self) -> float:
        """Return when the next summary is due."""
        return self._next if self._count else NEVER


# --- token nodes ----------------------------------------------------------------------------------
# Anyone who obtains a join token can start any number of nodes, so their cost is limited.
#
# Token nodes may use at most half of the link slots and half of the member table, so that an enrolled node
# always finds room. Each token admits a fixed number of nodes immediately, then one per minute. A known node
# is never displaced by a later one, and a waiting node is admitted eventually, so all catalogs converge.

PAUSE = 60.0  # seconds between admissions once a token has used up its immediate allowance
TOO_MANY = "nodes that join by it"


class TokenAdmission:
    """Admission control for token nodes."""

    def __init__(
        self, catalog: Catalog, linked: Callable[[], Sequence[PeerId]], max_links: int, at_once: int
    ) -> None:
        """`at_once` is the number of nodes per token that are admitted without delay."""
        self._catalog = catalog
        self._linked = linked
        self._max_links = max_links
        self._at_once = at_once
        self._next: dict[str, float] = {}  # token -> earliest time of its next admission

    def may_enter(self, certificate: "NodeCertificate", now: float) -> bool:
        """Return whether a node with a new certificate may be admitted now."""
        if certificate.grant is None or self._catalog.joined_by(certificate.grant.token) < self._at_once:
            return True
        return now >= self._next.get(certificate.grant.token, now)

    def entered(self, certificate: "NodeCertificate", now: float) -> None:
        """Record that a node was admitted."""
        if (
            certificate.grant is not None
            and self._catalog.joined_by(certificate.grant.token) >= self._at_once
        ):
            self._next[certificate.grant.token] = now + PAUSE

    def may_link(self, certificate: "NodeCertificate") -> bool:
        """Return whether a link slot is available for this node."""
        linked = self._linked()
        if certificate.grant is None or len(linked) < self._max_links // 2:
            return True
        known = map(self._catalog.certificate, linked)
        return sum(one is not None and one.grant is not None for one in known) < self._max_links // 2
