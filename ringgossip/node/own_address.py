"""Find the address at which other machines reach this one, for a peer without `advertise:`.

A peer that listens on all interfaces takes the source address of its default route, or else that of its route
to a seed. The answer changes: at boot the peer may start before DHCP has finished, and a lease may be renewed
with another address. So the peer checks again for as long as it runs.
"""

import ipaddress
import socket
from collections.abc import Callable, Iterable

import trio

from ringgossip.identity import Address
from ringgossip.net.sockets import is_literal

_INTERVAL = 10.0  # seconds between checks
_OUTSIDE = ("192.0.2.1", "2001:db8::1")  # reserved for documentation, so the default routes apply


def own_addresses(bound: Address, seeds: Iterable[Address] = ()) -> tuple[Address, ...]:
    """Return the addresses to advertise for a socket; the loopback address while there is no network."""
    return routed_addresses(bound, seeds) or (Address("127.0.0.1", bound.port),)


def routed_addresses(bound: Address, seeds: Iterable[Address] = ()) -> tuple[Address, ...]:
    """Return the addresses of a socket; none for a wildcard on a machine without a route."""
    if not _is_wildcard(bound):
        return (bound,)

    def sources(targets: Iterable[str]) -> list[str]:
        reachable = (target for target in targets if ":" in bound.host or ":" not in target)
        return list(dict.fromkeys(filter(None, map(_source_towards, reachable))))

    hosts = sources(_OUTSIDE) or sources(seed.host for seed in seeds if is_literal(seed.host))
    # A token of a machine that started without a network has a loopback seed.
    return tuple(Address(host, bound.port) for host in hosts if not ipaddress.ip_address(host).is_loopback)


async def watch_own_addresses(
    bound: Address, seeds: Callable[[], Iterable[Address]], found: Callable[[tuple[Address, ...]], None]
) -> None:
    """Call `found` with the addresses periodically. While the network is down, the last ones stay."""
    while _is_wildcard(bound):
        await trio.sleep(_INTERVAL)
        if addresses := routed_addresses(bound, seeds()):
            found(addresses)


def _is_wildcard(bound: Address) -> bool:
    try:
        return ipaddress.ip_address(bound.host).is_unspecified
    except ValueError:  # a host name
        return False


def _source_towards(target: str) -> str | None:
    try:
        with socket.socket(socket.AF_INET6 if ":" in target else socket.AF_INET, socket.SOCK_DGRAM) as sock:
            # Connecting a UDP socket sends nothing; it only selects the source address.
            sock.connect((target, 9))
            return str(sock.getsockname()[0])
    except OSError:
        return None
