"""A peer without `advertise:` follows its machine's routes, also if it starts before the network."""

from dataclasses import replace
from pathlib import Path

import pytest

from ringgossip.identity import Address
from ringgossip.identity.authority import create_cluster, enroll
from ringgossip.identity.tokens import make_token
from ringgossip.net.ports import Ports, open_ports
from ringgossip.node.opening import open_runtime_peer
from ringgossip.protocol.membership.node_metadata import NEAREST
from ringgossip.runtime import own_address
from ringgossip.runtime.settings import metadata_of
from tests.helpers.peer_configs import config as config
from tests.helpers.waiting import until_async

DEFAULT = own_address.OUTSIDE[0]
ANY = Address("0.0.0.0", 7946)


@pytest.fixture
def routes(monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """The source address for each target that has a route."""
    table: dict[str, str] = {}
    monkeypatch.setattr(own_address, "source_towards", table.get)
    monkeypatch.setattr(own_address, "_INTERVAL", 0.01)
    return table


def wildcard_ports() -> Ports:
    """Return ports that count as bound to all interfaces, and are on loopback."""
    ports = open_ports(Address("127.0.0.1", 0))
    return Ports(ports.tcp, ports.udp, Address("0.0.0.0", ports.address.port))


def finder(*seeds: str) -> own_address.OwnAddresses:
    return own_address.OwnAddresses(ANY, lambda: [Address(seed, 1) for seed in seeds], lambda: None)


def hosts_of(addresses: tuple[Address, ...]) -> list[str]:
    return [address.host for address in addresses]


@pytest.mark.parametrize(
    ("known", "hosts"),
    [
        ({DEFAULT: "10.0.0.5", "10.1.0.1": "10.1.0.5"}, ["10.1.0.5", "10.0.0.5"]),
        ({DEFAULT: "10.0.0.5", "10.1.0.1": "10.0.0.5"}, ["10.0.0.5"]),
        ({"127.0.0.1": "127.0.0.1", "10.1.0.1": "10.1.0.5"}, ["10.1.0.5"]),
        ({}, ["127.0.0.1"]),
    ],
)
def test_route_to_a_seed_goes_before_the_default_route(routes, known, hosts) -> None:
    routes.update(known)
    assert hosts_of(finder("127.0.0.1", "10.1.0.1", "name.test").current) == hosts


def test_many_networks_displace_neither_the_seeds_nor_the_default_route(routes) -> None:
    routes.update({DEFAULT: "10.0.0.5"} | {f"10.{n}.0.1": f"10.{n}.0.5" for n in range(1, 10)})
    found = finder("name.test")
    for n in range(1, 10):
        found.linked(f"10.{n}.0.1", is_seed=n == 9)
    assert hosts_of(found.current) == ["10.9.0.5", "10.0.0.5", "10.1.0.5"]


@pytest.mark.trio
async def test_peer_advertises_the_address_by_which_it_reached_a_named_seed(
    config, routes, monkeypatch
) -> None:
    monkeypatch.setattr(own_address, "_sources", lambda _, hosts: list(filter(None, map(routes.get, hosts))))
    routes.update({DEFAULT: "127.0.0.5", "127.0.0.1": "127.0.0.6"})
    async with open_runtime_peer(config("bob")) as bob:
        settings = config("alice", Address("localhost", bob.address.port))
        async with open_runtime_peer(settings, ports=wildcard_ports()):
            await until_async(
                lambda: (
                    ["127.0.0.6", "127.0.0.5"]
                    in [hosts_of(member.facts.addresses) for member in bob.members()]
                )
            )


def test_proxy_replaces_only_the_address_of_the_same_ip_version(routes) -> None:
    found = finder()
    for host in ("100.64.0.2", "fd7a:115c:a1e0::2", "100.64.0.3", "fd7a:115c:a1e0::2"):
        found.named_by_proxy(host)
    assert hosts_of(found.current) == ["fd7a:115c:a1e0::2", "100.64.0.3"]


@pytest.mark.trio
async def test_peer_advertises_the_address_that_comes_up_later(config, routes) -> None:
    async with open_runtime_peer(config("alice"), ports=wildcard_ports()) as peer:

        def advertised() -> str:
            return peer.members()[0].facts.addresses[0].host

        assert advertised() == "127.0.0.1"
        routes[DEFAULT] = "10.0.0.5"
        await until_async(lambda: advertised() == "10.0.0.5")
        routes.clear()
        peer.reload(peer.config)
        assert advertised() == "10.0.0.5"


@pytest.mark.trio
async def test_join_token_gets_no_loopback_seed_while_the_network_is_down(config, routes, tmp_path) -> None:
    data, ports = tmp_path / "first", wildcard_ports()
    create_cluster(data / "authority", "ringrift")
    credentials = enroll(data / "authority", "first", data / "credentials")
    token = make_token(data / "authority", seeds=(f"10.0.0.5:{ports.address.port}",)).text()
    Path(data, "join.token").write_text(token)
    async with open_runtime_peer(
        config("alice", node="first", data=data, credentials=credentials), ports=ports
    ):
        assert Path(data, "join.token").read_text() == token


@pytest.mark.parametrize(
    ("found", "is_explicit", "is_free"), [(2, False, True), (2, True, False), (1, False, False)]
)
def test_members_may_choose_only_among_found_addresses(config, found, is_explicit, is_free) -> None:
    own = (Address("10.8.0.2", 1), Address("192.168.1.2", 1))[:found]
    settings = replace(config("alice"), advertise=own if is_explicit else ())
    assert (NEAREST in metadata_of(settings, own, embedded=False).abilities) is is_free
