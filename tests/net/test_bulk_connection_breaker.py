"""Failing bulk connections open a circuit breaker, and chunks fall back to the TLS link."""

import os
from pathlib import Path

import pytest
import trio

from ringgossip.config import PeerConfig
from ringgossip.events import BulkConnectionFailed
from ringgossip.identity import Address
from ringgossip.net import link as link_module
from ringgossip.net.body_cipher import BodySealer, quickest_cipher
from ringgossip.net.links import Links
from ringgossip.node.opening import open_runtime_peer
from ringgossip.node.peer import Peer
from tests.helpers.peers import CLUSTER, make_cluster
from tests.helpers.waiting import TIMEOUT, until_async

pytestmark = [pytest.mark.slow, pytest.mark.trio]


def failed(peer: Peer) -> int:
    return int(peer.status()["counters"].get("lanes_not_opened", 0))


async def test_breaker_opens_after_five_consecutive_failures(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(link_module, "BULK_AFTER", 1)

    # Refuse bulk connections, like a firewall that passes only TLS.
    async def no_bulk(links: Links, sock: object) -> bool:
        return False

    monkeypatch.setattr(Links, "_is_bulk", no_bulk)

    make_cluster(tmp_path, "alice", "bob")

    def config(node: str, *seeds: Address) -> PeerConfig:
        return PeerConfig(
            cluster=CLUSTER,
            node=node,
            data=tmp_path / f"{node}-data",
            credentials=tmp_path / node,
            listen=Address("127.0.0.1", 0),
            seeds=seeds,
        )

    async with (
        open_runtime_peer(config("alice")) as alice,
        open_runtime_peer(config("bob", alice.address)) as bob,
    ):

        async def round_of(number: int, breaks: bool = True) -> None:
            """Transfer a file; with `breaks`, wait for the bulk connection to fail and force a reconnect."""
            before = sum(map(failed, (alice, bob)))
            file = tmp_path / f"{number}.pth"
            file.write_bytes(os.urandom(300_000))
            await alice.publish("models", file)
            await bob.wait_for("models", file.name, timeout=TIMEOUT)
            if breaks:
                await until_async(lambda: sum(map(failed, (alice, bob))) != before)
                for link in bob._engine.links.all():
                    link.abort("the test breaks it")
                await until_async(lambda: bob._engine.links.all() and alice._engine.links.all())

        with trio.fail_after(TIMEOUT):
            for number in range(9):  # within nine rounds, one of the two peers fails five times
                await round_of(number)
                seen = [*alice.breakers(), *bob.breakers()]
                if opened := [breaker for breaker in seen if breaker.state == "open"]:
                    break
            [breaker] = opened
            assert (breaker.route, breaker.failures) == ("lane", 5)
            blocked = next(peer for peer in (alice, bob) if peer.name != breaker.peer)
            assert failed(blocked) == 5
            # Reconnect until the blocked peer happens to be the dialler; it must not try a bulk connection
            # again.
            while True:
                number += 1
                for link in blocked._engine.links.all():
                    link.abort("the test breaks it")
                await until_async(lambda: blocked._engine.links.all())
                await round_of(number, breaks=False)
                [link] = blocked._engine.links.all()
                if link.dialled:
                    break
            await until_async(lambda: link.streams._open_at > 0, "its breaker to refuse")
        assert failed(blocked) == 5


async def test_encryption_failure_falls_back_to_tls_and_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(link_module, "BULK_AFTER", 1)
    quickest_cipher()  # Cache the cipher self-test while it still passes.

    def refuse(*_: object) -> None:
        raise ValueError("buffers must not overlap")

    monkeypatch.setattr(BodySealer, "seal", refuse)
    make_cluster(tmp_path, "alice", "bob")

    def config(node: str, *seeds: Address) -> PeerConfig:
        return PeerConfig(
            cluster=CLUSTER,
            node=node,
            data=tmp_path / f"{node}-data",
            credentials=tmp_path / node,
            listen=Address("127.0.0.1", 0),
            seeds=seeds,
        )

    async with (
        open_runtime_peer(config("alice")) as alice,
        open_runtime_peer(config("bob", alice.address)) as bob,
        alice.listen() as heard,
    ):
        # Large enough for the bulk connection to open during the transfer.
        file = tmp_path / "model.pth"
        file.write_bytes(os.urandom(30 * 2**20))
        receipt = await alice.publish("models", file, copies=1, timeout=TIMEOUT)
        assert receipt.copies == 1
        with trio.fail_after(TIMEOUT):
            async for event in heard:
                if isinstance(event, BulkConnectionFailed):
                    break
        assert "buffers must not overlap" in event.reason and event.name == "bob"
        [breaker] = alice.breakers()
        assert (breaker.peer, breaker.route, breaker.state) == ("bob", "lane", "open")
        assert alice.status()["chunks_over_tls"] == {"bob": breaker.reason}
        assert bob.artifacts()[0].complete
