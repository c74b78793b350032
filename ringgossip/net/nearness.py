"""Judge whether another address of a member is nearer than the one that its link uses.

A peer advertises first the address by which it reaches its seeds, because all members can dial that one.
Often it belongs to a VPN, and two machines on one LAN would send each checkpoint through their uplink.

An address is nearer if it accepts a connection clearly sooner. When the times are alike, a link leaves
only a tunnel, which runs on top of another network. Between two real networks, equal times say nothing about
bandwidth. A slower address never completes its connection, so the member does not see the attempt.
"""

import socket
import sys
from contextlib import suppress
from typing import Final

from ringgossip.net.ports import plain_address
from ringgossip.net.tunnels import interfaces

_ALIKE: Final = 0.02  # seconds by which round trips may differ; it also covers a busy event loop
# RFC 5014, with the numbers of linux/in6.h
_IPV6_ADDR_PREFERENCES: Final = 72
_IPV6_PREFER_SRC_PUBLIC: Final = 2


def connect_within(rtt: float, *, host: str, other: str) -> float:
    """Return how soon `other` must accept to replace a link to `host`; 0 if it cannot be nearer.

    A link that has moved never meets the condition for moving back.
    """
    if _takes_tunnel(host) and not _takes_tunnel(other):
        return rtt + _ALIKE
    return max(0.0, (rtt - _ALIKE) / 2)


def _takes_tunnel(host: str) -> bool:
    interface = interfaces().get(source_towards(host) or "")
    return interface is not None and interface.is_tunnel


def source_towards(target: str) -> str | None:
    """Return our lasting address on the route to an IP address; None if there is no route."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in target else socket.AF_INET, socket.SOCK_DGRAM) as sock:
            if sock.family == socket.AF_INET6 and sys.platform == "linux":
                # Desktops prefer a temporary address, which changes daily and at each boot.
                with suppress(OSError):  # A sandbox may lack the option.
                    sock.setsockopt(socket.IPPROTO_IPV6, _IPV6_ADDR_PREFERENCES, _IPV6_PREFER_SRC_PUBLIC)
            # Connecting a UDP socket sends nothing; it only selects the source address.
            sock.connect((target, 9))
            return plain_address(sock.getsockname()).host
    except OSError:
        return None
