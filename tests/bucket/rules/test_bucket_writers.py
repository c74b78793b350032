"""Several writers upload for a trainer without keys, to a bucket that is slower than its saves."""

import pytest

from ringgossip.bucket.rules import uploads as uploading
from ringgossip.content.record import Record, VersionAttributes
from ringgossip.content.saves import SavedFile, pack_save
from ringgossip.protocol.core import Draft
from ringgossip.simulation.world import World
from tests.bucket.rules.bucket_worlds import KEYS, MB, bucket_of, spec, started, uploads

NAMES = [f"last/rank{rank}.pt" for rank in range(12)]


def cluster(seconds_per_file: float) -> World:
    world = started(spec("trainer"), spec("a", KEYS), spec("b", KEYS))
    bucket_of(world).bytes_per_second = MB / seconds_per_file
    return world


def save(world: World, *, is_joint: bool = True) -> list[Record]:
    contents = {name: world.next_content(0, "models", name, MB) for name in NAMES}
    tickets = {name: world.new_number() for name in NAMES}
    for name, content in contents.items():
        partners = pack_save([SavedFile(file, contents[file].root, 1) for file in NAMES])[name]
        attrs = VersionAttributes(partners=partners if is_joint else b"")
        draft = Draft(tickets[name], "models", name, MB, content.chunk_size, content.root, {}, attrs=attrs)
        world.submit(0, draft, content)
    world.run(10.0)
    return [world.publications[ticket].record for ticket in tickets.values()]


@pytest.fixture(autouse=True)
def every_file_is_large(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(uploading, "LARGE", 0)


@pytest.mark.slow
def test_one_writer_uploads_a_whole_save_however_long_it_takes(monkeypatch):
    monkeypatch.setattr(uploading, "TAKEOVER", 25.0)
    world = cluster(seconds_per_file=11)
    saves = [save(world) for _ in range(7)]
    assert any(all(map(bucket_of(world).has, files)) for files in saves)
    assert len({writer for writer, _, _ in uploads(world)}) == 1


@pytest.mark.slow
def test_model_that_is_overwritten_keeps_its_turn():
    world = cluster(seconds_per_file=11)
    for _ in range(5):
        save(world, is_joint=False)
    assert {name for _, name, _ in uploads(world)} == set(NAMES)
