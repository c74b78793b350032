"""A peer listens on IPv6 by itself only where nothing can rely on IPv4."""

import socket

import pytest

from ringgossip.config import PeerConfig
from ringgossip.errors import OperationFailed
from ringgossip.identity import Address
from ringgossip.identity.authority import create_cluster
from ringgossip.identity.tokens import make_token
from ringgossip.node import ip_versions

ONLY_IPV6 = {"addresses": ["127.0.0.1", "::1", "fd00::1"], "routes": {"2001:db8::1": "fd00::1"}}


@pytest.fixture
def host_chosen(tmp_path, monkeypatch):
    def choose(addresses, routes, token_seed="", fails=False, **keys):
        def open_ports(address):
            if fails and address.host == "::":
                raise OperationFailed("no IPv6 sockets")
            return ip_versions.Ports(socket.socket, socket.socket, address)

        monkeypatch.setattr(ip_versions, "interfaces", lambda: dict.fromkeys(addresses))
        monkeypatch.setattr(ip_versions, "source_towards", routes.get)
        monkeypatch.setattr(ip_versions, "open_ports", open_ports)
        if token_seed:
            create_cluster(tmp_path / "authority", "t")
            (tmp_path / "join.token").write_text(
                make_token(tmp_path / "authority", seeds=(token_seed,)).text()
            )
        config = PeerConfig(
            cluster="t",
            node="a",
            data=tmp_path,
            credentials=tmp_path,
            **{"origins": {"listen": "default"}} | keys,
        )
        return ip_versions.open_ports_for(config).address.host

    return choose


HOSTS = {
    "only IPv6": ({}, "::"),
    "an IPv6 seed": ({"seeds": (Address("fd00::2", 7946),), "routes": {"fd00::2": "fd00::1"}}, "::"),
    "our token names IPv6": ({"token_seed": "[fd00::1]:7946"}, "::"),
    "IPv4 too": ({"addresses": ["127.0.0.1", "10.0.0.1", "fd00::1"]}, "0.0.0.0"),
    "no route": ({"routes": {}}, "0.0.0.0"),
    "only a link-local address": ({"routes": {"2001:db8::1": "fe80::1"}}, "0.0.0.0"),
    "interfaces are unknown": ({"addresses": []}, "0.0.0.0"),
    "an IPv4 seed": ({"seeds": (Address("127.0.0.1", 7946),)}, "0.0.0.0"),
    "our token names IPv4": ({"token_seed": "127.0.0.1:7946"}, "0.0.0.0"),
    "the user has chosen": ({"origins": {"listen": "node.yaml:3"}}, "0.0.0.0"),
    "it cannot be bound": ({"fails": True}, "0.0.0.0"),
}


@pytest.mark.parametrize("name", HOSTS)
def test_default_address(host_chosen, name):
    differences, expected = HOSTS[name]
    assert host_chosen(**ONLY_IPV6 | differences) == expected


@pytest.mark.parametrize(
    ("advertised", "bound", "warns"),
    [("fd00::1", "0.0.0.0", True), ("fd00::1", "::", False), ("10.0.0.1", "0.0.0.0", False)],
)
def test_advertised_ipv6_needs_a_socket(advertised, bound, warns):
    found = ip_versions.unserved_ipv6([Address(advertised, 7946)], Address(bound, 7946))
    assert [problem.code for problem in found] == ["ipv6_not_served"] * warns
