"""Circuit breakers, one per (peer, route), so that a failing route is not used for a while.

By default five consecutive failures open a breaker for one minute, doubling up to ten. After that time, or as
soon as the peer is seen to be reachable again, one trial is allowed (half open). Success closes the breaker,
and failure reopens it for longer, so a breaker never needs a manual reset.

- Only failures with a member that is considered alive count. Suspect and dead members are left to membership,
  which retries them on its own schedule.
- A breaker never affects membership, and other peers' reports never open one.
- A peer without failures has no state here.
"""

from collections.abc import Callable
from dataclasses import dataclass

from ringgossip._base.backoff import Backoff
from ringgossip._base.breaker import Breaker, breaker_for
from ringgossip.events import BreakerClosed, BreakerOpened
from ringgossip.identity import PeerId
from ringgossip.protocol.core import BY_BULK, BY_DIALLING, NEVER, Emit, NeedLink, Out, RandomSource
from ringgossip.protocol.settings import BreakerSettings

CLOSED, OPEN, HALF_OPEN = "closed", "open", "half_open"
_MAX_BREAKERS = 8192  # beyond this the oldest is dropped


@dataclass(frozen=True, slots=True)
class BreakerView:
    """A snapshot of a breaker that has recorded failures. `seconds` is the time until its next trial."""

    peer: PeerId
    route: str
    state: str
    failures: int
    seconds: float
    reason: str


class Breakers:
    """The state machine that holds all circuit breakers."""

    def __init__(
        self, settings: BreakerSettings, rng: RandomSource, name_of: Callable[[PeerId], str]
    ) -> None:
        self._settings = settings
        self._rng = rng
        self._name_of = name_of
        self._breakers: dict[tuple[PeerId, str], Breaker] = {}
        self._wake_at = NEVER

    # --- queries ----------------------------------------------------------------------------------

    def held_until(self, peer: PeerId, route: str, now: float, longest: float = NEVER) -> float:
        """Return the time until which this route is blocked; a past time means that it is usable.

        An urgent caller passes `longest` to retry that many seconds after the last failure, even while the
        breaker is open.
        """
        breaker = self._breakers.get((peer, route)) if self._breakers else None
        if breaker is None or not breaker.tripped:
            return -NEVER
        if now < breaker.until:
            return min(breaker.until, breaker.failed_at + longest)
        return breaker.tried_at + self._settings.trial

    def has_failures(self, peer: PeerId, route: str) -> bool:
        """Return whether this route has recorded failures; only then must a success be reported."""
        return bool(self._breakers) and (peer, route) in self._breakers

    def views(self, now: float) -> tuple[BreakerView, ...]:
        """Return every breaker that saw a failure and no success since."""
        return tuple(
            BreakerView(
                peer,
                route,
                CLOSED if not breaker.tripped else OPEN if now < breaker.until else HALF_OPEN,
                breaker.failures,
                max(0.0, breaker.until - now) if breaker.tripped else 0.0,
                breaker.reason,
            )
            for (peer, route), breaker in self._breakers.items()
        )

    def open_for(self, peer: PeerId, now: float) -> BreakerView | None:
        """Return the open breaker that blocks this peer longest, or None.

        The breaker of the bulk connection, a separate connection for chunks, is ignored. While it is open,
        chunks travel over the peer's ordinary link, so the peer is not blocked.
        """
        views = [
            view
            for view in self.views(now)
            if view.peer == peer and view.state == OPEN and view.route != BY_BULK
        ]
        return max(views, key=lambda view: view.seconds, default=None)

    # --- outcomes ---------------------------------------------------------------------------------

    def tried(self, peer: PeerId, route: str, now: float) -> None:
        """Record that the route is being used; for a half-open breaker this is the trial."""
        breaker = self._breakers.get((peer, route)) if self._breakers else None
        if breaker is not None and breaker.tripped:
            breaker.tried_at = now

    def failed(self, peer: PeerId, route: str, reason: str, now: float, at_once: bool = False) -> Out:
        """Record a failure on a route to a live member. `at_once` opens the breaker immediately."""
        settings = self._settings
        backoff = Backoff(settings.first_open, settings.longest_open, settings.jitter)
        breaker = breaker_for(self._breakers, (peer, route), _MAX_BREAKERS)
        length = breaker.failed(reason, now, backoff, 1 if at_once else settings.failures, self._rng)
        if length is None:
            return []
        self._wake_at = min(self._wake_at, breaker.until)
        if breaker.times > 1:
            return []  # Emit an event only when the breaker first opens, not when it reopens.
        return [Emit(BreakerOpened(self._name_of(peer), route, length, breaker.reason))]

    def end_trial_undecided(self, peer: PeerId, route: str) -> None:
        """End a trial without a verdict: it failed, but the peer itself may be down."""
        breaker = self._breakers.get((peer, route))
        if breaker is not None:
            breaker.tried_at = -NEVER

    def worked(self, peer: PeerId, route: str) -> Out:
        """Record a success, which closes the breaker from any state."""
        breaker = self._breakers.pop((peer, route), None) if self._breakers else None
        if breaker is None or not breaker.tripped:
            return []
        return [Emit(BreakerClosed(self._name_of(peer), route))]

    def allow_immediate_trial(self, peer: PeerId, now: float) -> bool:
        """Allow an immediate trial on a peer that is reachable again; return whether a breaker was open."""
        found = False
        for (other, _), breaker in self._breakers.items():
            if other == peer and breaker.tripped and now < breaker.until:
                breaker.until, breaker.tried_at = now, -NEVER
                self._wake_at = now
                found = True
        return found

    def peers(self) -> list[PeerId]:
        """Return the peers with a route that failed and has not worked since."""
        return list(dict.fromkeys(peer for peer, _ in self._breakers))

    def forget(self, peer: PeerId) -> None:
        """Drop the breakers of a member that died or left."""
        for key in [key for key in self._breakers if key[0] == peer]:
            del self._breakers[key]

    # --- timers -----------------------------------------------------------------------------------

    def wake(self, now: float) -> Out:
        """Request a trial link for half-open dial breakers, and drop breakers that were long unused."""
        if now < self._wake_at:
            return []
        self._wake_at = NEVER
        out: Out = []
        for key, breaker in list(self._breakers.items()):
            if not breaker.tripped:
                continue
            if now >= breaker.until + self._settings.longest_open:
                del self._breakers[key]  # The breaker went unused for so long that its failures are outdated.
            elif now >= breaker.until:
                self._wake_at = min(self._wake_at, breaker.until + self._settings.longest_open)
                if key[1] == BY_DIALLING and breaker.tried_at == -NEVER:
                    out.append(NeedLink(key[0]))
            else:
                self._wake_at = min(self._wake_at, breaker.until)
        return out

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return self._wake_at
