"""The bucket keeps a mirror's checkpoint until it has a full later one."""

from dataclasses import replace
from unittest.mock import patch

import pytest

from ringgossip.bucket.rules.successors import Successors
from ringgossip.content.order import mirror_series
from ringgossip.content.parts import parts_of
from ringgossip.content.record import Record, VersionAttributes
from ringgossip.content.saves import SavedFile, pack_save, pack_successors
from ringgossip.protocol.core import Draft
from tests.bucket.rules.bucket_worlds import KEYS, MB, bucket_of, spec, started
from tests.helpers.cores import give_input

FULL, THIN = parts_of({"weights": True, "optimizer": True}), parts_of({"weights": True})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("names", "expiry"),
    [
        (("1/weights", "2/weights", "2/optimizer"), VersionAttributes(folder_length=2)),
        (("1", "2", "3"), VersionAttributes(parts=FULL)),
    ],
    ids=["half a folder", "killed save"],
)
def test_part_of_a_checkpoint_replaces_nothing(names, expiry):
    world = started(spec("a", replace(KEYS, prune=True)), spec("b"))
    bucket = bucket_of(world)
    node = world.nodes[0]

    def save(index: int, parts: bytes) -> Record:
        name = names[index]
        content = world.next_content(0, "models", name, MB)
        ticket = world.new_number()
        attrs = VersionAttributes(
            modified_ns=(1 + index) * 10**9, series=mirror_series("models", name), parts=parts
        )
        world.submit(
            0, Draft(ticket, "models", name, MB, content.chunk_size, content.root, {}, attrs=attrs), content
        )
        world.run(30.0)
        return world.publications[ticket].record

    old = save(0, FULL)
    assert bucket.has(save(1, THIN))
    bucket.bytes_per_second = MB / 200
    rest = save(2, FULL)
    give_input(node, node.core.expire, old, expiry._replace(expired=True, series=old.series))
    world.run(100.0)
    assert not bucket.has(rest) and not any(key.endswith(".withdrawn") for key in bucket.objects)
    world.run(800.0)
    assert bucket.has(rest) and not bucket.has(old)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fast", "slow", "slow_author", "is_stated", "is_one_save"),
    [
        ("s1/step{0}", "s2/step{0}", 0, True, False),
        ("step{0}/state_0.pt", "step{0}/state_1.pt", 1, True, True),
        ("step{0}/model.pt", "step{0}/optimizer.pt", 1, True, True),
        # The tombstones of 0.6.0 name no successor.
        ("net/{0}.pt", "optim/{0}.pt", 0, False, True),
        ("v50/step{0}_rank0.pt", "v50/step{0}_rank1.pt", 1, False, True),
    ],
)
def test_fast_upload_does_not_stand_in_for_a_slow_one(fast, slow, slow_author, is_stated, is_one_save):
    world = started(spec("a", KEYS), spec("b"))
    bucket = bucket_of(world)

    def save(author: int, pattern: str, step: int) -> Record:
        name = pattern.format(step)
        content = world.next_content(author, "models", name, MB)
        attrs = VersionAttributes(modified_ns=step * 10**9, series=mirror_series("models", name))
        draft = Draft(
            world.new_number(), "models", name, MB, content.chunk_size, content.root, {}, attrs=attrs
        )
        world.submit(author, draft, content)
        world.run(20.0)
        return world.publications[draft.ticket].record

    def expire(author: int, record: Record, successor: Record) -> None:
        node = world.nodes[author]
        expiry = VersionAttributes(expired=True, series=record.series)
        expiry = expiry._replace(partners=pack_successors(record.name, [SavedFile.of(successor)] * is_stated))
        give_input(node, node.core.expire, record, expiry)
        world.run(20.0)

    old_fast, old_slow = save(author=0, pattern=fast, step=1), save(author=slow_author, pattern=slow, step=1)
    second = save(author=0, pattern=fast, step=2)
    bucket.bytes_per_second = MB / 200
    skipped = save(author=slow_author, pattern=slow, step=2)
    expire(0, old_fast, second)
    expire(slow_author, old_slow, skipped)
    if slow_author:
        save(author=0, pattern=fast, step=3)  # Otherwise the second step of a job would not end.
    expire(slow_author, skipped, save(author=slow_author, pattern=slow, step=3))

    def has_ended(record: Record) -> bool:
        return any(record.key.hash.hex() in key and key.endswith(".withdrawn") for key in bucket.objects)

    assert (has_ended(old_fast), has_ended(old_slow)) == (not is_one_save, False)
    if not slow_author:
        save(author=0, pattern=fast, step=3)
    world.run(800.0)
    assert has_ended(old_fast) and has_ended(old_slow)


@pytest.mark.slow
def test_tombstone_waits_for_a_successor_of_another_author():
    world = started(spec("a", replace(KEYS, prune=True)), spec("b"))
    bucket = bucket_of(world)

    def save(author: int, name: str) -> Record:
        content = world.next_content(author, "models", name, MB)
        attrs = VersionAttributes(series=mirror_series("models", name))
        draft = Draft(
            world.new_number(), "models", name, MB, content.chunk_size, content.root, {}, attrs=attrs
        )
        world.submit(author, draft, content)
        world.run(20.0)
        return world.publications[draft.ticket].record

    old = save(1, "step1/state_1.pt")
    bucket.bytes_per_second = MB / 200
    new = save(0, "step2/state_0.pt")
    expiry = VersionAttributes(
        expired=True, series=old.series, partners=pack_successors(old.name, [SavedFile.of(new)])
    )
    give_input(world.nodes[1], world.nodes[1].core.expire, old, expiry)
    world.run(100.0)
    assert not bucket.has(new) and not any(key.endswith(".withdrawn") for key in bucket.objects)
    world.run(800.0)
    assert bucket.has(new) and not bucket.has(old)


def test_file_is_pruned_although_its_uploads_never_pause():
    world = started(spec("a", replace(KEYS, prune=True)), spec("b"))
    bucket = bucket_of(world)
    bucket.bytes_per_second = MB / 30
    for _ in range(15):
        content = world.next_content(0, "models", "last", MB)
        draft = Draft(world.new_number(), "models", "last", MB, content.chunk_size, content.root, {})
        world.submit(0, draft, content)
        world.run(20.0)
    assert sum(key.startswith("files/") for key in bucket.objects) in (2, 3)


class SlowLine:
    """A trainer and a player. One of them writes to a bucket that takes `seconds` for each large file."""

    SIZE = 9 * MB

    def __init__(self, seconds: float, writer: int = 0) -> None:
        keys = replace(KEYS, prune=True)
        self.world = started(spec("a", None if writer else keys), spec("b", keys if writer else None))
        self.bucket = bucket_of(self.world)
        self.bucket.bytes_per_second = self.SIZE / seconds
        self.inventory = self.world.nodes[writer].core.machines.inventory

    def save(self, step: int, pattern: str = "step_{}/rank{}.pt", ranks: int = 8) -> list[Record]:
        world = self.world
        tickets = {pattern.format(step, rank): world.new_number() for rank in range(ranks)}
        contents = {name: world.next_content(0, "models", name, self.SIZE) for name in tickets}
        self._last = [SavedFile(name, content.root, self.SIZE) for name, content in contents.items()]
        partners = pack_save(self._last)
        for name, ticket in tickets.items():
            content = contents[name]
            attrs = VersionAttributes(
                modified_ns=step * 10**9, series=mirror_series("models", name), partners=partners[name]
            )
            draft = Draft(
                ticket, "models", name, self.SIZE, content.chunk_size, content.root, {}, attrs=attrs
            )
            world.submit(0, draft, content)
        world.run(10.0)
        return [world.publications[ticket].record for ticket in tickets.values()]

    def expire(self, files: list[Record], *, is_rotated: bool = True) -> None:
        node = self.world.nodes[0]
        for file in files:
            expiry = VersionAttributes(
                expired=True, series=file.series, partners=pack_successors(file.name, self._last)
            )
            give_input(
                node, node.core.expire, file, expiry if is_rotated else VersionAttributes(expired=True)
            )

    def restores(self, files: list[Record]) -> bool:
        tombstones = "".join(key for key in self.bucket.objects if key.endswith(".withdrawn"))
        return all(self.bucket.has(file) and file.key.hash.hex() not in tombstones for file in files)


@pytest.mark.slow
@pytest.mark.parametrize(("pattern", "writer"), [("step_{}/rank{}.pt", 0), ("step_{}_rank{}.pt", 1)])
def test_bucket_that_never_catches_up_always_has_a_whole_recent_step(pattern, writer):
    line = SlowLine(seconds=13, writer=writer)
    steps = [line.save(1, pattern)]
    line.world.run(60.0)
    for step in range(2, 15):
        steps.append(line.save(step, pattern))
        line.expire(steps[-2])
        assert any(map(line.restores, steps[-9:]))
        assert sum(not record.withdrawn for record in line.inventory.retained) <= 8 + 3
    assert not line.restores(steps[0])
    line.world.run(800.0)
    assert [file for files in steps for file in files if line.bucket.has(file)] == steps[-1]
    assert not line.inventory.retained


def test_step_that_the_user_has_expired_is_not_finished():
    line = SlowLine(seconds=20)
    files = line.save(1)
    line.expire(files, is_rotated=False)
    line.world.run(1.0)
    assert len(line.inventory.retained) == 3  # the running uploads


def test_tombstones_are_not_checked_after_every_file_of_the_next_step():
    line = SlowLine(seconds=3)
    old = line.save(1, ranks=3)
    line.save(2, ranks=30)
    line.expire(old)
    with patch.object(Successors, "are_missing", autospec=True, side_effect=Successors.are_missing) as check:
        line.world.run(10.0)
    assert 0 < check.call_count <= 2 * len(old)
