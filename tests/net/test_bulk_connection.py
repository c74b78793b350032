"""Bulk connections beside a link: encrypted, authenticated, and closed to unauthenticated peers."""

import contextlib
import os
import struct
import threading
from typing import Any

import pytest
import trio
import trio.testing
from cryptography.hazmat.primitives.ciphers.aead import AESGCM, AESOCB3

from ringgossip.errors import PeerMisbehaved
from ringgossip.net import links as links_module
from ringgossip.net import streams as streams_module
from ringgossip.net.body_cipher import CIPHERS, TAG_BYTES, BodyOpener, BodySealer, Cipher, quickest_cipher
from ringgossip.net.bulk_connection import MAGIC, BulkConnection
from ringgossip.net.segments import Head
from ringgossip.protocol.core import LINK, Send
from ringgossip.wire.messages import GetChunks, Interest
from tests.helpers.facts import Saying
from tests.helpers.recording import Node, open_node
from tests.helpers.waiting import TIMEOUT, until_async

KEY = bytes(range(32))
MEGABYTE = 1 << 20


def sealed(sealer: BodySealer, data: bytes) -> tuple[bytes, bytearray]:
    head, body = sealer.head(Head(1, 2, len(data), len(data))), bytearray(len(data) + TAG_BYTES)
    sealer.seal(memoryview(data), memoryview(body))
    return head, body


def opened(opener: BodyOpener, head: Head, body: bytearray) -> bytes | None:
    plain = bytearray(head.length)
    return bytes(plain) if opener.open(memoryview(body), memoryview(plain)) else None


def test_the_format_does_not_change() -> None:
    head, body = sealed(BodySealer(KEY, AESGCM), b"one")
    aead, counters = AESGCM(KEY), [number.to_bytes(8, "big") for number in (0, 1)]
    fields = struct.pack(">IQIIIQQQ?", 1, 2, 3, 3, 0, 0, 0, 0, True)
    assert head == counters[0] + aead.encrypt(b"body" + counters[0], fields, None)
    assert body == aead.encrypt(b"body" + counters[1], b"one", None)


@pytest.mark.parametrize("head", [Head(1, 2, 10, 8, 3, whole=False), Head(1, 2, 10, 8), Head(1, 2, 2**25, 1)])
def test_a_segment_outside_its_body_is_refused(head: Head) -> None:
    with pytest.raises(PeerMisbehaved):
        BodyOpener(KEY, AESGCM).read_head(BodySealer(KEY, AESGCM).head(head))


@pytest.mark.parametrize("cipher", CIPHERS.values())
@pytest.mark.parametrize("length", [1, 65536, 2**20 + 7, 16 * 2**20])
def test_encrypted_body_round_trips(length: int, cipher: Cipher) -> None:
    data = os.urandom(length)
    opener = BodyOpener(KEY, cipher)
    head, body = sealed(BodySealer(KEY, cipher), data)
    assert length < 16 or data[:16] not in body
    told = opener.read_head(head)
    assert (told.request, told.chunk, told.length) == (1, 2, length)
    assert opened(opener, told, body) == data


@pytest.mark.parametrize("cipher", CIPHERS.values())
def test_flipped_bit_and_swapped_bodies_are_detected(cipher: Cipher) -> None:
    sealer, opener = BodySealer(KEY, cipher), BodyOpener(KEY, cipher)
    first, body = sealed(sealer, bytes(1000))
    _, other = sealed(sealer, bytes(1000))
    told = opener.read_head(first)
    assert opened(opener, told, other) is None
    body[500] ^= 1
    assert opened(opener, told, body) is None


def test_replayed_head_or_wrong_key_is_rejected() -> None:
    sealer, opener = BodySealer(KEY, AESGCM), BodyOpener(KEY, AESGCM)
    first, _ = sealed(sealer, b"one")
    opener.read_head(first)
    with pytest.raises(PeerMisbehaved, match="was replayed"):
        opener.read_head(first)
    with pytest.raises(PeerMisbehaved, match="damaged"):
        BodyOpener(bytes(32), AESGCM).read_head(first)


def bulk_of(node: Node) -> BulkConnection | None:
    return next(iter(node.links.all()[0].streams.connections), None)


async def link_with_bulk(alice: Node, bob: Node) -> None:
    await alice.link(bob)
    alice.links.all()[0].expect_bodies()
    await until_async(lambda: bulk_of(alice) and bulk_of(bob))


@pytest.mark.trio
@pytest.mark.parametrize("dialler_pulls", [True, False])
async def test_a_bulk_connection_is_opened_before_the_first_body(nodes, dialler_pulls) -> None:
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        await alice.link(bob)
        puller, holder = (alice, bob) if dialler_pulls else (bob, alice)
        puller.perform([Send(holder.peer_id, Interest(bytes(32), True), LINK)])
        await until_async(lambda: bulk_of(bob))


@pytest.mark.trio
async def test_bodies_go_both_ways_on_a_bulk_connection(nodes) -> None:
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        await link_with_bulk(alice, bob)
        before = len(bob.core.told("chunk_stored"))
        bodies = {1000 + number: os.urandom(700_000) for number in range(8)}
        alice.perform([alice.give(bob, request=2, index=index, data=body) for index, body in bodies.items()])
        bob.perform([bob.give(alice, request=3, index=index, data=body) for index, body in bodies.items()])
        await bob.core.until("chunk_stored", before + 8)
        await alice.core.until("chunk_stored", 8)
        await alice.core.until("chunk_sent", before + 8)
        assert {index: bob.chunks.written[index] for index in bodies} == bodies
        assert alice.chunks.written == bodies
        assert alice.sending.used == bob.receiving.used == 0


@pytest.mark.trio
async def test_a_few_small_bodies_get_no_bulk_connection_but_a_megabyte_does(nodes) -> None:
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        await alice.link(bob)
        alice.perform([alice.give(bob, request=1, index=number, data=bytes(65536)) for number in range(3)])
        await bob.core.until("chunk_stored", 3)
        assert alice.links._budget.open == 0
        alice.perform([alice.give(bob, request=1, index=3, data=bytes(MEGABYTE))])
        await until_async(lambda: bulk_of(bob))


@pytest.mark.trio
async def test_the_thread_that_receives_a_body_verifies_and_writes_it(nodes, monkeypatch) -> None:
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        await link_with_bulk(alice, bob)
        writers = []
        write = bob.chunks.verify_and_write
        stored = len(bob.core.told("chunk_stored"))

        def noted(*chunk: Any) -> bool:
            writers.append(threading.current_thread().name)
            return write(*chunk)

        monkeypatch.setattr(bob.chunks, "verify_and_write", noted)
        for index in (4000, 4001, 4002, 4003):
            chunk = alice.give(bob, request=8, index=index, data=os.urandom(100_000))
            bob.chunks.hashes[index] = bob.core.wanted[8, index]
            bob.perform([Send(alice.peer_id, GetChunks(8, chunk.root, (index,)), LINK)])
            if index == 4001:
                alice.chunks.chunks[index] = os.urandom(100_000)  # corrupt on the sender's disk
            if index == 4002:
                del bob.core.wanted[8, index]  # received from another peer meanwhile
            alice.perform([chunk])
        # bodies are handled in order, so the others are done
        await bob.core.until("chunk_stored", stored + 2)
        bob.chunks.full = True
        alice.perform([alice.give(bob, request=8, index=4004, data=bytes(100_000))])
        assert await bob.core.until("chunk_unstored") == [(8, 4004, "the disk is full")]
        assert writers == ["ringgossip-bulk-receive"] * 5
        assert bob.core.told("chunk_bad") == [(8, 4001)]
        assert bob.core.told("discarded") == [(8, 4002)]
        assert {4000, 4002, 4003} <= bob.chunks.written.keys() and 4001 not in bob.chunks.written
        assert [index for _, index, _ in bob.core.told("chunk_stored") if index >= 4000] == [4000, 4003]
        assert bob.receiving.used == alice.sending.used == 0


@pytest.mark.trio
@pytest.mark.parametrize("cipher", CIPHERS)
async def test_bulk_connection_uses_the_diallers_fastest_cipher(nodes, monkeypatch, cipher: bytes) -> None:
    monkeypatch.setattr(streams_module, "quickest_cipher", lambda: cipher)
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        await link_with_bulk(alice, bob)
        alice.perform([alice.give(bob, request=9, index=5000, data=b"a body")])
        await bob.core.until("chunk_stored", len(bob.core.told("chunk_stored")) + 1)
        connections = [bulk_of(node) for node in (alice, bob)]
        assert {type(bulk.sealer._aead) for bulk in connections} == {CIPHERS[cipher]}


def test_a_cipher_that_does_not_work_as_expected_is_not_used(monkeypatch) -> None:
    def refuse(sealer: BodySealer, *_: object) -> None:
        if isinstance(sealer._aead, AESOCB3):
            raise ValueError("data and buf must not overlap")

    seal = BodySealer.seal
    monkeypatch.setattr(BodySealer, "seal", lambda *told: refuse(*told) or seal(*told))
    quickest_cipher.cache_clear()
    assert quickest_cipher() == b"G"
    monkeypatch.setattr(BodySealer, "seal", lambda *_: None)
    quickest_cipher.cache_clear()
    with pytest.raises(OSError, match="fails"):
        quickest_cipher()
    quickest_cipher.cache_clear()


def test_faster_cipher_is_chosen(monkeypatch) -> None:
    for slow, quick in ((AESGCM, b"O"), (AESOCB3, b"G")):
        monkeypatch.setattr(
            "ringgossip.net.body_cipher._seconds", lambda cipher, slow=slow: float(cipher is slow)
        )
        quickest_cipher.cache_clear()
        assert quickest_cipher() == quick
    quickest_cipher.cache_clear()


@pytest.mark.trio
async def test_unreadable_dropped_and_unwanted_bodies_do_not_stop_the_others(nodes, monkeypatch) -> None:
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        await link_with_bulk(alice, bob)
        unwanted, unreadable = (
            alice.give(bob, request=5, index=index, data=bytes(300_000)) for index in (2000, 2001)
        )
        del alice.chunks.chunks[2001]
        del bob.core.wanted[5, 2000]
        alice.perform([unwanted, unreadable, alice.give(bob, request=6, index=2002, data=b"last")])
        await alice.core.until("chunk_unreadable")
        with trio.fail_after(TIMEOUT):
            # A thread writes the body; the trio thread releases its buffer a moment later.
            await until_async(
                lambda: 2002 in bob.chunks.written and not bob.receiving.used and not alice.sending.used
            )
        assert bob.core.told("discarded") == [(5, 2000)]
        assert alice.sending.used == bob.receiving.used == 0


@pytest.mark.trio
async def test_a_bulk_connection_is_not_blamed_where_the_whole_link_ends(nodes, monkeypatch) -> None:
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        await link_with_bulk(alice, bob)
        [link] = bob.links.all()
        link.abort("the test ends it")
        await alice.core.until("link_broken")
        assert not alice.core.told("bulk_failed") and not bob.core.told("bulk_failed")


@pytest.mark.trio
@pytest.mark.parametrize("right", [True, False])
async def test_body_written_as_its_link_ends_is_still_reported(nodes, monkeypatch, right) -> None:
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        await link_with_bulk(alice, bob)
        write = bob.chunks.verify_and_write
        [link] = bob.links.all()

        def last(*chunk: Any) -> bool:
            good = write(*chunk)
            link.unlisted_reason = "it ended while its bulk connection wrote"
            return good and right

        monkeypatch.setattr(bob.chunks, "verify_and_write", last)
        chunk = alice.give(bob, request=8, index=5000, data=os.urandom(100_000))
        bob.chunks.hashes[5000] = bob.core.wanted[8, 5000]
        bob.perform([Send(alice.peer_id, GetChunks(8, chunk.root, (5000,)), LINK)])
        before = len(bob.core.told("chunk_stored"))
        alice.perform([chunk])
        if right:
            await bob.core.until("chunk_stored", before + 1)
            assert bob.core.told("chunk_stored")[-1][:2] == (8, 5000)
        else:  # a bad chunk is never reported as stored
            await until_async(lambda: link.unlisted_reason is not None)
            await trio.testing.wait_all_tasks_blocked(0.1)
            assert len(bob.core.told("chunk_stored")) == before
        assert not bob.core.told("discarded") and bob.receiving.used == 0


@pytest.mark.trio
async def test_a_bulk_connection_that_was_not_announced_is_refused(nodes, monkeypatch) -> None:
    monkeypatch.setattr("ringgossip.net.links.HANDSHAKE_TIMEOUT", 0.2)
    async with open_node(nodes.alice) as alice:
        stream = await trio.open_tcp_stream("127.0.0.1", alice.address.port)
        await stream.send_all(MAGIC + b"G" + bytes(16))
        assert await alice.core.until("packet_refused") == [(Saying("no link announced"),)]
        await stream.aclose()


@pytest.mark.trio
async def test_body_damaged_in_transit_is_resent_without_blame(nodes, monkeypatch) -> None:
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        await link_with_bulk(alice, bob)
        seal = BodySealer.seal

        def seal_and_flip(sealer: BodySealer, plain: memoryview, sealed: memoryview) -> None:
            seal(sealer, plain, sealed)
            sealed[500] ^= 1

        monkeypatch.setattr(BodySealer, "seal", seal_and_flip)
        alice.perform([alice.give(bob, request=7, index=3000, data=bytes(300_000))])
        await bob.core.until("chunk_stored")
        await alice.core.until("bulk_failed")
        assert bob.chunks.written[3000] == bytes(300_000)
        assert not (bob.core.told("chunk_bad") or bob.core.told("misbehaved") or bob.core.told("link_broken"))
        assert bob.receiving.used == 0


@pytest.mark.trio
async def test_bodies_use_the_link_when_no_thread_can_start(nodes, monkeypatch) -> None:
    start = threading.Thread.start

    def refuse_bulk(thread: threading.Thread) -> None:
        if "bulk-receive" in thread.name:
            raise RuntimeError("can't start new thread")
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", refuse_bulk)
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        await alice.link(bob)
        alice.links.all()[0].expect_bodies()
        await alice.core.until("bulk_failed")
        alice.perform([alice.give(bob, request=1, index=0, data=bytes(65536))])
        await bob.core.until("chunk_stored")
        assert not alice.core.told("link_broken") and alice.links._budget.open == 0


@pytest.mark.trio
async def test_a_body_that_trickles_does_not_hold_a_buffer_for_ever(nodes, monkeypatch) -> None:
    # All bulk connections share a few buffers, so one slow member could block all downloads.
    monkeypatch.setattr(links_module, "_WATCH_INTERVAL", 0.05)
    monkeypatch.setattr(streams_module, "STALL_TIMEOUT", 0.5)
    async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        await link_with_bulk(alice, bob)
        bulk = bulk_of(alice)
        bulk.socket.sendall(bulk.sealer.head(Head(9, 9, MEGABYTE, MEGABYTE)))

        def trickle() -> bool:
            with contextlib.suppress(OSError):
                bulk.socket.sendall(b".")
            return not bulk_of(bob)

        await until_async(trickle)
        await until_async(lambda: not bob.receiving.used)


@pytest.mark.trio
async def test_a_bulk_connection_that_ends_after_its_peer_starts_nothing(nodes) -> None:
    async with open_node(nodes.bob) as bob:
        async with open_node(nodes.alice) as alice:
            await link_with_bulk(alice, bob)
            [link] = alice.links.all()
        link.streams.failed(None, "its thread was late")
        assert not alice.core.told("bulk_failed") and alice.links._budget.open == 0


@pytest.mark.trio
async def test_idle_peer_forgets_old_requests(nodes) -> None:
    async with open_node(nodes.alice) as node:
        inbox = node.links._inbox
        for request in range(500):
            inbox.expect(GetChunks(request, bytes(32), (0,)))
        while not inbox.rest():
            await trio.sleep(0)
        assert 0 < len(inbox._asked) < 100
        assert 499 in inbox._asked
