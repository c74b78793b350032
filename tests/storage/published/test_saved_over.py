"""A source that its writer overwrites stays readable for slow receivers, from its second version on."""

from contextlib import suppress
from pathlib import Path

import pytest

from ringgossip.content.chunks import hash_bytes
from ringgossip.content.manifest import Manifest
from ringgossip.errors import StoreError
from ringgossip.runtime.store import Store
from tests.helpers.checkpoints import write
from tests.helpers.stores import MIB, content, publish, read_all, record_of


@pytest.fixture(autouse=True)
def plenty_of_space(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ringgossip.storage.layout.Space.is_plenty", lambda _: True)


@pytest.mark.parametrize("restart", [False, True])
def test_copy_is_kept_although_the_previous_version_was_already_lost(tmp_path: Path, restart: bool) -> None:
    path = tmp_path / "last.pth"
    path.write_bytes(content(2 * MIB, seed=1))
    store = Store.open(tmp_path / "data")
    first = publish(store, path, sequence=1)
    path.write_bytes(content(2 * MIB, seed=2))
    with pytest.raises(StoreError):
        store.read_chunk(first.root, 0)
    if restart:
        store.close()
        store = Store.open(tmp_path / "data")
    with store:
        second = publish(store, path, sequence=2)
        store.keep_copies()
        path.write_bytes(content(2 * MIB, seed=3))
        assert read_all(store, second) == content(2 * MIB, seed=2)


@pytest.mark.parametrize("attempts", [1, 2])
def test_small_file_outlasts_a_save_between_its_reading_and_its_record(tmp_path: Path, attempts: int) -> None:
    path = tmp_path / "shard.pth"
    with Store.open(tmp_path / "data") as store:
        path.write_bytes(content(MIB, seed=1))
        publish(store, path, sequence=1)
        path.write_bytes(content(MIB, seed=2))
        for _ in range(attempts - 1):  # Another file of its save was still being written.
            store.discard(store.prepare("models", path, path.name))
            assert not list((store.data / "published").iterdir())
        read = store.prepare("models", path, path.name)
        path.write_bytes(content(MIB, seed=3))
        fields = {"size": read.size, "root": read.root, "store": store.restored.store}
        second = record_of(Manifest(0, read.chunk_size, b""), path.name, 2, **fields)
        store.persist(second)
        store.keep_copies()
        assert read_all(store, second) == content(MIB, seed=2)


@pytest.mark.parametrize(("changed", "copies"), [("weights.bin", 1), ("log.txt", 0)])
def test_folder_is_copied_when_a_large_file_is_replaced(tmp_path: Path, changed: str, copies: int) -> None:
    files = {"weights.bin": content(2 * MIB), "log.txt": b"step 1"}
    folder = write(tmp_path / "last", files)
    with Store.open(tmp_path / "data") as store:
        publish(store, folder, name="last/", sequence=1)
        (tmp_path / "new").write_bytes(files[changed][::-1])
        (tmp_path / "new").replace(folder / changed)
        second = publish(store, folder, name="last/", sequence=2)
        store.keep_copies()
        assert len(list((store.data / "published").iterdir())) == copies
        if copies:
            published = read_all(store, second)
            (folder / changed).write_bytes(b"the next save begins")
            assert read_all(store, second) == published


def save_twice_in_place(tmp_path: Path, name: str):
    """Return the file, and its second version, of which the closed store has a private copy."""
    file = tmp_path / "last/weights.bin"
    file.parent.mkdir()
    with Store.open(tmp_path / "data") as store:
        for sequence in 1, 2:
            file.write_bytes(content(2 * MIB, seed=sequence))
            record = publish(store, tmp_path / name, name=name, sequence=sequence)
        store.keep_copies()
    return file, record


@pytest.mark.parametrize("name", ["last/weights.bin", "last/"])
def test_copy_is_still_the_delta_base_after_a_restart(tmp_path: Path, name: str) -> None:
    file, _ = save_twice_in_place(tmp_path, name)
    old = file.read_bytes()[MIB:]
    with Store.open(tmp_path / "data") as store:
        file.write_bytes(content(2 * MIB, seed=3))
        third = publish(store, tmp_path / name, name=name, sequence=3)
        assert store.find_chunk(hash_bytes(old), third.root, 1, related_only=True) == old


@pytest.mark.parametrize("size", [0, 2 * MIB])
def test_copy_that_a_power_cut_has_damaged_costs_no_version(tmp_path: Path, size: int) -> None:
    file, second = save_twice_in_place(tmp_path, "last/weights.bin")
    [copy] = (tmp_path / "data/published").iterdir()
    copy.write_bytes(bytes(size))
    with Store.open(tmp_path / "data") as store:
        with suppress(StoreError):  # A receiver requests that chunk again.
            assert store.read_chunk(second.root, 0) == file.read_bytes()[:MIB]
        assert read_all(store, second) == file.read_bytes()


def test_copy_of_a_version_that_is_gone_is_deleted_at_the_start(tmp_path: Path) -> None:
    file, _ = save_twice_in_place(tmp_path, "last/weights.bin")
    file.unlink()
    with Store.open(tmp_path / "data") as store:
        assert not list((store.data / "published").iterdir())
