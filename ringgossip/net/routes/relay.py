"""Connect two members that do not reach each other, through a third one that has a link with both.

    A  -- BridgeWanted(B, a) -->  C  -- BridgeOffered(A, b) -->  B
    A  ========== a ============  C  ============ b ==========  B

Each leg is a second connection beside a link that is there, opened by whoever dialled that link, and
begins with its token. When both stand, C says so with one byte and copies from then on. A and B verify
each other as on any connection, so C learns no more than how much they say. What passes counts against
the limits of C like what it serves itself.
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
from ringgossip.wire.messages import BridgeOffered, BridgeWanted, Message

# --- all three sides --------------------------------------------------------------------------

# Where a bulk connection names its cipher this stands.
LEG = MAGIC + b"="
MAX_RELAYED = 64  # bridges that others have through us, and of those that one member asked for:
MAX_PER_MEMBER = 8
_MAX_ASKED = 4 * MAX_RELAYED  # with those that we refuse, which takes a moment too
_MAX_OFFERS = 32  # to us, that are not links yet
_READY = b"!"
_PATIENCE = 10.0  # seconds for one leg
_ASKED = 3  # members, one after the other
_FAREWELL = 5.0  # seconds that one side may still speak when the other has ended
_BLOCK = 128 * 1024
_LOOK = 0.02


@dataclass(slots=True)
class _Arrival:
    """A leg that the other side opens."""

    here: trio.Event = field(default_factory=trio.Event)
    sock: socket.socket | None = None


class Relays:
    """Those of one peer: it asks for some, is offered some, and is one for others."""

    def __init__(
        self,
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
        self._through_us: dict[PeerId, int] = {}  # how many each member asked for
        self._offers = 0
        self.built = 0  # bridges that others have through us now

    # --- asking for one ----------------------------------------------------------------------

    async def ask(self, peer: PeerId, helpers: list[Link]) -> socket.socket:
        """Return a connection to `peer` that one of these members makes; raises `OSError`."""
        for link in random.sample(helpers, min(_ASKED, len(helpers))):
            token = secrets.token_bytes(TOKEN_BYTES)
            link.send(pack_frame(encode(BridgeWanted(peer, token))))
            with suppress(OSError):
                sock = await self._leg(link, token)
                try:
                    # The other leg takes its time too.
                    with trio.move_on_after(_PATIENCE):
                        if await receive_exactly(sock, len(_READY)) == _READY:
                            return sock
                except BaseException:
                    sock.close()
                    raise
                sock.close()
        raise OSError("no member that we are linked with has a link to it")

    # --- legs -----------------------------------------------------------------------------------

    async def _leg(self, link: Link, token: bytes) -> socket.socket:
        """Return the connection that both ends of a link call by this token; raises `OSError`."""
        try:
            with trio.fail_after(_PATIENCE):
                return await (self._open_leg if link.dialled else self._await_leg)(link, token)
        except trio.TooSlowError:
            raise OSError("nobody answers") from None

    async def _open_leg(self, link: Link, token: bytes) -> socket.socket:
        sock = await link.open_parallel()
        if sock is None:
            raise OSError("no second connection leads there")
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
        """Somebody opened a leg; its token comes over a link, which may take longer."""
        while (arrival := self._legs.get(token)) is None or arrival.sock is not None:
            await trio.sleep(_LOOK)
        arrival.sock = sock
        arrival.here.set()

    # --- what members ask of us -------------------------------------------------------------------

    def hear(self, link: Link, message: Message) -> None:
        """A member wants a bridge, or offers one."""
        if isinstance(message, BridgeWanted):
            if sum(self._through_us.values()) < _MAX_ASKED:
                self._through_us[link.peer] = self._through_us.get(link.peer, 0) + 1
                self._nursery.start_soon(self._contained, self._serve_relay, link, message)
        elif isinstance(message, BridgeOffered) and self._offers < _MAX_OFFERS:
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
            self._host.contain(f"a bridge for {link.certificate.name}", error)

    async def _take(self, link: Link, message: Message) -> None:
        assert isinstance(message, BridgeOffered)
        try:
            sock = await self._leg(link, message.token)
        finally:
            self._offers -= 1
        # No address of ours or of anybody's: port 0 is none.
        await self._accept(sock, Address(link.address.host, 0))

    async def _serve_relay(self, link: Link, message: Message) -> None:
        assert isinstance(message, BridgeWanted)
        has_room = (
            self._through_us[link.peer] <= MAX_PER_MEMBER and sum(self._through_us.values()) <= MAX_RELAYED
        )
        try:
            # The first leg is taken in any case: its end says no at once.
            with await self._leg(link, message.token) as near:
                other = self._current(PeerId(message.peer))
                if not has_room or other is None or other.bridged or not self._may(other.peer):
                    return
                token = secrets.token_bytes(TOKEN_BYTES)
                other.send(pack_frame(encode(BridgeOffered(link.peer, token))))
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
        return core.can_use_relay(peer) and core.may_forward(trio.current_time()) < NEVER

    async def _join(self, near: socket.socket, far: socket.socket) -> None:
        for sock in (near, far):
            tune(sock)
        with trio.CancelScope() as scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._copy, near, far, scope)
                nursery.start_soon(self._copy, far, near, scope)

    async def _copy(self, source: socket.socket, target: socket.socket, scope: trio.CancelScope) -> None:
        """Copy until the source ends; then the other direction gets a moment for its last words."""
        buffer = memoryview(bytearray(_BLOCK))
        with suppress(OSError):
            while count := await _receive(source, buffer):
                wait = self._host.core.may_forward(trio.current_time())
                if wait == NEVER:
                    break  # our budget is spent
                await trio.sleep(wait)
                await _send(target, buffer[:count])
                self._host.perform(self._host.core.forwarded(count, trio.current_time()))
                self._host.count("bytes_forwarded", count)
            target.shutdown(socket.SHUT_WR)
        scope.deadline = min(scope.deadline, trio.current_time() + _FAREWELL)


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
#
# Through a third member that has a link with both: for two peers whose ports nobody reaches.
#
# It costs that member its bandwidth, so it comes last, and rests after a failure.


class RelayRoute:
    """Asks members that we are linked with to connect us."""

    name = "relay"
    rests = True
    max_cooldown = 30.0  # it costs others little to say no, and may be all that is left

    def __init__(
        self,
        bridges: Callable[[], Relays],
        links: Callable[[], list[Link]],
        able: Callable[[PeerId], bool],
        connects: Callable[[PeerId], bool],
    ) -> None:
        """`able`: whether a member is there and knows what a bridge is; `connects`: whether it is one."""
        self._relays = bridges
        self._links = links
        self._able = able
        self._connects = connects

    def _helpers(self, peer: PeerId) -> list[Link]:
        return [
            link
            for link in self._links()
            if link.peer != peer and not link.bridged and not link.ended and self._connects(link.peer)
        ]

    def rank(self, dial: Dial) -> int | None:
        """Come last, and only to a member that takes part."""
        if dial.peer is None or not dial.last_resort or not self._able(dial.peer):
            return None
        return 40 if self._helpers(dial.peer) else None

    def place(self, dial: Dial) -> PeerId | None:
        """It leads to the member, wherever that says it is."""
        return dial.peer

    async def open(self, dial: Dial) -> socket.socket:
        """Ask a few members, one after the other."""
        assert dial.peer is not None
        return await self._relays().ask(dial.peer, self._helpers(dial.peer))

    async def open_parallel(self, dial: Dial, first: socket.socket) -> None:
        """One connection through somebody else is enough."""
        return
