"""Open the sockets that a peer listens on: TCP and UDP at one address and port.

`[::]` means all addresses of both IP versions, and `0.0.0.0` those of IPv4.
"""

import contextlib
import errno
import socket
from dataclasses import dataclass

from ringgossip._base.processes import close_in_children
from ringgossip.errors import OperationFailed
from ringgossip.identity import Address

_BACKLOG = 512
_TRIES = 50
_UDP_BUFFER = 1 << 20  # Fifty peers answering at once would overflow the default.


@dataclass(frozen=True, slots=True)
class Ports:
    """A bound, non-blocking TCP and UDP socket pair; the caller closes them."""

    tcp: socket.socket
    udp: socket.socket
    address: Address

    def close(self) -> None:
        self.tcp.close()
        self.udp.close()


def open_tcp(listen: Address, key: str) -> socket.socket:
    """Open a non-blocking TCP listener for the node.yaml setting `key`. Raises `OperationFailed`."""
    try:
        [family, _, _, _, sockaddr] = socket.getaddrinfo(
            listen.host, listen.port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )[0]
        sock = socket.socket(family, socket.SOCK_STREAM)
        close_in_children(sock)
        try:
            sock.setblocking(False)
            if family == socket.AF_INET6:
                sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.bind(sockaddr)
            sock.listen(_BACKLOG)
        except OSError:
            sock.close()
            raise
    except (OSError, UnicodeError) as error:
        raise OperationFailed.because(
            f"{key}: cannot listen on {listen} ({getattr(error, 'strerror', None) or error})",
            f"stop the program that uses it, or choose another `{key}:`",
        ) from error
    return sock


def open_ports(listen: Address) -> Ports:
    """Bind TCP and UDP; port 0 finds one that is free for both. Raises `OperationFailed`."""
    if listen.host == "::" and not socket.has_dualstack_ipv6():  # a kernel without IPv6
        listen = Address("0.0.0.0", listen.port)
    last: OSError | None = None
    for _ in range(_TRIES if listen.port == 0 else 1):
        try:
            return _open(listen)
        except UnicodeError as error:
            raise OperationFailed(f"cannot listen on {listen}: {listen.host!r} is not a host name") from error
        except OSError as error:
            last = error
            if error.errno != errno.EADDRINUSE:
                break
    assert last is not None
    hint = "; is another peer running there?" if last.errno == errno.EADDRINUSE else ""
    raise OperationFailed(f"cannot listen on {listen}: {last.strerror or last}{hint}") from last


def _open(listen: Address) -> Ports:
    [family, _, _, _, sockaddr] = socket.getaddrinfo(
        listen.host, listen.port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
    )[0]
    tcp = socket.socket(family, socket.SOCK_STREAM)
    udp = socket.socket(family, socket.SOCK_DGRAM)
    close_in_children(tcp)
    close_in_children(udp)
    try:
        for sock in (tcp, udp):
            sock.setblocking(False)
            if family == socket.AF_INET6:
                sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        tcp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        with contextlib.suppress(OSError):  # Linux caps the size; other systems refuse too large a value.
            udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _UDP_BUFFER)
        tcp.bind(sockaddr)
        port = tcp.getsockname()[1]
        udp.bind((sockaddr[0], port, *sockaddr[2:]))
        tcp.listen(_BACKLOG)
    except OSError:
        tcp.close()
        udp.close()
        raise
    return Ports(tcp, udp, Address(listen.host, port))


def plain_address(sockaddr: tuple[object, ...]) -> Address:
    """Convert a socket address to an `Address`, unwrapping IPv4-mapped IPv6 addresses."""
    host = str(sockaddr[0])
    return Address(host.removeprefix("::ffff:") if "." in host else host, int(str(sockaddr[1])))


def socket_address(address: Address, family: int) -> tuple[str, int]:
    """Convert to a socket address for `family`; raise `OSError` if that family cannot reach it."""
    six = ":" in address.host
    if family == socket.AF_INET and six:
        raise OSError(errno.EAFNOSUPPORT, "this peer listens on IPv4 only")
    if family == socket.AF_INET6 and not six:
        return f"::ffff:{address.host}", address.port
    return address.host, address.port
