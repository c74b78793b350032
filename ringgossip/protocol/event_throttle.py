"""Throttle and summarise repeated events, so that no peer can flood the log or grow a table without bound."""

from ringgossip._base.bounded import put_newest
from ringgossip.events import Event, StrangerRefused
from ringgossip.identity import PeerId
from ringgossip.protocol.core import NEVER, Effect, Emit, LimitHit, Notice

_PAUSE = 30.0
_MAX_SUBJECTS = 256

# Minimum seconds between two events about unauthenticated peers.
STRANGERS_INTERVAL = 30.0
_MAX_HOSTS = 1000
_MAX_REASONS = 8


class EventThrottle:
    """Throttles events: the first about a subject is emitted, then at most one per `_PAUSE` seconds.

    This keeps a misbehaving peer from flooding the log.
    """

    def __init__(self) -> None:
        self._emitted_at: dict[tuple[str, str], float] = {}

    def emit(self, subject: str, event: Event, now: float) -> list[Effect | Notice]:
        """Emit `event`, unless one of its type was emitted recently for this subject."""
        key = (subject, type(event).__name__)
        last = self._emitted_at.get(key)
        if last is not None and now < last + _PAUSE:
            return []
        if len(self._emitted_at) >= _MAX_SUBJECTS:
            # A flood from many addresses: evict the oldest entry, so that both the table and the log stay
            # bounded.
            oldest = next(iter(self._emitted_at))
            if now < self._emitted_at[oldest] + 1.0:
                return []
            del self._emitted_at[oldest]
        self._emitted_at.pop(key, None)
        self._emitted_at[key] = now
        return [Emit(event)]


class LimitsHit:
    """Records which member hit which limit, how often and when, so that operators can see it."""

    def __init__(self) -> None:
        # (member or token, limit) -> (number of hits, time of the last hit), with the most recent last.
        self._hits: dict[tuple[PeerId | str, str], tuple[int, float]] = {}

    def note(self, hit: LimitHit, now: float) -> None:
        """Record that a member hit a limit."""
        key = (hit.member, hit.limit)
        times, _ = self._hits.pop(key, (0, now))
        put_newest(self._hits, key, (times + 1, now), _MAX_SUBJECTS)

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
        return [Emit(event)]

    def next_wakeup(self) -> float:
        """Return when the next summary is due."""
        return self._next if self._count else NEVER
