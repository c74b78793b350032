"""Token nodes are hidden from older releases, whose member lists must still compare equal."""

from typing import Any

import pytest
from member_network import card_of, pulse_of

from ringgossip.protocol.membership.gossip import PULSE, Broadcaster
from ringgossip.protocol.membership.member_table import ALIVE, SUSPECT, MemberTable, standing_of
from ringgossip.protocol.membership.node_metadata import JOINED, TOKENS, NodeMetadata
from ringgossip.protocol.membership.push_pull import compare, pages
from ringgossip.protocol.membership.routes import Routes

NEW, OLD = card_of("new", abilities=frozenset({TOKENS})), card_of("old")
SPOT = card_of("spot", abilities=frozenset({TOKENS, JOINED}))


def table_of(me: NodeMetadata, *others: NodeMetadata) -> MemberTable:
    member_table = MemberTable(me, 100)
    for meta in others:
        member_table.put(standing_of(meta, 0, ALIVE), 0.0)
    return member_table


def digest_in(message: Any) -> int:
    digest: int = PULSE.unpack(message.pulse)[3]
    return digest


@pytest.fixture
def broadcaster() -> Broadcaster:
    member_table = table_of(NEW, OLD, SPOT)
    return Broadcaster(member_table=member_table, me=member_table.by_key[NEW.key], factor=4)


def test_digest_covers_only_members_the_recipient_can_see(broadcaster: Broadcaster) -> None:
    for listener, theirs in ((OLD, table_of(OLD, NEW)), (SPOT, table_of(SPOT, NEW, OLD))):
        standing = standing_of(listener, 0, ALIVE)
        assert (
            digest_in(broadcaster.ping(1, standing))
            == digest_in(broadcaster.ack(1, standing))
            == theirs.digest_with(NEW)
        )
    assert digest_in(broadcaster.ack(1, None)) == table_of(OLD, NEW).digest, "a stranger may be old"


def test_token_node_updates_go_only_to_capable_members(broadcaster: Broadcaster) -> None:
    broadcaster.introduce(SPOT, b"certificate")
    broadcaster.tell(standing_of(SPOT, 0, SUSPECT), b"mia.")
    old, spot = standing_of(OLD, 0, ALIVE), standing_of(SPOT, 0, ALIVE)
    assert (broadcaster.gossip(old), broadcaster.gossip(None), broadcaster.ping(1, old).updates) == (
        None,
        None,
        b"",
    )
    broadcaster.introduce(NEW, b"")
    assert broadcaster.gossip(old).metas == (NEW.packed,)  # type: ignore[union-attr]
    told = broadcaster.gossip(spot)
    assert told is not None
    assert (set(told.metas), told.certificates) == ({NEW.packed, SPOT.packed}, (b"certificate",))
    assert told.updates[:8] == broadcaster.ping(1, spot).updates[:8] == SPOT.key


def test_lists_for_older_members_omit_token_nodes() -> None:
    ours, theirs = table_of(NEW, OLD, SPOT), table_of(OLD, NEW)
    [page] = pages(ours, True, OLD)
    assert SPOT.key not in page.states
    found = compare(page, theirs, NEW)
    assert not (found.better or found.strangers or found.wanted)
    [page] = pages(theirs, True, NEW)
    assert not compare(page, ours, OLD).better, "it is told nothing that it could not believe"
    [page] = pages(ours, True, SPOT)
    assert SPOT.key in page.states


def test_no_datagrams_to_or_from_token_nodes() -> None:
    ping: Any = pulse_of(NEW)
    joined, enrolled = standing_of(SPOT, 0, ALIVE), standing_of(NEW, 0, ALIVE)
    for routes, standing in ((Routes(), joined), (Routes(by_link_alone=True), enrolled)):
        assert routes.send(standing, ping) == routes.probe(standing, ping) == []
        assert (routes.address(standing), routes.datagram_addresses(standing)) == (None, [])
        assert routes.addresses(standing), "it can be dialled there"
        assert not routes.answered_on_link(standing, 9.0), "nothing is blocked"
    assert Routes().send(enrolled, ping)
