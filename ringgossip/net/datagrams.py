"""Send and receive encrypted datagrams on one UDP socket, without delivery guarantees.

The socket is drained before anything else is awaited (1.5 us per packet instead of 7), but by at most a few
hundred packets, so that a flood cannot starve links and timers. A packet that cannot be sent counts as lost.

A nonce must never be reused under one key, but a virtual machine restored from a snapshot resumes its old
packet counter. Its wall clock jumps when it is corrected, so on a jump we restart the counter with a new boot
nonce. That nonce includes the time, because the random generator's state may have been restored too.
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
from ringgossip.net.ports import plain_address, socket_address
from ringgossip.net.sockets import Resolver
from ringgossip.wire.codec import UnknownMessage, decode, encode
from ringgossip.wire.messages import DialMe, Message
from ringgossip.wire.seal import BOOT_NONCE_BYTES, MAX_PACKET_BYTES, MAX_PLAINTEXT_BYTES, Opener, Sealer

MAX_AT_ONCE = 256
# Maximum number of packets queued when the kernel's 1 MiB buffer is full. With a longer queue, dropping a
# packet is better than delaying it.
MAX_UNSENT = 512
# Seconds of wall clock shift against the monotonic clock that count as a jump; slewing is smaller.
_JUMP = 0.5


def boot_nonce() -> bytes:
    """Return 8 bytes that are unique even if this machine's random generator repeats itself."""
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
        # One extra byte detects oversized packets.
        self._buffer = bytearray(MAX_PACKET_BYTES + 1)

    async def run(self) -> None:
        """Receive packets, and send those that the kernel did not accept at once, forever."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._receive)
            nursery.start_soon(self._send_late)

    # --- receiving --------------------------------------------------------------------

    async def _receive(self) -> None:
        while True:
            await trio.lowlevel.wait_readable(self._socket)
            for _ in range(MAX_AT_ONCE):
                try:
                    count, sockaddr = self._socket.recvfrom_into(self._buffer)
                except BlockingIOError:
                    break
                except OSError:
                    continue  # An ICMP error for an earlier packet, which is simply lost.
                try:
                    self._received(memoryview(self._buffer)[:count], sockaddr)
                except Exception as error:
                    self._host.contain(f"a datagram from {sockaddr[0]}", error)

    def _received(self, packet: memoryview, sockaddr: tuple[object, ...]) -> None:
        host, now = self._host, trio.current_time()
        source = plain_address(sockaddr)
        host.count("datagram_bytes_received", len(packet))
        host.count("datagrams_received")
        try:
            opened = self._opener.open(bytes(packet))
        except PeerMisbehaved as error:
            host.perform(host.core.packet_refused(str(source), str(error), now))
            return
        if opened.key_ended:
            # A member using a retired key. Ignore the message; it gets the new key over a link.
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
        """Encrypt and send a message; never blocks or fails."""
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
            sockaddr = socket_address(Address(host, port), self._socket.family)
            if self._unsent:
                raise BlockingIOError  # Queue it behind the waiting packets.
            self._socket.sendto(packet, sockaddr)
        except BlockingIOError:
            if len(self._unsent) == MAX_UNSENT:
                self._host.count("datagrams_unsent")
            self._unsent.append((packet, sockaddr))
            self._has_unsent.set()
            return
        except OSError, OverflowError:
            # No route, blocked by a firewall, or port 0: treat the datagram as lost.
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
            for packet, sockaddr in waiting:
                self._send_to(packet, plain_address(sockaddr).host, sockaddr[1])


def _clock_offset() -> float:
    return time.time() - time.monotonic()
