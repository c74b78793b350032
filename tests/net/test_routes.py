"""Routes to a peer: ranking, backoff and fallback."""

import socket
from functools import partial

import pytest
import trio

from ringgossip.identity import Address
from ringgossip.net import routes
from ringgossip.net.routes import Ranking
from ringgossip.net.sockets import connect
from ringgossip.protocol.core import Dial
from tests.helpers.facts import says
from tests.helpers.recording import open_node

HERE, THERE = Dial(Address("127.0.0.1", 1), None), Dial(Address("127.0.0.1", 2), None)


class Detour:
    """A route that connects to the address `to`, or fails with `to` as the reason if it is a string."""

    def __init__(self, name: str, rank: int | None, to: Address | str = "closed") -> None:
        self.name, self.to, self.opened = name, to, 0
        self._rank = rank

    rests = False
    max_cooldown = 900.0

    def rank(self, dial: Dial) -> int | None:
        return self._rank

    def target(self, dial: Dial) -> Address:
        return dial.address

    async def open(self, dial: Dial) -> socket.socket:
        self.opened += 1
        if isinstance(self.to, str):
            raise OSError(self.to)
        return await connect(self.to)

    async def open_parallel(self, dial: Dial, first: socket.socket) -> socket.socket | None:
        return None


def names(ranks: Ranking, dial: Dial, now: float) -> list[str]:
    return [route.name for route in ranks.order(dial, now)]


def test_cheapest_route_is_first_and_inapplicable_ones_are_omitted() -> None:
    ranks = Ranking([Detour("dear", 3), Detour("cheap", 1), Detour("elsewhere", None)])
    assert names(ranks, HERE, 0.0) == ["cheap", "dear"]


def test_failed_route_is_demoted_with_exponential_backoff() -> None:
    cheap, dear = Detour("cheap", 1), Detour("dear", 2)
    ranks = Ranking([cheap, dear])
    now = 0.0
    for pause in (60.0, 120.0, 240.0, 480.0, 900.0, 900.0):
        assert names(ranks, HERE, now) == ["cheap", "dear"]
        assert ranks.failed(cheap, HERE, "closed", now) == (now == 0.0)
        ranks.failed(cheap, HERE, "closed", now + 1)  # a concurrent dial's failure does not count twice
        assert names(ranks, HERE, now + pause - 0.1) == ["dear", "cheap"]
        assert names(ranks, THERE, now) == ["cheap", "dear"]
        now += pause
    ranks.failed(cheap, HERE, "closed", now)
    ranks.failed(dear, HERE, "closed", now)
    assert names(ranks, HERE, now) == ["cheap", "dear"]  # when all routes have failed, all are still tried
    ranks.worked(dear, HERE)
    assert names(ranks, HERE, now) == ["dear", "cheap"]
    ranks.worked(cheap, HERE)
    assert names(ranks, HERE, now) == ["cheap", "dear"]


def test_route_that_is_down_is_last_for_every_peer() -> None:
    cheap, dear = Detour("cheap", 1), Detour("dear", 2)
    ranks = Ranking([cheap, dear])
    assert ranks.failed(cheap, HERE, "closed", 0.0, itself=True)
    assert names(ranks, HERE, 1.0) == names(ranks, THERE, 1.0) == ["dear", "cheap"]
    ranks.worked(cheap, THERE)
    assert names(ranks, HERE, 1.0) == ["cheap", "dear"]


def test_route_failure_state_is_bounded(monkeypatch) -> None:
    monkeypatch.setattr(routes, "_MAX_BREAKERS", 10)
    cheap = Detour("cheap", 1)
    ranks = Ranking([cheap, Detour("dear", 2)])
    for port in range(1, 30):
        ranks.failed(cheap, Dial(Address("127.0.0.1", port), None), "closed", 0.0)
    assert len(ranks._breakers) == 10


def test_cheaper_route_is_offered_again_after_its_backoff() -> None:
    cheap, middle, dear = Detour("cheap", 1), Detour("middle", 2), Detour("dear", 3)
    ranks = Ranking([cheap, middle, dear])
    ranks.failed(cheap, HERE, "closed", 0.0)
    assert [way.name for way in ranks.cheaper(dear, HERE, 1.0)] == ["middle"]
    assert ranks.cheaper(middle, HERE, 1.0) == []
    assert [way.name for way in ranks.cheaper(middle, HERE, 61.0)] == ["cheap"]
    # A link keeps its route even if another dial has since failed on it.
    ranks.failed(middle, HERE, "closed", 1.0)
    assert ranks.cheaper(middle, HERE, 2.0) == []


@pytest.mark.trio
async def test_link_moves_back_to_cheaper_routes_that_its_dial_skipped(nodes, monkeypatch) -> None:
    monkeypatch.setattr("ringgossip.net.links._SHORTEN_INTERVAL", 0.02)
    async with open_node(nodes.bob) as bob, trio.open_nursery() as nursery:
        cheap, middle, dear = Detour("cheap", 1), Detour("middle", 2), Detour("dear", 3, bob.address)
        async with open_node(nodes.alice, routes=[cheap, middle, dear]) as alice:
            nursery.start_soon(alice.links.shorten)
            dial, ranks = Dial(bob.address, bob.peer_id), alice.links._ranking
            for route in (cheap, middle):
                ranks.failed(route, dial, "it was closed", trio.current_time())
            alice.perform([dial])
            steps = [(dear, middle, ["cheap", "middle"]), (middle, cheap, ["cheap"]), (cheap, None, [])]
            for count, (taken, opens, passed) in enumerate(steps, 1):
                await alice.core.until("link_opened", count)
                way = alice.links.current(bob.peer_id).way
                assert (way.route, way.failed) == (taken, dict.fromkeys(passed, "it was closed"))
                if opens is not None:
                    assert not opens.opened
                    opens.to = bob.address
                    ranks._breakers[opens.name, bob.address].until = 0.0
            nursery.cancel_scope.cancel()


@pytest.mark.trio
async def test_next_route_opens_the_link_and_is_tried_first_afterwards(nodes) -> None:
    async with open_node(nodes.bob) as bob:
        closed, open_ = Detour("closed", 1, "it is closed"), Detour("open", 2, bob.address)
        async with open_node(nodes.alice, routes=[closed, open_]) as alice:
            alice.perform([Dial(bob.address, bob.peer_id)])
            await alice.core.until("link_opened")
            [link] = alice.links.all()
            assert link.way is not None
            assert (link.way.route.name, link.way.failed) == ("open", {"closed": "it is closed"})
            alice.perform([Dial(bob.address, bob.peer_id)])
            await alice.core.until("link_opened", 2)
            assert (closed.opened, open_.opened) == (1, 2)


@pytest.mark.trio
async def test_next_route_is_tried_when_a_non_peer_answers(nodes) -> None:
    async def hang_up(stream: trio.SocketStream) -> None:
        await stream.aclose()

    async with open_node(nodes.bob) as bob, trio.open_nursery() as nursery:
        [listener] = await nursery.start(partial(trio.serve_tcp, hang_up, 0, host="127.0.0.1"))
        wrong = Detour("wrong", 1, Address("127.0.0.1", listener.socket.getsockname()[1]))
        async with open_node(nodes.alice, routes=[wrong, Detour("open", 2, bob.address)]) as alice:
            await alice.link(bob)
            assert alice.links.all()[0].way.failed.keys() == {"wrong"}
        nursery.cancel_scope.cancel()


@pytest.mark.trio
async def test_next_route_is_tried_when_another_member_answers(nodes) -> None:
    async with open_node(nodes.bob) as bob, open_node(nodes.carol) as carol:
        ways = [Detour("one", 1, carol.address), Detour("two", 2, bob.address)]
        async with open_node(nodes.alice, routes=ways) as alice:
            alice.perform([Dial(HERE.address, bob.peer_id)])
            opened = await alice.core.until("link_opened", 2)
            assert {name for _, _, name, _ in opened} == {"bob", "carol"}
            link = alice.links.current(bob.peer_id)
            assert link is not None and link.way is not None
            assert link.way.failed == {"one": "carol answered there"}
            assert not alice.core.told("dial_failed")


@pytest.mark.trio
async def test_failed_dial_gives_the_reason_for_each_route(nodes) -> None:
    async with open_node(nodes.alice, routes=[Detour("one", 1, "shut"), Detour("two", 2, "gone")]) as alice:
        alice.perform([Dial(HERE.address, None)])
        assert await alice.core.until("dial_failed") == [(HERE.address, "one: shut; two: gone")]


@pytest.mark.trio
async def test_other_cluster_is_reported_and_the_next_route_is_tried(nodes) -> None:
    async with open_node(nodes.bob) as bob, open_node(nodes.mallory) as mallory:
        first, other = Detour("one", 1, mallory.address), Detour("two", 2, bob.address)
        async with open_node(nodes.alice, routes=[first, other]) as alice:
            alice.perform([Dial(mallory.address, None)])
            await alice.core.until("link_opened")
        async with open_node(nodes.alice, routes=[first, Detour("two", 2, "gone")]) as alice:
            alice.perform([Dial(mallory.address, None)])
            [(_, reason)] = await alice.core.until("dial_failed")
            assert says(reason, "one: ... another cluster") and "two: gone" in reason
            [told] = alice.core.told("keys_refused")
            assert told[-1] == reason
