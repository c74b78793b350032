"""Rumor mongering: new records are gossiped immediately, to a few peers, a bounded number of times."""

from random import Random

from ringgossip.identity import Address, PeerId
from ringgossip.protocol.catalog.rumors import Rumors
from ringgossip.protocol.core import DATAGRAM, LINK, NEVER, LinkId, Send
from ringgossip.protocol.settings import RumorSettings
from ringgossip.wire.codec import encode
from ringgossip.wire.messages import MAX_DATAGRAM_PLAINTEXT, News, NewsKnown
from tests.helpers.artifacts import Origin, manifest_of, peer

ORIGIN = Origin()
RECORDS = [ORIGIN.record(manifest_of(1), f"{number:0200}") for number in range(300)]
PEERS = [peer(number) for number in range(1, 6)]
SOMEWHERE = Address("127.0.0.1", 9)


# Table 1 of Demers et al. with k = 4: feedback with a counter, and partners drawn at random.
ANSWERED = {"feedback": True, "once": False, "lose_interest": 4}


def rumors(linked: bool = True, answered: bool = False, **settings: float) -> Rumors:
    return Rumors(
        settings=RumorSettings(**(ANSWERED if answered else {}) | settings),  # type: ignore[arg-type]
        rng=Random(1),
        partners=lambda count: PEERS[:count],
        route=lambda whom: linked or SOMEWHERE,
        members=lambda: 6,
    )


def test_rumor_is_forwarded_immediately_but_not_to_its_sender() -> None:
    out = rumors().spread(RECORDS[0], 0.0, but=PEERS[1])
    assert out == [Send(PEERS[index], News((RECORDS[0].packed,)), LINK) for index in (0, 2, 3)]


def test_own_records_that_await_the_next_round_can_be_sent_at_once() -> None:
    machine = rumors()
    assert machine.spread(RECORDS[0], 0.0) and not machine.spread(RECORDS[1], 0.0)
    assert machine.broadcast_own() == [Send(other, News((RECORDS[1].packed,)), LINK) for other in PEERS]
    assert machine.broadcast_own() == []


def test_rumor_is_resent_once_to_new_partners() -> None:
    machine = rumors(fanout=2)
    assert len(machine.spread(RECORDS[0], 0.0, but=PEERS[3])) == 2
    machine._partners = lambda count: PEERS[-count - 1 :]  # peers 3 to 5; only peer 3 has not heard it
    machine.heard([RECORDS[0].hash[:8]], PEERS[4], LinkId(1))
    assert machine.wake(machine.next_wakeup()) == [Send(PEERS[2], News((RECORDS[0].packed,)), LINK)]
    assert machine.hot() == 0 and machine.next_wakeup() == NEVER


def test_rumor_sent_by_datagram_is_resent() -> None:
    machine = rumors(linked=False)
    machine.spread(RECORDS[0], 0.0)
    assert len(machine.wake(machine.next_wakeup())) == 3


def test_own_record_goes_to_all_and_later_ones_are_batched() -> None:
    machine = rumors()
    assert machine.spread(RECORDS[0], 0.0) == [Send(who, News((RECORDS[0].packed,)), LINK) for who in PEERS]
    assert machine.spread(RECORDS[1], 0.01) == machine.spread(RECORDS[2], 0.02) == []
    both = News((RECORDS[1].packed, RECORDS[2].packed))
    assert machine.wake(machine.next_wakeup()) == [Send(who, both, LINK) for who in PEERS]
    assert machine.hot() == 0


def test_rumor_from_its_author_is_forwarded_once_after_a_delay() -> None:
    machine = rumors()
    author = RECORDS[0].signer
    assert machine.spread(RECORDS[0], 0.0, but=author) == []
    assert len(machine.wake(machine.next_wakeup())) == 3
    assert machine.hot() == 0
    # If the cluster is larger than the author's fanout, every peer forwards immediately.
    assert len(rumors(wide=5).spread(RECORDS[0], 0.0, but=author)) == 3


def test_rumor_rounds_grow_with_cluster_size() -> None:
    for members, calls in ((64, 6), (65, 9), (1000, 12), (20_000, 15)):
        machine = rumors()
        machine._members = lambda count=members: count  # type: ignore[misc]
        machine.spread(RECORDS[0], 0.0, but=PEERS[0])
        rounds = 1
        while machine.next_wakeup() < NEVER:
            machine.wake(machine.next_wakeup())
            rounds += 1
        assert rounds * 3 == calls, members


def test_rumor_stops_after_enough_known_replies() -> None:
    machine = rumors(answered=True)
    machine.spread(RECORDS[0], 0.0)
    assert machine.wake(machine.next_wakeup()) != []
    known = NewsKnown(RECORDS[0].hash[:8] + b"whatever")
    for number in range(4):
        assert machine.hot() == 1
        machine.receive(known, PEERS[number], LinkId(1), 1.0)
    assert machine.hot() == 0
    assert machine.wake(machine.next_wakeup()) == []
    assert machine.next_wakeup() == NEVER


def test_rumor_without_replies_is_sent_a_bounded_number_of_times() -> None:
    machine, rounds = rumors(answered=True), 0
    machine.spread(RECORDS[0], 0.0)
    while machine.next_wakeup() < NEVER:
        now = machine.next_wakeup()
        rounds += bool(machine.wake(now))
        assert machine.next_wakeup() > now
    assert rounds == 19


def test_a_newer_version_ends_the_rumor_of_the_older() -> None:
    machine = rumors()
    machine.spread(RECORDS[0], 0.0)
    newer = ORIGIN.record(manifest_of(1, "new"), RECORDS[0].name, sequence=2)
    machine.spread(newer, 0.1, but=PEERS[4])
    machine._partners = lambda count: PEERS[3:]
    (first, *_) = machine.wake(machine.next_wakeup())
    assert isinstance(first, Send)
    assert first.message == News((newer.packed,))


def test_rumor_flood_is_bounded() -> None:
    machine = rumors()
    sent = [effect for record in RECORDS for effect in machine.spread(record, 0.0, but=PEERS[4])]
    assert machine.hot() == 256
    assert len(sent) == 64 * 3


def test_rumors_fit_in_datagrams() -> None:
    machine = rumors(linked=False)
    for record in RECORDS[:40]:
        machine.spread(record, 0.0)
    out = machine.wake(machine.next_wakeup())
    assert len(out) > 3
    for effect in out:
        assert isinstance(effect, Send)
        assert effect.lane is DATAGRAM
        assert len(encode(effect.message)) <= MAX_DATAGRAM_PLAINTEXT


def test_known_reply_uses_the_incoming_lane() -> None:
    machine, prefix = rumors(answered=True), RECORDS[0].hash[:8]
    whom: PeerId = PEERS[0]
    assert machine.heard([prefix], whom, SOMEWHERE) == [Send(SOMEWHERE, NewsKnown(prefix), DATAGRAM)]
    assert machine.heard([prefix], whom, LinkId(3)) == [Send(whom, NewsKnown(prefix), LINK)]
    assert machine.heard([], whom, LinkId(3)) == []


def test_hot_rumors_are_sent_on_request() -> None:
    machine = rumors()
    assert machine.give(PEERS[0], 0.0) == []
    machine.spread(RECORDS[0], 0.0)
    assert machine.give(PEERS[0], 0.1) == [Send(PEERS[0], News((RECORDS[0].packed,)), LINK)]


def test_by_round_counter_resets_when_a_peer_needed_the_rumor() -> None:
    machine = rumors(answered=True, by_round=True, fanout=2, lose_interest=2, burst=0)
    machine.spread(RECORDS[0], 0.0)
    known = NewsKnown(RECORDS[0].hash[:8])
    for answers, hot in ((2, 1), (1, 1), (2, 1), (0, 1), (2, 1), (2, 0)):
        machine.wake(machine.next_wakeup())
        for number in range(answers):
            machine.receive(known, PEERS[number], LinkId(1), 1.0)
        if not hot:
            machine.wake(machine.next_wakeup())
        assert machine.hot() == hot
