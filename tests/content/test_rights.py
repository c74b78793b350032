"""A record beyond its signer's rights changes no answer of the catalog about another artifact."""

from random import Random

import pytest

from ringgossip.content.catalog import Catalog
from ringgossip.content.order import mirror_series
from ringgossip.content.record import Record, VersionAttributes
from tests.helpers.release_cases import seed_cases

NAMES = ["best", "draft", *(f"step-{step}/rank-{rank}" for step in range(3) for rank in range(2))]


def drawn(random: Random, author, names: list[str]) -> Record:
    name, at = random.choice(names), random.randint(1, 9) * 20_000
    withdrawn, is_mirrored = random.random() < 0.3, random.random() < 0.7
    attrs = VersionAttributes(
        published_at=at,
        modified_ns=at * 10**6,
        series=mirror_series("models", name) if is_mirrored else 7,
        newest=0 if is_mirrored else 1,
        position=at,
        cutoff=random.choice([0, at]),
        cutoff_count=1,
        expired=withdrawn and random.random() < 0.5,
        history_from=random.randint(0, 1),
    )
    numbers = {"sequence": random.randint(1, 5), "stamp": random.randint(1, 5)}
    return author.record(
        name, withdrawn=withdrawn, attrs=attrs, content=random.choice([b"a", b"b"]), **numbers
    )


def answers(catalog: Catalog, records: list[Record]) -> dict:
    by_name = (
        "named",
        "by_precedence",
        "unarchived_records_named",
        "listed_by_precedence",
        "latest",
        "conflict",
        "stamp_after",
    )
    by_record = ("unlisted", "hides_older", "has_history", "record_governing_history", "newer_author")
    steps = catalog.steps.like("step-0/").values()
    return {
        **{query: [getattr(catalog, query)("models", name) for name in NAMES] for query in by_name},
        **{query: list(map(getattr(catalog, query), records)) for query in by_record},
        "records": list(catalog.records()),
        "roots": [catalog.with_root("models", record.root) for record in records],
        "sequences": [catalog.sequence_after(record.key) for record in records],
        "cutoffs": [catalog.cutoffs.highest("models", 7, name) for name in NAMES],
        "steps": [(step.folder, step.files, step.ended, step.is_partial) for step in steps],
        "whole": [catalog.steps.is_whole(record, bool) for record in records],
    }


def catalog_of(authors, records: list[Record]) -> Catalog:
    catalog = Catalog("ringrift")
    catalog.with_root("models", b"")
    for author in authors:
        catalog.add_certificate(author)
    for record in records:
        catalog.admit(record)
    return catalog


@pytest.mark.parametrize("seed", seed_cases(60, in_gate=20))
def test_records_beyond_rights_change_no_answer(author, seed: int) -> None:
    random = Random(seed)
    trainers = [author("a"), author("b")]
    players = [author("p", may=("games",), token="t"), author("q", may=("models:draft",))]
    honest = [drawn(random, random.choice(trainers), NAMES) for _ in range(14)]
    mixed = list(honest)
    for _ in range(10):
        record = drawn(random, random.choice(players), [name for name in NAMES if name != "draft"])
        mixed.insert(random.randint(0, len(mixed)), record)
    without, beside = (catalog_of(trainers + players, records) for records in (honest, mixed))
    assert answers(beside, honest) == answers(without, honest)


def test_name_follows_the_rights_of_its_newest_record(author) -> None:
    signers = [author("a"), author("a", 2, may=("games",)), author("a", 3)]
    catalog = catalog_of(signers, [])
    for sequence, signer in enumerate(signers, 1):
        catalog.admit(record := signer.record("best", sequence=sequence))
        expected = [] if signer.may else [record]
        assert list(catalog.named("models", "best")) == list(catalog.records()) == expected
        assert list(catalog.with_archived()) == [catalog.get(record.key)] == [record]
