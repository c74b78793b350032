"""What `prune: true` deletes from the bucket, and when, in simulated clusters."""

from dataclasses import replace
from typing import Any

import pytest

from ringgossip.bucket import layout
from ringgossip.bucket.backend import BucketError
from ringgossip.bucket.rules.pruning import Chain, removable
from ringgossip.bucket.rules.successors import Successors
from ringgossip.config.settings import RetentionRule
from ringgossip.content.order import mirror_series
from ringgossip.content.record import Record, VersionAttributes
from ringgossip.protocol.core import Draft
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.specs import PeerSpec
from tests.bucket.rules.bucket_worlds import (
    KEYS,
    MB,
    bucket_of,
    give_back,
    publish,
    spec,
    started,
)
from tests.helpers.cores import core, give_input


@pytest.mark.parametrize("refused", ["files/", ""], ids=["content", "every object"])
def test_full_bucket_is_pruned_and_then_takes_the_newest_version(
    monkeypatch: pytest.MonkeyPatch, refused: str
) -> None:
    world = started(spec("alice", KEYS), spec("bob", replace(KEYS, prune=True)), first=1)
    bucket = bucket_of(world)
    records = [publish(world, 0, "models", "net.pt") for _ in range(5)]
    real = bucket.put

    def put(key: str, *more: Any) -> None:
        if key.startswith(refused) and sum(map(bucket.has, records)) >= 5:
            raise BucketError("no space is left")
        real(key, *more)

    monkeypatch.setattr(bucket, "put", put)
    records.append(publish(world, 0, "models", "net.pt", wait=100.0))
    world.start(1)
    world.run(10.0)
    give_back(world, 0)
    world.run(1400.0)
    assert [record.sequence for record in records if bucket.has(record)] == [5, 6]


def test_history_that_is_longer_than_a_page_is_pruned(monkeypatch: pytest.MonkeyPatch) -> None:
    world = started(spec("alice", KEYS), spec("bob", replace(KEYS, prune=True)), first=1)
    records = [publish(world, 0, "models", "net.pt") for _ in range(5)]
    give_back(world, 0)
    for module in ("bucket.backend", "bucket.index", "simulation.bucket"):
        monkeypatch.setattr(f"ringgossip.{module}.PAGE", 2)
    world.start(1)
    world.run(100.0)
    assert [record.sequence for record in records if bucket_of(world).has(record)] == [4, 5]


@pytest.mark.slow
@pytest.mark.parametrize("is_author", [True, False])
def test_slow_bucket_always_has_a_checkpoint_and_is_still_pruned(is_author: bool) -> None:
    keys, retention = replace(KEYS, prune=True), (RetentionRule(kind="models", newest=1),)
    rules = RuleSettings(bucket=keys if is_author else None, retention=retention)
    world = started(PeerSpec("a", rules=rules), spec("b", keys))
    records, bucket = [publish(world, 0, "models", "0.pt")], bucket_of(world)
    bucket.bytes_per_second = MB / 100
    for number in range(1, 20):
        records.append(publish(world, 0, "models", f"{number}.pt", wait=40.0))
        ended = {
            layout.RecordObject.parse(key).key_hash for key in bucket.objects if key.endswith(".withdrawn")
        }
        assert any(bucket.has(one) and one.key.hash not in ended for one in records)
    assert not bucket.has(records[0])
    world.run(800.0)
    assert list(filter(bucket.has, records)) == records[-1:]


def test_marker_replaces_no_checkpoint_in_the_bucket_if_the_next_is_lost() -> None:
    trainer = PeerSpec("a", rules=RuleSettings(retention=(RetentionRule(kind="models", newest=1),)))
    world = started(trainer, spec("b"), replace(spec("writer", replace(KEYS, prune=True)), down=MB))
    first, bucket = publish(world, 0, "models", "1.pt", size=1000), bucket_of(world)
    marker = publish(world, 0, "models", "2.started", size=0)
    second = publish(world, 0, "models", "2.pt", size=100 * MB, wait=40.0)
    assert core(world, 2).query.is_unlisted(first.key) and bucket.has(marker) and not bucket.has(second)
    writer = core(world, 2).machines
    successors = Successors(catalog=writer.catalog, contents=writer.bucket.contents, is_held=lambda _: False)
    assert successors.are_missing(writer.catalog.get(first.key))


@pytest.mark.slow
def test_older_best_checkpoint_of_a_mirror_replaces_nothing_in_the_bucket() -> None:
    world = started(spec("a", replace(KEYS, prune=True)), spec("b"))
    bucket, node, series = bucket_of(world), world.nodes[0], mirror_series("models", "1.pt")

    def save(step: int) -> Record:
        one, ticket = world.next_content(0, "models", f"{step}.pt", MB), world.new_number()
        attrs = VersionAttributes(modified_ns=step * 10**9, series=series)
        world.submit(
            0, Draft(ticket, "models", f"{step}.pt", MB, one.chunk_size, one.root, {}, attrs=attrs), one
        )
        world.run(30.0)
        return world.publications[ticket].record

    best, rotated = save(1), save(2)
    bucket.bytes_per_second = MB / 200
    newest = save(3)
    give_input(node, node.core.expire, rotated, VersionAttributes(expired=True, series=series))
    world.run(100.0)
    assert not bucket.has(newest) and not any(key.endswith(".withdrawn") for key in bucket.objects)
    world.run(800.0)
    assert list(filter(bucket.has, (best, rotated, newest))) == [best, newest]


def test_prune_removes_an_expired_model_but_not_an_expired_database() -> None:
    rules = tuple(RetentionRule(kind=kind, seconds=60) for kind in ("games", "models"))
    world = started(
        PeerSpec("a", rules=RuleSettings(bucket=replace(KEYS, prune=True), retention=rules)), spec("b")
    )
    games, model = publish(world, 0, "games", "games.db"), publish(world, 0, "models", "net.pt")
    assert bucket_of(world).has(model)
    world.run(700.0)
    assert (bucket_of(world).has(games), bucket_of(world).has(model)) == (True, False)


@pytest.mark.parametrize(
    ("oldest", "kept", "going"),
    [(Chain(1, 4), (), [2]), (Chain(1, 4), (3,), []), (Chain(1, 5), (), []), (Chain(1, 4, False), (), [])],
)
def test_note_covers_no_kept_version_and_none_of_another_writer(
    oldest: Chain, kept: tuple[int, ...], going: list[int]
) -> None:
    newest = publish(started(spec("a")), 0, "games", "games.db")
    assert removable(newest, False, [Chain(9, 9), Chain(6, 8, covers=(1, 4)), oldest], kept) == going


def test_prune_leaves_the_only_version_with_a_game() -> None:
    world = started(spec("a", replace(KEYS, prune=True, interval_seconds=0)))
    records = []
    for games in ({1}, {1, 2}, {1, 3}, {1, 3, 4}, {1, 3, 4, 5}):
        ticket = world.publish(0, "games", "games.db")
        while (record := world.publications[ticket].record) is None:
            world.run(0.01)
        world.games[record.root] = frozenset(games)
        records.append(record)
        world.run(5.0)
    assert [record.sequence for record in records if bucket_of(world).has(record)] == [2, 4, 5]


@pytest.mark.parametrize(("prune", "left"), [(False, 5), (True, 2)])
def test_only_prune_deletes(prune: bool, left: int) -> None:
    world = started(spec("a", replace(KEYS, prune=prune)))
    records = [publish(world, 0, "models", "net.pt") for _ in range(5)]
    world.run(1400.0)
    assert list(filter(bucket_of(world).has, records)) == records[-left:]
