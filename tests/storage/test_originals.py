"""`offload` deletes only what is unchanged, has no writer, and was published."""

import mmap
import os
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from ringgossip.errors import OperationFailed, UsageError
from ringgossip.storage.files.openers import has_leases
from ringgossip.storage.published import originals
from ringgossip.storage.published.originals import Original

pytestmark = pytest.mark.linux


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "model" / "inner").mkdir(parents=True)
    path = tmp_path / "model" / "inner" / "weights"
    path.write_bytes(b"weights")
    return path


def test_open_writer_blocks_deletion_but_a_reader_does_not(file: Path) -> None:
    original = Original(file.parents[1], False)
    with file.open("ab"), pytest.raises(OperationFailed, match=f"process {os.getpid()} .* open for writing"):
        original.delete()
    with file.open("rb"):
        original.delete()
    assert not file.parents[1].exists()


def test_writer_that_proc_does_not_show_is_found(file: Path, monkeypatch) -> None:
    monkeypatch.setattr(originals, "_writes", lambda _: False)
    with file.open("r+b") as writer, mmap.mmap(writer.fileno(), 0):
        if not has_leases(writer.fileno()):
            pytest.skip("this file system has no leases")
        with pytest.raises(OperationFailed, match="a program has"):
            Original(file, False).delete()


@pytest.mark.parametrize("changed", ["weights", "new"])
def test_changed_original_is_not_deleted(file: Path, changed: str) -> None:
    original = Original(file.parents[1], False)
    file.with_name(changed).write_bytes(b"other weights")
    with pytest.raises(OperationFailed, match="changed meanwhile"):
        original.delete()
    assert file.exists()


def test_commit_that_is_only_in_the_wal_is_a_change(tmp_path: Path) -> None:
    path = tmp_path / "games.db"
    with closing(sqlite3.connect(path)) as database:
        database.execute("PRAGMA journal_mode = WAL")
    original = Original(path, True)
    Path(f"{path}-wal").write_bytes(b"frames")
    with pytest.raises(OperationFailed, match="changed meanwhile"):
        original.delete()
    Original(path, True).delete()
    assert not list(tmp_path.iterdir())


def test_links_and_unpublished_files_are_refused(file: Path) -> None:
    with pytest.raises(OperationFailed, match="not part of the published folder"):
        Original(file.parents[1], False).require_covered({"inner/other"})
    file.with_name("link").symlink_to(file)
    with pytest.raises(UsageError, match="symbolic link"):
        Original(file.parents[1], False)
