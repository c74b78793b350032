"""Catalogs that are offered the same items converge, in any order."""

import random
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ringgossip.content.catalog import Catalog, CatalogLimits, Outcome
from ringgossip.content.record import MAX_SEQUENCE, MAX_STAMP, ArtifactKey, Record, verify_record
from ringgossip.content.sets import CERTIFICATES, JOINED, SETS, folders_of
from ringgossip.errors import PeerMisbehaved
from ringgossip.identity import PeerId
from ringgossip.protocol.catalog.admission import Admission
from ringgossip.protocol.core import VerifyRecords
from tests.helpers.release_cases import at_release

CLUSTER = "ringrift"
_PAIRS = ((1, 1), (1, 2), (1, 3), (2, 1), (3, 1), (3, 2))


@pytest.fixture
def catalog(alice: Any) -> Catalog:
    """A catalog with alice's certificate."""
    catalog = Catalog(CLUSTER)
    catalog.add_certificate(alice)
    return catalog


class Member:
    """A catalog behind `Admission`, which holds records back until their certificates arrive."""

    def __init__(self, limits: CatalogLimits) -> None:
        self.catalog = Catalog(CLUSTER, limits)
        self.door = Admission(self.catalog)

    def offer(self, item: Any) -> None:
        """Offer a record or a certificate, and run the resulting verifications synchronously."""
        if isinstance(item, Record):
            effects = self.door.offer((item.packed,), PeerId(bytes(16))).effects
        else:
            self.catalog.add_certificate(item)
            effects = self.door.certificate_arrived(item)
        for effect in effects:
            if isinstance(effect, VerifyRecords):
                self.door.records_verified(
                    effect.batch, tuple(self._reason(record) for record, _ in effect.records)
                )

    def _reason(self, record: Record) -> str | None:
        certificate = self.catalog.certificate(record.signer)
        assert certificate is not None
        return verify_record(record, CLUSTER, certificate)

    def contents(self, keys: list[ArtifactKey]) -> Any:
        """Return all observable catalog state, in a form that does not depend on arrival order."""
        catalog = self.catalog
        return (
            catalog.root,
            [catalog.digest(set_).whole_root for set_ in (*SETS, *JOINED.values())],
            sorted(record.packed for record in catalog.with_archived()),
            sorted(certificate.der for certificate in catalog.certificates()),
            [(catalog.get(key), catalog.proof(key), catalog.sequence_after(key)) for key in keys],
            [(catalog.named(key.kind, key.name), catalog.conflict(key.kind, key.name)) for key in keys],
            [catalog.stamp_after(key.kind, key.name) for key in keys],
            [(catalog.latest(key.kind, key.name), catalog.retired(key.origin)) for key in keys],
            sorted(one.der for one in catalog.certificates() if catalog.revocation(one)),
            sorted(record.packed for record in catalog.listed()),
            self.door.waiting(),
        )


@pytest.fixture(scope="session")
def history(author: Callable[..., Any]) -> tuple[list[Any], list[ArtifactKey]]:
    """Certificates, records and retirement orders, including forgeries, conflicts and new generations."""
    alice, bob, carol, alice2 = author("alice"), author("bob"), author("carol"), author("alice", generation=2)
    stranger = author("alice", cluster="other")
    items: list[Any] = [alice, bob, carol, alice2]
    for one in (alice, bob, alice2):
        for sequence in (1, 2, 3):
            items.append(one.record("best.pth", sequence=sequence, stamp=sequence))
    items += [alice.record("torn.npz", kind="npz", content=bytes([number])) for number in range(4)]
    items += [
        alice.record("torn.npz", kind="npz", sequence=2, content=bytes([number])) for number in range(3)
    ]
    items += [carol.record("stolen.pth", origin="bob"), stranger.record("foreign.pth")]
    items += [one.record("games.db", kind="games") for one in (alice, bob, carol)]
    items += [carol.record(f"model-{number}.pth") for number in range(8)]
    # Repeated withdrawal; a record and a withdrawal with the same sequence; retired names.
    items += [carol.record("gone.pth", sequence=n, stamp=n, withdrawn=n % 2 == 0) for n in range(1, 5)]
    items += [carol.record("both.pth", sequence=2, withdrawn=flag) for flag in (True, False)]
    items += [author("alice", retires=True), author("bob", retires=True), author("dora", retires=True)]
    items += [author("bob", generation=3, retires=True), author("alice", retires=True).record("order.pth")]
    # Token nodes, one of them with the name of an enrolled node.
    joined = [author("vast-x", token="token"), author("alice", generation=4, token="token")]
    items += [*joined, *(one.record("best.pth", sequence=n, stamp=n) for one in joined for n in (1, 4))]
    limited = author("gpu", may=("npz",))
    items += [limited, limited.record("best.pth", stamp=9), limited.record("a.npz", kind="npz")]
    # The maximum sequence, from two generations and with several stamps.
    for one in (alice, alice2):
        items += [
            one.record("full.pth", sequence=MAX_SEQUENCE, stamp=n, store=bytes([m] * 8)) for n, m in _PAIRS
        ]
    keys = list(dict.fromkeys(item.key for item in items if isinstance(item, Record)))
    return items, keys


@pytest.mark.slow
@pytest.mark.parametrize("examples", [30, *at_release(80)])
def test_catalogs_converge_in_any_delivery_order(
    history: tuple[list[Any], list[ArtifactKey]], examples: int
) -> None:
    @settings(max_examples=examples)
    @given(st.integers(0, 2**62), st.sampled_from([3, 6, 200_000]))
    def check(seed: int, limit: int) -> None:
        items, keys = history
        limits = CatalogLimits(records_per_origin=limit)
        expected = Member(limits)
        for item in items:
            expected.offer(item)
        rng = random.Random(seed)
        shuffled = items + [rng.choice(items) for _ in range(rng.randrange(10))]
        rng.shuffle(shuffled)
        other = Member(limits)
        for item in shuffled:
            other.offer(item)
        # The record signed in another cluster waits forever for its certificate, in any order.
        assert other.contents(keys) == expected.contents(keys)
        assert other.door.waiting() == 1

    check()


@pytest.mark.slow
@pytest.mark.parametrize("limit", [4, 200_000])
def test_catalogs_converge_by_exchanging_their_contents(
    history: tuple[list[Any], list[ArtifactKey]], limit: int
) -> None:
    items, keys = history
    for seed in range(20):
        rng = random.Random(seed)
        members = [Member(CatalogLimits(records_per_origin=limit)) for _ in range(3)]
        for item in items:
            for one in rng.sample(members, rng.randint(1, 3)):
                one.offer(item)
        for giver in [*members, *members]:
            for taker in members:
                for item in [*giver.catalog.certificates(), *giver.catalog.with_archived()]:
                    taker.offer(item)
        assert len({one.catalog.root for one in members}) == 1
        for key in keys:
            assert len({one.catalog.get(key) for one in members}) == 1


def test_withdrawn_artifact_is_unlisted_until_published_again(catalog: Catalog, alice: Any) -> None:
    catalog.admit(alice.record(stamp=1))
    withdrawn = alice.record(sequence=2, stamp=2, withdrawn=True)
    assert catalog.admit(withdrawn).outcome is Outcome.NEWER
    assert (list(catalog.listed()), list(catalog.records())) == ([], [withdrawn])
    assert catalog.unlisted(withdrawn) == "withdrawn"
    assert catalog.latest("models", withdrawn.name) is None
    assert catalog.stamp_after("models", withdrawn.name) == 3, "what comes next is later than what ended"
    assert catalog.sequence_after(withdrawn.key) == 3
    again = alice.record(sequence=3, stamp=3)
    catalog.admit(again)
    assert list(catalog.listed()) == [again] == [catalog.latest("models", again.name)]


def test_a_retired_name_lists_nothing_until_a_later_generation_publishes(
    catalog: Catalog, alice: Any, author: Callable[..., Any]
) -> None:
    catalog.add_certificate(author("bob"))
    theirs = author("bob").record("other.pth")
    for record in (theirs, alice.record(), alice.record("second.pth")):
        catalog.admit(record)
    before = catalog.root
    catalog.add_certificate(author("alice", retires=True))
    assert catalog.root != before, "else nobody would hear of it"
    assert list(catalog.listed()) == [theirs]
    late = alice.record("late.pth", sequence=5)
    assert catalog.admit(late).outcome is Outcome.NEW, "admission asks no order"
    assert catalog.unlisted(late) == "retired"
    catalog.add_certificate(author("alice", generation=2))
    again = author("alice", generation=2).record(sequence=2)
    catalog.admit(again)
    assert {record.name for record in catalog.listed()} == {again.name, theirs.name}
    catalog.add_certificate(author("alice", generation=2, retires=True))
    assert list(catalog.listed()) == [theirs]


def test_newer_certificate_or_retirement_ends_credentials(
    catalog: Catalog, alice: Any, author: Callable[..., Any]
) -> None:
    second, third = author("alice", generation=2), author("alice", generation=3)
    record = alice.record()
    catalog.admit(record)
    assert catalog.revocation(alice) is None
    catalog.add_certificate(third)
    catalog.add_certificate(second)
    assert [catalog.revocation(one) for one in (alice, second, third)] == [third, third, None]
    assert list(catalog.listed()) == [record], "what it published is there until it is published anew"
    order = author("alice", generation=2, retires=True)
    catalog.add_certificate(order)
    assert [catalog.revocation(one) for one in (alice, second, third)] == [order, order, None]
    assert not list(catalog.listed())


def test_retiring_a_token_retires_all_its_nodes(
    catalog: Catalog, alice: Any, author: Callable[..., Any]
) -> None:
    joined = [author(f"vast-{name}", generation=1_700_000_000, token="token-a") for name in "xy"]
    joined.append(author("vast-z", generation=1_700_000_000, token="token-b"))
    for one in joined:
        catalog.add_certificate(one)
        catalog.admit(one.record())
    order = author("token-a", retires=True)
    catalog.add_certificate(order)
    assert [catalog.revocation(one) for one in (alice, *joined)] == [None, order, order, None]
    assert [record.origin for record in catalog.listed()] == ["vast-z"]


def test_record_without_permission_is_admitted_but_unlisted(
    catalog: Catalog, alice: Any, author: Callable[..., Any]
) -> None:
    limited = author("gpu", may=("games", "models:draft-*"))
    catalog.add_certificate(limited)
    real = alice.record("best.pth", stamp=3)
    false = limited.record("best.pth", stamp=2**48)
    draft = limited.record("draft-1.pth")
    for record in (real, false, draft):
        assert catalog.admit(record).outcome is Outcome.NEW, "members that know of no rights hold the same"
    assert catalog.unlisted(false) == "not_permitted"
    assert list(catalog.listed()) == [real, draft]
    assert catalog.latest("models", "best.pth") == real
    assert catalog.stamp_after("models", "best.pth") == 4
    assert catalog.conflict("models", "best.pth") is None
    assert catalog.unlisted(limited.record("best.pth", sequence=2, withdrawn=True)) == "not_permitted"


def test_newer_author_names_the_origin_that_supersedes_a_record(
    catalog: Catalog, alice: Any, author: Callable[..., Any]
) -> None:
    bob = author("bob")
    catalog.add_certificate(bob)
    older, newer = alice.record("best.pth", stamp=1), bob.record("best.pth", stamp=2)
    games = [one.record("games.db", kind="games", stamp=1) for one in (alice, bob)]
    catalog.admit(older)
    assert catalog.newer_author(older) == ""
    for record in (newer, *games):
        catalog.admit(record)
    assert [catalog.newer_author(record) for record in (older, newer, *games)] == ["bob", "", "", ""]


def test_max_sequence_does_not_block_a_later_generation(
    catalog: Catalog, alice: Any, author: Callable[..., Any]
) -> None:
    thief = alice.record(sequence=MAX_SEQUENCE, stamp=MAX_STAMP)
    second = author("alice", generation=2)
    catalog.admit(thief)
    assert catalog.sequence_after(thief.key) == MAX_SEQUENCE
    assert not catalog.would_follow(thief.key, MAX_STAMP, 1)
    assert catalog.would_follow(thief.key, MAX_STAMP, 2)
    catalog.add_certificate(second)
    catalog.add_certificate(author("alice", retires=True))
    for number in (1, 2, 3):
        stamp = catalog.stamp_after("models", thief.name)
        assert stamp == number, "no retired node takes the last stamp either"
        assert catalog.would_follow(thief.key, stamp, 2)
        ours = second.record(sequence=MAX_SEQUENCE, stamp=stamp)
        assert catalog.admit(ours).outcome is Outcome.NEWER
        assert catalog.admit(thief).outcome is Outcome.OLDER
        assert catalog.latest("models", thief.name) == ours


def test_retirement_order_cannot_sign_records(catalog: Catalog, author: Callable[..., Any]) -> None:
    order = author("alice", retires=True)
    catalog.add_certificate(order)
    assert catalog.admit(order.record()).outcome is Outcome.REFUSED


def test_admit_reports_each_outcome(catalog: Catalog, alice: Any, author: Callable[..., Any]) -> None:
    first, third = alice.record(), alice.record(sequence=3)
    assert catalog.admit(first).outcome is Outcome.NEW
    assert catalog.admit(first).outcome is Outcome.KNOWN
    assert catalog.admit(third).outcome is Outcome.NEWER
    assert catalog.admit(alice.record(sequence=2)).outcome is Outcome.OLDER
    unknown = catalog.admit(author("bob").record())
    assert unknown.outcome is Outcome.REFUSED
    assert "certificate" in (unknown.reason or "")
    catalog.add_certificate(author("mallory"))
    forged = catalog.admit(author("mallory").record(origin="alice"))
    assert forged.outcome is Outcome.REFUSED
    assert "only alice may publish" in (forged.reason or "")
    assert catalog.get(first.key) == third
    assert len(catalog) == 1


def test_equivocation_keeps_the_smaller_hash_and_a_proof(alice: Any, catalog: Catalog) -> None:
    small, middle, large = sorted(
        (alice.record(content=bytes([number])) for number in range(3)), key=lambda record: record.hash
    )
    catalog.admit(large)
    assert catalog.admit(middle).outcome is Outcome.EQUIVOCATION
    assert (catalog.get(small.key), catalog.proof(small.key)) == (middle, large)
    assert catalog.admit(small).outcome is Outcome.EQUIVOCATION
    assert (catalog.get(small.key), catalog.proof(small.key)) == (small, middle)
    for again in (small, middle, large):
        assert catalog.admit(again).outcome is Outcome.KNOWN
    catalog.admit(alice.record(sequence=2))
    assert catalog.proof(small.key) is None


def test_a_certificate_of_another_cluster_is_misbehaviour(author: Callable[..., Any]) -> None:
    with pytest.raises(PeerMisbehaved, match="other"):
        Catalog(CLUSTER).add_certificate(author("eve", cluster="other"))


def test_beyond_its_limit_an_origin_keeps_the_smallest_key_hashes(author: Callable[..., Any]) -> None:
    alice, bob = author("alice"), author("bob")
    records = sorted((alice.record(f"{number}.pth") for number in range(12)), key=lambda one: one.key.hash)
    catalog = Catalog(CLUSTER, CatalogLimits(records_per_origin=5))
    catalog.add_certificate(alice)
    catalog.add_certificate(bob)
    for record in reversed(records[3:]):
        admission = catalog.admit(record)
        assert admission.outcome is Outcome.NEW
    assert admission.crowded
    assert catalog.latest("models", records[8].name) is None
    assert not catalog.room_for(records[0].key)
    assert catalog.room_for(records[3].key)
    refused = catalog.admit(records[11])
    assert (refused.outcome, refused.reason) == (Outcome.REFUSED, "alice has more than 5 artifacts")
    assert catalog.admit(alice.record(records[4].name, sequence=2)).outcome is Outcome.NEWER
    for record in records[:3]:
        catalog.admit(record)
    assert {one.name for one in catalog.records()} == {one.name for one in records[:5]}
    assert catalog.admit(bob.record()).outcome is Outcome.NEW


def test_the_latest_of_one_name_is_the_highest_stamp_then_the_smaller_origin(
    catalog: Catalog, alice: Any, author: Callable[..., Any]
) -> None:
    bob = author("bob")
    catalog.add_certificate(bob)
    name = "best.pth"
    assert catalog.latest("models", name) is None
    assert catalog.stamp_after("models", name) == 1
    catalog.admit(bob.record(name, stamp=4))
    catalog.admit(alice.record(name, stamp=3))
    assert catalog.latest("models", name) == bob.record(name, stamp=4)
    assert catalog.conflict("models", name) is None
    assert catalog.stamp_after("models", name) == 5
    tied = alice.record(name, stamp=4, sequence=2)
    catalog.admit(tied)
    assert catalog.latest("models", name) == tied
    assert catalog.conflict("models", name) == (tied, bob.record(name, stamp=4))
    catalog.admit(bob.record(name, stamp=2**48, sequence=2))
    assert catalog.stamp_after("models", name) == 2**48
    assert catalog.conflict("models", name) is None


def test_games_of_one_name_never_conflict(catalog: Catalog, alice: Any, author: Callable[..., Any]) -> None:
    bob = author("bob")
    catalog.add_certificate(bob)
    catalog.admit(alice.record("games.db", kind="games"))
    catalog.admit(bob.record("games.db", kind="games"))
    assert len(catalog.named("games", "games.db")) == 2
    assert catalog.conflict("games", "games.db") is None


def test_a_fresh_store_starts_above_what_its_origin_published_before(catalog: Catalog, alice: Any) -> None:
    key = alice.record().key
    assert catalog.sequence_after(key) == 1
    catalog.admit(alice.record(sequence=41))
    assert catalog.sequence_after(key) == 42


def test_what_digests_list_can_be_fetched_by_key_hash(catalog: Catalog, alice: Any) -> None:
    record = alice.record()
    catalog.admit(record)
    (entry,) = catalog.digest("models").entries_at(0, 0)
    assert catalog.by_hash("models", entry[:32]) == record
    assert entry[32:] == record.hash
    (entry,) = catalog.digest("certificates").entries_at(0, 0)
    assert catalog.certificate_by_hash(entry[:32]) == alice
    assert catalog.certificate_by_hash(bytes(32)) is None
    assert catalog.certificate(PeerId(bytes(16))) is None
    assert [one.kind for one in catalog.records("models")] == ["models"]
    assert list(catalog.records("npz")) == []


def test_token_nodes_are_excluded_from_the_common_root(
    catalog: Catalog, alice: Any, author: Callable[..., Any]
) -> None:
    catalog.add_certificate(alice)
    catalog.admit(alice.record())
    before = catalog.root
    joined = author("vast-x", token="token")
    catalog.add_certificate(joined)
    for sequence in (1, 2):
        record = joined.record(sequence=sequence)
        assert catalog.admit(record).reason is None
    assert catalog.root == before
    assert list(catalog.records()) == [alice.record(), record]
    assert (len(catalog.digest(JOINED["models"])), len(catalog.digest(JOINED[CERTIFICATES]))) == (1, 1)
    assert catalog.by_hash(JOINED["models"], record.key.hash) == record


def test_folders_have_separate_digests_for_all_origins(
    catalog: Catalog, alice: Any, author: Callable[..., Any]
) -> None:
    joined = author("vast-x", token="token")
    for one in (alice, joined):
        catalog.add_certificate(one)
    before, empty = catalog.root, catalog.added_root(folders_of("models"))
    for one in (alice, joined):
        assert catalog.admit(one.record("checkpoint-1/")).reason is None
    assert catalog.root == before
    assert len(catalog.digest(JOINED["models"])) == 0
    assert len(catalog.digest(folders_of("models"))) == 2
    assert catalog.added_root(folders_of("models")) != empty
    record = alice.record("checkpoint-1/")
    assert catalog.by_hash(folders_of("models"), record.key.hash) == record
