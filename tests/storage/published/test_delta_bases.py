"""Which file serves as a delta base after a restart, or after a missed step."""

from pathlib import Path

import pytest

from ringgossip._base.signature import Signature
from ringgossip.content.chunks import hash_bytes
from ringgossip.content.record import Record, VersionAttributes
from ringgossip.storage.files import stored_files
from ringgossip.storage.files.stored_files import StoredFile, StoredFileKind
from ringgossip.storage.holdings.table import StoredFiles
from ringgossip.storage.published import files
from ringgossip.storage.store import Store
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
