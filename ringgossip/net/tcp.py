"""TCP socket options, and what the kernel reports about a connection. No system setting is changed."""

import contextlib
import os
import socket
import struct
import sys
import time
from typing import NamedTuple

KEEPALIVE_IDLE = 10
KEEPALIVE_INTERVAL = 5
KEEPALIVE_PROBES = 4
USER_TIMEOUT = 30.0
_CLOCK_MONOTONIC_COARSE = 6  # from linux/time.h; its resolution is the kernel's tick


def tune(sock: socket.socket) -> None:
    """Configure a TCP socket to detect dead peers and send small messages without delay."""
    sock.setblocking(False)
    _set(sock, socket.IPPROTO_TCP, "TCP_NODELAY", 1)
    _set(sock, socket.SOL_SOCKET, "SO_KEEPALIVE", 1)
    # macOS calls TCP_KEEPIDLE "TCP_KEEPALIVE" and lacks TCP_USER_TIMEOUT; `Link.watch` covers for that.
    _set(sock, socket.IPPROTO_TCP, "TCP_KEEPIDLE", KEEPALIVE_IDLE)
    _set(sock, socket.IPPROTO_TCP, "TCP_KEEPALIVE", KEEPALIVE_IDLE)
    _set(sock, socket.IPPROTO_TCP, "TCP_KEEPINTVL", KEEPALIVE_INTERVAL)
    _set(sock, socket.IPPROTO_TCP, "TCP_KEEPCNT", KEEPALIVE_PROBES)
    _set(sock, socket.IPPROTO_TCP, "TCP_USER_TIMEOUT", int(USER_TIMEOUT * 1000))


def set_keepalive(sock: socket.socket, idle: int) -> None:
    """Send a keepalive after `idle` seconds in which nothing arrived."""
    _set(sock, socket.IPPROTO_TCP, "TCP_KEEPIDLE", idle)


def limit_unsent(sock: socket.socket, amount: int) -> None:
    """Let the kernel hold about `amount` unsent bytes, so that control messages overtake bodies."""
    _set(sock, socket.IPPROTO_TCP, "TCP_NOTSENT_LOWAT", amount)


def limit_wakeups(sock: socket.socket, count: int) -> None:
    """Report the socket as readable only when `count` bytes have arrived, or an eighth of its buffer.

    A higher mark keeps Linux from growing the receive window, which follows what is read each round trip.
    """
    if sys.platform == "linux":  # Other systems would wait for ever with a full buffer.
        if count > 1:
            count = min(count, sock.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) // 8)
        _set(sock, socket.SOL_SOCKET, "SO_RCVLOWAT", count)


def use_bbr(sock: socket.socket) -> str:
    """Select BBR congestion control for this socket; return why that failed, or "" if it worked.

    It fails where the host has not loaded the module, or does not allow it to this user or on this route.
    """
    if sys.platform != "linux":
        return "this system has no BBR"
    try:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")
    except OSError as error:
        return f"the kernel refuses BBR: {os.strerror(error.errno or 0)}"
    return ""


def congestion_control(sock: socket.socket) -> str:
    """Return the name of the socket's congestion control; empty where the system does not say."""
    with contextlib.suppress(OSError, AttributeError):
        return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).partition(b"\0")[0].decode()
    return ""


def limit_mss(sock: socket.socket, mss: int) -> None:
    """Limit the segment size, in both directions, of connections made later with this socket; 0: no limit."""
    _set(sock, socket.IPPROTO_TCP, "TCP_MAXSEG", mss)


def _set(sock: socket.socket, level: int, name: str, value: int) -> None:
    """Set an option where the system has it; the BSDs refuse it for a connection that has just ended."""
    option = getattr(socket, name, None)
    if option is not None:
        with contextlib.suppress(OSError):
            sock.setsockopt(level, option, value)


class TcpInfo(NamedTuple):
    """Fields of `struct tcp_info` (linux/tcp.h); 0 where the system lacks one, or the socket is closed."""

    timeouts: int  # retransmission timeouts in a row
    mss: int
    quiet_milliseconds: int  # since data last arrived
    retransmitted: int  # number of packets retransmitted
    bytes_acked: int
    packets_in: int
    min_rtt_microseconds: int
    packets_out: int  # packets sent that carried data
    # The kernel's delivery rate in bytes per second. Unlike our own measurement, it does not drop when the
    # CPU is overloaded.
    delivery_rate: int
    out_of_order: int  # number of packets received out of order

    @property
    def min_rtt(self) -> float:
        """The shortest round trip so far, in seconds; 0 while there was none."""
        return 0.0 if self.min_rtt_microseconds == 2**32 - 1 else self.min_rtt_microseconds / 1e6


_TCP_INFO = struct.Struct("=2xB13xI32xI44xI16xQ12xI4xI4xIQ56xI")


def tcp_info(sock: socket.socket) -> TcpInfo:
    """Return what the kernel knows about a connection."""
    data = b""
    if sys.platform == "linux":
        with contextlib.suppress(OSError, AttributeError):
            data = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
    return TcpInfo(*_TCP_INFO.unpack(data.ljust(_TCP_INFO.size, b"\0")))


def unread_for(sock: socket.socket) -> float:
    """Return a lower bound on the seconds for which the data just read had waited for this process."""
    if quiet := tcp_info(sock).quiet_milliseconds:
        with contextlib.suppress(OSError):
            return max(0.0, quiet / 1000 - time.clock_getres(_CLOCK_MONOTONIC_COARSE))
    return 0.0
