"""What the wildcard addresses listen on."""

import errno
import socket
from contextlib import closing

import pytest

from ringgossip.identity import Address
from ringgossip.net.nearness import source_towards
from ringgossip.net.ports import open_ports


def test_ipv4_wildcard_listens_on_ipv4_alone() -> None:
    with closing(open_ports(Address("0.0.0.0", 0))) as ports:
        assert ports.tcp.family == ports.udp.family == socket.AF_INET


def test_kernel_without_ipv6_listens_on_ipv4(monkeypatch: pytest.MonkeyPatch) -> None:
    class WithoutIpv6(socket.socket):
        def __init__(self, family: int, kind: int) -> None:
            if family == socket.AF_INET6:
                raise OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")
            super().__init__(family, kind)

    monkeypatch.setattr(socket, "socket", WithoutIpv6)
    with closing(open_ports(Address("::", 0))) as ports:
        assert ports.address == ports.tcp.getsockname() == ports.udp.getsockname()


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="the kernel has no IPv6")
def test_route_to_a_mapped_address_has_a_plain_source() -> None:
    assert source_towards("::ffff:127.0.0.1") == "127.0.0.1"
