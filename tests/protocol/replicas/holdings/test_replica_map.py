"""The replica map: linked peers agree on each other's holdings, and receipts count the right copies."""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pytest import MonkeyPatch

from ringgossip.content.record import Record
from ringgossip.identity import PeerId
from ringgossip.protocol.core import LINK, LimitHit, LinkId, Out, Send
from ringgossip.protocol.replicas.holdings import replica_map
from ringgossip.protocol.replicas.holdings.inventory import Inventory
from ringgossip.protocol.replicas.holdings.replica_map import ReplicaMap, entry_of
from ringgossip.wire.messages import Holding, HoldingsDigest, HoldingsList, HoldingsWanted
from tests.helpers.artifacts import Origin, manifest_of

ON = LinkId(1)
ORIGIN = Origin()
RECORDS = [
    ORIGIN.record(manifest_of(1, f"{name} {sequence}"), str(name), sequence=sequence)
    for name in range(4)
    for sequence in (1, 2)
]


class Keeper:
    """One peer's inventory and replica map."""

    def __init__(self, name: str, seed: int, held: list[Record]) -> None:
        self.me = PeerId(name.encode() * 16)
        self.inventory = Inventory()
        for record in held:
            self.inventory.add(record)
        self.replica_map = ReplicaMap(self.inventory, Random(seed))
        self.replica_map.restore()

    def hold(self, record: Record, now: float, origin: PeerId | None = None) -> Out:
        if self.inventory.holds(record):
            return []
        self.inventory.add(record)
        return self.replica_map.on_copy_added(record, [] if origin is None else [origin], now)

    def drop(self, record: Record, now: float, origin: PeerId | None = None) -> Out:
        self.inventory.remove(record)
        return self.replica_map.on_copy_dropped(record, [] if origin is None else [origin], now)


def talk(one: Keeper, other: Keeper, out: Out, now: float) -> list[bytes]:
    """Deliver `out` from `one` and all replies; return the entries that were new to `other`."""
    new: list[bytes] = []
    queue = [(one, other, effect) for effect in out]
    for _ in range(1000):
        if not queue:
            return new
        teller, hearer, effect = queue.pop(0)
        if isinstance(effect, LimitHit):
            assert effect.member == hearer.me or effect.member == teller.me
            continue
        assert isinstance(effect, Send) and not isinstance(effect.to, str)
        answer, added = hearer.replica_map.receive(effect.message, teller.me, ON, now)
        if hearer is other:
            new += added
        queue += [(hearer, teller, more) for more in answer]
    raise AssertionError("they never stop talking")


def test_copies_still_count_while_a_long_list_arrives() -> None:
    holder, replicas = PeerId(b"a" * 16), Keeper("b", 2, []).replica_map
    first, last, gone = RECORDS[0:6:2]
    replicas.apply_announcement(Holding(b"".join(map(entry_of, (first, last, gone))), b""), holder)
    replicas.receive(HoldingsDigest(2, bytes(16)), holder, ON, 10.0)
    replicas.receive(HoldingsList(True, False, entry_of(first)), holder, ON, 10.0)
    assert replicas.holders(last) == [holder]
    replicas.receive(HoldingsList(False, True, entry_of(last)), holder, ON, 20.0)
    assert replicas.take_dropped() == [entry_of(gone)]


HELD = st.lists(st.sampled_from(RECORDS), max_size=5)


@given(st.integers(), HELD, HELD)
def test_replica_maps_converge_after_any_history(seed: int, mine: list[Record], theirs: list[Record]) -> None:
    rng, now = Random(seed), 0.0
    alice, bob = Keeper("a", 1, mine), Keeper("b", 2, theirs)
    linked = False
    for _ in range(40):
        now += rng.random() * 3
        one, other = (alice, bob) if rng.random() < 0.5 else (bob, alice)
        record = RECORDS[rng.randrange(len(RECORDS))]
        if linked:
            talk(one, other, one.replica_map.wake(now), now)
        match rng.randrange(5):
            case 0 | 1:
                out = one.hold(record, now, other.me if rng.random() < 0.5 else None)
            case 2:
                out = one.drop(record, now)
            case 3 if linked:
                linked = False
                alice.replica_map.on_link_broken(bob.me)
                bob.replica_map.on_link_broken(alice.me)
                continue
            case 4 if not linked:
                linked = True
                talk(alice, bob, alice.replica_map.on_link_opened(bob.me, now), now)
                out, one, other = bob.replica_map.on_link_opened(alice.me, now), bob, alice
            case _:
                continue
        if linked:
            talk(one, other, out, now)
    if not linked:
        talk(alice, bob, alice.replica_map.on_link_opened(bob.me, now), now)
        talk(bob, alice, bob.replica_map.on_link_opened(alice.me, now), now)
    for _ in range(3):
        now += 320.0  # the digest interval grows from 30 seconds to five minutes
        for one, other in ((alice, bob), (bob, alice)):
            assert one.replica_map.next_wakeup() <= now
            talk(one, other, one.replica_map.wake(now), now)
            assert one.replica_map.next_wakeup() > now
    for one, other in ((alice, bob), (bob, alice)):
        for record in RECORDS:
            assert (one.me in other.replica_map.holders(record)) == one.inventory.holds(record)
            later = any(
                r.key == record.key and r.sequence >= record.sequence for r in one.inventory.versions()
            )
            assert (one.me in other.replica_map.holders_of_this_or_later(record)) == later
        (digest,) = one.replica_map.wake(now + 320.0)
        assert isinstance(digest, Send)
        assert other.replica_map.receive(digest.message, one.me, ON, now + 320.0) == ([], [])


def test_versions_with_the_same_sequence_have_separate_receipts() -> None:
    """Two contents share a sequence only at the maximum sequence or when the origin equivocates."""
    theirs, ours = (ORIGIN.record(manifest_of(1, text), "m", sequence=7) for text in ("theirs", "ours"))
    alice, bob = Keeper("a", 1, [theirs]), Keeper("b", 2, [])
    talk(alice, bob, alice.replica_map.on_link_opened(bob.me, 0.0), 0.0)
    assert bob.replica_map.holders_of_this_or_later(theirs) == [alice.me]
    assert bob.replica_map.holders_of_this_or_later(ours) == []


def test_copy_is_reported_once_across_comparisons() -> None:
    alice, bob = Keeper("a", 1, RECORDS[:3]), Keeper("b", 2, [])
    assert len(talk(alice, bob, alice.replica_map.on_link_opened(bob.me, 0.0), 0.0)) == 3
    bob.replica_map.on_link_opened(alice.me, 0.0)
    # An update was lost with the link. The full list is resent, and only the missed entry counts as new.
    alice.replica_map._linked.clear()
    alice.hold(RECORDS[3], 1.0)
    again = talk(alice, bob, alice.replica_map.on_link_opened(bob.me, 50.0), 50.0)
    assert again == [entry_of(RECORDS[3])]


def test_unsolicited_list_is_ignored() -> None:
    bob = Keeper("b", 2, [])
    bob.replica_map.on_link_opened(PeerId(b"a" * 16), 0.0)
    entries = b"".join(map(entry_of, RECORDS))
    assert bob.replica_map.receive(HoldingsList(True, True, entries), PeerId(b"a" * 16), ON, 1.0) == ([], [])
    assert bob.replica_map.holders(RECORDS[0]) == []


def test_list_replies_are_rate_limited() -> None:
    alice = Keeper("a", 1, RECORDS)
    bob = PeerId(b"b" * 16)
    alice.replica_map.on_link_opened(bob, 0.0)
    assert len(alice.replica_map.receive(HoldingsWanted(), bob, ON, 1.0)[0]) == 1
    assert alice.replica_map.receive(HoldingsWanted(), bob, ON, 2.0)[0] == []
    assert len(alice.replica_map.receive(HoldingsWanted(), bob, ON, 6.1)[0]) == 1


@pytest.mark.slow
def test_long_list_is_split_and_empty_list_is_one_message() -> None:
    many = [ORIGIN.record(manifest_of(1), f"{number}") for number in range(1100)]
    bob = PeerId(b"b" * 16)
    for held, parts in ((many, [(True, False), (False, True)]), ([], [(True, True)])):
        out = Keeper("a", 1, held).replica_map.receive(HoldingsWanted(), bob, ON, 1.0)[0]
        lists = [effect.message for effect in out if isinstance(effect, Send)]
        assert [(a.first, a.last) for a in lists if isinstance(a, HoldingsList)] == parts


def test_a_version_held_twice_is_announced_once_and_dropped_with_the_last() -> None:
    alice, bob = Keeper("a", 1, []), PeerId(b"b" * 16)
    twin = ORIGIN.record(manifest_of(1, "0 1"), "0", metadata={"quality": 1})
    assert entry_of(twin) == entry_of(RECORDS[0])
    alice.replica_map.on_link_opened(bob, 0.0)
    xor = alice.replica_map._own_xor
    assert alice.hold(RECORDS[0], 1.0) == alice.hold(twin, 1.0) == []
    after = alice.replica_map._own_xor.to_bytes(16, "big")
    assert alice.replica_map.wake(2.0) == [Send(bob, Holding(entry_of(twin), b"", 1, after), LINK)]
    assert alice.drop(RECORDS[0], 3.0) == alice.drop(twin, 3.0) == alice.drop(twin, 3.0) == []
    assert alice.replica_map.wake(4.0) == [Send(bob, Holding(b"", entry_of(twin), 0, bytes(16)), LINK)]
    assert xor == alice.replica_map._own_xor == 0
    assert alice.replica_map.wake(100.0) == [Send(bob, HoldingsDigest(0, bytes(16)), LINK)]


def test_origin_is_notified_immediately_and_others_in_batches() -> None:
    alice, bob, carol = Keeper("a", 1, RECORDS[:1]), PeerId(b"b" * 16), PeerId(b"c" * 16)
    for neighbour in (bob, carol):
        alice.replica_map.on_link_opened(neighbour, 0.0)
    new, old = entry_of(RECORDS[1]), entry_of(RECORDS[0])
    assert alice.hold(RECORDS[1], 1.0, bob) == [Send(bob, Holding(new, b""), LINK)]
    assert alice.replica_map.wake(1.5) == []
    assert alice.drop(RECORDS[0], 1.5, bob) == [Send(bob, Holding(b"", old), LINK)], (
        "or it would count what went"
    )
    word = Holding(new, old, 1, alice.replica_map._own_xor.to_bytes(16, "big"))
    assert alice.replica_map.wake(2.0) == [Send(carol, word, LINK)]
    assert alice.hold(RECORDS[2], 3.0, bob) != []
    assert [send.to for send in alice.replica_map.wake(4.0) if isinstance(send, Send)] == [carol]


def test_pending_updates_are_flushed_before_digests_and_lists() -> None:
    """Otherwise the digests would differ by the pending updates and trigger a full list transfer."""
    bob, carol = PeerId(b"b" * 16), PeerId(b"c" * 16)

    def said(out: Out) -> list[tuple[PeerId, type]]:
        return [(send.to, type(send.message)) for send in out if isinstance(send, Send)]  # type: ignore[misc]

    def with_news() -> tuple[ReplicaMap, float]:
        alice = Keeper("a", 1, [])
        alice.replica_map.on_link_opened(bob, 0.0)
        compares_at = alice.replica_map.next_wakeup()
        alice.hold(RECORDS[0], compares_at - 0.5)
        return alice.replica_map, compares_at

    replica_map, now = with_news()
    assert said(replica_map.wake(now)) == [(bob, Holding)]
    replica_map, now = with_news()
    assert said(replica_map.on_link_opened(carol, now)) == [(bob, Holding), (carol, HoldingsDigest)]
    replica_map, now = with_news()
    assert said(replica_map.receive(HoldingsWanted(), bob, ON, now)[0]) == [
        (bob, Holding),
        (bob, HoldingsList),
    ]


def test_digest_interval_backs_off_until_a_change() -> None:
    alice, bob = Keeper("a", 1, []), PeerId(b"b" * 16)
    alice.replica_map.on_link_opened(bob, 0.0)
    gaps = []
    for _ in range(5):
        now = alice.replica_map.next_wakeup()
        assert len(alice.replica_map.wake(now)) == 1
        gaps.append(alice.replica_map.next_wakeup() - now)
    assert 45 <= gaps[0] <= 75 and all(180 <= gap <= 300 for gap in gaps[2:])
    alice.hold(RECORDS[0], now + 1.0)
    alice.replica_map.wake(now + 2.0)
    assert alice.replica_map.next_wakeup() <= now + 2.0 + 37.5
    assert len(alice.replica_map.wake(now + 40.0)) == 1
    assert alice.replica_map.next_wakeup() <= now + 40.0 + 75.0


def test_lost_update_is_detected_by_the_next() -> None:
    alice, bob = Keeper("a", 1, []), Keeper("b", 2, [])
    alice.replica_map.on_link_opened(bob.me, 0.0)
    alice.hold(RECORDS[0], 1.0)
    assert alice.replica_map.wake(2.0) != []
    alice.hold(RECORDS[2], 3.0)
    assert len(talk(alice, bob, alice.replica_map.wake(4.0), 4.0)) == 2


def test_full_table_still_matches_the_digest(monkeypatch: MonkeyPatch) -> None:
    monkeypatch.setattr("ringgossip.protocol.replicas.holdings.replica_map.MAX_PER_PEER", 3)
    one, other = Keeper("a", 1, RECORDS[:6]), Keeper("b", 2, [])
    talk(one, other, one.replica_map.on_link_opened(other.me, 0.0), 0.0)
    assert sum(one.me in other.replica_map.holders(record) for record in RECORDS) == 3
    digest = HoldingsDigest(6, one.replica_map._own_xor.to_bytes(16, "big"))
    effects, added = other.replica_map.receive(digest, one.me, ON, 60.0)
    assert ([type(effect) for effect in effects], added) == ([LimitHit], [])  # and no request for a list
    one.replica_map.on_link_opened(other.me, 60.0)
    for record in RECORDS[:4]:  # some fit in the table and some did not
        one.drop(record, 61.0)
    one.hold(RECORDS[6], 61.0)
    talk(one, other, one.replica_map.wake(62.0), 62.0)
    digest = HoldingsDigest(3, one.replica_map._own_xor.to_bytes(16, "big"))
    assert other.replica_map.receive(digest, one.me, ON, 90.0) == ([], [])


def test_limit_is_reported_if_a_record_announced_the_copy_before_the_link_opened(monkeypatch) -> None:
    monkeypatch.setattr("ringgossip.protocol.replicas.holdings.replica_map.MAX_PER_PEER", 0)
    alice, bob = PeerId(b"a" * 16), PeerId(b"b" * 16)
    [digest] = Keeper("a", 1, RECORDS[:1]).replica_map.on_link_opened(bob, 0.0)
    bobs_map = Keeper("b", 2, []).replica_map
    bobs_map.apply_announcement(Holding(entry_of(RECORDS[0]), b""), alice)
    assert bobs_map.receive(digest.message, alice, ON, 1.0)[0] == [
        LimitHit(alice, "copies that it says it holds")
    ]


def test_peer_that_takes_over_a_slot_begins_with_unknown_holdings(monkeypatch: MonkeyPatch) -> None:
    monkeypatch.setattr("ringgossip.protocol.replicas.holdings.replica_map._MAX_PEERS", 1)
    gone, new, replicas = PeerId(b"a" * 16), PeerId(b"c" * 16), Keeper("b", 2, []).replica_map
    replicas.receive(HoldingsDigest(0, bytes(16)), gone, ON, 10.0)
    assert replicas.knows_holdings(gone)
    replicas.apply_announcement(Holding(entry_of(RECORDS[0]), b""), new)
    assert not replicas.knows_holdings(new)


def listing(count: int) -> tuple[Keeper, Keeper]:
    alice, bob = Keeper("a", 1, []), Keeper("b", 2, [])
    for number in range(count):
        alice.replica_map._note_own(number.to_bytes(32, "big") + bytes(40))
    return alice, bob


@pytest.mark.parametrize("count", [5000, pytest.param(500_000, marks=pytest.mark.release)])
def test_long_list_waits_for_its_receiver_and_is_requested_once(count: int) -> None:
    alice, bob = listing(count)
    [digest] = in_flight = alice.replica_map.on_link_opened(bob.me, 0.0)
    now, sent = 0.0, 0
    while in_flight:
        now += 60.0  # The link is so slow that a digest follows each page.
        answers = (
            bob.replica_map.receive(send.message, alice.me, ON, now)[0] for send in (*in_flight, digest)
        )
        requests = [request.message for answer in answers for request in answer]
        in_flight = [send for one in requests for send in alice.replica_map.receive(one, bob.me, ON, now)[0]]
        queued = sum(len(send.message.entries) for send in in_flight)
        sent += queued
        assert queued < 200_000 and sent <= 72 * count
    assert len(bob.replica_map.entries_held_by(alice.me)) == count and bob.replica_map.knows_holdings(
        alice.me
    )


def test_changes_between_two_pages_count(monkeypatch: MonkeyPatch) -> None:
    monkeypatch.setattr(replica_map, "_PAGE", 1)
    first, dropped, regained = RECORDS[0:6:2]
    alice, bob = Keeper("a", 1, [first, dropped]), Keeper("b", 2, [])
    bob.replica_map.apply_announcement(Holding(entry_of(regained), b""), alice.me)
    [send] = alice.replica_map.on_link_opened(bob.me, 0.0)
    for hearer, teller in (bob, alice), (alice, bob), (bob, alice):
        [send], _ = hearer.replica_map.receive(send.message, teller.me, ON, 0.0)
    talk(alice, bob, alice.drop(dropped, 1.0, bob.me) + alice.hold(regained, 1.0, bob.me), 1.0)
    talk(bob, alice, [send], 2.0)
    assert set(bob.replica_map.entries_held_by(alice.me)) == {entry_of(first), entry_of(regained)}


def test_next_member_does_not_inherit_the_copies_of_a_forgotten_one() -> None:
    gone, new, replicas = PeerId(b"a" * 16), PeerId(b"c" * 16), Keeper("b", 2, []).replica_map
    replicas.apply_announcement(Holding(b"".join(map(entry_of, RECORDS[:2])), b""), gone)
    assert [replicas.forget(gone, [entry]) for entry in replicas.entries_held_by(gone)] == [False, True]
    replicas.apply_announcement(Holding(entry_of(RECORDS[1]), b""), new)
    assert list(map(replicas.holders, RECORDS[:2])) == [[], [new]] and not replicas.take_dropped()
