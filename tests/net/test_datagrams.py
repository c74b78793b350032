"""Datagrams: delivery, rejection of invalid packets, and robustness of the UDP socket."""

import socket
import time

import pytest
import trio

from ringgossip.identity import Address
from ringgossip.protocol.core import DATAGRAM, Send
from ringgossip.wire.messages import DialMe, News
from tests.helpers.facts import Saying
from tests.helpers.recording import open_node
from tests.helpers.waiting import TIMEOUT

pytestmark = pytest.mark.trio


async def test_message_arrives_with_its_sender_and_address(nodes) -> None:
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        alice.perform([Send(bob.address, DialMe(), DATAGRAM)])
        assert await bob.core.until("receive") == [(DialMe(), alice.peer_id, alice.address)]
        assert alice.counters["datagram_bytes_sent"] == bob.counters["datagram_bytes_received"] > 0


async def test_a_name_is_resolved_once_and_the_message_is_not_lost(nodes) -> None:
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        asked = []
        alice.resolver._ask = lambda host: asked.append(host) or "127.0.0.1"
        named = Address("bob.example", bob.address.port)
        alice.perform([Send(named, DialMe(), DATAGRAM)] * 3)
        assert len(await bob.core.until("receive", 3)) == 3
        assert asked == ["bob.example"]


async def test_packet_of_another_cluster_is_refused(nodes) -> None:
    async with open_node(nodes.mallory) as mallory, open_node(nodes.bob) as bob:
        mallory.perform([Send(bob.address, DialMe(), DATAGRAM)])
        assert await bob.core.until("packet_refused") == [(Saying("unknown gossip key"),)]
        assert not bob.core.told("receive")


async def test_replayed_packet_is_refused(nodes) -> None:
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        packet = alice.datagrams._sealer.seal(b"\x91\x02")
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as stranger:
            for _ in range(2):
                stranger.sendto(packet, ("127.0.0.1", bob.address.port))
        await bob.core.until("packet_refused")
        assert [message for message, _, _ in bob.core.told("receive")] == [DialMe()]


async def test_a_machine_that_is_restored_from_a_snapshot_repeats_no_nonce(nodes, monkeypatch) -> None:
    heads = []
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        sealer, opener = alice.datagrams._sealer, bob.datagrams._opener
        opened = opener.open
        monkeypatch.setattr(opener, "open", lambda packet: heads.append(packet[:33]) or opened(packet))

        async def say(count: int) -> None:
            before = len(bob.core.told("receive"))
            alice.perform([Send(bob.address, DialMe(), DATAGRAM)] * count)
            await bob.core.until("receive", before + count)

        await say(10)
        snapshot = dict(vars(sealer))
        await say(10)
        vars(sealer).update(snapshot)
        # The random state is restored too; only the clock advances, once it is corrected.
        monkeypatch.setattr("secrets.token_bytes", bytes)
        there, now = time.time, time.time_ns
        monkeypatch.setattr("time.time", lambda: there() + 60)
        await say(10)
        vars(sealer).update(snapshot)
        monkeypatch.setattr("time.time", lambda: there() + 120)
        monkeypatch.setattr("time.time_ns", lambda: now() + 60 * 10**9)
        await say(10)
    # The header (version, key, sender, boot nonce, counter) determines a packet's key and nonce.
    assert len(set(heads)) == len(heads) == 40


async def test_undecodable_message_is_reported_as_misbehaviour(nodes) -> None:
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        packet = alice.datagrams._sealer.seal(b"nonsense")
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.sendto(packet, ("127.0.0.1", bob.address.port))
        [(sender, _)] = await bob.core.until("misbehaved")
        assert sender == alice.peer_id


async def test_hosts_that_need_dns_are_resolved_in_a_thread(nodes) -> None:
    # Node metadata may name any printable host. A DNS lookup in trio's thread would block the peer for
    # seconds.
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        asked = []
        alice.resolver._ask = lambda host: asked.append(host) or "127.0.0.1"
        hosts = ["127.0.0.1%slow.example", "fe80::1%slow.example", "127.0.0.1%" + "\u00fc" * 70]
        alice.perform([Send(Address(host, bob.address.port), DialMe(), DATAGRAM) for host in hosts])
        assert len(await bob.core.until("receive", 3)) == 3
        assert sorted(asked) == sorted(hosts)


NO_HOST = "127.0.0.1%" + "\u00fc" * 70


@pytest.mark.parametrize(
    "unreachable",
    [
        Address("::1", 9),
        Address("127.0.0.1", 0),
        Address("127.0.0.1", 9),
        Address("a..b", 9),
        Address(NO_HOST, 9),
    ],
)
async def test_unsendable_datagram_does_not_affect_others(nodes, unreachable: Address) -> None:
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        alice.perform([Send(unreachable, DialMe(), DATAGRAM)])
        alice.perform([Send(bob.address, DialMe(), DATAGRAM)] * 2)
        await bob.core.until("receive", 2)


async def test_a_message_too_long_for_a_packet_is_counted_and_not_sent(nodes) -> None:
    async with open_node(nodes.alice) as alice:
        alice.perform([Send(alice.address, News((bytes(900), bytes(900))), DATAGRAM)])
        assert alice.counters == {"datagrams_too_long": 1}


async def test_flood_does_not_starve_other_tasks(nodes) -> None:
    async with open_node(nodes.bob) as bob:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as stranger, trio.fail_after(TIMEOUT):
            for _ in range(2000):
                stranger.sendto(b"noise", ("127.0.0.1", bob.address.port))
            await bob.core.until("packet_refused", 200)
