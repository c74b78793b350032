"""Which version a delivered path should hold, on the cores of simulated clusters."""

from dataclasses import replace
from functools import partial
from unittest.mock import Mock

import pytest

from ringgossip.config import RetentionRule
from ringgossip.config.settings import Keep
from ringgossip.content.pointers import KEPT_VERSIONS, Target, taken_mark, target_of
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.folders.writing.contents import Content
from ringgossip.folders.writing.ledger import DeliveredPath
from ringgossip.protocol.catalog.rollback import ROLLBACK_OF
from ringgossip.protocol.catalog.version_choice import Slot, WhenMissing
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.world import PeerSpec, World
from tests.helpers.cores import KB, core, give_input, long_world_of

USUAL = RuleSettings(want=("models",), copies=1)
SLOT = Slot("models", "", "best")
READER = 2


def cluster(author: RuleSettings = USUAL, reader: RuleSettings = USUAL) -> World:
    return long_world_of(
        *[PeerSpec(f"n{index}", rules=one) for index, one in enumerate((author, USUAL, reader))]
    )


def publish(world: World, index: int, name: str = "best", size: int = 100 * KB) -> None:
    world.publish(index, "models", name, size=size)
    world.run(3.0)


def chosen(world: World, entry: DeliveredPath | None = None) -> Record | WhenMissing:
    return core(world, READER).query.delivery(SLOT, entry)


def delivered(record: Record, link: bool = False) -> DeliveredPath:
    content = Content(target="/replica") if link else Content.of(record)
    return DeliveredPath(record.key, record.sequence, record.stamp, (content,))


def test_older_author_is_used_only_once_the_newer_one_is_lost() -> None:
    world = cluster(replace(USUAL, bandwidth=replace(USUAL.bandwidth, send_bytes_per_second=1e6)))
    publish(world, 1)
    older = chosen(world)
    publish(world, 0, size=50_000 * KB)
    assert chosen(world) is chosen(world, delivered(older)) is WhenMissing.LEAVE
    world.crash(0)
    assert world.run_until(lambda: chosen(world) == older, 200.0) is not None


def test_inbox_skips_taken_content_and_gets_new_content() -> None:
    world = cluster()
    publish(world, 0)
    first, query = chosen(world), core(world, READER).query
    entry = DeliveredPath.of(first)._replace(taken=(first.root.hex(),))
    assert query.delivery(SLOT, entry) == first
    assert query.delivery(SLOT, entry, once=True) is WhenMissing.LEAVE
    publish(world, 1, size=200 * KB)
    assert query.delivery(SLOT, entry, once=True).origin == "n1"


def test_inbox_gets_taken_content_again_after_a_withdrawal() -> None:
    world = cluster()
    publish(world, 0)
    first = chosen(world)
    world.withdraw(0, "models", "best")
    world.run(3.0)
    publish(world, 0)
    again = chosen(world)
    entry = DeliveredPath.of(first)._replace(taken=(again.root.hex(),))
    assert core(world, READER).query.delivery(SLOT, entry, once=True) == again


def test_by_node_overrides_the_path_of_a_kind() -> None:
    for kind, default in (("games", "n0/a"), ("npz", "a")):
        key = ArtifactKey(kind, "n0", "a")
        assert [Slot.of(key, by_node).path for by_node in (None, True, False)] == [default, "n0/a", "a"]


@pytest.mark.slow
def test_flat_games_come_from_the_author_whose_file_has_arrived() -> None:
    rules = replace(USUAL, want=("games",))
    slow = replace(rules, bandwidth=replace(rules.bandwidth, send_bytes_per_second=1e6))
    world = long_world_of(
        *[PeerSpec(f"n{index}", rules=one) for index, one in enumerate((rules, slow, rules))]
    )
    for author, size in ((0, 100 * KB), (1, 500_000 * KB)):
        world.publish(author, "games", "g.db", size=size)
        world.run(20.0)
    assert core(world, READER).query.delivery(Slot("games", "", "g.db"), None, 100.0).origin == "n0"


def test_flat_games_stay_with_their_first_living_author() -> None:
    rules = replace(USUAL, want=("games",))
    world = long_world_of(*[PeerSpec(f"n{index}", rules=rules) for index in range(3)])
    slot, query, entry = Slot("games", "", "g.db"), core(world, READER).query, None
    for author in (0, 1, READER):
        world.publish(author, "games", "g.db", size=(100 + author) * KB)
        world.run(20.0)
        entry = delivered(query.delivery(slot, entry, 100.0))
        assert entry.key.origin == "n0"
    assert query.authors_left_out(slot, entry.key, 100.0) == ["n1"]
    world.crash(0)
    world.run(100.0)
    after = query.delivery(slot, entry, 200.0)
    assert after.origin == "n1" and query.authors_left_out(slot, after.key, 200.0) == ["n0"]


@pytest.mark.slow
def test_version_hidden_by_an_expiry_is_not_delivered_while_its_successor_arrives() -> None:
    expiring = replace(USUAL, retention=(RetentionRule(kind="models", newest=1),))
    slow = replace(USUAL, bandwidth=replace(USUAL.bandwidth, send_bytes_per_second=1e6))
    world = long_world_of(
        *[PeerSpec(f"n{index}", rules=one) for index, one in enumerate((expiring, slow, USUAL))]
    )
    for author, name in ((1, "best"), (0, "best"), (0, "other")):
        publish(world, author, name)
    world.run(200.0)
    publish(world, 1, size=50_000 * KB)
    assert chosen(world) is WhenMissing.LEAVE
    world.run(200.0)
    assert (chosen(world).origin, chosen(world).size) == ("n1", 50_000 * KB)


def test_eviction_removes_a_link_and_keeps_a_copy() -> None:
    world = cluster(reader=replace(USUAL, keep=(Keep(kind="models", newest=1),)))
    publish(world, 0)
    record = chosen(world)
    publish(world, 0, "other")
    world.run(200.0)
    assert chosen(world, delivered(record)) is WhenMissing.LEAVE
    assert chosen(world, delivered(record, link=True)) is WhenMissing.REMOVE


def test_copy_that_outlived_its_replica_is_not_replaced_by_a_fallback() -> None:
    world = cluster()
    publish(world, 0)
    record = chosen(world)
    assert chosen(world, delivered(record)._replace(sequence=2)) is WhenMissing.LEAVE


def test_expiry_removes_a_file_unless_it_is_pinned_here() -> None:
    world = cluster(replace(USUAL, retention=(RetentionRule(kind="models", seconds=100),)))
    publish(world, 0)
    entry, key = delivered(chosen(world)), ArtifactKey("models", "n0", "best")
    for pinned, outcome in ((True, WhenMissing.LEAVE), (False, WhenMissing.REMOVE)):
        give_input(world.nodes[READER], core(world, READER).pin, ticket=0, key=key, pinned=pinned)
        world.run(200.0)
        assert chosen(world, entry) is outcome


def point(world: World, name: str, size: int) -> Target:
    """Publish a checkpoint and then a pointer to it, and return the target."""
    publish(world, 0, name, size)
    record = core(world, READER).query.latest("models", name)
    target = Target.of("models", name, record.root.hex())
    world.publish(0, "models", "latest", size=size // KB, metadata=target.metadata)
    world.run(3.0)
    return target


KEEPING = replace(USUAL, retention=(RetentionRule(kind="models", match="latest", versions=KEPT_VERSIONS),))


def test_newest_pointer_whose_target_is_there_is_delivered() -> None:
    world = cluster(KEEPING)
    targets = [point(world, f"step-{step}", step * 100 * KB) for step in (1, 2, 3)]
    delivery = partial(core(world, READER).query.delivery, Slot("models", "", "latest"))
    assert delivery(None, is_there=lambda _: False) is WhenMissing.LEAVE
    second = delivery(None, is_there=targets[:2].__contains__)
    assert target_of(second) == targets[1]
    assert delivery(delivered(second), is_there=targets[:1].__contains__) is WhenMissing.LEAVE
    assert target_of(delivery(delivered(second))) == targets[2]


def test_overwritten_target_waits_for_its_own_pointer() -> None:
    world = cluster(KEEPING)
    point(world, "best", 100 * KB)
    query, entry = core(world, READER).query, delivered(chosen(world))
    pointers = [query.latest("models", "latest")]
    assert query.delivery(SLOT, entry, pointers=pointers).sequence == 1
    publish(world, 0, size=200 * KB)
    assert query.delivery(SLOT, entry, pointers=pointers) is WhenMissing.HELD
    point(world, "best", 300 * KB)
    assert query.delivery(SLOT, entry, pointers=pointers).sequence == 3


def test_evicted_pointer_still_keeps_its_target() -> None:
    world = cluster(KEEPING, replace(USUAL, keep=(Keep(kind="models", newest=1),)))
    point(world, "best", 100 * KB)
    query, entry = core(world, READER).query, delivered(chosen(world))
    pointer = query.latest("models", "latest")
    publish(world, 0, size=200 * KB)
    world.run(200.0)
    assert query.visible(pointer.key) is None
    assert query.delivery(SLOT, entry, pointers=[pointer]) is WhenMissing.HELD
    world.withdraw(0, "models", "latest")
    world.run(3.0)
    assert query.delivery(SLOT, entry, pointers=[pointer]).sequence == 2


def test_pointer_keeps_an_expired_target_unless_that_is_a_link() -> None:
    world = cluster(replace(USUAL, retention=(RetentionRule(kind="models", match="best", seconds=100),)))
    point(world, "best", 100 * KB)
    query, record = core(world, READER).query, chosen(world)
    pointers = [query.latest("models", "latest")]
    world.run(200.0)
    assert query.delivery(SLOT, delivered(record), pointers=pointers) is WhenMissing.HELD
    assert query.delivery(SLOT, delivered(record, link=True), pointers=pointers) is WhenMissing.REMOVE


@pytest.mark.parametrize(("author", "metadata"), [(1, {}), (0, {ROLLBACK_OF: "n0@1"})])
def test_another_author_and_a_rollback_wait_for_no_pointer(author: int, metadata: dict[str, str]) -> None:
    world = cluster(KEEPING)
    point(world, "best", 100 * KB)
    query, entry = core(world, READER).query, delivered(chosen(world))
    publish(world, author, "other", 200 * KB)
    world.publish(author, "models", "best", same_as="other", metadata=metadata)
    world.run(3.0)
    assert query.delivery(SLOT, entry, pointers=[query.latest("models", "latest")]).size == 200 * KB


def test_taken_pointer_does_not_stand_in_for_one_that_waits() -> None:
    world = cluster(KEEPING)
    there = [point(world, f"step-{step}", step * 100 * KB) for step in (1, 2)][:1]
    slot = Slot("models", "", "latest")
    delivery = partial(core(world, READER).query.delivery, slot, once=True, is_there=there.__contains__)
    first = delivery(None)
    assert delivery(DeliveredPath.of(first)._replace(taken=(taken_mark(first),))) is WhenMissing.LEAVE


def test_target_must_be_in_the_pointers_folder_or_else_in_each_that_gets_it() -> None:
    def folder(gets: bool, has: bool) -> Mock:
        slot_of = Slot.of if gets else lambda key: None
        return Mock(slot_of=slot_of, expected_slot=slot_of, has=lambda slot, root: has)

    world = cluster()
    is_there = partial(core(world, READER).query.is_target_there, target=point(world, "best", 100 * KB))
    other, full, empty = (
        folder(gets=False, has=False),
        folder(gets=True, has=True),
        folder(gets=True, has=False),
    )
    assert is_there(other, [other]) and is_there(other, [other, full]) and is_there(full, [full, empty])
    assert not is_there(other, [other, full, empty]) and not is_there(empty, [full, empty])
