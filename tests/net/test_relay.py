"""Two unreachable peers link through a relay, which stores none of their data."""

import os
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from ringgossip.config import PeerConfig
from ringgossip.config.settings import Forward
from ringgossip.identity import Address
from ringgossip.net.routes import relay as relays
from ringgossip.node.monitoring.single_relay import single_relay
from ringgossip.node.opening import open_runtime_peer
from ringgossip.protocol.core import NEVER, Dial
from ringgossip.runtime.routing import routes_of
from tests.helpers.facts import Saying
from tests.helpers.peer_configs import config as config
from tests.helpers.peers import CLUSTER
from tests.helpers.recording import Node, open_node
from tests.helpers.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.trio


async def ask(alice: Node, bob: Node, for_: Node) -> bool:
    """Have alice ask bob to relay to `for_`; return whether a connection was made."""
    link = alice.links.current(bob.peer_id)
    assert link is not None
    try:
        sock = await alice.links.relays.ask(for_.peer_id, [link])
    except OSError as error:
        assert str(error) == Saying("no connected member ... relay")
        return False
    sock.close()
    return True


async def test_member_that_cannot_relay_refuses_at_once(nodes, monkeypatch) -> None:
    monkeypatch.setattr(relays, "_LEG_TIMEOUT", 3600.0)  # so that only an answer ends the request
    async with (
        open_node(nodes.alice) as alice,
        open_node(nodes.bob) as bob,
        open_node(nodes.carol) as carol,
    ):
        await alice.link(bob)
        with trio.fail_after(TIMEOUT):
            assert not await ask(alice, bob, carol), "there is no link to her"
            # Bob dials carol and is dialled by alice, which covers both ways to open a relay leg.
            await bob.link(carol)
            assert await ask(alice, bob, carol)
            with monkeypatch.context() as patch:
                patch.setattr(bob.core, "seconds_until_may_relay", lambda now: NEVER)
                assert not await ask(alice, bob, carol), "his budget is spent"
            monkeypatch.setattr(relays, "MAX_PER_MEMBER", 0)
            assert not await ask(alice, bob, carol), "she has too many"
        assert not bob.core.told("packet_refused")


async def test_member_with_relaying_disabled_is_not_asked(nodes, tmp_path: Path) -> None:
    def config(name: str, *seeds: Address, **more: object) -> PeerConfig:
        here = {
            "data": tmp_path / name,
            "credentials": getattr(nodes, name),
            "listen": Address("127.0.0.1", 0),
        }
        return PeerConfig(cluster=CLUSTER, node=name, seeds=seeds, **here, **more)  # type: ignore[arg-type]

    closed = {"alice": (Address("127.77.0.1", 9),), "bob": (Address("127.77.0.2", 9),)}
    settings = config("carol", want=(), forward=Forward(enabled=False))
    async with (
        open_runtime_peer(settings) as carol,
        open_runtime_peer(config("alice", carol.address, advertise=closed["alice"])) as alice,
        open_runtime_peer(config("bob", carol.address, advertise=closed["bob"])) as bob,
    ):
        engine = alice._engine
        relay = routes_of(engine.config, engine.core.query, lambda: engine.links, None, None, None, None)[-1]

        def rank() -> int | None:
            member = engine.core.query.peer_named("bob")
            return None if member is None else relay.rank(Dial(bob.address, member, last_resort=True))

        with trio.fail_after(TIMEOUT):
            await until_async(
                lambda: engine.core.query.peer_named("bob") is not None and alice.status()["links"]
            )
            assert rank() is None
            assert carol.status()["forwarding"] == {
                "enabled": False,
                "connections": 0,
                "bytes_today": 0,
                "bytes_per_day": 10**12,
                "bytes_per_second": None,
            }
            # Reloading the configuration enables relaying.
            changed, waiting = carol.reload(replace(settings, forward=Forward()))
            assert (changed, waiting) == (("forward",), ())
            await until_async(lambda: "bob" in {link["peer"] for link in alice.status()["links"]})
            await until_async(lambda: rank() is not None)  # Bob may have heard of the change first.
        assert carol.status()["forwarding"]["connections"] in (1, 2), "one for each side that dialled"
        assert carol.status()["forwarding"]["bytes_today"] > 0


async def test_unreachable_peers_transfer_through_a_relay(nodes, tmp_path: Path) -> None:
    def config(name: str, *seeds: Address, **more: object) -> PeerConfig:
        return PeerConfig(
            cluster=CLUSTER,
            node=name,
            data=tmp_path / name,
            credentials=getattr(nodes, name),
            listen=Address("127.0.0.1", 0),
            seeds=seeds,
            **more,  # type: ignore[arg-type]
        )

    # Nothing listens at the addresses that these two advertise.
    closed = {"alice": (Address("127.77.0.1", 9),), "bob": (Address("127.77.0.2", 9),)}
    async with (
        open_runtime_peer(config("carol", receive=(), want=())) as carol,
        open_runtime_peer(config("alice", carol.address, advertise=closed["alice"])) as alice,
        open_runtime_peer(config("bob", carol.address, advertise=closed["bob"])) as bob,
    ):
        file = tmp_path / "model.pth"
        file.write_bytes(os.urandom(5 << 20))
        receipt = await alice.publish("models", file, copies=1, timeout=60)
        assert receipt.holders == ("bob",)
        links = {link["peer"]: link for peer in (alice, bob) for link in peer.status()["links"]}
        assert {"alice", "bob", "carol"} == set(links)
        ways = [link["route"] for peer in (alice, bob) for link in peer.status()["links"] if link["dialled"]]
        assert "relay" in ways
        counted = carol.status()["counters"]
        assert counted["bridges_built"] >= 1 and counted["bytes_forwarded"] > 5 << 20
        assert not carol.artifacts()[0].complete
        # Each peer sees the other's copy.
        await until_async(
            lambda: all(peer.artifacts()[0].holders == ("alice", "bob") for peer in (alice, bob))
        )


@pytest.mark.slow
async def test_single_relay_is_reported_until_another_address_works(config, monkeypatch) -> None:
    monkeypatch.setattr("ringgossip.net.links._SHORTEN_INTERVAL", 0.1)
    async with (
        open_runtime_peer(config("carol")) as carol,
        open_runtime_peer(config("alice", carol.address, advertise=(Address("127.77.0.1", 9),))) as alice,
        open_runtime_peer(config("bob", carol.address, advertise=(Address("127.77.0.2", 9),))) as bob,
    ):

        def warnings() -> int:
            problems = [found for peer in (alice, bob, carol) for found in peer.status()["problems"]]
            return sum(found["code"] == "single_relay" for found in problems)

        await until_async(lambda: warnings() == 3)
        for peer in (alice, bob):
            peer._engine.config = replace(peer.config, advertise=(peer.address, *peer.config.advertise))
            peer.reload(peer._engine.config)
        await until_async(lambda: warnings() == 0)
        assert len(alice.status()["links"]) == 2


@pytest.mark.parametrize(
    ("hosts", "relayed", "relaying", "warns"),
    [
        (["100.64.0.1"], ["b"], 0, True),
        (["a.tail1234.ts.net"], ["b"], 0, True),
        (["10.0.0.1"], [], 0, False),
        (["203.0.113.7"], ["b"], 0, False),
        (["10.0.0.1", "10.0.0.2"], ["b"], 0, False),
        (["10.0.0.1", "10.0.0.2", "10.0.0.3"], [], 3, True),
        (["10.0.0.1", "10.0.0.2", "10.0.0.3"], [], 2, False),
        ([], [], 0, False),
    ],
)
async def test_only_a_private_network_with_one_relay_gets_the_warning(
    hosts, relayed, relaying, warns
) -> None:
    assert bool(single_relay({host: host for host in hosts}, relayed, relaying)) == warns
