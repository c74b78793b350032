"""A source that its writer overwrites stays readable for slow receivers, from its second version on."""

from pathlib import Path

import pytest
from checkpoints import write
from stores import MIB, content, publish, read_all

from ringgossip.errors import StoreError
from ringgossip.storage.store import Store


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
