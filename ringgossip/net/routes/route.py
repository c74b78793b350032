"""The interface of a way to a peer.

To add one, write a class like `DirectRoute` in a file of its own here, and its line in
`node/engine.py`. Whatever it goes through, both sides verify each other on the socket
that it returns, so a way needs to be neither trusted nor encrypted.
"""

import socket
from collections.abc import Hashable
from typing import Protocol

from ringgossip.protocol.core import Dial

LONGEST_PAUSE = 900.0  # seconds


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
    def longest_pause(self) -> float:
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

    async def open_beside(self, dial: Dial, first: socket.socket) -> socket.socket | None:
        """Open another connection to whoever answered on `first`; None: it would gain nothing."""
        ...
