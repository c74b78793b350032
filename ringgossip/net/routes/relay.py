"""Relay a connection between two members that cannot reach each other, through a third linked to both.

    A  --- RelayWanted(B, a) -->  C  --- RelayOffered(A, b) -->  B
    A  ========== a ============  C  ============ b ==========  B

Each of its two legs is an extra connection next to an existing link; it is opened by the side that dialled
that link, and starts with its token. Once both are up, C sends one ready byte and then copies data both ways.
A and B run the usual TLS handshake end to end, so C sees only the traffic volume. Relayed bytes count against
C's limits like its own uploads.
"""

import random
import secrets
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field

import trio

from ringgossip.identity import Address, PeerId
from ringgossip.net.bulk_connection import MAGIC, TOKEN_BYTES
from ringgossip.net.core_host import CoreHost
from ringgossip.net.link import Link
from ringgossip.net.sockets import receive_exactly
from ringgossip.net.tcp import tune
from ringgossip.protocol.core import NEVER, Dial
from ringgossip.wire.codec import encode, pack_frame
from ringgossip.wire.messages import Message, RelayOffered, RelayWanted

# --- all three sides --------------------------------------------------------------------------

# The "=" takes the position of a bulk connection's cipher letter, and marks a relay leg.
LEG = MAGIC + b"="
MAX_RELAYED = 64  # connections relayed through us in total; `MAX_PER_MEMBER` is per requester
MAX_PER_MEMBER = 8
# Maximum number of relay requests handled at once, including those being refused, which also takes time.
_MAX_ASKED = 4 * MAX_RELAYED
_MAX_OFFERS = 32  # incoming relayed connections that are still being set up
_READY = b"!"
_LEG_TIMEOUT = 10.0  # Seconds allowed for opening one connection between the relay and an end.
_ASKED = 3  # Maximum number of members that are asked, one after the other, to relay a connection.
_LINGER = 5.0  # seconds for which one direction may continue after the other has ended
_BLOCK = 128 * 1024
_POLL_SECONDS = 0.02


@dataclass(slots=True)
class _Arrival:
    """A leg that we are waiting for the other side to open."""

    here: trio.Event = field(default_factory=trio.Event)
    sock: socket.socket | None = None


class Relays:
    """One peer's relayed connections, in all three roles: requester, target and relay."""

    def __init__(
        self,
        *,
        host: CoreHost,
        current: Callable[[PeerId], Link | None],
        accept: Callable[[socket.socket, Address], Awaitable[None]],
        nursery: trio.Nursery,
    ) -> None:
        self._host = host
        self._current = current
        self._accept = accept
        self._nursery = nursery
        self._legs: dict[bytes, _Arrival] = {}
        self._through_us: dict[PeerId, int] = {}  # count per requesting member
        self._offers = 0
        self.built = 0  # connections that we are relaying now

    # --- requesting a relay -----------------------------------------------------------------------

    async def ask(self, peer: PeerId, helpers: list[Link]) -> socket.socket:
        """Return a connection to `peer` that is relayed by one of `helpers`; raises `OSError`."""
        for link in random.sample(helpers, min(_ASKED, len(helpers))):
            token = secrets.token_bytes(TOKEN_BYTES)
            link.send(pack_frame(encode(RelayWanted(peer, token))))
            with suppress(OSError):
                sock = await self._leg(link, token)
                try:
                    # Wait for the relay to set up the other leg.
                    with trio.move_on_after(_LEG_TIMEOUT):
                        if await receive_exactly(sock, len(_READY)) == _READY:
                            return sock
                except BaseException:
                    sock.close()
                    raise
                sock.close()
        raise OSError("no connected member can relay to it")

    # --- legs: the two connections between the relay and each end -------------------------------

    async def _leg(self, link: Link, token: bytes) -> socket.socket:
        """Open or await the leg that has this token, next to `link`; raises `OSError`."""
        try:
            with trio.fail_after(_LEG_TIMEOUT):
                return await (self._open_leg if link.dialled else self._await_leg)(link, token)
        except trio.TooSlowError:
            raise OSError("connection timed out") from None

    async def _open_leg(self, link: Link, token: bytes) -> socket.socket:
        sock = await link.open_parallel()
        if sock is None:
            raise OSError("its route allows no second connection")
        sock.send(LEG + token)
        return sock

    async def _await_leg(self, link: Link, token: bytes) -> socket.socket:
        arrival = self._legs[token] = _Arrival()
        try:
            await arrival.here.wait()
            sock, arrival.sock = arrival.sock, None
            assert sock is not None
            return sock
        finally:
            del self._legs[token]
            if arrival.sock is not None:
                arrival.sock.close()

    async def arrived(self, sock: socket.socket, token: bytes) -> None:
        """Match an incoming leg to its token, which is sent over a link and may arrive later."""
        while (arrival := self._legs.get(token)) is None or arrival.sock is not None:
            await trio.sleep(_POLL_SECONDS)
        arrival.sock = sock
        arrival.here.set()

    # --- acting as relay or target ----------------------------------------------------------------

    def hear(self, link: Link, message: Message) -> None:
        """Handle a member's request to relay, or its offer of a relayed connection."""
        if isinstance(message, RelayWanted):
            if sum(self._through_us.values()) < _MAX_ASKED:
                self._through_us[link.peer] = self._through_us.get(link.peer, 0) + 1
                self._nursery.start_soon(self._contained, self._serve_relay, link, message)
        elif isinstance(message, RelayOffered) and self._offers < _MAX_OFFERS:
            self._offers += 1
            self._nursery.start_soon(self._contained, self._take, link, message)

    async def _contained(
        self, work: Callable[[Link, Message], Awaitable[None]], link: Link, message: Message
    ) -> None:
        try:
            await work(link, message)
        except OSError:
            self._host.count("bridges_failed")
        except Exception as error:
            self._host.contain(f"a relay for {link.certificate.name}", error)

    async def _take(self, link: Link, message: Message) -> None:
        assert isinstance(message, RelayOffered)
        try:
            sock = await self._leg(link, message.token)
        finally:
            self._offers -= 1
        # Port 0 marks the address as not dialable.
        await self._accept(sock, Address(link.address.host, 0))

    async def _serve_relay(self, link: Link, message: Message) -> None:
        assert isinstance(message, RelayWanted)
        has_room = (
            self._through_us[link.peer] <= MAX_PER_MEMBER and sum(self._through_us.values()) <= MAX_RELAYED
        )
        try:
            # Always set up the first leg: closing it signals a refusal at once.
            with await self._leg(link, message.token) as near:
                other = self._current(PeerId(message.peer))
                if not has_room or other is None or other.is_relayed or not self._may(other.peer):
                    return
                token = secrets.token_bytes(TOKEN_BYTES)
                other.send(pack_frame(encode(RelayOffered(link.peer, token))))
                with await self._leg(other, token) as far:
                    near.send(_READY)
                    self._host.count("bridges_built")
                    self.built += 1
                    try:
                        await self._join(near, far)
                    finally:
                        self.built -= 1
        finally:
            self._through_us[link.peer] -= 1
            if not self._through_us[link.peer]:
                del self._through_us[link.peer]

    def _may(self, peer: PeerId) -> bool:
        core = self._host.core
        return (
            core.query.can_use_relay(peer) and core.query.seconds_until_may_relay(trio.current_time()) < NEVER
        )

    async def _join(self, near: socket.socket, far: socket.socket) -> None:
        for sock in (near, far):
            tune(sock)
        with trio.CancelScope() as scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._copy, near, far, scope)
                nursery.start_soon(self._copy, far, near, scope)

    async def _copy(self, source: socket.socket, target: socket.socket, scope: trio.CancelScope) -> None:
        """Copy until the source ends, then give the other direction `_LINGER` seconds to finish."""
        buffer = memoryview(bytearray(_BLOCK))
        with suppress(OSError):
            while count := await _receive(source, buffer):
                wait = self._host.core.query.seconds_until_may_relay(trio.current_time())
                if wait == NEVER:
                    break  # our budget is spent
                await trio.sleep(wait)
                await _send(target, buffer[:count])
                self._host.perform(self._host.core.forwarded(count, trio.current_time()))
                self._host.count("bytes_forwarded", count)
            target.shutdown(socket.SHUT_WR)
        scope.deadline = min(scope.deadline, trio.current_time() + _LINGER)


async def _receive(sock: socket.socket, buffer: memoryview) -> int:
    while True:
        try:
            return sock.recv_into(buffer)
        except BlockingIOError:
            await trio.lowlevel.wait_readable(sock)


async def _send(sock: socket.socket, data: memoryview) -> None:
    while data:
        try:
            data = data[sock.send(data) :]
        except BlockingIOError:
            await trio.lowlevel.wait_writable(sock)


# --- the route --------------------------------------------------------------------------------
# The route through a third member, for two peers that both have unreachable ports.
#
# It uses that member's bandwidth, so it ranks last and has a cooldown after a failure.


class RelayRoute:
    """Asks linked members to relay a connection."""

    name = "relay"
    rests = True
    max_cooldown = 30.0  # short, because a refusal is cheap and this may be the only route

    def __init__(
        self,
        relays: Callable[[], Relays],
        links: Callable[[], list[Link]],
        able: Callable[[PeerId], bool],
        connects: Callable[[PeerId], bool],
    ) -> None:
        """Create the route.

        `able(peer)` returns whether a peer is alive and accepts relayed links.
        `connects(peer)` returns whether a peer acts as a relay.
        """
        self._relays = relays
        self._links = links
        self._able = able
        self._connects = connects

    def _helpers(self, peer: PeerId) -> list[Link]:
        return [
            link
            for link in self._links()
            if link.peer != peer and not link.is_relayed and not link.ended and self._connects(link.peer)
        ]

    def rank(self, dial: Dial) -> int | None:
        """Rank last, and only for a member that accepts relayed links."""
        if dial.peer is None or not dial.last_resort or not self._able(dial.peer):
            return None
        return 40 if self._helpers(dial.peer) else None

    def target(self, dial: Dial) -> PeerId | None:
        """Track failures per member, whatever its address."""
        return dial.peer

    async def open(self, dial: Dial) -> socket.socket:
        """Try a few relays, one after the other."""
        assert dial.peer is not None
        return await self._relays().ask(dial.peer, self._helpers(dial.peer))

    async def open_parallel(self, dial: Dial, first: socket.socket) -> None:
        """Return None: a relayed link gets no bulk connections."""
        return
