"""Links through a SOCKS5 proxy, and fallback when the proxy is unusable."""

import os
import re
import socket
from pathlib import Path

import pytest
import trio

from ringgossip.cli.status import _text
from ringgossip.config import PeerConfig
from ringgossip.config.proxy import Proxy
from ringgossip.events import RouteUnavailable
from ringgossip.identity import Address
from ringgossip.net.routes import Ranking, Route
from ringgossip.net.routes import proxy as proxy_module
from ringgossip.net.routes.direct import DirectRoute, HttpsRoute
from ringgossip.net.routes.proxy import ProxyRoute, is_private_network
from ringgossip.net.sockets import Resolver
from ringgossip.node.opening import open_runtime_peer
from ringgossip.protocol.core import Dial, DialBack
from ringgossip.protocol.reachability import answer_to
from tests.helpers.peers import CLUSTER
from tests.helpers.recording import Node, open_node
from tests.helpers.socks import SocksProxy
from tests.helpers.tcp_only import TcpOnly
from tests.helpers.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.trio


def use_proxy(node: Node, where: str, alone: bool = False) -> None:
    """Give a node a proxy route. With `alone`, omit the direct route so that no traffic leaves loopback."""
    routes: list[Route] = [] if alone else [DirectRoute(node.resolver)]
    node.links._ranking = Ranking([*routes, ProxyRoute(Proxy.parse(where), node.resolver)])


@pytest.mark.parametrize(
    ("host", "private"),
    [
        ("100.64.0.1", True),
        ("100.127.255.254", True),
        ("100.128.0.1", False),
        ("10.0.0.1", False),
        ("fd7a:115c:a1e0::53", True),
        ("fd00::1", False),
        ("gpu-1.tail1234.ts.net", True),
        ("gpu-1.example", False),
    ],
)
async def test_proxy_is_tried_first_for_tailscale_addresses(host: str, private: bool) -> None:
    assert is_private_network(host) == private
    resolver = Resolver(None)  # type: ignore[arg-type]
    ways = Ranking([DirectRoute(resolver), ProxyRoute(Proxy.parse("socks5://127.0.0.1:1"), resolver)])
    order = [route.name for route in ways.order(Dial(Address(host, 7946), None), 0.0)]
    assert order == (["proxy", "direct"] if private else ["direct", "proxy"])


async def test_proxy_is_not_tried_for_a_bypassed_address() -> None:
    resolver = Resolver(None)  # type: ignore[arg-type]
    proxy = Proxy(Address("127.0.0.1", 1), bypass=("100.64.0.0/10",))
    ways = Ranking([DirectRoute(resolver), ProxyRoute(proxy, resolver)])
    assert [route.name for route in ways.order(Dial(Address("100.64.0.1", 7946), None), 0.0)] == ["direct"]


@pytest.mark.slow
@pytest.mark.parametrize("host", ["100.64.0.7", "fd7a:115c:a1e0::7", "bob.tail1234.ts.net"])
async def test_a_link_and_its_second_connection_go_through_the_proxy(nodes, host: str) -> None:
    with SocksProxy({host: "127.0.0.1"}) as proxy:
        async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
            use_proxy(alice, f"socks5://127.0.0.1:{proxy.port}", alone=True)
            target = Address(host, bob.address.port)
            alice.perform([Dial(target, bob.peer_id)])
            await alice.core.until("link_opened")
            [link] = alice.links.all()
            assert link.way is not None and (link.way.route.name, link.way.failed) == ("proxy", {})
            bodies = {index: os.urandom(2 << 20) for index in range(40)}
            for index, body in bodies.items():
                alice.perform([alice.give(bob, request=1, index=index, data=body)])
            await bob.core.until("chunk_stored", len(bodies))
            assert bob.chunks.written == bodies
            assert set(proxy.asked) == {tuple(target)}


async def test_a_proxy_may_want_a_name_and_a_password(nodes) -> None:
    with SocksProxy({"100.64.0.7": "127.0.0.1"}, login=("anna", "p@ss")) as proxy:
        async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
            target = Address("100.64.0.7", bob.address.port)
            for login, why in (("", "requires a login"), ("anna:wrong@", "rejected the user name")):
                route = ProxyRoute(Proxy.parse(f"socks5://{login}127.0.0.1:{proxy.port}"), alice.resolver)
                with pytest.raises(OSError, match=why):
                    await route.open(Dial(target, None))
            use_proxy(alice, f"socks5://anna:p%40ss@127.0.0.1:{proxy.port}", alone=True)
            alice.perform([Dial(target, bob.peer_id)])
            await alice.core.until("link_opened")


async def test_a_proxy_that_cannot_reach_a_peer_says_why(nodes) -> None:
    with socket.socket() as closed, SocksProxy({"100.64.0.7": "127.0.0.1"}) as proxy:
        closed.bind(("127.0.0.1", 0))
        async with open_node(nodes.alice) as alice:
            route = ProxyRoute(Proxy.parse(f"socks5://127.0.0.1:{proxy.port}"), alice.resolver)
            failures = (("100.64.0.8", "the host cannot be reached"), ("100.64.0.7", "connection refused"))
            for host, why in failures:
                with pytest.raises(OSError, match=why):
                    await route.open(Dial(Address(host, closed.getsockname()[1]), None))


@pytest.mark.parametrize("answer", [None, b"", b"HTTP/1.1 400 Bad Request\r\n\r\n"])
async def test_unusable_proxy_is_reported_once_and_the_next_route_is_used(
    nodes, monkeypatch, answer: bytes | None
) -> None:
    """The proxy hangs, closes the connection, or does not speak SOCKS5."""
    monkeypatch.setattr(proxy_module, "CONNECT_TIMEOUT", 0.2)
    monkeypatch.setattr(ProxyRoute, "rank", lambda route, dial: 0)  # as if every peer had a Tailscale address

    tried = []

    async def serve(stream: trio.SocketStream) -> None:
        tried.append(stream)
        if answer is None:
            await trio.sleep_forever()
        await stream.receive_some()
        await stream.send_all(answer or b"")
        await stream.aclose()

    async with trio.open_nursery() as nursery, open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
        [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
        nursery.start_soon(trio.serve_listeners, serve, [listener])
        use_proxy(alice, f"socks5://127.0.0.1:{listener.socket.getsockname()[1]}")
        for links in (1, 2):
            alice.perform([Dial(bob.address, bob.peer_id)])
            await alice.core.until("link_opened", links)
        first, second = alice.links.all()
        assert (first.way.route.name, list(first.way.failed)) == ("direct", ["proxy"])
        assert (second.way.route.name, second.way.failed) == ("direct", first.way.failed)
        assert len(tried) == 1
        [event] = [event for event in alice.events if isinstance(event, RouteUnavailable)]
        assert event.route == "proxy" and event.reason == first.way.failed["proxy"]
        nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_peers_link_through_a_proxy_and_return_to_the_direct_route(
    tmp_path: Path, nodes, monkeypatch
) -> None:
    monkeypatch.setattr("ringgossip.net.routes.FIRST_PAUSE", 0.5)
    monkeypatch.setattr("ringgossip.net.links._SHORTEN_INTERVAL", 0.1)

    def config(name: str, **more: object) -> PeerConfig:
        return PeerConfig(
            cluster=CLUSTER,
            node=name,
            data=tmp_path / name,
            credentials=getattr(nodes, name),
            listen=Address("127.0.0.1", 0),
            **more,  # type: ignore[arg-type]
        )

    async with open_runtime_peer(config("bob")) as bob:
        # Nothing listens at this loopback address; the proxy maps it to bob.
        target = Address("127.77.0.1", bob.address.port)
        with SocksProxy({target.host: "127.0.0.1"}) as proxy:
            way = Proxy(Address("127.0.0.1", proxy.port))
            closed = (Address("127.77.0.2", 9),)  # Else bob may dial alice too, and his link may stay.
            async with open_runtime_peer(
                config("alice", seeds=(target,), proxy=way, advertise=closed)
            ) as alice:
                file = tmp_path / "model.pth"
                file.write_bytes(os.urandom(3 << 20))
                receipt = await alice.publish("models", file, copies=1, timeout=TIMEOUT)
                assert receipt.holders == ("bob",)
                [link] = alice.status()["links"]
                assert (link["route"], link["failed"]) == ("proxy", {"direct": "connection refused"})
                assert re.search(r"bob +proxy +direct: connection refused", _text(alice.status()))
                told = alice.explain("models/alice/model.pth", "bob").sentence
                assert told.endswith("bob is reached by proxy (direct: connection refused).")
                opening = TcpOnly(target.host, target.port, ("127.0.0.1", target.port))
                try:
                    await until_async(
                        lambda: [link["route"] for link in alice.status()["links"]] == ["direct"]
                    )
                    file.write_bytes(os.urandom(3 << 20))
                    receipt = await alice.publish("models", file, copies=1, timeout=TIMEOUT)
                    assert receipt.holders == ("bob",)
                finally:
                    await trio.to_thread.run_sync(opening.close)


@pytest.mark.parametrize(("source", "named"), [("100.64.0.2", ["100.64.0.2"]), ("10.0.0.9", []), ("", [])])
async def test_only_a_tailscale_address_of_the_proxy_counts_as_ours(nodes, source, named) -> None:
    with SocksProxy({"100.64.0.7": "127.0.0.1"}, source=source) as proxy:
        async with open_node(nodes.alice) as alice:
            found: list[str] = []
            route = ProxyRoute(Proxy.parse(f"socks5://127.0.0.1:{proxy.port}"), alice.resolver, found.append)
            with await route.open(Dial(Address("100.64.0.7", alice.address.port), None)):
                assert found == named


async def test_dial_back_takes_the_proxy(nodes, monkeypatch) -> None:
    with SocksProxy({"127.77.0.7": "127.0.0.1"}) as proxy:
        async with open_node(nodes.alice) as alice, open_node(nodes.bob) as bob:
            use_proxy(alice, f"socks5://127.0.0.1:{proxy.port}")
            results: list[tuple] = []
            monkeypatch.setattr(bob.core, "dial_back_reply", answer_to, raising=False)
            monkeypatch.setattr(
                alice.core, "dialled_back", lambda *given: results.append(given) or [], raising=False
            )
            alice.links.dial_back(
                DialBack(Address("127.77.0.7", bob.address.port), bob.peer_id, 1, bytes(16))
            )
            await until_async(lambda: results)
            assert results[0][:3] == (bob.peer_id, 1, "")


async def test_https_port_is_reached_through_the_proxy(nodes) -> None:
    with SocksProxy({"100.64.0.7": "127.0.0.1"}) as proxy:
        async with open_node(nodes.alice) as alice:
            carrier = ProxyRoute(Proxy.parse(f"socks5://127.0.0.1:{proxy.port}"), alice.resolver)
            route = HttpsRoute(carrier, lambda peer: alice.address.port)
            dial = Dial(Address("100.64.0.7", 9), alice.peer_id)
            with await route.open(dial) as first, await route.open_parallel(dial, first):
                assert proxy.asked == [("100.64.0.7", alice.address.port)] * 2
