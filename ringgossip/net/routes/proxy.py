"""The route through a SOCKS5 proxy (RFC 1928, 1929), which also resolves host names.

With Tailscale in user-space mode, the proxy is the only way into the private network, so it is tried first
for Tailscale addresses. For all other addresses the direct route is shorter.
"""

import ipaddress
import socket
from collections.abc import Callable

import trio

from ringgossip.config.proxy import Proxy
from ringgossip.identity import Address
from ringgossip.net.routes import MAX_COOLDOWN, RouteDown
from ringgossip.net.routes.direct import CONNECT_TIMEOUT
from ringgossip.net.sockets import Finder, connect, receive_exactly
from ringgossip.protocol.core import Dial

REPLY_TIMEOUT = 10.0  # includes the proxy's connect to the peer

# Tailscale's ranges: https://tailscale.com/kb/1015/100.x-addresses
_PRIVATE = (ipaddress.ip_network("100.64.0.0/10"), ipaddress.ip_network("fd7a:115c:a1e0::/48"))
_PRIVATE_NAMES = ".ts.net"

_NO_LOGIN, _LOGIN, _NOTHING = 0, 2, 0xFF
_REPLIES = {
    1: "it failed",
    2: "it does not allow that",
    3: "the network cannot be reached",
    4: "the host cannot be reached",
    5: "connection refused",
    6: "the TTL expired",
    7: "it does not support CONNECT",
    8: "it does not support this address type",
}


def is_private_network(host: str) -> bool:
    """Return whether this is a Tailscale address or name."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host.rstrip(".").lower().endswith(_PRIVATE_NAMES)
    return any(address in network for network in _PRIVATE)


class ProxyRoute:
    """Connects to the peer through a SOCKS5 proxy."""

    name = "proxy"
    rests = False  # After a failure this route is tried after the others, but is never skipped.
    max_cooldown = MAX_COOLDOWN

    def __init__(
        self, proxy: Proxy, resolver: Finder, named: Callable[[str], None] = lambda host: None
    ) -> None:
        """`named` gets our own Tailscale address, whenever the proxy reports it."""
        self._named = named
        self._proxy = proxy
        self._resolver = resolver

    def rank(self, dial: Dial) -> int | None:
        """Rank before the direct route for Tailscale addresses, and after it otherwise."""
        if not self._proxy.serves(dial.address):
            return None
        return 5 if is_private_network(dial.address.host) else 20

    def target(self, dial: Dial) -> Address:
        """Track failures per address."""
        return dial.address

    async def open(self, dial: Dial) -> socket.socket:
        """Connect to the proxy, authenticate, and have it connect to the peer."""
        try:
            with trio.fail_after(CONNECT_TIMEOUT):
                sock = await connect(await self._resolver.find(self._proxy.address))
        except (OSError, trio.TooSlowError) as error:
            raise self._down(error) from None
        try:
            try:
                with trio.fail_after(CONNECT_TIMEOUT):
                    await self._introduce(sock)
            except (OSError, trio.TooSlowError) as error:
                raise self._down(error) from None
            with trio.fail_after(REPLY_TIMEOUT):
                source = await _ask_for(sock, dial.address)
            # Tailscale forwards what arrives at that address to this machine. Another proxy would not.
            if is_private_network(source):
                self._named(source)
        except trio.TooSlowError:
            sock.close()
            raise OSError("connection timed out") from None
        except BaseException:
            sock.close()
            raise
        return sock

    async def open_parallel(self, dial: Dial, first: socket.socket) -> socket.socket:
        """Open another connection through the proxy."""
        return await self.open(dial)

    def _down(self, error: Exception) -> RouteDown:
        slow = isinstance(error, trio.TooSlowError)
        why = "it does not answer" if slow else getattr(error, "strerror", None) or str(error)
        return RouteDown(f"{self._proxy.address}: {why}")

    async def _introduce(self, sock: socket.socket) -> None:
        user, password = self._proxy.user.encode(), self._proxy.password.encode()
        # A few bytes on a new connection cannot block.
        sock.send(bytes([5, 2, _NO_LOGIN, _LOGIN]) if user else bytes([5, 1, _NO_LOGIN]))
        version, method = await receive_exactly(sock, 2)
        if version != 5:
            raise OSError("it does not speak SOCKS5")
        if method == _LOGIN and user:
            sock.send(bytes([1, len(user)]) + user + bytes([len(password)]) + password)
            if (await receive_exactly(sock, 2))[1]:
                raise OSError("it rejected the user name or password")
        elif method != _NO_LOGIN:
            raise OSError("it requires a login: write socks5://USER:PASSWORD@HOST:PORT")


async def _ask_for(sock: socket.socket, address: Address) -> str:
    """Tunnel the socket to `address`; return the IP address that the proxy connects from, if it names one."""
    sock.send(bytes([5, 1, 0]) + _packed(address.host) + address.port.to_bytes(2, "big"))
    version, reply, _, kind = await receive_exactly(sock, 4)
    if version != 5:
        raise OSError("the proxy does not speak SOCKS5")
    if reply:
        raise OSError(_REPLIES.get(reply, f"it failed ({reply})"))
    length = {1: 4, 4: 16}.get(kind) or (await receive_exactly(sock, 1))[0]
    bound = await receive_exactly(sock, length + 2)
    return str(ipaddress.ip_address(bound[:length])) if kind in (1, 4) else ""


def _packed(host: str) -> bytes:
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        name = host.encode("idna")
        return bytes([3, len(name)]) + name
    return bytes([1 if address.version == 4 else 4]) + address.packed
