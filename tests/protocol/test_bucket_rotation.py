"""The bucket keeps a mirror's checkpoint until it has a full later one."""

from dataclasses import replace

import pytest

from ringgossip.content.order import mirror_series
from ringgossip.content.parts import parts_of
from ringgossip.content.record import Life, Record
from ringgossip.protocol.core import Draft
from ringgossip.simulation.kernel import VERB
from tests.protocol.test_bucket import KEYS, MB, bucket_of, spec, started

FULL, THIN = parts_of({"weights": True, "optimizer": True}), parts_of({"weights": True})


@pytest.mark.parametrize(
    ("names", "end"),
    [(("1/weights", "2/weights", "2/optimizer"), Life(folder_length=2)), (("1", "2", "3"), Life(parts=FULL))],
    ids=["half a folder", "killed save"],
)
def test_part_of_a_checkpoint_replaces_nothing(names, end):
    world = started(spec("a", replace(KEYS, prune=True)), spec("b"))
    bucket = bucket_of(world)
    node = world.nodes[0]

    def save(index: int, parts: bytes) -> Record:
        name = names[index]
        content = world.next_content(0, "models", name, MB)
        ticket = world.new_number()
        life = Life(modified_ns=(1 + index) * 10**9, series=mirror_series("models", name), parts=parts)
        world.submit(
            0, Draft(ticket, "models", name, MB, content.chunk_size, content.root, {}, life=life), content
        )
        world.run(30.0)
        return world.publications[ticket].record

    old = save(0, FULL)
    assert bucket.has(save(1, THIN))
    bucket.bytes_per_second = MB / 200
    rest = save(2, FULL)
    node.give(VERB, 0, node.core.expire, old, end._replace(expired=True, series=old.series))
    world.run(100.0)
    assert not bucket.has(rest) and not any(key.endswith(".withdrawn") for key in bucket.objects)
    world.run(800.0)
    assert bucket.has(rest) and not bucket.has(old)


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
