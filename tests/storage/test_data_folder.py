"""An unusable data folder is left untouched and refused with one line that says what to do."""

import contextlib
import shutil
import sqlite3
from pathlib import Path

import pytest

from ringgossip.errors import StoreError
from ringgossip.runtime.store import Store
from tests.helpers.facts import says
from tests.helpers.stores import MIB, content, manifest_of, read_all, receive


def refusal(folder: Path) -> str:
    """Return the one-line error from opening `folder`."""
    with pytest.raises(StoreError) as refused:
        Store.open(folder)
    assert len(str(refused.value).splitlines()) == 1
    return str(refused.value)


def everything(folder: Path) -> dict[str, bytes | None]:
    return {str(path): path.read_bytes() if path.is_file() else None for path in folder.rglob("*")}


@pytest.mark.parametrize(
    "path_inside", ["replicas/mine.txt", "partial/half.part", "snapshots/a/b.db", "damaged/x"]
)
def test_foreign_files_under_reserved_names_are_left_alone(tmp_path: Path, path_inside: str) -> None:
    mine = tmp_path / path_inside
    mine.parent.mkdir(parents=True)
    mine.write_text("mine")
    before = everything(tmp_path)
    assert says(refusal(tmp_path), f"{path_inside.split('/')[0]} ... not made by ringgossip ... `data:`")
    assert everything(tmp_path) == before


def test_foreign_index_db_is_refused_and_untouched(tmp_path: Path) -> None:
    with contextlib.closing(sqlite3.connect(tmp_path / "index.db")) as theirs:
        theirs.execute("CREATE TABLE users(name)")
        theirs.commit()
    before = everything(tmp_path)
    assert "index.db was not made by ringgossip" in refusal(tmp_path)
    assert everything(tmp_path) == before


def test_unrelated_files_in_the_data_folder_are_allowed(tmp_path: Path) -> None:
    (tmp_path / "lost+found").mkdir()
    (tmp_path / "node.yaml").write_text("cluster: ringrift")
    Store.open(tmp_path).close()
    Store.open(tmp_path).close()
    assert (tmp_path / "node.yaml").read_text() == "cluster: ringrift"


def test_store_opens_without_its_lock_file(tmp_path: Path) -> None:
    data = content(MIB)
    with Store.open(tmp_path / "old") as store:
        record, _ = receive(store, data)
    (tmp_path / "old").rename(tmp_path / "new")
    (tmp_path / "new" / "lock").unlink()
    with Store.open(tmp_path / "new") as store:
        assert read_all(store, record) == data


def test_copy_of_an_open_store_opens_without_its_lock_file(tmp_path: Path) -> None:
    data = content(MIB)
    with Store.open(tmp_path / "old") as store:
        record, _ = receive(store, data)
        number = store.restored.store
        shutil.copytree(tmp_path / "old", tmp_path / "new", ignore=shutil.ignore_patterns("lock"))
    with Store.open(tmp_path / "new") as store:
        assert store.restored.store == number
        # The copies have new inodes, so they are hashed again, but nothing is downloaded.
        manifest = manifest_of(data)
        store.begin_partial(record, manifest)
        assert [copied for copied, _ in store.copy_local(record.root)] == [1]
        assert store.finalise(record).read_bytes() == data


def test_copy_without_index_is_refused_naming_the_missing_files(tmp_path: Path) -> None:
    with Store.open(tmp_path / "old") as store:
        receive(store, content(MIB))
    shutil.copytree(tmp_path / "old", tmp_path / "new", ignore=shutil.ignore_patterns("lock", "index.db*"))
    assert says(refusal(tmp_path / "new"), "`lock` ... `index.db` and `index.db-wal` ... missing")


def test_file_in_place_of_the_data_folder_is_named(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    assert f"{tmp_path / 'file'} is not a folder" in refusal(tmp_path / "file")
    assert says(refusal(tmp_path / "file" / "below"), "parent ... not a folder")


def test_newer_index_format_is_refused_and_untouched(tmp_path: Path) -> None:
    Store.open(tmp_path).close()
    with contextlib.closing(sqlite3.connect(tmp_path / "index.db")) as index:
        index.execute("UPDATE meta SET value = 99 WHERE key = 'format'")
        index.commit()
    assert says(refusal(tmp_path), "format 99 ... upgrade")
    assert "has format 99" in refusal(tmp_path)
