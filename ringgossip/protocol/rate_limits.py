"""Rate limits: how fast bytes flow, how much one member may ask, how often we complain.

A token bucket is told the time. It may go into debt: a chunk is granted whole
once the level is positive, and the debt is paid back before the next. Over any
stretch of time no more than `rate * seconds + burst + one chunk` passes.
"""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from ringgossip.content.catalog import Catalog
from ringgossip.events import Event, StrangerRefused
from ringgossip.identity import PeerId
from ringgossip.protocol.core import NEVER, Effect, LimitHit, Notice, Tell

if TYPE_CHECKING:
    from ringgossip.identity.certificate import NodeCertificate

# Clocks are floats: a wake-up at exactly the computed instant may find a hair less than nothing.
_SLACK = 1e-6  # seconds
# What a busy machine may wake too late without losing rate; 2.5 % of what passes in 10 s.
LATE = 0.25  # seconds

_MOST_MEMBERS = 1024  # members that asked not long ago

_MOST_SUBJECTS = 256

# Seconds between two words about strangers.
STRANGERS_INTERVAL = 30.0
_MOST_HOSTS = 1000
_MOST_REASONS = 8


class TokenBucket:
    """A limit in bytes a second; a rate of `None` is no limit."""

    __slots__ = ("_burst", "_level", "_rate", "_updated")

    def __init__(self, rate: float | None, now: float, burst_seconds: float = 0.1) -> None:
        self._updated = now
        self._rate: float | None = None
        self._burst = 0.0
        self._level = 0.0
        self.set_rate(rate, now, burst_seconds)

    @property
    def rate(self) -> float | None:
        """Bytes a second, or None."""
        return self._rate

    def set_rate(self, rate: float | None, now: float, burst_seconds: float = 0.1) -> None:
        """Change the limit; a debt stays a debt. A rate of 0 lets nothing pass."""
        self._refill(now)
        self._rate = rate
        self._burst = 0.0 if rate is None else rate * burst_seconds
        self._level = min(self._level, self._burst)

    def _refill(self, now: float) -> None:
        if self._rate is not None and now > self._updated:
            self._level = min(self._burst, self._level + (now - self._updated) * self._rate)
        self._updated = max(now, self._updated)

    def may_take(self, now: float) -> bool:
        """Tell whether something may pass now, however large."""
        if self._rate is None:
            return True
        self._refill(now)
        return self._level >= 0.0 and self._rate > 0.0

    def level(self, now: float) -> float:
        """Return how many bytes may pass without a debt; `NEVER`, which is endless, without a limit."""
        if self._rate is None:
            return NEVER
        self._refill(now)
        return max(0.0, self._level)

    def take(self, amount: float, now: float) -> None:
        """Account for bytes that pass."""
        if self._rate is not None:
            self._refill(now)
            self._level -= amount

    def refund(self, amount: float) -> None:
        """Take back what was accounted for and did not pass."""
        if self._rate is not None:
            self._level = min(self._burst, self._level + amount)

    def ready_at(self, now: float) -> float:
        """Return when `may_take` becomes true; `now` if it is."""
        if self.may_take(now):
            return now
        if not self._rate:
            return NEVER
        return now - self._level / self._rate + _SLACK


class PeerQuota:
    """A share of our time for each member, in units of about 10 us: one hash or one entry looked at.

    One member's walks cost its partner far more than they cost itself: a kilobyte
    of hashes can be answered with a megabyte. Whoever asks for more than its share
    is answered with nothing until half of its share has grown again; nobody else
    notices. Sooner it would get the beginnings of walks, each too short to find
    anything: two that differ much would never agree.
    """

    def __init__(self, each_second: float, at_once: float) -> None:
        self._rate = each_second
        self._most = at_once
        self._buckets: dict[PeerId, TokenBucket] = {}
        self._spent: dict[PeerId, None] = {}  # who waits until half of its share is there

    def has(self, member: PeerId, now: float) -> bool:
        """Tell whether something may be done for this member now."""
        bucket = self._buckets.get(member)
        if bucket is None:
            return True
        if member in self._spent:
            if bucket.level(now) < self._most / 2:
                return False
            del self._spent[member]
        if not bucket.may_take(now):
            self._spent[member] = None
            return False
        return True

    def is_spent(self, member: PeerId) -> bool:
        """Tell whether this member was refused, and waits for more."""
        return member in self._spent

    def spend(self, member: PeerId, units: float, now: float) -> None:
        """Account for what was done; the last of it may be a debt."""
        bucket = self._buckets.get(member)
        if bucket is None:
            self._make_room(now)
            bucket = TokenBucket(self._rate, now, self._most / self._rate)
            bucket.refund(self._most)
            self._buckets[member] = bucket
        bucket.take(units, now)

    def _make_room(self, now: float) -> None:
        if len(self._buckets) < _MOST_MEMBERS:
            return
        # A full share is what everybody begins with.
        for member, bucket in list(self._buckets.items()):
            if bucket.level(now) >= self._most:
                self._forget(member)
        if len(self._buckets) >= _MOST_MEMBERS:
            self._forget(next(iter(self._buckets)))

    def _forget(self, member: PeerId) -> None:
        del self._buckets[member]
        self._spent.pop(member, None)


class Troubles:
    """Tells the first event about a subject, then at most one each `pause` seconds.

    Wrongdoers do not set the pace of our log: every refusal is counted, few are told.
    """

    def __init__(self, pause: float = 30.0) -> None:
        self._pause = pause
        self._told: dict[tuple[str, str], float] = {}

    def tell(self, subject: str, event: Event, now: float) -> list[Effect | Notice]:
        """Return the event as an effect unless the same kind of event about this subject was told lately."""
        key = (subject, type(event).__name__)
        last = self._told.get(key)
        if last is not None and now < last + self._pause:
            return []
        if len(self._told) >= _MOST_SUBJECTS:
            # A flood from many addresses: forget the oldest, so that the table and the log stay bounded.
            oldest = next(iter(self._told))
            if now < self._told[oldest] + 1.0:
                return []
            del self._told[oldest]
        self._told.pop(key, None)
        self._told[key] = now
        return [Tell(event)]


class LimitsHit:
    """Which member reached which limit, how often and when last: users must see who costs them what."""

    def __init__(self) -> None:
        self._hits: dict[tuple[PeerId | str, str], tuple[int, float]] = {}  # the latest last

    def note(self, hit: LimitHit, now: float) -> None:
        """A member wanted more than its share."""
        key = (hit.member, hit.limit)
        times, _ = self._hits.pop(key, (0, now))
        if len(self._hits) >= _MOST_SUBJECTS:
            del self._hits[next(iter(self._hits))]
        self._hits[key] = (times + 1, now)

    def latest(self) -> list[tuple[PeerId | str, str, int, float]]:
        """Return member or token, limit, how often and when last; the latest first."""
        return [(*key, *hit) for key, hit in reversed(self._hits.items())]


class Strangers:
    """Sums up who was refused before we knew who it is, in one event each half a minute.

    Whoever can reach us can make us refuse as often and from as many forged addresses as he likes.
    The first after a quiet time is told at once: mostly it is a node that was set up wrongly.
    """

    def __init__(self) -> None:
        self._count = 0
        self._latest = ""
        self._hosts: dict[str, None] = {}
        self._reasons: dict[str, None] = {}
        self._next = -NEVER  # when the next word is allowed

    def refused(self, address: str, reason: str, now: float) -> list[Effect | Notice]:
        """Count one."""
        self._count += 1
        self._latest = address
        if len(self._hosts) < _MOST_HOSTS:
            self._hosts[address.rpartition(":")[0]] = None
        if len(self._reasons) < _MOST_REASONS:
            self._reasons[reason] = None
        return self.wake(now)

    def wake(self, now: float) -> list[Effect | Notice]:
        """Tell of those who came since the last time, if it is time."""
        if now < self.next_wakeup():
            return []
        event = StrangerRefused(self._latest, "; ".join(self._reasons), self._count, len(self._hosts))
        self._next = now + STRANGERS_INTERVAL
        self._count = 0
        self._hosts.clear()
        self._reasons.clear()
        return [Tell(event)]

    def next_wakeup(self) -> float:
        """Return when there is something to tell."""
        return self._next if self._count else NEVER


# --- nodes that joined by a token -------------------------------------------------------------
#
# Limit what nodes may cost that joined by a token: whoever finds one can start any number of nodes.
#
# Nodes that joined take at most half of the places for links and in the list of members, so that a node that
# was enrolled always finds one. Of those who join by one token, so many are known at once, and then one more
# each minute: nobody who is known loses his place to a later one, and whoever has to wait is taken in some
# day, so that in the end all catalogs are equal.

PAUSE = 60.0  # seconds between two nodes, once a token has let in as many as are known at once
TOO_MANY = "nodes that join by it"


class Guests:
    """Decides whether there is a place for one more."""

    def __init__(
        self, catalog: Catalog, linked: Callable[[], Sequence[PeerId]], most_links: int, at_once: int
    ) -> None:
        """`at_once`: how many nodes of one token are known without a pause."""
        self._catalog = catalog
        self._linked = linked
        self._most_links = most_links
        self._at_once = at_once
        self._next: dict[str, float] = {}  # by token: when the next of its nodes is taken in

    def may_enter(self, certificate: "NodeCertificate", now: float) -> bool:
        """Tell whether a node whose certificate is new here may be known now."""
        if certificate.grant is None or self._catalog.joined_by(certificate.grant.token) < self._at_once:
            return True
        return now >= self._next.get(certificate.grant.token, now)

    def entered(self, certificate: "NodeCertificate", now: float) -> None:
        """It is known from now on."""
        if (
            certificate.grant is not None
            and self._catalog.joined_by(certificate.grant.token) >= self._at_once
        ):
            self._next[certificate.grant.token] = now + PAUSE

    def may_link(self, certificate: "NodeCertificate") -> bool:
        """Tell whether there is a link for a node that has none."""
        linked = self._linked()
        if certificate.grant is None or len(linked) < self._most_links // 2:
            return True
        known = map(self._catalog.certificate, linked)
        return sum(one is not None and one.grant is not None for one in known) < self._most_links // 2
