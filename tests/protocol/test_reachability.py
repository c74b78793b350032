"""Reachability checks (dial-back and echo), which must not let a peer direct dials at a third party."""

import pytest

from ringgossip.errors import PeerMisbehaved
from ringgossip.protocol.core import LINK, DialBack, Send
from ringgossip.protocol.reachability import (
    DIAL_BACK_WINDOW,
    ECHO_HEADER,
    FILLERS,
    MAX_DIAL_BACKS,
    DialBackResults,
    answer_to,
    datagram_size,
)
from ringgossip.simulation.specs import PeerSpec
from ringgossip.simulation.world import World
from ringgossip.wire.codec import encode
from ringgossip.wire.messages import MAX_DATAGRAM_PLAINTEXT, DialBackWanted, Echo
from ringgossip.wire.seal import OVERHEAD_BYTES
from tests.helpers.cores import core, give_input, quiet, world_of

TOKEN = bytes(16)


def heard_by(world: World, index: int) -> list[DialBackResults]:
    """Run a reachability check from peer `index` and return the results after ten seconds."""
    asking = core(world, index)
    for again in (False, *[True] * 9):
        give_input(world.nodes[index], asking.ask_reachability, again)
        world.run(1.0)
    return asking.machines.reachability.results


def test_open_peer_is_reachable_by_connection_and_datagram() -> None:
    world = world_of(*quiet(3))
    for heard in heard_by(world, 0):
        assert list(heard.addresses.values()) == [""]
        assert datagram_size(heard) == 1232
        assert heard.clock is not None and heard.complete
    assert len(core(world, 0).machines.reachability.results) == 2


def test_peer_behind_nat_is_reported_unreachable() -> None:
    world = world_of(PeerSpec("inside", accepts=False), PeerSpec("outside"))
    [heard] = heard_by(world, 0)
    assert list(heard.addresses.values()) == ["nobody answers"]


def test_blocked_datagrams_are_detected() -> None:
    world = world_of(PeerSpec("quiet", udp_blocked=True), PeerSpec("loud"))
    [heard] = heard_by(world, 0)
    assert (datagram_size(heard), heard.complete) == (0, False)
    assert list(heard.addresses.values()) == [""]


def test_the_largest_echo_fills_a_datagram() -> None:
    message = Echo(1 << 31, False, bytes(FILLERS[-1]))
    assert len(encode(message)) == MAX_DATAGRAM_PLAINTEXT == FILLERS[-1] + ECHO_HEADER
    assert MAX_DATAGRAM_PLAINTEXT + OVERHEAD_BYTES == 1232


def test_echo_reply_is_not_echoed() -> None:
    world = world_of(*quiet(2))
    one, other = core(world, 0), core(world, 1)
    [address] = one.machines.membership.addresses(other.me)[:1]
    assert one.receive(Echo(7, True, b"abc"), other.me, address, 1e3) == []
    effects = one.receive(Echo(7, False, b"abc"), other.me, address, 1e3)
    [back] = [effect for effect in effects if type(effect) is Send]
    assert (back.to, back.message) == (address, Echo(7, True, b"abc"))


def test_dial_back_is_rate_limited_and_only_to_the_requester() -> None:
    world = world_of(*quiet(3))
    one, other, third = (core(world, index) for index in range(3))
    reach, [own] = one.machines.reachability, one.machines.membership.addresses(other.me)[:1]
    [elsewhere] = one.machines.membership.addresses(third.me)[:1]

    [refused] = reach.receive(DialBackWanted(1, str(elsewhere), TOKEN), other.me, own, 0.0)
    assert isinstance(refused, Send) and refused.lane is LINK
    with pytest.raises(PeerMisbehaved):
        reach.receive(DialBackWanted(1, "no address", TOKEN), other.me, own, 0.0)

    wanted = DialBackWanted(2, str(own), TOKEN)
    out = [reach.receive(wanted, other.me, own, float(second))[0] for second in range(MAX_DIAL_BACKS + 2)]
    assert [type(effect) for effect in out] == [DialBack] * MAX_DIAL_BACKS + [Send] * 2
    assert out[0] == DialBack(own, other.me, 2, TOKEN)
    [later] = reach.receive(wanted, other.me, own, DIAL_BACK_WINDOW + MAX_DIAL_BACKS)
    assert type(later) is DialBack


def test_only_an_issued_dial_back_token_is_answered() -> None:
    world = world_of(*quiet(2))
    one = core(world, 0)
    assert one.query.dial_back_reply(TOKEN) == b""
    asked = [
        effect.message
        for effect in one.ask_reachability(False, 1e3)
        if type(effect) is Send and isinstance(effect.message, DialBackWanted)
    ]
    assert [one.query.dial_back_reply(message.token) for message in asked] == [answer_to(asked[0].token)]
