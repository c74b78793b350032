"""Builds the routes by which a peer connects to others, from its configuration."""

from collections.abc import Callable

import trio

from ringgossip.config import PeerConfig
from ringgossip.identity import PeerId
from ringgossip.net.links import Links
from ringgossip.net.path import BlackHoles
from ringgossip.net.routes import Route
from ringgossip.net.routes.direct import DirectRoute, HttpsRoute
from ringgossip.net.routes.proxy import ProxyRoute
from ringgossip.net.routes.relay import RelayRoute
from ringgossip.net.routes.ssh import SshRoute
from ringgossip.net.sockets import Resolver
from ringgossip.protocol.membership.node_metadata import https_port
from ringgossip.protocol.peer.queries import Queries


def routes_of(
    config: PeerConfig,
    query: Queries,
    links: Callable[[], Links],
    resolver: Resolver,
    black_holes: BlackHoles,
    nursery: trio.Nursery,
    named_by_proxy: Callable[[str], None],
) -> list[Route]:
    """Return the routes of this node. `links` is called only once the routes are in use."""

    def port_of(peer: PeerId) -> int | None:
        member = query.member(peer)
        return None if member is None else https_port(member.facts.abilities)

    def is_linked(node: str) -> bool:
        """Return whether we have a link to `node` without a relay, so that no ssh tunnel is needed."""
        return any(link.certificate.name == node and not link.is_relayed for link in links().all())

    direct = DirectRoute(resolver, black_holes)
    routes: list[Route] = [direct, HttpsRoute(direct, port_of)]
    if config.proxy is not None:
        proxy = ProxyRoute(config.proxy, resolver, named_by_proxy)
        routes += [proxy, HttpsRoute(proxy, port_of, name="proxy-https")]
    if config.ssh:
        routes.append(SshRoute(config.ssh, config.data, query.name_of, is_linked, nursery))
    relay = RelayRoute(lambda: links().relays, lambda: links().all(), query.can_use_relay, query.is_relay)
    return [*routes, relay]
