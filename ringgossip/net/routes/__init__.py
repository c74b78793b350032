"""Routes to a peer: each opens a socket to it, on which the same handshake follows."""

import math
import socket
from collections.abc import Hashable, Sequence
from typing import Protocol

from ringgossip._base.backoff import Backoff
from ringgossip._base.breaker import Breaker, breaker_for
from ringgossip.protocol.core import Dial

# --- the interface ----------------------------------------------------------------------------
# To add a route, write a class like `DirectRoute` in a file here, and register it in `runtime/routing.py`.
# Both sides authenticate each other on the socket that it returns, so a route need not be trusted or
# encrypted.

MAX_COOLDOWN = 900.0  # seconds


class RouteDown(OSError):
    """The route itself is down, for all destinations."""


class Route(Protocol):
    """One way to open a byte stream to a peer."""

    @property
    def name(self) -> str:
        """The route's name in `status`."""

    @property
    def rests(self) -> bool:
        """Whether a failure starts a cooldown in which the route is skipped, even if no other is left."""

    @property
    def max_cooldown(self) -> float:
        """The maximum backoff after repeated failures, in seconds."""

    def rank(self, dial: Dial) -> int | None:
        """Return the route's cost (the lowest is tried first), or None if it cannot reach this peer."""

    def target(self, dial: Dial) -> Hashable:
        """Return the destination key under which failures are remembered."""

    async def open(self, dial: Dial) -> socket.socket:
        """Return a connected socket, or raise `OSError` with a human-readable reason.

        Must finish in bounded time, and leave nothing open when it fails or is cancelled.
        """

    async def open_parallel(self, dial: Dial, first: socket.socket) -> socket.socket | None:
        """Open another connection to the peer of `first`; return None if that would gain nothing."""


# --- the order --------------------------------------------------------------------------------
# Order the routes to a peer: the cheapest of those without a recent failure goes first.
#
# Every route has a circuit breaker per destination, and one for the route itself (for example when a proxy is
# down). An open breaker moves the route behind the others until it expires or the route succeeds. Only a
# route with `rests` set is skipped entirely meanwhile. The core decides how often to dial a peer that no
# route reaches (`protocol/links/breakers.py`).

FIRST_PAUSE = 60.0  # seconds; doubles with each failure in a row
_MAX_BREAKERS = 4096  # The oldest breaker is evicted beyond this.


class Ranking:
    """This node's routes and their circuit breakers."""

    def __init__(self, routes: Sequence[Route]) -> None:
        self._routes = tuple(routes)
        # Keyed by (route, destination); a destination of None stands for the route itself.
        self._breakers: dict[tuple[str, Hashable | None], Breaker] = {}

    def order(self, dial: Dial, now: float) -> list[Route]:
        """Return the routes that may reach this peer, in the order to try them."""
        found = [(rank, route) for route in self._routes if (rank := route.rank(dial)) is not None]
        if len(found) > 1:
            found = [(rank, route) for rank, route in found if not self.why_resting(route, dial, now)]
            found.sort(key=lambda each: (*self._held(each[1], dial, now), each[0]))
        return [route for _, route in found]

    def cheaper(self, route: Route, dial: Dial, now: float) -> list[Route]:
        """Return the routes that are cheaper than this one and have no open breaker, cheapest first."""
        return [each for each in self._below(route, dial) if not any(self._held(each, dial, now))]

    def passed_over(self, route: Route, dial: Dial) -> dict[str, str]:
        """Return the cheaper routes whose last attempt failed, with the reasons."""
        return {
            each.name: breaker.reason
            for each in self._below(route, dial)
            for target in (each.target(dial), None)
            if (breaker := self._breakers.get((each.name, target))) is not None
        }

    def _below(self, route: Route, dial: Dial) -> list[Route]:
        def price(each: Route) -> float:
            return math.inf if (rank := each.rank(dial)) is None else rank

        return sorted((each for each in self._routes if price(each) < price(route)), key=price)

    def _held(self, route: Route, dial: Dial, now: float) -> tuple[bool, bool]:
        targets = (None, route.target(dial))
        itself, there = (self._open_breaker(route, target, now) is not None for target in targets)
        return itself, there

    def _open_breaker(self, route: Route, target: Hashable | None, now: float) -> Breaker | None:
        breaker = self._breakers.get((route.name, target)) if self._breakers else None
        return breaker if breaker is not None and now < breaker.until else None

    def why_resting(self, route: Route, dial: Dial, now: float) -> str:
        """Return why a route is being skipped; empty if it is not."""
        if not route.rests:
            return ""
        found = self._open_breaker(route, None, now) or self._open_breaker(route, route.target(dial), now)
        return "" if found is None else found.reason

    def resting(self, dial: Dial, now: float) -> dict[str, str]:
        """Return the routes that `order` skips after a recent failure, with the reasons."""
        usable = [route for route in self._routes if route.rests and route.rank(dial) is not None]
        return {route.name: why for route in usable if (why := self.why_resting(route, dial, now))}

    def worked(self, route: Route, dial: Dial) -> None:
        """Close a route's breakers, because it reached a member."""
        if self._breakers:
            self._breakers.pop((route.name, None), None)
            self._breakers.pop((route.name, route.target(dial)), None)

    def failed(self, route: Route, dial: Dial, reason: str, now: float, itself: bool = False) -> bool:
        """Record a failure to reach the peer, or of the route `itself`; return whether it is the first."""
        if len(self._routes) == 1:
            return False
        key = (route.name, None if itself else route.target(dial))
        breaker = breaker_for(self._breakers, key, _MAX_BREAKERS)
        breaker.failed(reason, now, Backoff(FIRST_PAUSE, route.max_cooldown))
        return breaker.failures == 1
