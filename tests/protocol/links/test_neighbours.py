"""Neighbour selection: each peer uses a few stable neighbours, and the resulting graph is connected."""

from ringgossip.protocol.download.pull import MAX_PARTIAL_SOURCES
from ringgossip.protocol.links.connections import distance, nearest
from ringgossip.wire.messages import HaveMore
from tests.helpers.artifacts import manifest_of, peer
from tests.helpers.puller import ME, pulling

PEERS = [peer(number) for number in range(1, 41)]


def test_distance_is_symmetric_and_neighbour_sets_differ() -> None:
    assert distance(PEERS[0], PEERS[1]) == distance(PEERS[1], PEERS[0])
    assert nearest(PEERS[0], PEERS[1:], 6) != nearest(PEERS[1], PEERS[2:], 6)


def test_neighbour_graph_has_small_diameter() -> None:
    neighbours = {one: nearest(one, (other for other in PEERS if other != one), 6) for one in PEERS}
    for start in PEERS:
        reached, steps = {start}, 0
        while len(reached) < len(PEERS):
            reached |= {one for one in PEERS if reached.intersection(neighbours[one])}
            steps += 1
            assert steps <= 5


def test_nearest_partial_holders_are_preferred() -> None:
    puller, record = pulling(manifest_of(1000))
    puller.link(*PEERS)
    for chunks in ((), tuple(range(1000))):
        for one in PEERS:
            puller.hear(one, HaveMore(record.root, chunks))
    asked = {who for who, _, _ in puller.asked()}
    assert len(asked) == MAX_PARTIAL_SOURCES
    assert len(asked - set(nearest(ME, PEERS, MAX_PARTIAL_SOURCES))) <= 1, "who was the first to have some"
    puller.check()
