"""Authorship: which sequence a publication gets, and when it may be announced."""

from dataclasses import replace
from types import SimpleNamespace

from ringgossip.content.catalog import Catalog, CatalogLimits
from ringgossip.content.record import MAX_SEQUENCE, MAX_STAMP, Record, unpack_record
from ringgossip.protocol.catalog.authorship import Authorship, Out
from ringgossip.protocol.core import NEVER, Draft, Persist, Published, PublishRefused
from ringgossip.protocol.replicas.holdings.inventory import Inventory
from tests.helpers.artifacts import CLUSTER, Origin, manifest_of
from tests.helpers.cores import context_of
from tests.helpers.facts import says

CONTENT = manifest_of(2)


class Desk:
    """An author whose disk writes complete only when the test calls `persist`."""

    def __init__(self, fresh: bool = False, limits: CatalogLimits | None = None) -> None:
        self.origin = Origin()
        self.catalog = Catalog(CLUSTER, limits)
        self.catalog.add_certificate(self.origin.signer.certificate)
        self.inventory = Inventory()
        self.alone = True
        members = SimpleNamespace(alive=lambda: ["alice"] if self.alone else ["alice", "bob"])
        context = context_of(
            signer=self.origin.signer, catalog=self.catalog, inventory=self.inventory, membership=members
        )
        self.author = Authorship(context, store=b"store--1", fresh=fresh)

    def draft(self, ticket: int, seed: str = "content", name: str = "m.pth") -> Draft:
        content = manifest_of(2, seed)
        return Draft(ticket, "models", name, content.size, content.chunk_size, content.root, {"quality": 0.5})

    def persist(self, out: Out) -> tuple[Record, Out]:
        """Complete the pending write and add the record to the catalog."""
        record = next(effect.record for effect in out if isinstance(effect, Persist))
        assert self.author.record_persisted(record) is not None
        self.catalog.admit(record)
        self.inventory.add(record)
        return record, self.author.start_next(record.key)


def test_sequence_is_persisted_before_the_next_is_assigned() -> None:
    desk = Desk()
    first = desk.author.publish(desk.draft(1, "a"), 0.0)
    assert desk.author.publish(desk.draft(2, "b"), 0.0) == []
    record, second = desk.persist(first)
    assert (record.sequence, record.stamp, record.store) == (1, 1, b"store--1")
    record, rest = desk.persist(second)
    assert (record.sequence, record.stamp, rest) == (2, 2, [])


def test_unchanged_content_and_metadata_give_the_known_record() -> None:
    desk = Desk()
    record, _ = desk.persist(desk.author.publish(desk.draft(1), 0.0))
    assert desk.author.publish(desk.draft(2), 0.0) == [Published(2, record, unchanged=True)]
    desk.inventory.remove(record)
    assert isinstance(desk.author.publish(desk.draft(3), 0.0)[0], Persist), "the copy was lost: a new version"


def test_failed_write_refuses_publication_and_frees_the_sequence() -> None:
    desk = Desk()
    out = desk.author.publish(desk.draft(1), 0.0)
    assert isinstance(out[0], Persist)
    refused = PublishRefused(1, "disk full", again=True, by_disk=True)
    assert desk.author.persist_failed(out[0].record, "disk full") == [refused]
    assert desk.persist(desk.author.publish(desk.draft(2), 0.0))[0].sequence == 1


def test_invalid_draft_is_refused_and_dequeued() -> None:
    desk = Desk()
    bad = Draft(1, "models", "../x", 1, 65536, CONTENT.root, {})
    out = desk.author.publish(bad, 0.0)
    assert isinstance(out[0], PublishRefused)
    assert desk.author._queues == {}


def test_origin_at_its_artifact_limit_cannot_publish_new_names() -> None:
    desk = Desk(limits=CatalogLimits(records_per_origin=1))
    desk.persist(desk.author.publish(desk.draft(1, name="one"), 0.0))
    out = desk.author.publish(desk.draft(2, name="two"), 0.0)
    assert isinstance(out[0], PublishRefused)
    assert isinstance(desk.author.publish(desk.draft(3, "new", name="one"), 0.0)[0], Persist)


def test_a_fresh_store_waits_for_one_exchange_and_publishes_above_what_it_saw() -> None:
    desk = Desk(fresh=True)
    desk.alone = False
    assert desk.author.publish(desk.draft(1), 0.0) == []
    old = Origin(store=b"the lost").record(manifest_of(9, "old"), "m.pth", "models", sequence=7, stamp=9)
    desk.catalog.admit(old)
    record, _ = desk.persist(desk.author.exchange_completed(3.0))
    assert (record.sequence, record.stamp) == (8, 10)
    assert desk.author.next_wakeup() == NEVER


def test_fresh_store_waits_10_seconds_alone_and_60_without_an_exchange() -> None:
    for alone, until in ((True, 10.0), (False, 60.0)):
        desk = Desk(fresh=True)
        desk.alone = alone
        desk.author.publish(desk.draft(1), 0.0)
        out: Out = []
        for _ in range(50):
            now = desk.author.next_wakeup()
            out = desk.author.wake(now)
            if out:
                break
            assert desk.author.next_wakeup() > now
        assert now == until
        assert isinstance(out[0], Persist)


def test_record_from_a_lost_disk_is_superseded_by_republishing() -> None:
    desk = Desk()
    ours, _ = desk.persist(desk.author.publish(desk.draft(1), 0.0))
    old = Origin(store=b"the lost").record(manifest_of(9, "old"), "m.pth", "models", sequence=7)
    desk.catalog.admit(old)
    again, _ = desk.persist(desk.author.on_own_record_received(old, ours, 5.0))
    assert (again.sequence, again.root) == (8, ours.root)
    assert desk.author.on_own_record_received(again, old, 6.0) == []
    assert desk.author.on_own_record_received(old, None, 6.0) == []


def test_record_signed_with_another_certificate_of_ours_is_superseded() -> None:
    desk = Desk()
    ours, _ = desk.persist(desk.author.publish(desk.draft(1), 0.0))
    other = Origin()
    other.signer = other.authority.enroll("alice", generation=2)
    # Same name and store, but not our current certificate.
    stolen = other.record(manifest_of(9, "evil"), "m.pth", "models", sequence=7)
    desk.catalog.add_certificate(other.signer.certificate)
    desk.catalog.admit(stolen)
    again, _ = desk.persist(desk.author.on_own_record_received(stolen, ours, 5.0))
    assert (again.sequence, again.root) == (8, ours.root)
    # Our disk was restored from a backup, so a record published after the backup is rightly newer.
    newer = desk.origin.record(manifest_of(9, "newer"), "m.pth", "models", sequence=9)
    assert desk.author.on_own_record_received(newer, again, 6.0) == []


def test_publishing_continues_at_max_sequence_until_stamps_run_out() -> None:
    desk = Desk()
    last = {"name": "m.pth", "kind": "models", "sequence": MAX_SEQUENCE}
    desk.catalog.admit(desk.origin.record(manifest_of(2, "a"), **last))
    ours, _ = desk.persist(desk.author.publish(desk.draft(1), 0.0))
    assert (ours.sequence, ours.stamp) == (MAX_SEQUENCE, 2) and desk.catalog.get(ours.key) == ours
    for number in range(20):
        ours, _ = desk.persist(desk.author.publish(desk.draft(1, str(number)), 0.0))
        assert unpack_record(ours.packed) == ours and not ours.withdrawn
        assert desk.catalog.get(ours.key) == ours
    desk.catalog.admit(desk.origin.record(manifest_of(2, "b"), stamp=MAX_STAMP, **last))
    (refused,) = desk.author.publish(desk.draft(2), 0.0)
    assert isinstance(refused, PublishRefused)
    assert says(refused.reason, "sequence numbers ... `ringgossip revoke` alice")
    ended = replace(desk.draft(3), withdrawn=True)
    assert isinstance(desk.author.publish(ended, 0.0)[0], PublishRefused)
    desk.persist(desk.author.publish(desk.draft(4, name="n.pth"), 0.0))
