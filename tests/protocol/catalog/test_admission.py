"""Record admission: valid records enter the catalog in any order, and invalid ones never do."""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pytest import MonkeyPatch

from ringgossip.content.catalog import Catalog, CatalogLimits
from ringgossip.content.record import Record
from ringgossip.events import OriginEquivocated
from ringgossip.protocol.catalog.admission import Admission, Admitted
from ringgossip.protocol.core import Effect, Emit, LimitHit, NeedCertificate, Notice, VerifyRecords
from ringgossip.simulation.signer import Authority
from tests.helpers.artifacts import CLUSTER, Origin, manifest_of, peer

AUTHORITY = Authority(CLUSTER)
ALICE, BOB = Origin("alice", AUTHORITY), Origin("bob", AUTHORITY)
BRINGER = peer(9)


def door(*known: Origin) -> tuple[Admission, Catalog]:
    catalog = Catalog(CLUSTER)
    for origin in known:
        catalog.add_certificate(origin.signer.certificate)
    return Admission(catalog), catalog


def check(admission: Admission, effects: list[Effect | Notice]) -> list[Admitted]:
    """Run the requested signature checks, as the worker threads would."""
    return [
        admission.records_verified(
            effect.batch, tuple(ALICE.signer.verify_record(record, der) for record, der in effect.records)
        )
        for effect in effects
        if isinstance(effect, VerifyRecords)
    ]


def test_record_is_admitted_after_signature_check() -> None:
    admission, catalog = door(ALICE)
    record = ALICE.record(manifest_of(1))
    offered = admission.offer((record.packed,), BRINGER)
    assert len(catalog) == 0
    (admitted,) = check(admission, offered.effects)
    assert admitted.records == [(record, BRINGER, None)]
    assert catalog.get(record.key) == record
    assert admission.offer((record.packed,), BRINGER).known == [record.hash[:8]]
    assert admission.waiting() == 0


def test_malformed_record_does_not_affect_its_batch() -> None:
    admission, catalog = door(ALICE)
    first, second = (ALICE.record(manifest_of(1), name) for name in ("a", "b"))
    offered = admission.offer((first.packed, b"\x93rubbish", second.packed), BRINGER)
    assert offered.problem is not None
    check(admission, offered.effects)
    assert catalog.get(first.key) == first
    assert catalog.get(second.key) == second
    assert admission.waiting() == 0


def test_record_signed_with_another_nodes_key_is_refused() -> None:
    admission, catalog = door(ALICE, BOB)
    forged = ALICE.record(manifest_of(1), sign=BOB.signer.sign)
    posing = BOB.record(manifest_of(1), origin="alice")
    offered = admission.offer((forged.packed, posing.packed), BRINGER)
    (admitted,) = check(admission, offered.effects)
    assert admitted.records == []
    assert [who for who, _ in admitted.refused] == [BRINGER, BRINGER]
    assert len(catalog) == 0


def test_forged_record_does_not_block_the_genuine_one() -> None:
    admission, catalog = door(BOB)
    true = ALICE.record(manifest_of(1))
    false = ALICE.record(manifest_of(1), sign=BOB.signer.sign)
    admission.offer((false.packed,), peer(8))
    admission.offer((true.packed,), BRINGER)
    catalog.add_certificate(ALICE.signer.certificate)
    check(admission, admission.certificate_arrived(ALICE.signer.certificate))
    assert catalog.get(true.key) == true

    later, changes = ALICE.record(manifest_of(2), sequence=2), {"sequence": 2, "sign": BOB.signer.sign}
    checking = admission.offer((ALICE.record(manifest_of(2), **changes).packed,), peer(8)).effects
    checking += admission.offer((later.packed,), BRINGER).effects
    check(admission, checking)
    assert catalog.get(true.key) == later
    assert admission.waiting() == 0


def test_sender_of_invalid_records_cannot_fill_the_verification_queue(monkeypatch: MonkeyPatch) -> None:
    monkeypatch.setattr("ringgossip.protocol.catalog.admission._MAX_CHECKING", 4)
    monkeypatch.setattr("ringgossip.protocol.catalog.admission._MAX_PER_SENDER", 2)
    admission, catalog = door(ALICE, BOB)
    false = [ALICE.record(manifest_of(1), f"f{n}", sign=BOB.signer.sign).packed for n in range(9)]
    hit, *checking = admission.offer(tuple(false), peer(8)).effects
    assert isinstance(hit, LimitHit) and hit.member == peer(8)
    true = ALICE.record(manifest_of(1))
    checking += admission.offer((true.packed,), BRINGER).effects
    check(admission, checking)
    assert catalog.get(true.key) == true
    assert [len(table) for table in (admission._checked, admission._brought)] == [0, 0]


def test_origin_limit_is_charged_to_the_origin_not_the_sender() -> None:
    catalog = Catalog(CLUSTER, CatalogLimits(records_per_origin=2))
    catalog.add_certificate(ALICE.signer.certificate)
    admission = Admission(catalog)
    records = [ALICE.record(manifest_of(1), f"f{n}") for n in range(6)]
    (admitted,) = check(admission, admission.offer(tuple(one.packed for one in records), BRINGER).effects)
    assert len(catalog) == 2 and not admitted.refused
    assert [(hit.member, hit.limit) for hit in admitted.effects if isinstance(hit, LimitHit)] == [
        (ALICE.peer_id, "artifacts that it publishes")
    ] * 4


def test_record_waits_for_certificate_and_requests_it_from_each_sender() -> None:
    admission, catalog = door()
    record = ALICE.record(manifest_of(1))
    for bringer in (BRINGER, peer(8)):
        offered = admission.offer((record.packed,), bringer)
        assert offered.effects == [NeedCertificate(ALICE.peer_id, bringer)]
    assert admission.waiting() == 1
    catalog.add_certificate(ALICE.signer.certificate)
    check(admission, admission.certificate_arrived(ALICE.signer.certificate))
    assert catalog.get(record.key) == record
    assert admission.waiting() == 0


@pytest.mark.slow
def test_unknown_signers_cannot_crowd_out_valid_records() -> None:
    admission, catalog = door(ALICE)
    for number in range(5000):
        signer = number.to_bytes(16, "big")
        fake = BOB.record(manifest_of(1), f"{number}", signer=signer)
        admission.offer((fake.packed,), BRINGER)
    assert admission.waiting() <= 4096
    record, waits = ALICE.record(manifest_of(1)), BOB.record(manifest_of(1))
    check(admission, admission.offer((record.packed,), BRINGER).effects)
    assert catalog.get(record.key) == record
    admission.offer((waits.packed,), BRINGER)
    catalog.add_certificate(BOB.signer.certificate)
    check(admission, admission.certificate_arrived(BOB.signer.certificate))
    assert catalog.get(waits.key) == waits


def test_equivocation_is_reported_and_resolved_deterministically() -> None:
    one, two = (ALICE.record(manifest_of(1, seed)) for seed in ("x", "y"))
    kept = []
    for order in ((one, two), (two, one)):
        admission, catalog = door(ALICE)
        told = []
        for record in order:
            for admitted in check(admission, admission.offer((record.packed,), BRINGER).effects):
                told += admitted.effects
        assert told == [Emit(OriginEquivocated(one.key.text, 1))]
        kept.append(catalog.get(one.key))
        # Both records are now known, so neither is verified again.
        assert len(admission.offer((one.packed, two.packed), BRINGER).known) == 2
    assert kept[0] == kept[1]


@given(st.integers())
def test_catalog_is_independent_of_arrival_order(seed: int) -> None:
    rng = Random(seed)
    records: list[Record] = [
        origin.record(manifest_of(1, f"{twin}"), name, sequence=sequence)
        for origin in (ALICE, BOB)
        for name in ("a", "b")
        for sequence in (1, 2)
        for twin in (0, 1)
    ]
    roots = set()
    for _ in range(3):
        admission, catalog = door()
        todo: list[Record | Origin] = [*records, ALICE, BOB]
        while todo:
            item = todo.pop(rng.randrange(len(todo)))
            if isinstance(item, Origin):
                catalog.add_certificate(item.signer.certificate)
                check(admission, admission.certificate_arrived(item.signer.certificate))
            else:
                check(admission, admission.offer((item.packed,), BRINGER).effects)
        assert admission.waiting() == 0
        roots.add(catalog.root)
    assert len(roots) == 1
