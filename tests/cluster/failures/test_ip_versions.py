"""Peers with the default `listen` work over IPv4 and IPv6. Each is a process in its own network namespace."""

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.helpers.netns import Lan, missing, run
from tests.helpers.peers import PeerProcess, make_cluster, write_config
from tests.helpers.waiting import TIMEOUT, until

pytestmark = [pytest.mark.linux, pytest.mark.skipif(bool(WHY_NOT := missing()), reason=WHY_NOT)]

IPV4_ROUTE = "ip route add default via 10.77.0.99"
IPV6_ROUTE = "ip route add default via fe80::99 dev eth0"
NO_IPV6 = "echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6"
Start = Callable[..., PeerProcess]


def ipv6(number: int) -> str:
    return f"ip address add fd00:77::{number}/64 dev eth0 nodad mngtmpaddr; {IPV6_ROUTE}"


@pytest.fixture
def lan() -> Iterator[Lan]:
    made = Lan("both", "four", "six")
    try:
        yield made
    finally:
        made.close()


@pytest.fixture
def start(lan: Lan, tmp_path: Path) -> Iterator[Start]:
    """Set up a machine's network with a shell command, and start its peer."""
    make_cluster(tmp_path, *lan.address)

    def started(name: str, network: str, *seeds: str) -> PeerProcess:
        run(*lan.within(name), "sh", "-ec", network)
        config = write_config(tmp_path, name, seeds=seeds)
        config.write_text(config.read_text().replace('listen: "127.0.0.1:0"\n', ""))
        peer = PeerProcess(config, within=lan.within(name))
        stack.callback(peer.kill)
        return peer.ready()

    with ExitStack() as stack:
        yield started


def hosts_known_to(peer: PeerProcess) -> dict[str, list[str]]:
    members = peer.client.members()
    return {member.name: [address.host for address in member.facts.addresses] for member in members}


def test_peer_serves_members_of_either_ip_version(start: Start, tmp_path: Path) -> None:
    both = start("both", f"{IPV4_ROUTE}; {ipv6(1)}")
    four = start("four", f"{NO_IPV6}; {IPV4_ROUTE}", "[fd00:77::1]:7946", "10.77.0.1:7946")
    six = start("six", f"ip -4 address flush dev eth0; {ipv6(3)}", "10.77.0.1:7946", "[fd00:77::1]:7946")
    expected = {"both": ["10.77.0.1", "fd00:77::1"], "four": ["10.77.0.2"], "six": ["fd00:77::3"]}
    until(lambda: all(hosts_known_to(peer) == expected for peer in (both, four, six)))

    file = tmp_path / "model.bin"
    file.write_bytes(os.urandom(5_000_000))
    both.client.publish("models", file)
    for peer in (four, six):
        got = peer.client.wait_for("models", file.name, timeout=TIMEOUT)
        assert Path(got.path).read_bytes() == file.read_bytes()
    echoes = {answer["member"]: answer["datagram"] for answer in both.client.reachability()}
    assert echoes == {"four": 1232, "six": 1232}
    links = {link["peer"]: link["address"].rpartition(":")[0] for link in both.client.status()["links"]}
    assert links == {"four": "10.77.0.2", "six": "[fd00:77::3]"}


@pytest.mark.parametrize(
    ("network", "hosts"),
    [
        (f"echo 0 > /proc/sys/net/ipv6/conf/eth0/accept_dad; {IPV4_ROUTE}; {IPV6_ROUTE}", ["10.77.0.1"]),
        (
            f"cd /proc/sys/net/ipv6/conf/eth0; echo 0 > accept_dad; echo 2 > use_tempaddr; {ipv6(1)}",
            ["fd00:77::1"],
        ),
    ],
    ids=["link-local", "temporary"],
)
def test_only_lasting_routable_addresses_are_advertised(start: Start, network: str, hosts: list[str]) -> None:
    link_local = "ip address add fe80::1/64 dev eth0 nodad"
    assert hosts_known_to(start("both", f"{link_local}; {network}")) == {"both": hosts}


def test_local_peer_is_reached_where_ipv6_is_disabled(start: Start, lan: Lan, tmp_path: Path) -> None:
    four = start("four", NO_IPV6)
    link = [*lan.within("four"), sys.executable, "-m", "ringgossip", "link", "--data", str(four.data)]
    subprocess.run(link, input=b"", capture_output=True, check=True, timeout=TIMEOUT)
    dial = (
        "import trio, ringgossip; from ringgossip.net.sockets import connect\n"
        f"trio.run(connect, ringgossip.connect({str(four.data)!r}).address).close()"
    )
    run(*lan.within("four"), sys.executable, "-c", dial)
