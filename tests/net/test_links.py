"""Links: authentication, message priority, and the handling of misbehaving peers."""

import errno
import os
import shutil
import socket
import ssl
import time
from contextlib import suppress
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from ringgossip.content.chunks import hash_bytes
from ringgossip.identity import Address
from ringgossip.identity.credentials import Credentials, server_name
from ringgossip.net import link as link_module
from ringgossip.net.tls import TlsStream
from ringgossip.protocol.core import LINK, CloseLink, Dial, LinkId, Send, SendChunk
from ringgossip.wire.codec import encode, pack_frame
from ringgossip.wire.messages import CatalogRoot, ChunkPiece, Hello
from tests.helpers.facts import Saying, says
from tests.helpers.recording import Node, open_node
from tests.helpers.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.trio

MEGABYTE = 1 << 20


async def test_two_peers_are_linked_and_know_each_others_names(nodes) -> None:
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        await alice.link(bob)
        assert alice.core.told("link_opened") == [(1, bob.peer_id, "bob", True)]
        assert bob.core.told("link_opened") == [(1, alice.peer_id, "alice", False)]
        [heard] = await alice.core.until("receive")
        assert isinstance(heard[0], Hello)


async def test_both_sides_can_send_on_one_link(nodes) -> None:
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        await alice.link(bob)
        bob.perform([Send(alice.peer_id, CatalogRoot(b"from bob"), LINK)])
        alice.perform([Send(bob.peer_id, CatalogRoot(b"from ali"), LINK)])
        assert (await alice.core.until("receive", 2))[1][0] == CatalogRoot(b"from bob")
        assert (await bob.core.until("receive", 2))[1][0] == CatalogRoot(b"from ali")


async def test_partial_send_is_completed_in_order(nodes, monkeypatch) -> None:
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        await alice.link(bob)
        await bob.core.until("receive")
        await trio.testing.wait_all_tasks_blocked(0.01)
        link = alice.links.all()[0]
        said = [CatalogRoot(bytes([number] * 8)) for number in range(3)]
        alice.perform([Send(bob.peer_id, said[0], LINK)])
        assert not link.has_control  # sent inline, without waking a task
        monkeypatch.setattr(TlsStream, "send_some", lambda stream, data: stream.socket.send(data[:3]))
        alice.perform([Send(bob.peer_id, message, LINK) for message in said[1:]])
        assert link.has_control
        heard = await bob.core.until("receive", 4)
        assert [message for message, *_ in heard[1:]] == said


async def test_flood_of_short_messages_does_not_starve_other_tasks(nodes) -> None:
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        await alice.link(bob)
        turns = 0

        async def take_turns() -> None:
            nonlocal turns
            while True:
                await trio.lowlevel.checkpoint()
                turns += 1

        # Each message takes some time, as in the real core, and all arrive in one burst.
        bob.core.on_input = lambda told: time.sleep(0.0005) or []
        alice.links.all()[0].send(pack_frame(encode(CatalogRoot(bytes(8)))) * 2000)
        await bob.core.until("receive", 2)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(take_turns)
            before = len(bob.core.told("receive"))
            await trio.lowlevel.checkpoint()
            await bob.core.until("receive", 2000)
            nursery.cancel_scope.cancel()
        assert before < 1000 and turns > 20


class Starved:
    """A listening socket whose first accepts fail with EMFILE."""

    def __init__(self, sock: socket.socket, refusals: int) -> None:
        self.sock, self.refusals = sock, refusals

    def fileno(self) -> int:
        return self.sock.fileno()

    def accept(self) -> tuple[socket.socket, tuple[str, int]]:
        self.refusals -= 1
        if self.refusals >= 0:
            raise OSError(errno.EMFILE, "Too many open files")
        return self.sock.accept()


async def test_descriptor_exhaustion_is_reported_once_and_accept_recovers(nodes) -> None:
    async with open_node(nodes.bob) as bob, trio.open_nursery() as nursery:
        listening = socket.create_server(("127.0.0.1", 0))
        listening.setblocking(False)
        nursery.start_soon(bob.links.listen, Starved(listening, 3))
        async with open_node(nodes.alice) as alice:
            alice.perform([Dial(Address(*listening.getsockname()), bob.peer_id)])
            await bob.core.until("link_opened")
        [trouble] = bob.events
        assert says(trouble.reason, "too many open files ... ulimit -n")
        assert bob.counters["links_not_accepted"] == 3
        nursery.cancel_scope.cancel()
        listening.close()


async def test_a_node_of_another_cluster_is_refused_by_both_sides(nodes) -> None:
    async with open_node(nodes.alice) as alice, open_node(nodes.mallory) as mallory:
        mallory.perform([Dial(alice.address, None)])
        await mallory.core.until("dial_failed")
        await alice.core.until("packet_refused")
        assert not alice.core.told("link_opened")
        assert not mallory.core.told("link_opened")


async def test_a_good_certificate_with_another_gossip_key_is_refused_and_both_sides_say_so(
    nodes, tmp_path
) -> None:
    keyless = shutil.copytree(nodes.bob, tmp_path / "bob")
    shutil.copy(nodes.mallory / "gossip.keys", keyless)
    async with open_node(nodes.alice) as alice, open_node(keyless) as bob:
        bob.perform([Dial(alice.address, None)])
        [(name, here)] = await bob.core.until("keys_refused")
        [(there,)] = await alice.core.until("outsider_refused")
        await bob.core.until("dial_failed")
        assert name == "alice"
        assert says(here, "'alice' ... none of our gossip keys ... gossip.keys")
        assert says(there, "'bob' has a certificate ... none of our gossip keys")
        assert not alice.core.told("link_opened")
        assert not bob.core.told("link_opened")


async def test_members_can_link_at_every_step_of_a_key_rotation(nodes) -> None:
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        rings = [node.credentials.gossip_keys for node in (alice, bob)]
        old, new = rings[0].used, rings[0].add(b"n" * 32)

        def steps():
            yield rings[0].remove, new
            for step, key in (("add", b"n" * 32), ("use", new), ("remove", old)):
                for ring in rings:
                    yield getattr(ring, step), key

        for number, (step, key) in enumerate(steps(), 1):
            step(key)
            bob.perform([Dial(alice.address, alice.peer_id)])
            await alice.core.until("link_opened", number)
        assert not alice.core.told("packet_refused") + bob.core.told("dial_failed")


async def test_peer_silent_after_tls_times_out_before_reaching_the_core(nodes, monkeypatch, clock) -> None:
    monkeypatch.setattr("ringgossip.net.tls.HANDSHAKE_TIMEOUT", 3600.0)
    async with open_node(nodes.alice) as alice:
        context = Credentials.load(nodes.bob).ssl_context(server=False)
        stream = await trio.open_tcp_stream("127.0.0.1", alice.address.port)
        tls = trio.SSLStream(
            stream, context, server_hostname=server_name(alice.credentials.name_key, time.time())
        )
        await tls.do_handshake()
        await trio.testing.wait_all_tasks_blocked(0.05)
        clock.jump(3600.0)
        [(reason,)] = await alice.core.until("packet_refused")
        assert reason == Saying("nothing after ... handshake")
        assert not alice.core.told("link_opened")
        await trio.aclose_forcefully(tls)


async def test_peer_that_skips_the_gossip_key_proof_is_refused(nodes) -> None:
    async with open_node(nodes.alice) as alice:
        context = Credentials.load(nodes.bob).ssl_context(server=False)
        # A wrong message type, invalid msgpack, an oversized frame, an unknown message type.
        for words in (encode(CatalogRoot(b"8 octets")), b"\xc1", bytes(2000), b"\x91\x7f"):
            before = len(alice.core.told("packet_refused"))
            stream = await trio.open_tcp_stream("127.0.0.1", alice.address.port)
            tls = trio.SSLStream(
                stream, context, server_hostname=server_name(alice.credentials.name_key, time.time())
            )
            await tls.do_handshake()
            await tls.send_all(pack_frame(words))
            await alice.core.until("packet_refused", before + 1)
            await trio.aclose_forcefully(tls)
        assert not alice.core.told("link_opened")
        assert not alice.core.told("receive")


async def test_plain_text_is_refused_with_one_clear_reason(nodes) -> None:
    async with open_node(nodes.alice) as alice:
        stream = await trio.open_tcp_stream("127.0.0.1", alice.address.port)
        await stream.send_all(b"GET / HTTP/1.1\r\n\r\n")
        assert await alice.core.until("packet_refused") == [("it spoke plain HTTP, not TLS",)]
        await stream.aclose()


async def test_dial_to_a_closed_port_fails_with_a_reason(nodes) -> None:
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        nobody = Address("127.0.0.1", sock.getsockname()[1])
        async with open_node(nodes.alice) as alice:
            alice.perform([Dial(nobody, None)])
            assert await alice.core.until("dial_failed") == [(nobody, "connection refused")]


async def test_a_dial_to_an_unknown_name_fails_with_a_reason(nodes) -> None:
    async with open_node(nodes.alice) as alice:
        alice.perform([Dial(Address("no such host.invalid", 1), None)])
        [(_, reason)] = await alice.core.until("dial_failed")
        assert reason


async def test_unexpected_peer_is_reported_as_a_failed_dial(nodes) -> None:
    async with (
        open_node(nodes.alice) as alice,
        open_node(nodes.bob) as bob,
        open_node(nodes.carol) as carol,
    ):
        alice.perform([Dial(bob.address, carol.peer_id)])
        assert await alice.core.until("dial_failed") == [(bob.address, "bob answered there")]
        assert (await alice.core.until("link_opened"))[0][2] == "bob"


async def test_dial_for_one_member_leaves_the_link_to_another_that_answers(nodes) -> None:
    async with (
        open_node(nodes.alice) as alice,
        open_node(nodes.bob) as bob,
        open_node(nodes.carol) as carol,
    ):
        await alice.link(bob)
        links = alice.links.all(), bob.links.all()
        alice.core.me = alice.peer_id
        bobs = SimpleNamespace(facts=SimpleNamespace(abilities=()))
        alice.core.query.member = {bob.peer_id: bobs}.get
        alice.perform([Dial(bob.address, carol.peer_id)])
        assert await alice.core.until("dial_failed") == [(bob.address, "bob answered there")]
        await until_async(lambda: bob.core.told("packet_refused") or len(bob.links.all()) > 1)
        assert (alice.links.all(), bob.links.all()) == links


async def test_silent_connections_are_closed_and_members_still_get_in(nodes, monkeypatch) -> None:
    monkeypatch.setattr("ringgossip.net.links.FORGIVEN", 50.0)
    monkeypatch.setattr("ringgossip.net.tls.HANDSHAKE_TIMEOUT", 0.2)
    monkeypatch.setattr("ringgossip.net.links.HANDSHAKE_TIMEOUT", 0.2)
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        strangers = [await trio.open_tcp_stream("127.0.0.1", alice.address.port) for _ in range(60)]
        await until_async(
            lambda: (
                len(alice.core.told("packet_refused")) + alice.counters.get("connections_turned_away", 0)
                >= 60
            )
        )
        assert alice.counters["connections_turned_away"] > 0
        # A rejected connection is closed at once, even the last one.
        with trio.fail_after(TIMEOUT):
            while await strangers[-1].receive_some():
                pass
        for module in ("tls", "links"):
            monkeypatch.setattr(f"ringgossip.net.{module}.HANDSHAKE_TIMEOUT", TIMEOUT)
        await bob.link(alice)
        for stranger in strangers:
            await stranger.aclose()


async def test_chunk_arrives_intact_and_is_reported_on_both_sides(nodes) -> None:
    body = os.urandom(3 * MEGABYTE + 17)
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        await alice.link(bob)
        alice.perform([alice.give(bob, request=7, index=3, data=body)])
        assert await bob.core.until("chunk_stored") == [(7, 3, len(body))]
        assert await alice.core.until("chunk_sent") == [(7, 3, len(body))]
        assert bob.chunks.written == {3: body}
        assert bob.receiving.used == alice.sending.used == 0


async def test_chunks_leave_in_the_order_in_which_they_were_granted(nodes) -> None:
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        await alice.link(bob)
        alice.perform(
            [alice.give(bob, request=1, index=index, data=os.urandom(65536)) for index in range(20)]
        )
        assert [index for _, index, _ in await alice.core.until("chunk_sent", 20)] == list(range(20))
        await bob.core.until("chunk_stored", 20)
        assert bob.chunks.written == alice.chunks.chunks


async def test_control_messages_overtake_bodies(nodes) -> None:
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        await alice.link(bob)
        order = []

        def note(told):
            if told[0] in ("chunk_stored", "receive"):
                order.append(told[0])
            return []

        bob.core.on_input = note
        alice.perform(
            [alice.give(bob, request=1, index=index, data=bytes(4 * MEGABYTE)) for index in range(6)]
        )
        alice.perform([Send(bob.peer_id, CatalogRoot(b"8 octets"), LINK)])
        await bob.core.until("chunk_stored", 6)
        assert order.index("receive") <= 1


async def test_chunk_with_a_wrong_hash_is_reported_and_not_stored(nodes) -> None:
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        await alice.link(bob)
        grant = alice.give(bob, request=1, index=0, data=b"what was promised")
        alice.chunks.chunks[0] = b"what never was so"
        alice.perform([grant])
        assert await bob.core.until("chunk_bad") == [(1, 0)]
        assert bob.chunks.written == {}


async def test_full_disk_is_reported_as_local_error(nodes) -> None:
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        await alice.link(bob)
        bob.chunks.full = True
        alice.perform([alice.give(bob, request=1, index=0, data=b"body")])
        assert await bob.core.until("chunk_unstored") == [(1, 0, "the disk is full")]
        assert bob.receiving.used == 0


async def test_unreadable_chunk_is_reported_and_the_next_is_sent(nodes) -> None:
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        await alice.link(bob)
        alice.perform(
            [SendChunk(bob.peer_id, 1, b"r" * 32, 5, 10), alice.give(bob, request=1, index=6, data=b"body")]
        )
        assert await alice.core.until("chunk_unreadable") == [(1, 5)]
        await bob.core.until("chunk_stored")


async def test_unrequested_body_is_discarded(nodes) -> None:
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        await alice.link(bob)
        grant = alice.give(bob, request=1, index=0, data=os.urandom(200_000))
        bob.core.wanted.clear()
        alice.perform([grant, alice.give(bob, request=2, index=1, data=b"wanted")])
        assert await bob.core.until("chunk_stored") == [(2, 1, 6)]
        assert bob.core.told("discarded") == [(1, 0)]


async def test_closed_link_flushes_and_notifies_only_the_other_side(nodes) -> None:
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        await alice.link(bob)
        alice.perform([Send(bob.peer_id, CatalogRoot(b"farewell"), LINK), CloseLink(LinkId(1), "done")])
        assert await bob.core.until("link_broken") == [(1, "the other side closed it")]
        assert bob.core.told("receive")[-1][0] == CatalogRoot(b"farewell")
        assert not alice.core.told("link_broken")
        assert alice.links.current(bob.peer_id) is None


async def test_closing_the_newer_link_falls_back_to_the_older(nodes) -> None:
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        await alice.link(bob)
        bob.perform([Dial(alice.address, alice.peer_id)])
        await alice.core.until("link_opened", 2)
        alice.perform([CloseLink(LinkId(2), "one is enough")])
        await bob.core.until("link_broken")
        alice.perform([Send(bob.peer_id, CatalogRoot(b"still on"), LINK)])
        await until_async(lambda: (CatalogRoot(b"still on"), alice.peer_id, 1) in bob.core.told("receive"))


async def raw_words(alice: Node, bob: Node, words: bytes) -> str:
    """Send raw bytes from alice on a link; return why bob closed it."""
    await alice.link(bob)
    [link] = alice.links.all()
    link.send(words)
    [(_, reason)] = await bob.core.until("link_broken")
    return reason


async def test_a_frame_that_is_no_message_ends_the_link(nodes) -> None:
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        reason = await raw_words(alice, bob, pack_frame(b"\xff\xff\xff"))
        assert bob.core.told("misbehaved") == [(alice.peer_id, reason)]


async def test_out_of_order_piece_ends_the_link_and_frees_the_buffer(nodes) -> None:
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        bob.core.wanted[1, 0] = hash_bytes(b"")
        first = pack_frame(encode(ChunkPiece(1, 0, 100_000, 0, 10))) + bytes(10)
        wrong = pack_frame(encode(ChunkPiece(1, 0, 100_000, 50, 10))) + bytes(10)
        reason = await raw_words(alice, bob, first + wrong)
        assert reason == Saying("piece ... does not follow")
        assert bob.receiving.used == 0


async def test_a_peer_that_stops_within_a_chunk_is_cut_off(nodes, monkeypatch) -> None:
    monkeypatch.setattr(link_module, "STALL_TIMEOUT", 0.1)
    monkeypatch.setattr("ringgossip.net.links._WATCH_INTERVAL", 0.05)
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        bob.core.wanted[1, 0] = hash_bytes(b"")
        first = pack_frame(encode(ChunkPiece(1, 0, 100_000, 0, 10))) + bytes(10)
        assert await raw_words(alice, bob, first) == Saying("middle of a chunk")
        assert bob.receiving.used == 0


async def test_a_peer_that_reads_nothing_is_cut_off(nodes, monkeypatch) -> None:
    monkeypatch.setattr(link_module, "STALL_TIMEOUT", 0.3)
    monkeypatch.setattr("ringgossip.net.links._WATCH_INTERVAL", 0.05)
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        await alice.link(bob)
        # Bob has the same short timeout and could otherwise close the link first.
        monkeypatch.setattr(bob.links.all()[0], "watch", lambda now: True)
        # Take all of bob's buffers, so that bob stops reading the incoming body.
        hoard = await bob.receiving.take(8 << 20)
        alice.perform(
            [alice.give(bob, request=1, index=index, data=bytes(4 * MEGABYTE)) for index in range(8)]
        )
        assert await alice.core.until("link_broken") == [(1, Saying("does not read"))]
        bob.receiving.give(hoard)


def handshake(at: Address, server_name: str | None) -> bytes | None:
    """Start TLS without credentials; return the server's certificate, if it shows one."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with socket.create_connection(tuple(at), timeout=TIMEOUT) as plain:
        try:
            with context.wrap_socket(plain, server_hostname=server_name) as tls:
                return tls.getpeercert(binary_form=True)
        except ssl.SSLError as error:
            assert "UNRECOGNIZED_NAME" in str(error).upper().replace(" ", "_")
            return None


async def test_certificate_is_shown_only_to_members(nodes) -> None:
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        key, now = alice.credentials.name_key, time.time()
        month = 30 * 86400
        foreign = Credentials.load(nodes.mallory).name_key
        names = [None, "alice", "example.org", server_name(foreign, now), server_name(key, now - 3 * month)]
        for name in names:
            assert await trio.to_thread.run_sync(handshake, alice.address, name) is None, name
        reasons = [reason for (reason,) in await alice.core.until("packet_refused", len(names))]
        assert sum("knows this cluster" in reason for reason in reasons) == len(names)
        for clock in (now, now - 25 * 86400, now + 25 * 86400):
            name = server_name(key, clock)
            assert b"alice" in await trio.to_thread.run_sync(handshake, alice.address, name)
        await bob.link(alice)


async def test_node_of_another_cluster_learns_the_reason_but_no_names(nodes) -> None:
    async with open_node(nodes.alice) as alice, open_node(nodes.mallory) as mallory:
        mallory.perform([Dial(alice.address, None)])
        [(who, why)] = await mallory.core.until("keys_refused")
        assert who == str(alice.address)
        assert why == "it belongs to another cluster"


@pytest.mark.parametrize("survivor_dials", [True, False])
@pytest.mark.parametrize("noticed_by", ["a message", "a chunk", "a read", "a full read", "closing"])
async def test_vanished_peer_breaks_no_other_link(nodes, noticed_by, survivor_dials) -> None:
    """Python leaves a failed system call in OpenSSL's error queue, where other connections find it."""
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob, open_node(nodes.carol) as carol:
        await alice.link(bob)
        await (carol.link(bob) if survivor_dials else bob.link(carol))
        await bob.core.until("receive", 2)
        await trio.testing.wait_all_tasks_blocked(0.01)
        to_alice, to_carol = (bob.links.current(node.peer_id)._stream for node in (alice, carol))
        socket.socket.shutdown(to_alice.socket, socket.SHUT_RDWR)  # below TLS, so that its next call fails
        with suppress(OSError):
            match noticed_by:
                case "a message":
                    to_alice.send_some(b"x")
                case "a chunk":
                    await to_alice.send_all(b"x")
                case "a read":
                    await to_alice.receive_into(memoryview(bytearray(1)))
                case "a full read":
                    await to_alice.receive_all_into(memoryview(bytearray(1)))
                case "closing":
                    to_alice.send_close_notify()
        with pytest.raises(ssl.SSLWantReadError):
            to_carol.socket.recv(1)
        carol.perform([Send(bob.peer_id, CatalogRoot(b"from car"), LINK)])
        assert (await bob.core.until("receive", 3))[2][0] == CatalogRoot(b"from car")
