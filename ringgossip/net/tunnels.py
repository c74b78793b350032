"""Find out whether one of this machine's addresses belongs to a tunnel. Source: getifaddrs(3)."""

import ctypes
import socket
import sys
from typing import Final, NamedTuple

_IFF_LOOPBACK: Final = 0x8
_IFF_POINTOPOINT: Final = 0x10
# VPNs that carry Ethernet frames look like a network card, so only the names that they choose show them:
# OpenVPN's and tinc's `tap0`, SoftEther's `vpn_NAME`, and ZeroTier's `ztID`, or `feth0` on macOS.
_VPN_NAMES: Final = ("tap", "vpn", "zt", "feth", "tailscale")
# Where the address is in a `sockaddr_in` and a `sockaddr_in6`.
_ADDRESS_BYTES: Final[dict[int, slice]] = {socket.AF_INET: slice(4, 8), socket.AF_INET6: slice(8, 24)}


class Interface(NamedTuple):
    """A network interface, with its `IFF_*` flags."""

    name: str
    flags: int

    @property
    def is_tunnel(self) -> bool:
        """Whether its packets travel inside those of another interface.

        WireGuard and all VPNs on a TUN device are point-to-point. A link to another machine that begins on
        loopback passes through a local program, such as Tailscale's proxy or a port that ssh forwards.
        """
        return bool(self.flags & (_IFF_POINTOPOINT | _IFF_LOOPBACK)) or self.name.startswith(_VPN_NAMES)


class _Entry(ctypes.Structure):
    """The first fields of `struct ifaddrs`, which Linux and macOS have in common."""

    _fields_ = (
        ("next", ctypes.c_void_p),
        ("name", ctypes.c_char_p),
        ("flags", ctypes.c_uint),
        ("address", ctypes.c_void_p),
    )


def interfaces() -> dict[str, Interface]:
    """Return the interface of each IP address of this machine; none if the system does not list them."""
    libc = ctypes.CDLL(None)
    first = ctypes.c_void_p()
    if libc.getifaddrs(ctypes.byref(first)):
        return {}
    found = {}
    try:
        position = first.value
        while position:
            entry = _Entry.from_address(position)
            if entry.address and (host := _host_of(entry.address)):
                found[host] = Interface(entry.name.decode(errors="replace"), entry.flags)
            position = entry.next
    finally:
        libc.freeifaddrs(first)
    return found


def _host_of(sockaddr: int) -> str | None:
    """Return the IP address in the `sockaddr` at this position in memory; None for other families."""
    head = ctypes.string_at(sockaddr, 2)
    family = head[1]  # The BSDs put the length first.
    if sys.platform == "linux":
        family = int.from_bytes(head, sys.byteorder)
    span = _ADDRESS_BYTES.get(family)
    if span is None:
        return None
    return socket.inet_ntop(family, ctypes.string_at(sockaddr, span.stop)[span])
