"""The network path under a link: its round-trip time, and whether it drops large packets.

A path MTU black hole (RFC 2923) drops packets that are too large for a tunnel without sending the ICMP error,
so TCP retransmits them for ever. Linux works around it only if the administrator has set `tcp_mtu_probing`.
The MSS of an open connection cannot be lowered, so the link is opened again with a small one.
"""

import math
import socket
from collections.abc import Callable

import trio

from ringgossip._base.bounded import put_newest
from ringgossip.net.ports import plain_address
from ringgossip.net.tcp import limit_mss, tcp_info
from ringgossip.protocol.upload.stream_count import LOCAL_RTT

# --- the round-trip time ----------------------------------------------------------------------

# Probing goes on while a proxy is assumed, since a busy CPU can delay many probes in a row just as much.
_FIRST_PROBES, _QUICK_PROBES, _MAX_PROBES = 3, 16, 64
# If the probed RTT exceeds the kernel's by this many seconds, assume a proxy and use the probed RTT.
_PROXIED = 0.010


class RoundTripTime:
    """A link's round-trip time, excluding queueing delay.

    The kernel's figure is exact, but ends at the first proxy or user-space tunnel. Probes on the link go from
    end to end, but wait for both peers' CPUs. Each side's kernel knows for how long, and that is deducted.
    """

    def __init__(self, sock: socket.socket) -> None:
        self._kernel = tcp_info(sock).min_rtt
        self._probed = math.inf
        self._probes = 0
        self._sent_at: float | None = None
        self.seconds = self._kernel

    @property
    def local(self) -> bool:
        """Whether the peer is in the same data centre, or nothing is known."""
        return self.seconds < LOCAL_RTT

    @property
    def warming_up(self) -> bool:
        """Whether too few probes were answered to tell a proxy."""
        return self._probes < _FIRST_PROBES

    @property
    def probes_at_once(self) -> bool:
        """Whether the next probe, if one is needed, should follow at once."""
        return self._probes < _QUICK_PROBES

    def begin_probe(self, now: float) -> bool:
        """Return whether another probe is needed; if so, the caller sends it now."""
        unsettled = self.seconds > self._kernel and self._probes < _MAX_PROBES
        if self._sent_at is not None or not (self.warming_up or unsettled):
            return False
        self._sent_at = now
        return True

    def answered(self, now: float, unread: float = 0.0) -> None:
        """Record the reply to a probe; the two messages waited `unread` seconds in the peers' sockets."""
        if self._sent_at is None:
            return
        self._probed, self._sent_at = min(self._probed, max(0.0, now - self._sent_at - unread)), None
        self._probes += 1
        if not self.warming_up:
            proxied = not self._kernel or self._probed > self._kernel + _PROXIED
            self.seconds = self._probed if proxied else self._kernel


# --- black holes ------------------------------------------------------------------------------

SMALL_MSS = 1200  # fits the smallest MTU that IPv6 allows, 1,280
_POLL = 0.25
_REMEMBERED = 24 * 3600.0  # seconds for which a host is dialled with the small MSS
# Seconds after finding a black hole during which all accepted connections get the small MSS, so that the
# peer's next dial gets it too.
_ACCEPTING = 120.0
_MAX_HOSTS = 1024


def peer_host(sock: socket.socket) -> str:
    """Return the IP address of the other end; empty if there is none."""
    try:
        return plain_address(sock.getpeername()).host if sock.family != socket.AF_UNIX else ""
    except OSError:
        return ""


def has_small_mss(sock: socket.socket) -> bool:
    """Return whether either side opened this connection with `SMALL_MSS`."""
    return 0 < tcp_info(sock).mss <= SMALL_MSS


def is_stalled(sock: socket.socket) -> bool:
    """Return whether retransmissions go unanswered on a connection whose packets could be smaller."""
    info = tcp_info(sock)
    return info.timeouts >= 2 and info.mss > SMALL_MSS


async def is_black_hole(sock: socket.socket, witness: socket.socket) -> bool:
    """Watch a stalled connection; return True if small packets pass while retransmissions still do not.

    Returns False as soon as it moves or ends. Small packets are looked for on `witness`, which may be
    the same socket: a live peer sends keepalives there.
    """
    start, heard = tcp_info(sock), tcp_info(witness).packets_in

    async def stalled_until(condition: Callable[[], bool]) -> bool:
        while is_stalled(sock) and tcp_info(sock).bytes_acked == start.bytes_acked:
            if condition():
                return True
            await trio.sleep(_POLL)
        return False

    if not await stalled_until(lambda: tcp_info(witness).packets_in != heard):
        return False
    # Wait for one more retransmission to fail: until then, an outage that just ended looks like a black hole.
    timeouts = tcp_info(sock).timeouts
    if not await stalled_until(lambda: tcp_info(sock).timeouts > timeouts):
        return False
    await trio.sleep(1.0 + 2 * start.min_rtt)
    return await stalled_until(lambda: True)


def handshake_lost_packets(sock: socket.socket) -> bool:
    """Return whether a handshake that timed out lacks packets, rather than the other side being slow."""
    info = tcp_info(sock)
    return info.mss > SMALL_MSS and (info.timeouts >= 2 or info.out_of_order > 0)


class BlackHoles:
    """The hosts behind a black hole, with which new connections get `SMALL_MSS`."""

    def __init__(self) -> None:
        self.listeners: list[socket.socket] = []
        self._until: dict[str, float] = {}
        self._accepting_until = math.inf

    def found(self, host: str, now: float) -> None:
        """Record a black hole on the path to this IP address. Either side may dial again."""
        if not host:
            return
        put_newest(self._until, host, now + _REMEMBERED, _MAX_HOSTS)
        self._accepting_until = now + _ACCEPTING
        for listener in self.listeners:
            limit_mss(listener, SMALL_MSS)

    def mss(self, host: str, now: float) -> int:
        """Return the MSS for a new connection to this IP address; 0: the system's."""
        return SMALL_MSS if now < self._until.get(host, -math.inf) else 0

    def expire(self, now: float) -> None:
        """Let the listening sockets accept full-size packets again when it is time."""
        if now >= self._accepting_until:
            self._accepting_until = math.inf
            for listener in self.listeners:
                limit_mss(listener, 0)
