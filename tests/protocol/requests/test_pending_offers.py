"""Pending offers for absent nodes, and eviction when the table is full."""

from pytest import MonkeyPatch

from ringgossip.protocol.core import PersistFlag
from ringgossip.protocol.requests.offers import PendingOffers
from tests.helpers.artifacts import Origin, manifest_of


def test_full_table_evicts_offers_of_the_long_absent_node(monkeypatch: MonkeyPatch) -> None:
    monkeypatch.setattr("ringgossip.protocol.requests.offers._MAX_PENDING", 2)
    pending_offers = PendingOffers()
    records = [Origin().record(manifest_of(1), name) for name in ("a", "b", "c")]
    for record in records[:2]:
        pending_offers.keep(record, "gone", 2)
    out = pending_offers.keep(records[2], "here", 2)
    assert pending_offers.of("here") == [(records[2].key, 1, 2)]
    assert pending_offers.of("gone") == [(records[1].key, 1, 2)]
    assert PersistFlag(records[0].key, "for gone", 0) in out
    assert len(pending_offers) == 2
    assert [
        effect.sequence
        for effect in pending_offers.keep(records[2], "here", 4)
        if isinstance(effect, PersistFlag)
    ] == [12]
