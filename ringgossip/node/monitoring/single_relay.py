"""Warn when the members of a private network reach each other only through one relay.

That relay then uploads each model once for every member, and without it they are cut off from each other.
Machines that reach it over the internet may all be behind NAT, which their user cannot change. On a LAN or a
VPN, a firewall or a wrong address is the likely cause.
"""

import ipaddress
from collections.abc import Collection, Mapping
from typing import Final

from ringgossip._base.text import names_text
from ringgossip.net.links import Links
from ringgossip.net.routes.proxy import is_private_network
from ringgossip.net.routes.relay import MAX_RELAYED
from ringgossip.net.sockets import is_literal
from ringgossip.problems import Problem, problem

# What Tailscale accepts in user space comes from the loopback address.
_LOCAL: Final = tuple(
    map(ipaddress.ip_network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "127.0.0.0/8", "fc00::/7"))
)
_REMEDY: Final = "run `ringgossip doctor` on them, and open their ports or correct their `advertise:`"


def relay_problems(links: Links) -> list[Problem]:
    """Return the warning, on the relay and on the members that depend on it."""
    direct = {link.certificate.name: link.remote_host for link in links.all() if not link.is_relayed}
    relayed = {link.certificate.name for link in links.all() if link.is_relayed}
    return single_relay(direct, relayed, links.relays.built)


def single_relay(direct: Mapping[str, str], relayed: Collection[str], relaying: int) -> list[Problem]:
    """Judge a node's links.

    `direct` has the host of each member that it reaches without a relay, and `relayed` names the others.
    `relaying` counts the pairs of members that it relays itself.
    """
    pairs = len(direct) * (len(direct) - 1) // 2
    if len(direct) == 1 and relayed:
        members, [relay] = f"this node reaches {names_text(sorted(relayed))}", direct
    elif 0 < min(pairs, MAX_RELAYED) <= relaying:
        members, relay = f"{names_text(sorted(direct))} reach each other", "this node"
    else:
        return []
    if not all(map(_is_private, direct.values())):
        return []
    text = f"{members} only through {relay}, which must upload each file once for each member"
    return [problem("single_relay", text, _REMEDY)]


def _is_private(host: str) -> bool:
    is_local = is_literal(host) and any(ipaddress.ip_address(host) in network for network in _LOCAL)
    return is_local or is_private_network(host)
