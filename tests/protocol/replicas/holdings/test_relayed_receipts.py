"""Relayed holdings reports: authentication, replay protection and rate limits."""

from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise
from types import SimpleNamespace

import pytest

from ringgossip.content.catalog import Catalog
from ringgossip.content.record import Record
from ringgossip.identity import PeerId
from ringgossip.identity.member import Member, MemberState
from ringgossip.protocol.core import Effect, LimitHit, Notice, Send
from ringgossip.protocol.membership.node_metadata import MemberMetadata
from ringgossip.protocol.replicas.holdings import relayed_receipts
from ringgossip.protocol.replicas.holdings.relayed_receipts import RELAY_BURST, RELAY_RATE, RelayedReceipts
from ringgossip.protocol.replicas.holdings.replica_map import entry_of
from ringgossip.simulation.signer import Authority
from ringgossip.wire.codec import encode
from ringgossip.wire.messages import Holding, HoldingsList, Interest, Relayed
from tests.helpers.artifacts import CLUSTER, Origin, manifest_of
from tests.helpers.cores import context_of

AUTHORITY = Authority(CLUSTER)
SIGNERS = {name: AUTHORITY.enroll(name) for name in ("alice", "bob", "mia", "mallory")}
NAMES = {signer.certificate.peer_id: name for name, signer in SIGNERS.items()}
ALICE, BOB, MIA, MALLORY = NAMES
ORIGIN = Origin("alice", AUTHORITY)


class Someone:
    """One member. `alice` is the origin and `bob` a holder; each is linked only to the relay `mia`."""

    def __init__(self, name: str, *links: PeerId, boot: int = 7) -> None:
        self.me = SIGNERS[name].certificate.peer_id
        self.holds: list[Record] = []
        self.booked: list[bytes] = []
        self.counted: list[PeerId] = []
        self.refused: list[PeerId] = []
        self.links = list(links)
        self.boots = dict.fromkeys(NAMES, 7) | {self.me: boot}
        context = context_of(
            signer=SIGNERS[name],
            boot=boot,
            inventory=self,
            catalog=Catalog("c"),
            replica_map=SimpleNamespace(
                selected_entries=lambda peer, is_selected: self.booked,
                holders_of_artifacts=lambda artifacts: self.counted,
            ),
            dialing=SimpleNamespace(peers=lambda: self.links, linked=lambda peer: peer in self.links),
            membership=SimpleNamespace(
                member=lambda peer: Member(
                    peer, NAMES[peer], MemberState.ALIVE, self.boots[peer], 0, MemberMetadata(())
                ),
                is_refused=lambda peer: peer in self.refused,
                peer_named=lambda known: next((peer for peer, its in NAMES.items() if its == known), None),
            ),
        )
        self.machine = RelayedReceipts(context, lambda peer: SIGNERS[NAMES[peer]].certificate)

    def is_thin(self, record) -> bool:
        return False

    @property
    def by_origin(self):
        origins = dict.fromkeys(record.origin for record in self.holds)
        return {origin: [record for record in self.holds if record.origin == origin] for origin in origins}

    def count(self):
        return len(self.holds)

    def hold(self, record: Record, now: float) -> list[Relayed]:
        self.holds.append(record)
        self.machine.on_copy_added(record, now)
        return words(self.machine.wake(now))

    def hear(self, word: Relayed, sender: PeerId, now: float = 1.0) -> tuple[list[Relayed], Holding | None]:
        out, holding = self.machine.receive(word, sender, now)
        return words(out), holding


def words(out: Sequence[Effect | Notice]) -> list[Relayed]:
    found = []
    for effect in out:
        if isinstance(effect, LimitHit):
            continue
        assert isinstance(effect, Send)
        assert isinstance(effect.message, Relayed)
        found.append(effect.message)
    return found


def record(name: str) -> Record:
    return ORIGIN.record(manifest_of(1, name), name)


def three() -> tuple[Someone, Someone, Someone]:
    return Someone("alice", MIA), Someone("bob", MIA), Someone("mia", ALICE, BOB, MALLORY)


def test_holder_report_is_relayed_unchanged() -> None:
    alice, bob, mia = three()
    best = record("best.pth")
    [word] = bob.hold(best, 1.0)
    [passed], nothing = mia.hear(word, BOB)
    assert nothing is None
    assert passed == word
    assert alice.hear(passed, MIA) == ([], Holding(entry_of(best), b""))


def test_report_of_a_holder_that_is_too_old_is_dropped() -> None:
    alice, bob, _ = three()
    alice.refused.append(BOB)
    [word] = bob.hold(record("best.pth"), 1.0)
    assert alice.hear(word, MIA) == ([], None)


def test_forged_or_altered_report_is_rejected() -> None:
    alice, bob, _ = three()
    [word] = bob.hold(record("best.pth"), 1.0)
    other = encode(Holding(entry_of(record("other.pth")), b""))
    made_up = replace(word, sender=MALLORY, body=other)
    for forged in (replace(word, body=other), replace(word, number=9), replace(word, boot=9), made_up):
        assert alice.hear(forged, MIA) == ([], None)
    assert alice.hear(word, MIA)[1] is not None


def test_replayed_report_is_rejected() -> None:
    alice, bob, _ = three()
    best = record("best.pth")
    [held] = bob.hold(best, 1.0)
    bob.machine.on_copy_dropped(best, 2.0)
    [dropped] = words(bob.machine.wake(2.0))
    assert alice.hear(held, MIA)[1] is not None
    assert alice.hear(dropped, MIA)[1] == Holding(b"", entry_of(best))
    assert alice.hear(held, MIA) == ([], None)
    assert alice.hear(dropped, MIA) == ([], None)
    # It is also rejected after a restart, because it was addressed to the previous boot.
    assert Someone("alice", MIA, boot=8).hear(held, MIA) == ([], None)


def test_relaying_is_one_hop_and_needs_links() -> None:
    _, bob, mia = three()
    [word] = bob.hold(record("best.pth"), 1.0)
    assert mia.hear(word, MALLORY) == ([], None)  # did not arrive on its author's link
    mia.links.remove(ALICE)
    assert mia.hear(word, BOB) == ([], None)


def test_directly_linked_peers_do_not_use_a_relay() -> None:
    alice, bob, _ = three()
    [word] = bob.hold(record("best.pth"), 1.0)
    alice.links.append(BOB)
    assert alice.hear(word, MIA) == ([], None)
    bob.links.append(ALICE)
    assert bob.hold(record("next.pth"), 2.0) == []


def test_relayed_message_other_than_holdings_is_rejected() -> None:
    alice, bob, _ = three()
    body = encode(Interest(bytes(32), True))
    signed = bob.machine._bytes_to_sign(BOB, ALICE, 7, 7, 50, body)
    assert alice.hear(Relayed(BOB, ALICE, 7, 50, body, SIGNERS["bob"].sign(signed)), MIA) == ([], None)
    garbage = bob.machine._bytes_to_sign(BOB, ALICE, 7, 7, 51, b"\xc1")
    assert alice.hear(Relayed(BOB, ALICE, 7, 51, b"\xc1", SIGNERS["bob"].sign(garbage)), MIA) == ([], None)


def test_relaying_is_rate_limited_per_sender() -> None:
    _, bob, mia = three()
    [word] = bob.hold(record("best.pth"), 1.0)
    passed = sum(bool(mia.hear(word, BOB, now=1.0 + n / 1000)[0]) for n in range(10_000))
    assert passed <= (RELAY_BURST + 10 * RELAY_RATE) / 4096 + 1
    hit, _ = mia.machine.receive(word, BOB, 11.0)
    assert hit == [LimitHit(BOB, "messages that are passed on for it")]
    assert mia.hear(replace(word, sender=MALLORY), MALLORY, now=11.0)[0]


def test_digest_comparison_repairs_missed_and_stale_entries() -> None:
    alice, bob, mia = three()
    best, gone = record("best.pth"), record("gone.pth")
    bob.hold(best, 1.0)  # the report is never relayed
    alice.booked = [entry_of(gone)]  # reported on a link that has since closed
    at = bob.machine.next_wakeup()
    while True:  # until the round that sends digests
        said = [word for word in words(bob.machine.wake(at)) if word.to == ALICE]
        if said:
            break
        at = bob.machine.next_wakeup()
    [digest] = said
    [wanted], _ = alice.hear(digest, MIA, at)
    [passed], _ = mia.hear(wanted, ALICE, at)
    [listed], _ = bob.hear(passed, MIA, at)
    assert alice.hear(listed, MIA, at) == ([], Holding(entry_of(best), entry_of(gone)))
    # Now both agree: nothing follows the next digest.
    [again] = [word for word in words(bob.machine.wake(bob.machine.next_wakeup())) if word.to == ALICE]
    assert alice.hear(again, MIA, at + 40) == ([], None)


def test_unsolicited_list_is_ignored() -> None:
    alice, bob, _ = three()
    body = encode(HoldingsList(True, True, entry_of(record("best.pth"))))
    signed = bob.machine._bytes_to_sign(BOB, ALICE, 7, 7, 1, body)
    assert alice.hear(Relayed(BOB, ALICE, 7, 1, body, SIGNERS["bob"].sign(signed)), MIA) == ([], None)


def test_empty_holder_is_silent_but_queried_if_still_counted() -> None:
    alice, bob, mia = three()
    gone = record("gone.pth")
    alice.counted, alice.booked = [BOB], [entry_of(gone)]  # from bob's previous boot
    assert [words(bob.machine.wake(bob.machine.next_wakeup())) for _ in range(20)] == [[]] * 20
    at = alice.machine.next_wakeup()
    [wanted] = words(alice.machine.wake(at))
    [passed], _ = mia.hear(wanted, ALICE, at)
    [listed], _ = bob.hear(passed, MIA, at)
    assert alice.hear(listed, MIA, at) == ([], Holding(b"", entry_of(gone)))


def test_counted_holder_is_queried_only_after_long_silence() -> None:
    alice, bob, _ = three()
    [word] = bob.hold(record("best.pth"), 1.0)
    alice.hear(word, MIA, 1.0)
    alice.counted = [BOB]
    asked = []
    while (at := alice.machine.next_wakeup()) < 300:
        asked += [at] * len(words(alice.machine.wake(at)))
    assert asked[0] >= 90 and 30 <= min(b - a for a, b in pairwise(asked)) < 60
    # An unsolicited report counts as a reply.
    word = bob.hold(record("next.pth"), 300.0)[0]
    alice.hear(word, MIA, 300.0)
    assert words(alice.machine.wake(alice.machine.next_wakeup())) == []


def test_stale_entry_from_closed_link_is_eventually_removed() -> None:
    alice, bob, mia = three()
    gone, best = record("gone.pth"), record("best.pth")
    alice.counted, alice.booked = [BOB], [entry_of(gone)]  # bob lost the copy, and his report was lost too
    alice.hear(bob.hold(best, 1.0)[0], MIA, 1.0)
    at = 2.0
    said: list[Relayed] = []
    while not said:
        at = bob.machine.next_wakeup()
        said = words(bob.machine.wake(at))
    [wanted], _ = alice.hear(said[0], MIA, at)  # although the digest matches bob's relayed reports
    [passed], _ = mia.hear(wanted, ALICE, at)
    [listed], _ = bob.hear(passed, MIA, at)
    assert alice.hear(listed, MIA, at) == ([], Holding(entry_of(best), entry_of(gone)))


def test_excess_silent_holders_are_queried_a_few_per_round(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(relayed_receipts, "MAX_HOLDERS", 1)
    monkeypatch.setattr(relayed_receipts, "_MIN_QUERIED", 1)
    alice = Someone("alice", MIA)
    alice.counted = [BOB, MALLORY]
    asked = [[word.to for word in words(alice.machine.wake(alice.machine.next_wakeup()))] for _ in range(40)]
    assert max(map(len, asked)) <= 2
    assert {each[0] for each in asked if each} == {BOB, MALLORY}
    assert len(alice.machine._reported) == 1
