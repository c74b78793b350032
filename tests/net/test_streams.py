"""Several bulk connections beside one link, on real sockets with a faked long round-trip time."""

import os
import socket
import sys
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from ringgossip.config import Streams
from ringgossip.content.chunks import hash_bytes
from ringgossip.net import links as links_module
from ringgossip.net import streams as streams_module
from ringgossip.net.bulk_connection import BulkConnection
from ringgossip.net.path import RoundTripTime
from ringgossip.net.streams import StreamBudget
from ringgossip.net.tcp import congestion_control, tcp_info, unread_for, use_bbr
from ringgossip.protocol.upload.stream_count import FIRST
from tests.helpers.recording import Node, open_node
from tests.helpers.waiting import until_async

pytestmark = pytest.mark.trio
MEGABYTE = 2**20


def connections(node: Node) -> tuple[BulkConnection, ...]:
    return node.links.all()[0].streams.connections


@asynccontextmanager
async def far_pair(nodes, monkeypatch) -> AsyncIterator[tuple[Node, Node]]:
    """Yield the dialler and the acceptor, each with a faked large upload queue."""
    monkeypatch.setattr(RoundTripTime, "begin_probe", lambda *_: False)
    monkeypatch.setattr("ringgossip.protocol.upload.stream_count._MIN_STARTUP_SAMPLE", 1e9)
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        await alice.link(bob)
        for node in (alice, bob):
            node.links.all()[0].rtt.seconds, node.core.queued = 0.05, 100 * MEGABYTE
        yield alice, bob
        assert not (alice.core.told("link_broken") or bob.core.told("link_broken"))
        assert not (alice.core.told("misbehaved") or bob.core.told("misbehaved"))


def give(sender: Node, receiver: Node, count: int) -> dict[int, bytes]:
    first = len(sender.chunks.chunks)
    bodies = {index: os.urandom(MEGABYTE - index) for index in range(first, first + count)}
    sender.perform(
        [sender.give(receiver, request=1, index=index, data=body) for index, body in bodies.items()]
    )
    return bodies


async def arrived(receiver: Node, bodies: dict[int, bytes]) -> None:
    await until_async(lambda: bodies.keys() <= receiver.chunks.written.keys())
    assert all(hash_bytes(receiver.chunks.written[index]) == hash_bytes(bodies[index]) for index in bodies)


async def sender_is_idle(sender: Node) -> None:
    """The receiver may close first. Until the sender has timed out too, it opens nothing for a second."""
    await until_async(lambda: not sender.links._budget.senders)


async def warm_up(sender: Node, receiver: Node, count: int = FIRST) -> None:
    await arrived(receiver, give(sender, receiver, 1))
    await until_async(lambda: len(connections(sender)) == len(connections(receiver)) == count)


@pytest.mark.parametrize("dialler_sends", [True, False])
async def test_bodies_are_striped_over_several_connections_by_two_threads(nodes, monkeypatch, dialler_sends):
    before = set(threading.enumerate())
    async with far_pair(nodes, monkeypatch) as (alice, bob):
        sender, receiver = (alice, bob) if dialler_sends else (bob, alice)
        await warm_up(sender, receiver)
        used = [connection.used_at for connection in connections(sender)]
        await arrived(receiver, give(sender, receiver, 6))
        assert sum(each.used_at > at for each, at in zip(connections(sender), used, strict=True)) > 1
        assert sum("bulk" in thread.name for thread in set(threading.enumerate()) - before) == 4
        await until_async(lambda: sender.sending.used == receiver.receiving.used == 0)
        assert len(await sender.core.until("chunk_sent", 7)) == 7


@pytest.mark.parametrize("broken", [1, FIRST])
async def test_segments_lost_on_broken_connections_are_resent_and_charged(nodes, monkeypatch, broken):
    async with far_pair(nodes, monkeypatch) as (alice, bob):
        await warm_up(alice, bob)
        victims, push = connections(alice)[:broken], BulkConnection.push

        def swallow(connection: BulkConnection, wait: bool) -> bool:
            if connection in victims:
                connection.socket.shutdown(socket.SHUT_RDWR)
            return push(connection, wait)

        monkeypatch.setattr(BulkConnection, "push", swallow)
        await arrived(bob, give(alice, bob, 4))
        await alice.core.until("sent")
        await until_async(lambda: alice.counters.get("lanes_broken"))


async def test_a_connection_that_delivers_nothing_does_not_hold_up_a_body(nodes, monkeypatch):
    monkeypatch.setattr(streams_module, "STALL_TIMEOUT", 1e9)
    async with far_pair(nodes, monkeypatch) as (alice, bob):
        await warm_up(alice, bob)
        mute, push = connections(alice)[0], BulkConnection.push
        monkeypatch.setattr(
            BulkConnection, "push", lambda one, wait: one.unsent.clear() if one is mute else push(one, wait)
        )
        await arrived(bob, give(alice, bob, 4))
        await alice.core.until("sent")
        assert mute in connections(alice)


async def test_idle_connections_are_closed_except_one_and_that_is_no_failure(nodes, monkeypatch):
    monkeypatch.setattr(links_module, "_WATCH_INTERVAL", 0.05)
    async with far_pair(nodes, monkeypatch) as (alice, bob):
        await warm_up(alice, bob)
        monkeypatch.setattr(streams_module, "IDLE_TIMEOUT", 0.0)
        await until_async(lambda: len(connections(alice)) == len(connections(bob)) == 1)
        assert alice.links._budget.open == 1
        monkeypatch.setattr(streams_module, "LAST_IDLE_TIMEOUT", 0.0)
        await until_async(lambda: alice.links._budget.open == bob.links._budget.open == 0)
        assert not alice.core.told("bulk_failed") and not bob.core.told("bulk_failed")
        await sender_is_idle(alice)
        monkeypatch.setattr(streams_module, "IDLE_TIMEOUT", 1e9)
        monkeypatch.setattr(streams_module, "LAST_IDLE_TIMEOUT", 1e9)
        await warm_up(alice, bob)


async def test_threads_end_with_the_last_connection_and_return_with_the_next(nodes, monkeypatch):
    monkeypatch.setattr(links_module, "_WATCH_INTERVAL", 0.05)
    before = set(threading.enumerate())

    def bulk_threads() -> int:
        return sum("bulk" in thread.name for thread in set(threading.enumerate()) - before)

    async with far_pair(nodes, monkeypatch) as (alice, bob):
        for _ in range(2):
            await warm_up(alice, bob)
            assert bulk_threads() == 4
            with monkeypatch.context() as idle:
                idle.setattr(streams_module, "IDLE_TIMEOUT", 0.0)
                idle.setattr(streams_module, "LAST_IDLE_TIMEOUT", 0.0)
                await until_async(lambda: not bulk_threads())
                await sender_is_idle(alice)


@pytest.mark.parametrize(
    ("limit", "count"), [("per_peer", 1), ("per_peer", 3), ("total", 2), ("announced", 4), ("their total", 2)]
)
async def test_the_limits_of_both_sides_hold(nodes, monkeypatch, limit, count):
    async with far_pair(nodes, monkeypatch) as (alice, bob):
        if limit == "per_peer":
            alice.links._budget.settings = Streams(per_peer=count)
        elif limit == "announced":
            alice.core.streams = count
        else:
            (alice if limit == "total" else bob).links._budget.total = count
        alice.links.all()[0].streams.open(64)
        await until_async(lambda: alice.links._budget.open == len(connections(alice)) == count)
        await arrived(bob, give(alice, bob, 3))
        assert len(connections(bob)) == count
        assert not alice.core.told("bulk_failed") and not bob.core.told("packet_refused")


async def test_probes_find_the_round_trip_time_behind_a_proxy(nodes):
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        await alice.link(bob)
        [link] = alice.links.all()
        await until_async(lambda: not link.rtt.warming_up)
        rtt = RoundTripTime(link.socket)
        for sent, took in enumerate((0.3, 0.1, 0.2)):
            assert rtt.seconds == pytest.approx(tcp_info(link.socket).min_rtt, abs=0.01)
            assert rtt.begin_probe(sent) and not rtt.begin_probe(sent)
            rtt.answered(sent + took)
        assert rtt.seconds == pytest.approx(0.1) and not rtt.local
        for sent in range(10, 30):  # The cause was no proxy, but a busy CPU.
            assert rtt.probes_at_once == (sent < 23)
            assert rtt.begin_probe(sent)
            rtt.answered(sent + (0.1 if sent < 29 else 0.001))
        assert rtt.seconds < 0.01


@pytest.mark.parametrize(("unread", "is_proxied"), [(0.0, True), (0.05, False)])
async def test_time_that_probes_wait_for_either_cpu_is_no_proxy(nodes, monkeypatch, unread, is_proxied):
    answered = RoundTripTime.answered
    monkeypatch.setattr(
        "ringgossip.net.path.tcp_info", lambda sock: tcp_info(sock)._replace(min_rtt_microseconds=50)
    )
    monkeypatch.setattr("ringgossip.net.link.unread_for", lambda sock: unread)
    monkeypatch.setattr(
        RoundTripTime, "answered", lambda rtt, _, held: answered(rtt, rtt._sent_at + 0.1, held)
    )
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        await alice.link(bob)
        [link] = alice.links.all()
        await until_async(lambda: not link.rtt.warming_up)
        assert link.rtt.local is not is_proxied


@pytest.mark.skipif(sys.platform != "linux", reason="needs TCP_INFO")
async def test_kernel_reports_how_long_data_has_been_unread():
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as near,
        server.accept()[0] as far,
    ):
        near.send(b"probe")
        await until_async(lambda: unread_for(far) > 0.02)


@pytest.mark.parametrize(("setting", "local"), [("bbr", False), ("bbr", True), ("system", False)])
async def test_bbr_is_chosen_only_for_links_that_are_not_local(monkeypatch, setting, local):
    monkeypatch.setattr(streams_module, "LOCAL_RTT", 1e9 if local else 0.0)
    with socket.socket() as sock, socket.socket() as trial:
        if problem := use_bbr(trial):
            pytest.skip(problem)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")
        StreamBudget(Streams(congestion=setting)).choose_congestion_control(sock)
        assert congestion_control(sock) == ("bbr" if setting == "bbr" and not local else "reno")


@pytest.mark.slow
async def test_the_largest_chunks_on_a_local_link_do_not_wait_for_late_acknowledgements(nodes, monkeypatch):
    monkeypatch.setattr(links_module, "_WATCH_INTERVAL", 1e6)
    monkeypatch.setattr(RoundTripTime, "begin_probe", lambda *_: False)
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        await alice.link(bob)
        alice.links.all()[0].expect_bodies()
        await until_async(lambda: connections(alice))
        body = bytes(16 * MEGABYTE)
        alice.perform([alice.give(bob, request=1, index=index, data=body) for index in range(6)])
        await bob.core.until("chunk_stored", 6)
