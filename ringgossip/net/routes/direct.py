"""Plain TCP to a peer's address: its peer port, its HTTPS port, or a dial-back to test reachability."""

import socket
from collections.abc import Callable, Iterable

import trio

from ringgossip.identity import Address, PeerId
from ringgossip.net.bulk_connection import MAGIC, TOKEN_BYTES
from ringgossip.net.path import SMALL_MSS, BlackHoles, has_small_mss
from ringgossip.net.routes import MAX_COOLDOWN, Route
from ringgossip.net.sockets import Finder, connect, receive_exactly
from ringgossip.protocol.core import Dial
from ringgossip.protocol.reachability import answer_to

# --- dialling ---------------------------------------------------------------------------------

CONNECT_TIMEOUT = 5.0


class DirectRoute:
    """Connects to a peer's advertised address."""

    name = "direct"
    rests = False
    max_cooldown = MAX_COOLDOWN

    def __init__(self, resolver: Finder, black_holes: BlackHoles | None = None) -> None:
        self._resolver = resolver
        self._black_holes = black_holes or BlackHoles()

    def rank(self, dial: Dial) -> int:
        """Rank first, except behind the proxy for Tailscale addresses."""
        return 10

    def target(self, dial: Dial) -> Address:
        """Track failures per address."""
        return dial.address

    async def open(self, dial: Dial) -> socket.socket:
        """Resolve the host name and connect."""
        try:
            with trio.fail_after(CONNECT_TIMEOUT):
                resolved = await self._resolver.find(dial.address)
                return await connect(resolved, self._black_holes.mss(resolved.host, trio.current_time()))
        except trio.TooSlowError:
            raise OSError("connection timed out") from None

    async def open_parallel(self, dial: Dial, first: socket.socket) -> socket.socket:
        """Connect to the same IP address as `first`, since a name may have several."""
        return await connect(Address(*first.getpeername()[:2]), SMALL_MSS * has_small_mss(first))


# --- the HTTPS port, for firewalls that allow nothing else ----------------------------------------
# Links are accepted there with the same handshake as on the peer port, at no extra cost.


class HttpsRoute:
    """Connects to the HTTPS port of a peer's advertised host."""

    rests = False
    max_cooldown = MAX_COOLDOWN

    def __init__(self, carrier: Route, port_of: Callable[[PeerId], int | None], name: str = "https") -> None:
        """`carrier` opens the connections. `port_of` returns a member's HTTPS port, if it has one."""
        self.name = name
        self._carrier = carrier
        self._port_of = port_of

    def target(self, dial: Dial) -> Address | None:
        port = None if dial.peer is None else self._port_of(dial.peer)
        return None if port is None else Address(dial.address.host, port)

    def rank(self, dial: Dial) -> int | None:
        """Rank just after the carrier."""
        rank = None if self.target(dial) is None else self._carrier.rank(self._at_https_port(dial))
        return None if rank is None else rank + 2

    async def open(self, dial: Dial) -> socket.socket:
        return await self._carrier.open(self._at_https_port(dial))

    async def open_parallel(self, dial: Dial, first: socket.socket) -> socket.socket | None:
        return await self._carrier.open_parallel(self._at_https_port(dial), first)

    def _at_https_port(self, dial: Dial) -> Dial:
        address = self.target(dial)
        if address is None:
            raise OSError("it has no HTTPS port any more")
        return Dial(address, dial.peer)


# --- dial-back ------------------------------------------------------------------------------------
# Check, at a member's request, whether it can be reached at an address.

# The "?" takes the position of a bulk connection's cipher letter, and marks a dial-back; a token follows.
GREETING = MAGIC + b"?"


async def dial_back(address: Address, token: bytes, routes: Iterable[Route]) -> str:
    """Send the token by each route in turn; return "" at the correct answer, else why the first failed."""
    reasons = []
    for route in routes:
        reason = await _dial_back_by(route, address, token)
        if not reason:
            return ""
        reasons.append(reason)
    return reasons[0] if reasons else "no route leads there"


async def _dial_back_by(route: Route, address: Address, token: bytes) -> str:
    try:
        sock = await route.open(Dial(address, None))
    except (OSError, OverflowError, UnicodeError) as error:
        return getattr(error, "strerror", None) or str(error)
    with sock:
        try:
            with trio.fail_after(CONNECT_TIMEOUT):
                sock.send(GREETING + token)
                answer = await receive_exactly(sock, TOKEN_BYTES)
        except OSError, trio.TooSlowError:
            return "another program answers there"
    return "" if answer == answer_to(token) else "another program answers there"
