"""Send and receive encrypted datagrams on one UDP socket; they may get lost.

Everything that has arrived is received before anything else is awaited (1.5 us a
packet instead of 7), but at most a few hundred packets, so that links and
timers are never starved by a flood. A packet that cannot be sent counts as lost.

Counters of packets must never repeat under one key. A virtual machine that is restored from
a snapshot goes on counting where it was then. Its clock jumps when it is set right: from then
on we count anew, under a nonce that the time is part of, since randomness may be restored too.
"""

import hashlib
import secrets
import socket
import time
from collections import deque

import trio

from ringgossip.errors import PeerMisbehaved
from ringgossip.identity import Address
from ringgossip.net.core_host import CoreHost
from ringgossip.net.ports import plain_address, socket_place
from ringgossip.net.sockets import Resolver
from ringgossip.wire.codec import UnknownMessage, decode, encode
from ringgossip.wire.messages import DialMe, Message
from ringgossip.wire.seal import BOOT_NONCE_BYTES, MAX_PACKET_BYTES, MAX_PLAINTEXT_BYTES, Opener, Sealer

MAX_AT_ONCE = 256
# The kernel's buffer is 1 MiB; beyond as much again of ours, losing is better than waiting.
MAX_UNSENT = 512
# Seconds by which the wall clock moves against the one that only counts; a clock that is tuned moves less.
_JUMP = 0.5


def boot_nonce() -> bytes:
    """Return 8 bytes that were never drawn before, also if this machine's randomness repeats itself."""
    seed = secrets.token_bytes(32) + time.time_ns().to_bytes(8, "big")
    return hashlib.sha256(seed).digest()[:BOOT_NONCE_BYTES]


class Datagrams:
    """The UDP socket of one peer."""

    def __init__(
        self, sock: socket.socket, sealer: Sealer, opener: Opener, resolver: Resolver, host: CoreHost
    ) -> None:
        self._socket = sock
        self._sealer = sealer
        self._opener = opener
        self._resolver = resolver
        self._host = host
        self._unsent: deque[tuple[bytes, tuple[str, int]]] = deque(maxlen=MAX_UNSENT)
        self._has_unsent = trio.Event()
        self._clocks = _clock_offset()
        # One more than allowed, to see that a packet was longer.
        self._buffer = bytearray(MAX_PACKET_BYTES + 1)

    async def run(self) -> None:
        """Receive, and send what the kernel did not take at once, for ever."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._receive)
            nursery.start_soon(self._send_late)

    # --- receiving --------------------------------------------------------------------

    async def _receive(self) -> None:
        while True:
            await trio.lowlevel.wait_readable(self._socket)
            for _ in range(MAX_AT_ONCE):
                try:
                    count, place = self._socket.recvfrom_into(self._buffer)
                except BlockingIOError:
                    break
                except OSError:
                    continue  # An ICMP error of something that was sent: the packet is lost, no more.
                try:
                    self._received(memoryview(self._buffer)[:count], place)
                except Exception as error:
                    self._host.contain(f"a datagram from {place[0]}", error)

    def _received(self, packet: memoryview, place: tuple[object, ...]) -> None:
        host, now = self._host, trio.current_time()
        source = plain_address(place)
        host.count("datagram_bytes_received", len(packet))
        host.count("datagrams_received")
        try:
            opened = self._opener.open(bytes(packet))
        except PeerMisbehaved as error:
            host.perform(host.core.packet_refused(str(source), str(error), now))
            return
        if opened.key_ended:
            # Not heard, but no stranger: on a link it hears of the new key.
            host.count("datagrams_with_ended_keys")
            host.perform(host.core.receive(DialMe(), opened.sender, source, now))
            return
        try:
            message = decode(opened.plaintext)
        except PeerMisbehaved as error:
            host.perform(host.core.misbehaved(opened.sender, str(error), now))
            return
        if isinstance(message, UnknownMessage):
            host.count("unknown_messages")
            return
        host.perform(host.core.receive(message, opened.sender, source, now))

    # --- sending ------------------------------------------------------------------------

    def send(self, message: Message, to: Address) -> None:
        """Seal and send; never waits, never fails."""
        plaintext = encode(message)
        if len(plaintext) > MAX_PLAINTEXT_BYTES:
            self._host.count("datagrams_too_long")
            return
        self._notice_restoration()
        packet = self._sealer.seal(plaintext)
        if not self._resolver.resolve(to.host, lambda host: self._send_to(packet, host, to.port)):
            self._host.count("datagrams_unsent")

    def _notice_restoration(self) -> None:
        before, self._clocks = self._clocks, _clock_offset()
        if abs(self._clocks - before) > _JUMP:
            self._sealer.reset(boot_nonce())
            self._host.count("clock_jumps")

    def _send_to(self, packet: bytes, host: str | OSError, port: int) -> None:
        if isinstance(host, OSError):
            self._host.count("datagrams_unsent")
            return
        try:
            place = socket_place(Address(host, port), self._socket.family)
            if self._unsent:
                raise BlockingIOError  # Behind those that wait already.
            self._socket.sendto(packet, place)
        except BlockingIOError:
            if len(self._unsent) == MAX_UNSENT:
                self._host.count("datagrams_unsent")
            self._unsent.append((packet, place))
            self._has_unsent.set()
            return
        except (OSError, OverflowError):
            # No route, refused by a firewall, a port of 0: datagrams may get lost, and this one is.
            self._host.count("datagrams_unsent")
            return
        self._host.count("datagram_bytes_sent", len(packet))
        self._host.count("datagrams_sent")

    async def _send_late(self) -> None:
        while True:
            await self._has_unsent.wait()
            await trio.lowlevel.wait_writable(self._socket)
            waiting, self._unsent = self._unsent, deque(maxlen=MAX_UNSENT)
            self._has_unsent = trio.Event()
            for packet, place in waiting:
                self._send_to(packet, plain_address(place).host, place[1])


def _clock_offset() -> float:
    return time.time() - time.monotonic()
