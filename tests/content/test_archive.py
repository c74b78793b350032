"""A catalog that archives its ended records, and restarts, answers like one that keeps all in memory."""

import random
from dataclasses import replace
from itertools import groupby
from typing import Any

import pytest

from ringgossip.content.catalog import Catalog, CatalogLimits
from ringgossip.content.digest import Digest
from ringgossip.content.record import ArtifactKey, Record, VersionAttributes
from ringgossip.simulation.disk import Disk, DiskTimes
from tests.helpers.release_cases import seed_cases

CLUSTER = "ringrift"
NAMES = ("a", "b", "c/", "d", "e", "f")
LIMITS = CatalogLimits(records_per_origin=9)


def opened(disk: Disk, certificates: list[Any], horizon: int = 0) -> Catalog:
    catalog = Catalog(CLUSTER, LIMITS, store=disk)
    for certificate in certificates:
        catalog.add_certificate(certificate)
    catalog.restore_archive(disk.entries())
    for record in disk.open(random.Random(0)).records:
        catalog.admit(record)
    catalog.set_horizon(horizon)
    return catalog


def archive_all(catalog: Catalog, disk: Disk) -> None:
    for record in list(catalog.records()):
        if (entry := catalog.archive_entry(record)) is not None and disk.archive(record, entry):
            catalog.move_to_archive(record)


def answers(catalog: Catalog) -> list[Any]:
    found: list[Any] = [
        catalog.root,
        catalog.added_root("folders/models"),
        len(catalog),
        set(catalog.listed()),
    ]
    found += [
        set(catalog.with_archived()),
        set(catalog.with_archived("games", "bob")),
        {one.key for one in catalog.with_archived() if catalog.is_by("bob", one.key.hash)},
    ]
    for kind, name in ((kind, name) for kind in ("models", "games") for name in NAMES):
        for query in (
            catalog.named,
            catalog.listed_by_precedence,
            catalog.latest,
            catalog.conflict,
            catalog.stamp_after,
        ):
            found.append(query(kind, name))
        for key in (ArtifactKey(kind, origin, name) for origin in ("alice", "bob")):
            for ask in (catalog.get, catalog.is_unlisted, catalog.sequence_after, catalog.room_for):
                found.append(ask(key))
    return found


def any_record(rng: random.Random, author: Any, sequence: int) -> Record:
    attrs = rng.choice([
        VersionAttributes(), VersionAttributes(1000, lifetime=rng.randint(1, 9)),
        VersionAttributes(renamed=True), VersionAttributes(expired=True, series=7),
        VersionAttributes(series=7, newest=1, position=rng.randint(1, 9),
                          cutoff=rng.choice((0, 5)), cutoff_count=1),
    ])  # fmt: skip
    return author.record(
        rng.choice(NAMES), kind=rng.choice(("models", "games")), sequence=sequence, stamp=rng.randint(1, 4),
        attrs=attrs, withdrawn=attrs.expired or attrs.renamed or rng.random() < 0.3,
    )  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("seed", seed_cases(8, in_gate=3))
def test_archiving_and_restarts_change_no_answer(alice: Any, seed: int) -> None:
    rng, disk, authors = random.Random(seed), Disk(DiskTimes()), [alice, replace(alice, name="bob")]
    certificates, archived = list(authors), 0
    plain, catalog = opened(Disk(DiskTimes()), authors), opened(disk, authors)
    for step in range(70):
        record = any_record(rng, rng.choice(authors), step // 4 + rng.randint(1, 5))
        outcome = plain.admit(record)
        assert catalog.admit(record) == outcome
        if plain.get(record.key) == record:
            disk.put_record(record, ours=False)
        if step == 50:
            certificates.append(replace(authors[1], retires=True))
            plain.add_certificate(certificates[-1])
            catalog.add_certificate(certificates[-1])
        if step % 7 == 0:  # also backwards, as after a wrong clock was corrected
            plain.set_horizon(rng.randint(0, 11))
            catalog.set_horizon(plain.expired_until)
        archive_all(catalog, disk)
        archived = max(archived, len(catalog.archive))
        assert answers(catalog) == answers(plain)
    assert archived > 3
    for known, horizon in ((certificates, 11), (authors, 0)):  # The second lost the order, and the horizon.
        whole = Disk(DiskTimes(), records={record.key: record for record in plain.with_archived()})
        disk.archived = {one: pair for one, pair in disk.archived.items() if plain.get(pair[0].key)}
        disk.records = dict(whole.records)
        assert answers(opened(disk, known, horizon)) == answers(opened(whole, known, horizon))


def test_publishing_a_name_reads_no_record_of_its_earlier_authors(alice: Any) -> None:
    disk = Disk(DiskTimes())
    disk.put_record(alice.record("m", sequence=6, stamp=8, withdrawn=True), ours=False)
    archive_all(opened(disk, [alice]), disk)
    catalog = opened(disk, [alice])
    assert catalog.sequence_after(ArtifactKey("models", "bob", "m")) == 7
    assert catalog.stamp_after("models", "m") == 9 and catalog.latest("models", "m") is None
    assert catalog.archive.reads == 0 and not list(catalog.records())


def test_unreadable_record_leaves_the_digest_and_is_admitted_again(alice: Any) -> None:
    disk, record = Disk(DiskTimes()), alice.record(withdrawn=True)
    disk.put_record(record, ours=False)
    catalog = opened(disk, [alice])
    root = catalog.root
    archive_all(catalog, disk)
    disk.archived.clear()
    assert catalog.get(record.key) is None and catalog.root != root and len(catalog) == 0
    catalog.admit(record)
    assert catalog.root == root and len(catalog) == 1


@pytest.mark.parametrize("count", [1, 32, 33, 3000])
def test_digest_of_sorted_entries_equals_one_built_by_insertion(count: int) -> None:
    rng, digest = random.Random(count), Digest()
    entries = [rng.randbytes(64) for _ in range(count)]
    for entry in entries:
        digest.insert(entry[:32], entry[32:])
    built = Digest()
    for _, part in groupby(sorted(entries), lambda entry: entry[0] >> 4):
        built.append(b"".join(part))
    assert built.whole_root == digest.whole_root and len(built) == count
    assert all(built.get(entry[:32]) == entry[32:] for entry in entries)
