"""A link moves to the nearest of the addresses that a member has found by itself."""

from types import SimpleNamespace

import pytest
import trio

from ringgossip.identity import Address
from ringgossip.net import nearness
from ringgossip.net.ports import open_ports
from ringgossip.net.tunnels import Interface, interfaces
from ringgossip.protocol.core import Dial
from ringgossip.protocol.membership.node_metadata import NEAREST
from tests.helpers.recording import open_node

VPN, LAN, FAST_LAN = "127.0.0.1", "127.0.0.2", "127.0.0.3"
ETHERNET, TUN = 0x1043, 0x10D1  # the flags that Linux shows


@pytest.fixture(autouse=True)
def routes(monkeypatch: pytest.MonkeyPatch) -> None:
    found = {
        VPN: Interface("wg0", TUN),
        LAN: Interface("eth0", ETHERNET),
        FAST_LAN: Interface("ib0", ETHERNET),
    }
    monkeypatch.setattr(nearness, "source_towards", lambda host: host)
    monkeypatch.setattr(nearness, "interfaces", lambda: found)


@pytest.mark.parametrize(
    ("vpn", "lan", "nearest"),
    [(0.0002, 0.0003, LAN), (0.08, 0.001, LAN), (0.05, 0.06, LAN), (0.001, 0.08, VPN)],
)
def test_links_settle_on_one_address(vpn: float, lan: float, nearest: str) -> None:
    assert (lan < nearness.connect_within(vpn, host=VPN, other=LAN)) is (nearest == LAN)
    assert (vpn < nearness.connect_within(lan, host=LAN, other=VPN)) is (nearest == VPN)


@pytest.mark.parametrize(("rtt", "moves"), [(0.0003, False), (0.015, False), (0.08, True)])
def test_link_leaves_a_real_network_only_for_a_clearly_nearer_one(rtt: float, moves: bool) -> None:
    assert (nearness.connect_within(rtt, host=FAST_LAN, other=LAN) > 0.0002) is moves


@pytest.mark.parametrize(
    ("name", "flags", "is_tunnel"),
    [("mesh", TUN, True), ("ztabc", ETHERNET, True), ("eth1", ETHERNET, False), ("bond0", 0x1443, False)],
)
def test_tunnels_are_known_by_their_flags_or_their_name(name: str, flags: int, is_tunnel: bool) -> None:
    assert Interface(name, flags).is_tunnel is is_tunnel


def test_link_through_a_local_proxy_counts_as_a_tunnel() -> None:
    assert interfaces()["127.0.0.1"].is_tunnel


@pytest.mark.linux
@pytest.mark.trio
@pytest.mark.parametrize(
    ("abilities", "answers", "used"), [({NEAREST}, True, LAN), ({NEAREST}, False, VPN), (set(), True, VPN)]
)
async def test_link_moves_only_to_a_found_address_that_answers(nodes, monkeypatch, abilities, answers, used):
    monkeypatch.setattr(nearness, "_ALIKE", 30.0)
    monkeypatch.setattr("ringgossip.net.links._NEARER_AFTER", ())
    second = open_ports(Address(LAN, 0))
    async with open_node(nodes.bob) as bob, open_node(nodes.alice) as alice, trio.open_nursery() as nursery:
        nursery.start_soon(bob.links.listen, second.tcp) if answers else second.close()
        alice.perform([Dial(bob.address, bob.peer_id)])
        await alice.core.until("link_opened")
        facts = SimpleNamespace(addresses=(bob.address, second.address), abilities=abilities)
        alice.core.me = alice.peer_id
        alice.core.query.member = {bob.peer_id: SimpleNamespace(facts=facts)}.get
        await alice.links._move_nearer(alice.links.current(bob.peer_id), VPN, set())
        await trio.testing.wait_all_tasks_blocked()
        assert alice.links.current(bob.peer_id).address.host == used
        nursery.cancel_scope.cancel()
    second.close()


@pytest.mark.linux
@pytest.mark.trio
async def test_link_is_not_moved_to_another_member_that_answers(nodes, monkeypatch) -> None:
    monkeypatch.setattr(nearness, "_ALIKE", 30.0)
    monkeypatch.setattr("ringgossip.net.links._NEARER_AFTER", ())
    of_carol, of_bob = open_ports(Address(LAN, 0)), open_ports(Address(FAST_LAN, 0))
    async with (
        open_node(nodes.bob) as bob,
        open_node(nodes.carol) as carol,
        open_node(nodes.alice) as alice,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(carol.links.listen, of_carol.tcp)
        nursery.start_soon(bob.links.listen, of_bob.tcp)
        await alice.link(bob)
        facts = SimpleNamespace(addresses=(of_carol.address, of_bob.address), abilities={NEAREST})
        alice.core.me = alice.peer_id
        alice.core.query.member = {bob.peer_id: SimpleNamespace(facts=facts)}.get
        await alice.links._move_nearer(alice.links.current(bob.peer_id), VPN, set())
        assert [name for _, _, name, _ in await alice.core.until("link_opened", 2)] == ["bob", "bob"]
        assert alice.links.current(bob.peer_id).address == of_bob.address
        assert carol.links.all() == []
        nursery.cancel_scope.cancel()
    of_carol.close()
    of_bob.close()
