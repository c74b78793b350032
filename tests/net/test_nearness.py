"""A link moves to the nearest of the addresses that a member has found by itself."""

from types import SimpleNamespace

import pytest
import trio
from recording import open_node

from ringgossip.identity import Address
from ringgossip.net import nearness
from ringgossip.net.ports import open_ports
from ringgossip.protocol.core import Dial
from ringgossip.protocol.membership.node_metadata import NEAREST

VPN, LAN = "127.0.0.1", "127.0.0.2"


@pytest.fixture(autouse=True)
def routes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nearness, "source_towards", lambda host: "tunnel" if host == VPN else "ethernet")


@pytest.mark.parametrize(
    ("vpn", "lan", "nearest"),
    [(0.0002, 0.0003, LAN), (0.08, 0.001, LAN), (0.05, 0.06, LAN), (0.001, 0.08, VPN)],
)
def test_links_settle_on_one_address(vpn: float, lan: float, nearest: str) -> None:
    assert (lan < nearness.connect_within(vpn, host=VPN, other=LAN)) is (nearest == LAN)
    assert (vpn < nearness.connect_within(lan, host=LAN, other=VPN)) is (nearest == VPN)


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
