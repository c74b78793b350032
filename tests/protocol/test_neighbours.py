"""Does everybody deal with the same few, and can no peer be left out of the graph that they make?"""

from artifacts import manifest_of, peer
from puller import ME, pulling

from ringgossip.protocol.connections import distance, nearest
from ringgossip.protocol.download.pull import FEW
from ringgossip.wire.messages import HaveMore

PEERS = [peer(number) for number in range(1, 41)]


def test_both_sides_see_the_same_distance_and_nobody_is_near_to_all() -> None:
    assert distance(PEERS[0], PEERS[1]) == distance(PEERS[1], PEERS[0])
    assert nearest(PEERS[0], PEERS[1:], 6) != nearest(PEERS[1], PEERS[2:], 6)


def test_what_a_few_give_reaches_everybody_in_a_few_steps() -> None:
    neighbours = {one: nearest(one, (other for other in PEERS if other != one), 6) for one in PEERS}
    for start in PEERS:
        reached, steps = {start}, 0
        while len(reached) < len(PEERS):
            reached |= {one for one in PEERS if reached.intersection(neighbours[one])}
            steps += 1
            assert steps <= 5


def test_of_those_who_pull_the_same_the_nearest_are_asked() -> None:
    puller, record = pulling(manifest_of(1000))
    puller.link(*PEERS)
    for chunks in ((), tuple(range(1000))):
        for one in PEERS:
            puller.hear(one, HaveMore(record.root, chunks))
    asked = {who for who, _, _ in puller.asked()}
    assert len(asked) == FEW
    assert len(asked - set(nearest(ME, PEERS, FEW))) <= 1, "who was the first to have some"
    puller.check()
