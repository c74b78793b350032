"""Plain TCP to an address of a peer: dial its port or its HTTPS port, or knock to see that it is there."""

import socket
from collections.abc import Callable

import trio

from ringgossip.identity import Address, PeerId
from ringgossip.net.bulk_connection import MAGIC, TOKEN_BYTES
from ringgossip.net.path import SMALL_MSS, BlackHoles, has_small_mss
from ringgossip.net.routes import MAX_COOLDOWN
from ringgossip.net.sockets import Finder, connect, receive_exactly
from ringgossip.protocol.core import Dial
from ringgossip.protocol.reachability import answer_to

# --- dialling ---------------------------------------------------------------------------------

CONNECT_TIMEOUT = 5.0


class DirectRoute:
    """Connects to where a peer says that it is."""

    name = "direct"
    rests = False
    max_cooldown = MAX_COOLDOWN

    def __init__(self, resolver: Finder, black_holes: BlackHoles | None = None) -> None:
        self._resolver = resolver
        self._black_holes = black_holes or BlackHoles()

    def rank(self, dial: Dial) -> int:
        """Nothing is cheaper."""
        return 10

    def place(self, dial: Dial) -> Address:
        """Each address works or fails by itself."""
        return dial.address

    async def open(self, dial: Dial) -> socket.socket:
        """Look up the name and connect."""
        try:
            with trio.fail_after(CONNECT_TIMEOUT):
                place = await self._resolver.find(dial.address)
                return await connect(place, self._black_holes.mss(place.host, trio.current_time()))
        except trio.TooSlowError:
            raise OSError("nobody answers") from None

    async def open_parallel(self, dial: Dial, first: socket.socket) -> socket.socket:
        """Connect to the very address that answered: a name may have several."""
        return await connect(Address(*first.getpeername()[:2]), SMALL_MSS * has_small_mss(first))


# --- to the HTTPS port, where firewalls let nothing else through ----------------------------------
#
# Links are accepted there as at the peer port, with the same handshake, so it costs no more.


class HttpsRoute:
    """Connects to where a peer says that it is, at another port."""

    name = "https"
    rests = False
    max_cooldown = MAX_COOLDOWN

    def __init__(self, direct: DirectRoute, port_of: Callable[[PeerId], int | None]) -> None:
        """`port_of`: the number of a member's HTTPS port, if it has one."""
        self._direct = direct
        self._port_of = port_of

    def _address(self, dial: Dial) -> Address | None:
        port = None if dial.peer is None else self._port_of(dial.peer)
        return None if port is None else Address(dial.address.host, port)

    def rank(self, dial: Dial) -> int | None:
        """Follow the direct way."""
        return None if self._address(dial) is None else 12

    def place(self, dial: Dial) -> Address | None:
        """Each address works or fails by itself."""
        return self._address(dial)

    async def open(self, dial: Dial) -> socket.socket:
        """Connect as the direct way does."""
        address = self._address(dial)
        if address is None:
            raise OSError("it has no HTTPS port any more")
        return await self._direct.open(Dial(address, dial.peer))

    async def open_parallel(self, dial: Dial, first: socket.socket) -> socket.socket:
        """Connect to the very address that answered."""
        return await self._direct.open_parallel(dial, first)


# --- knocking ---------------------------------------------------------------------------------
#
# Look whether a member can be found at an address, for a member that wants to know it of itself.

# Where a bulk connection names its cipher this stands: it is none, and shows a token to be answered.
GREETING = MAGIC + b"?"


async def knock(address: Address, token: bytes, route: DirectRoute) -> str:
    """Connect and show the token; return why the right answer did not come, nothing if it did."""
    try:
        sock = await route.open(Dial(address, None))
    except (OSError, OverflowError, UnicodeError) as error:
        return getattr(error, "strerror", None) or str(error)
    with sock:
        try:
            with trio.fail_after(CONNECT_TIMEOUT):
                sock.send(GREETING + token)
                answer = await receive_exactly(sock, TOKEN_BYTES)
        except (OSError, trio.TooSlowError):
            return "another program answers there"
    return "" if answer == answer_to(token) else "another program answers there"
