"""Which file serves as a delta base after a restart, or after a missed step."""

from pathlib import Path

import pytest

from ringgossip._base.signature import Signature
from ringgossip.content.chunks import hash_bytes
from ringgossip.content.manifest import Manifest
from ringgossip.content.record import Record, VersionAttributes
from ringgossip.runtime.store import Store
from ringgossip.storage.files import stored_files
from ringgossip.storage.files.stored_files import StoredFile, StoredFileKind
from ringgossip.storage.holdings.table import StoredFiles
from ringgossip.storage.published import files
from tests.helpers.artifacts import Origin, manifest_of
from tests.helpers.stores import MIB, content, publish

OLD = content(2 * MIB)


@pytest.fixture
def model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A file that the store has published before its restart."""
    monkeypatch.setattr(files, "clone", lambda *_: False)
    (path := tmp_path / "run/step/net.bin").parent.mkdir(parents=True)
    path.write_bytes(OLD)
    with Store.open(tmp_path / "data") as store:
        publish(store, path)
    return path


def test_file_that_is_replaced_after_a_restart_is_still_a_base(model: Path, tmp_path: Path) -> None:
    with Store.open(tmp_path / "data") as store:
        (tmp_path / "next").write_bytes(OLD[::-1])
        (tmp_path / "next").replace(model)
        root = publish(store, model, sequence=2).root
        assert store.find_chunk(hash_bytes(OLD[MIB:]), root, 1, related_only=True) == OLD[MIB:]


@pytest.mark.parametrize(("is_nfs", "open_files"), [(False, 1), (True, 0)])
def test_base_is_closed_where_it_would_block_a_rotation(model, tmp_path, monkeypatch, is_nfs, open_files):
    monkeypatch.setattr(stored_files, "hides_open_files", lambda _: is_nfs)
    with Store.open(tmp_path / "data") as store:
        store._holdings.files.note_shared(tmp_path / "run")
        assert len(store._holdings.files) == open_files


def test_base_of_a_new_step_is_the_one_saved_last_not_the_one_that_arrived_last() -> None:
    def step(number: int) -> Record:
        attrs = VersionAttributes(published_at=1000 * number)
        return Origin().record(manifest_of(100, str(number)), f"step-{number}/net.bin", "models", attrs=attrs)

    table = StoredFiles()
    for record in map(step, (2, 4, 3)):
        signature = Signature(0, 0, 0, 0)
        table.link(
            record,
            StoredFile(StoredFileKind.REPLICA, Path(record.name), signature, record.root, record.chunk_size),
        )
    assert [stored.root for stored in table.relatives(step(5))] == [step(number).root for number in (4, 3, 2)]


@pytest.mark.parametrize(
    "name", ["step-{step}/rank-{rank}.bin", "rank{rank}/net{step}.bin", "{rank}-of-8-ep{step}"]
)
def test_base_of_a_rank_is_that_rank_of_the_step_before(name: str) -> None:
    def file(step: int, rank: int) -> Record:
        attrs = VersionAttributes(published_at=1000 * step)
        manifest = Manifest(MIB, MIB, hash_bytes(bytes([step, rank])))
        return Origin().record(manifest, name.format(step=step, rank=rank), "models", attrs=attrs)

    table = StoredFiles()
    for record in (file(step, rank) for step in (1, 2) for rank in range(8)):
        signature = Signature(0, 0, 0, 0)
        table.link(record, StoredFile(StoredFileKind.REPLICA, Path(), signature, record.root, MIB))
    assert [table.relatives(file(3, rank))[0].root for rank in range(8)] == [
        file(2, rank).root for rank in range(8)
    ]
    table.unlink(file(2, 5))
    assert table.relatives(file(3, 5))[0].root == file(1, 5).root


@pytest.mark.parametrize(
    ("name", "has_room", "is_base"),
    [("net.bin", True, True), ("net.bin", False, False), ("step-1.bin", True, False)],
)
def test_first_save_is_a_base_although_it_is_overwritten(tmp_path, monkeypatch, name, has_room, is_base):
    monkeypatch.setattr(files, "clone", lambda *_: False)
    monkeypatch.setattr("ringgossip.storage.layout.Space.stays_plenty", lambda *_: True)
    (path := tmp_path / name).write_bytes(OLD)
    with Store.open(tmp_path / "data") as store:
        publish(store, path)
        store.keep_copies()
        monkeypatch.setattr("ringgossip.storage.layout.Space.stays_plenty", lambda *_: has_room)
        store.release_reserve_if_short()
        assert len(list((store.data / "published").iterdir())) == is_base
        path.write_bytes(OLD[::-1])
        root = publish(store, path, sequence=2).root
        assert (store.find_chunk(hash_bytes(OLD[MIB:]), root, 1, related_only=True) == OLD[MIB:]) == is_base
