"""Token nodes have no gossip key, so they are reached only over links."""

from typing import Any

from ringgossip.protocol.membership.member_table import ALIVE, entry_of
from ringgossip.protocol.membership.node_metadata import JOINED
from ringgossip.protocol.membership.routes import Routes
from tests.helpers.member_network import metadata_of, pulse_of

NEW = metadata_of("new")
SPOT = metadata_of("spot", abilities=frozenset({JOINED}))


def test_no_datagrams_to_or_from_token_nodes() -> None:
    ping: Any = pulse_of(NEW)
    joined, enrolled = entry_of(SPOT, 0, ALIVE), entry_of(NEW, 0, ALIVE)
    for routes, entry in ((Routes(), joined), (Routes(by_link_alone=True), enrolled)):
        assert routes.send(entry, ping) == routes.probe(entry, ping) == []
        assert (routes.address(entry), routes.datagram_addresses(entry)) == (None, [])
        assert routes.addresses(entry), "it can be dialled there"
        assert not routes.answered_on_link(entry, 9.0), "nothing is blocked"
    assert Routes().send(enrolled, ping)
