"""Choose the IP version to listen on. The default is IPv4, which a host with only IPv6 cannot use."""

import ipaddress
from collections.abc import Iterable, Iterator
from contextlib import suppress

from ringgossip._base.locations import JOIN_TOKEN
from ringgossip._base.log import log
from ringgossip.config import PeerConfig
from ringgossip.config.environment import TOKEN_VARIABLE
from ringgossip.errors import OperationFailed, RinggossipError
from ringgossip.identity import Address
from ringgossip.identity.tokens import read_token, token_text
from ringgossip.net.nearness import source_towards
from ringgossip.net.ports import Ports, open_ports
from ringgossip.net.sockets import is_literal
from ringgossip.net.tunnels import interfaces
from ringgossip.node.own_address import OUTSIDE
from ringgossip.problems import Problem, problem

# A token node whose port is taken gets its `listen` like the defaults of its token.
_NOT_FROM_USER = ("default", f"environment {TOKEN_VARIABLE}")


def open_ports_for(config: PeerConfig) -> Ports:
    """Bind `listen`; by default `[::]` if the host has only IPv6. Raises `OperationFailed`."""
    is_default = config.listen.host == "0.0.0.0" and config.origin("listen") in _NOT_FROM_USER
    if is_default and _has_only_ipv6(config):
        try:
            ports = open_ports(Address("::", config.listen.port))
        except OperationFailed as error:
            log.warning("this host has only IPv6, but the peer listens on IPv4: %s", error)
        else:
            log.warning("this host has only IPv6, so the peer listens on %s", ports.address)
            return ports
    return open_ports(config.listen)


def _has_only_ipv6(config: PeerConfig) -> bool:
    ours = [ipaddress.ip_address(host) for host in interfaces()]
    if not ours or any(host.version == 4 and not host.is_loopback for host in ours):
        return False
    seeds = [seed.host for seed in (*config.seeds, *_seeds_of_our_token(config)) if is_literal(seed.host)]
    if not all(map(_is_ipv6, seeds)):
        return False
    targets = filter(_is_ipv6, (*OUTSIDE, *seeds))
    sources = (ipaddress.ip_address(source) for source in map(source_towards, targets) if source)
    return any(not (source.is_loopback or source.is_link_local) for source in sources)


def _seeds_of_our_token(config: PeerConfig) -> list[Address]:
    """Return the addresses that `start` has given the other machines. They go on dialling those."""
    with suppress(RinggossipError):
        return list(map(Address.parse, read_token(token_text(config.data / JOIN_TOKEN)).seeds))
    return []


def _is_ipv6(host: str) -> bool:
    return ":" in host


def unserved_ipv6(advertised: Iterable[Address], bound: Address) -> Iterator[Problem]:
    """Yield a warning if members are given an IPv6 address on which this peer does not listen."""
    first = next((address for address in advertised if _is_ipv6(address.host)), None)
    if first is not None and is_literal(bound.host) and not _is_ipv6(bound.host):
        text = f"this node advertises {first}, but listens on IPv4 only"
        yield problem("ipv6_not_served", text, f"restart it with --listen '[::]:{bound.port:d}'")
