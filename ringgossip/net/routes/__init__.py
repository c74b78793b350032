"""Ways to a peer: each opens a socket to it, on which the same handshake follows."""

import math
import socket
from collections import OrderedDict
from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from typing import Protocol

from ringgossip.protocol.core import Dial

# --- the interface ----------------------------------------------------------------------------
#
# To add one, write a class like `DirectRoute` in a file of its own here, and its line in `node/engine.py`.
# Whatever it goes through, both sides verify each other on the socket that it returns, so a way needs to be
# neither trusted nor encrypted.

MAX_COOLDOWN = 900.0  # seconds


class RouteDown(OSError):
    """The way itself does not work, to whomever it should lead."""


class Route(Protocol):
    """One way to open a byte stream to a peer."""

    @property
    def name(self) -> str:
        """The word for it in `status`."""
        ...

    @property
    def rests(self) -> bool:
        """Whether it must not be tried again and again where it failed, even if nothing else is left."""
        ...

    @property
    def max_cooldown(self) -> float:
        """For how many seconds a failure counts at most, however many came before it."""
        ...

    def rank(self, dial: Dial) -> int | None:
        """Return how dear it is: the cheapest is tried first. None: it cannot lead there."""
        ...

    def place(self, dial: Dial) -> Hashable:
        """Return what it leads to, of which failures are remembered."""
        ...

    async def open(self, dial: Dial) -> socket.socket:
        """Return a connected socket, or raise `OSError` with a reason for people.

        It takes a bounded time, and leaves nothing open when it fails or is cancelled.
        """
        ...

    async def open_parallel(self, dial: Dial, first: socket.socket) -> socket.socket | None:
        """Open another connection to whoever answered on `first`; None: it would gain nothing."""
        ...


# --- the order --------------------------------------------------------------------------------
#
# Order the ways to a peer: first the cheapest of those that did not fail lately.
#
# Every way has a breaker for each place it leads to, and one for itself, for when a proxy is down. An open
# breaker lets the other ways go first, and a way is back in its turn when its time is over, or when it
# worked. Only a way that `rests` is left out meanwhile. How often somebody who cannot be reached at all is
# dialled, the core decides (`protocol/breakers.py`).

FIRST_PAUSE = 60.0  # seconds; doubles with each failure in a row
_MAX_BREAKERS = 4096  # breakers; the oldest goes


@dataclass(slots=True)
class _Breaker:
    until: float
    pause: float
    reason: str


class Ranking:
    """The ways of one peer, and what it remembers of them."""

    def __init__(self, routes: Sequence[Route]) -> None:
        self._routes = tuple(routes)
        # Of a way to one place, or, with None, of the way itself.
        self._breakers: OrderedDict[tuple[str, Hashable | None], _Breaker] = OrderedDict()

    def order(self, dial: Dial, now: float) -> list[Route]:
        """Return the ways that may lead there, in the order in which to try them."""
        found = [(rank, route) for route in self._routes if (rank := route.rank(dial)) is not None]
        if len(found) > 1:
            found = [(rank, route) for rank, route in found if not self.why_resting(route, dial, now)]
            found.sort(key=lambda each: (*self._held(each[1], dial, now), each[0]))
        return [route for _, route in found]

    def cheaper(self, route: Route, dial: Dial, now: float) -> list[Route]:
        """Return the ways that are cheaper than this one and due again, the cheapest first."""
        return [each for each in self._below(route, dial) if not any(self._held(each, dial, now))]

    def passed_over(self, route: Route, dial: Dial) -> dict[str, str]:
        """Return the ways that are cheaper than this one and failed when they were last tried, and why."""
        return {
            each.name: breaker.reason
            for each in self._below(route, dial)
            for place in (each.place(dial), None)
            if (breaker := self._breakers.get((each.name, place))) is not None
        }

    def _below(self, route: Route, dial: Dial) -> list[Route]:
        def price(each: Route) -> float:
            return math.inf if (rank := each.rank(dial)) is None else rank

        return sorted((each for each in self._routes if price(each) < price(route)), key=price)

    def _held(self, route: Route, dial: Dial, now: float) -> tuple[bool, bool]:
        places = (None, route.place(dial))
        itself, there = (self._open_breaker(route, place, now) is not None for place in places)
        return itself, there

    def _open_breaker(self, route: Route, place: Hashable | None, now: float) -> _Breaker | None:
        breaker = self._breakers.get((route.name, place)) if self._breakers else None
        return breaker if breaker is not None and now < breaker.until else None

    def why_resting(self, route: Route, dial: Dial, now: float) -> str:
        """Return why a way is left out for now; empty: it is not."""
        if not route.rests:
            return ""
        found = self._open_breaker(route, None, now) or self._open_breaker(route, route.place(dial), now)
        return "" if found is None else found.reason

    def resting(self, dial: Dial, now: float) -> dict[str, str]:
        """Return the ways that `order` left out since they failed lately, and why they did."""
        usable = [route for route in self._routes if route.rests and route.rank(dial) is not None]
        return {route.name: why for route in usable if (why := self.why_resting(route, dial, now))}

    def worked(self, route: Route, dial: Dial) -> None:
        """A member answered on this way."""
        if self._breakers:
            self._breakers.pop((route.name, None), None)
            self._breakers.pop((route.name, route.place(dial)), None)

    def failed(self, route: Route, dial: Dial, reason: str, now: float, itself: bool = False) -> bool:
        """Nobody was reached on this way, or the way `itself` is down; return whether that is new."""
        if len(self._routes) == 1:
            return False
        key = (route.name, None if itself else route.place(dial))
        breaker = self._breakers.pop(key, None)
        longest = route.max_cooldown
        pause = min(FIRST_PAUSE, longest) if breaker is None else breaker.pause
        if breaker is None or now >= breaker.until:
            self._breakers[key] = _Breaker(now + pause, min(2 * pause, longest), reason)
        else:
            self._breakers[key] = breaker
        if len(self._breakers) > _MAX_BREAKERS:
            self._breakers.popitem(last=False)
        return breaker is None
