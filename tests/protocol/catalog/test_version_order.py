"""A model name has one version order across authors, and a leftover displaces nothing."""

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from ringgossip.content.catalog import Catalog
from ringgossip.content.record import Record, VersionAttributes
from ringgossip.protocol.catalog.authorship import ALONE, Authorship
from ringgossip.protocol.core import NEVER, Draft, Out, Persist, Published
from ringgossip.protocol.replicas.holdings.inventory import Inventory
from tests.helpers.artifacts import CLUSTER, Origin, manifest_of
from tests.helpers.cores import context_of

SECOND = 10**9


class Author:
    """Alice after a restart, with a disk that answers at once. Bob is the other author."""

    def __init__(self, informed: bool = True) -> None:
        self.alice, self.bob = Origin("alice"), Origin("bob")
        self.catalog, self.inventory = Catalog(CLUSTER), Inventory()
        for origin in (self.alice, self.bob):
            self.catalog.add_certificate(origin.signer.certificate)
        members = SimpleNamespace(alive=lambda: ["alice"])
        context = context_of(
            signer=self.alice.signer, catalog=self.catalog, inventory=self.inventory, membership=members
        )
        self.machine = Authorship(context, store=b"store--1", fresh=False)
        if informed:
            self.machine.exchange_completed(0.0)

    def bob_publishes(self, kind: str = "models", **fields: Any) -> None:
        self.catalog.admit(self.bob.record(manifest_of(1, "bob"), "best.pth", kind, **fields))

    def publish(self, seed: str = "alice", kind: str = "models", **fields: Any) -> Record:
        return self.persist(self.machine.publish(replace(draft(seed, kind), **fields), 0.0))

    def persist(self, out: Out) -> Record:
        [effect] = out
        assert isinstance(effect, Persist | Published)
        self.machine.record_persisted(effect.record)
        self.machine.start_next(effect.record.key)
        self.catalog.admit(effect.record)
        self.inventory.add(effect.record)
        return effect.record

    def counts(self) -> str:
        latest = self.catalog.latest("models", "best.pth")
        assert latest is not None
        return latest.origin


def draft(seed: str = "alice", kind: str = "models") -> Draft:
    content = manifest_of(1, seed)
    return Draft(1, kind, "best.pth", content.size, content.chunk_size, content.root, {})


@pytest.mark.parametrize(
    ("kind", "theirs", "ours"),
    [
        ("models", 7, 8),
        ("npz", 7, 8),
        ("games", 7, 1),
        ("models", 2**32, 2**32 + 1),
        ("models", 2**32 + 1, 1),
    ],
)
def test_sequence_continues_above_other_authors(kind: str, theirs: int, ours: int) -> None:
    author = Author()
    author.bob_publishes(kind, sequence=theirs)
    assert author.publish(kind=kind).sequence == ours
    assert author.publish("next", kind).sequence == ours + 1


def test_sequence_ignores_a_record_that_is_not_permitted(monkeypatch: pytest.MonkeyPatch) -> None:
    author = Author()
    monkeypatch.setattr(author.catalog, "is_permitted", lambda record: record.origin != "bob")
    author.bob_publishes(sequence=7)
    assert author.publish().sequence == 1


def test_only_an_explicit_publication_of_unchanged_bytes_takes_the_name_back() -> None:
    author = Author()
    first = author.publish()
    author.bob_publishes(sequence=2, stamp=2)
    assert author.publish(revive=False) == first
    again = author.publish()
    assert (again.sequence, again.root, author.counts()) == (3, first.root, "alice")
    assert author.publish() == again


SAVED = VersionAttributes(100_000, 50 * SECOND)
FOUND = SAVED._replace(preexisting=True)


@pytest.mark.parametrize(
    ("theirs", "ours", "counts"),
    [
        (SAVED, VersionAttributes(modified_ns=99 * SECOND, preexisting=True), "bob"),
        (SAVED, VersionAttributes(modified_ns=101 * SECOND, preexisting=True), "alice"),
        (SAVED, VersionAttributes(modified_ns=1), "alice"),  # changed after the first scan
        # Theirs is of an older peer.
        (VersionAttributes(), VersionAttributes(modified_ns=101 * SECOND, preexisting=True), "bob"),
        # Both found their file at startup: the newer file wins, regardless of start order.
        (FOUND, VersionAttributes(0, 51 * SECOND, preexisting=True), "alice"),
        (FOUND, VersionAttributes(0, 49 * SECOND, preexisting=True), "bob"),
    ],
)
def test_leftover_does_not_displace_the_version_that_counts(
    theirs: VersionAttributes, ours: VersionAttributes, counts: str
) -> None:
    author = Author()
    author.bob_publishes(sequence=4, stamp=1, attrs=theirs)
    assert author.publish(attrs=ours, revive=False).sequence == 5
    assert author.counts() == counts
    assert author.catalog.conflict("models", "best.pth") is None


def test_first_scan_after_a_restart_waits_for_the_first_exchange() -> None:
    author = Author(informed=False)
    assert author.machine.next_wakeup() == NEVER
    leftover = replace(draft(), attrs=VersionAttributes(modified_ns=1, preexisting=True))
    assert author.machine.publish(leftover, 0.0) == []
    assert author.machine.next_wakeup() == ALONE
    assert author.publish(kind="npz").sequence == 1  # An explicit publication does not wait.
    author.bob_publishes(attrs=VersionAttributes(100_000))
    author.persist(author.machine.exchange_completed(1.0))
    assert (author.counts(), author.machine.next_wakeup()) == ("bob", NEVER)
