"""`offload` deletes only what is unchanged, has no writer, and was published."""

import mmap
import os
import sqlite3
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from ringgossip.errors import OperationFailed, UsageError
from ringgossip.live.snapshots.helper import SnapshotHelper
from ringgossip.storage.files.openers import has_leases
from ringgossip.storage.published import originals

pytestmark = pytest.mark.linux

Original = partial(originals.Original, has_connection=lambda _: None)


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


@pytest.fixture
def hidden_writers(monkeypatch):
    monkeypatch.setattr(originals, "_writes", lambda _: False)
    monkeypatch.setattr(originals, "has_writer", lambda _: None)


def test_locks_show_the_hidden_writer_of_a_wal_database(tmp_path, hidden_writers):
    path = tmp_path / "games.db"
    with SnapshotHelper() as helper:
        with closing(sqlite3.connect(path)) as database:
            database.executescript("PRAGMA journal_mode = WAL; CREATE TABLE games(id)")
            path.chmod(0o666)
            with pytest.raises(OperationFailed, match="a program has"):
                Original(path, True, has_connection=helper.has_connection).delete()
        Original(path, True, has_connection=helper.has_connection).delete()
    assert not path.exists()


def test_locks_say_nothing_of_an_idle_writer_with_a_rollback_journal(tmp_path):
    with SnapshotHelper() as helper, closing(sqlite3.connect(tmp_path / "games.db")) as database:
        database.execute("CREATE TABLE games(id)")
        assert helper.has_connection(tmp_path / "games.db") is None


@pytest.mark.parametrize(("mode", "is_ours"), [(0o666, True), (0o644, False)])
def test_file_that_another_user_may_be_writing_stays(file, hidden_writers, monkeypatch, mode, is_ours):
    file.chmod(mode)
    monkeypatch.setattr(os, "geteuid", lambda: file.stat().st_uid + (not is_ours))
    with pytest.raises(OperationFailed, match="another user"):
        Original(file.parents[1], False).delete()
    assert file.exists()


def test_own_file_on_a_volume_is_deleted(file, hidden_writers):
    file.chmod(0o644)
    Original(file, False).delete()
    assert not file.exists()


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
