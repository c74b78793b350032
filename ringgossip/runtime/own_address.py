"""Find the addresses at which other machines reach this one, for a peer without `advertise:`.

A peer that listens on all interfaces advertises these, and members try them in this order:

1. The address by which it reaches its seeds. The others have joined over that network too. With Tailscale or
   another VPN, the default route often leads to none of them.
2. The source addresses of its default routes, for IPv4 and then for IPv6.
3. The address by which it reaches any other member.

Once linked, they move to the nearest that answers (`net/nearness.py`).

The answer changes: at boot the peer may start before DHCP has finished, and a lease may be renewed with
another address. So the peer checks again for as long as it runs.
"""

import ipaddress
from collections.abc import Callable, Iterable
from itertools import islice

import trio

from ringgossip._base.bounded import put_newest
from ringgossip.identity import Address
from ringgossip.net.nearness import source_towards
from ringgossip.net.sockets import is_literal

OUTSIDE = ("192.0.2.1", "2001:db8::1")  # reserved for documentation, so the default routes apply
_INTERVAL = 10.0  # seconds between checks
_MAX_FURTHER = 2  # addresses beside those of the default routes; each wrong one delays a member's dial
_MAX_TARGETS = 16  # of each sort, whose routes are looked up in one check


def own_addresses(bound: Address) -> tuple[Address, ...]:
    """Return `routed_addresses`, or the loopback address while there is no network."""
    return routed_addresses(bound) or (Address("127.0.0.1", bound.port),)


def routed_addresses(bound: Address) -> tuple[Address, ...]:
    """Return the addresses of a socket; for a wildcard, those of the default routes, if there are any."""
    if not _is_wildcard(bound):
        return (bound,)
    return tuple(Address(host, bound.port) for host in _sources(bound, OUTSIDE))


class OwnAddresses:
    """Keeps the addresses to advertise in `current`, and calls `changed` after each change."""

    def __init__(
        self, bound: Address, seeds: Callable[[], Iterable[Address]], changed: Callable[[], None]
    ) -> None:
        self._bound = bound
        self._seeds = seeds
        self._changed = changed
        self._at_proxy: list[str] = []
        # Our address -> a host that we reached by it. These outlast their links: when the trainer is lost,
        # the players need each other's addresses most.
        self._seed_hosts: dict[str, str] = {}
        self._member_hosts: dict[str, str] = {}
        self.current = self._find() or own_addresses(bound)

    def linked(self, host: str, is_seed: bool) -> None:
        """Note the IP address at the other end of a new link. For a seed, we may have known only a name."""
        hosts = self._seed_hosts if is_seed else self._member_hosts
        for source in _sources(self._bound, [host]):
            if source not in hosts:
                put_newest(hosts, source, host, _MAX_TARGETS)
                self._check()

    def named_by_proxy(self, host: str) -> None:
        """Note our address in a network that only the proxy reaches, and that no interface has."""
        # We have one for each IP version, and must not alternate between them.
        if host not in self._at_proxy:
            other_version = [known for known in self._at_proxy if (":" in known) != (":" in host)]
            self._at_proxy = [*other_version, host]
            self._check()

    async def watch(self) -> None:
        """Follow the machine's routes. While the network is down, the last addresses stay."""
        while _is_wildcard(self._bound):
            await trio.sleep(_INTERVAL)
            self._check()

    def _check(self) -> None:
        found = self._find()
        if found and found != self.current:
            self.current = found
            self._changed()

    def _find(self) -> tuple[Address, ...]:
        bound = self._bound
        if not _is_wildcard(bound):
            return (bound,)
        to_seeds = _sources(bound, (seed.host for seed in self._seeds()))
        to_seeds += _sources(bound, self._seed_hosts.values())
        default = _sources(bound, OUTSIDE)
        to_members = _sources(bound, self._member_hosts.values())
        hosts = dict.fromkeys((*self._at_proxy, *to_seeds, *default, *to_members))
        surplus = [host for host in hosts if host not in default][_MAX_FURTHER:]
        return tuple(Address(host, bound.port) for host in hosts if host not in surplus)


def _sources(bound: Address, targets: Iterable[str]) -> list[str]:
    """Return our addresses on the routes to these hosts, if another machine could dial `bound` there."""
    reachable = (host for host in targets if is_literal(host) and (":" in bound.host or ":" not in host))
    found = dict.fromkeys(filter(None, map(source_towards, islice(reachable, _MAX_TARGETS))))
    return list(filter(_can_be_dialled, found))


def _can_be_dialled(host: str) -> bool:
    ip = ipaddress.ip_address(host)
    if ip.version == 6 and ip.is_link_local:
        return False  # Routers announce a default route also where they give out no addresses.
    return not ip.is_loopback  # A token of a machine that started without a network has a loopback seed.


def _is_wildcard(bound: Address) -> bool:
    try:
        return ipaddress.ip_address(bound.host).is_unspecified
    except ValueError:  # a host name
        return False
