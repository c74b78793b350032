"""Disk errors: the store trusts no data that may have been lost, and leaks no files or descriptors."""

import errno
import os
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from ringgossip.errors import StoreError
from ringgossip.runtime.store import Store
from ringgossip.storage.files.disk import ChunkChanged, read_at
from ringgossip.storage.holdings import reader
from ringgossip.storage.incoming import reuse
from ringgossip.storage.index.connection import explain
from tests.helpers.games import create_games_db
from tests.helpers.processes import open_files
from tests.helpers.stores import MIB, content, fill, manifest_of, publish, read_all, receive, record_of


def failing_once(call, number: int):  # type: ignore[no-untyped-def]
    """Wrap `call` so that its first call raises `OSError(number)`."""
    failures = [OSError(number, os.strerror(number))]

    def once(*arguments):  # type: ignore[no-untyped-def]
        if failures:
            raise failures.pop()
        return call(*arguments)

    return once


@pytest.mark.parametrize("number", [errno.EIO, errno.ENOSPC])
def test_chunks_are_rewritten_after_a_failed_fsync(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    # Linux reports a failed writeback once and marks the pages clean, so the next fsync succeeds without
    # them.
    data = content(4 * MIB)
    manifest = manifest_of(data)
    record = record_of(manifest)
    with Store.open(tmp_path / "data") as store:
        fill(store, record, manifest, data, only=[0, 1])
        store.abandon(record.root, keep=True)
        assert fill(store, record, manifest, data) == [2, 3]
        monkeypatch.setattr("os.fsync", failing_once(os.fsync, number))
        with pytest.raises(StoreError, match=r"cannot be synced|full"):
            store.finalise(record, False)
        with pytest.raises(StoreError, match="could not be synced"):
            store.finalise(record, False)
        store.abandon(record.root, keep=True)
        assert store.path_of(record) is None
        written: list[int] = []
        pwrite = os.pwrite
        monkeypatch.setattr("os.pwrite", lambda *call: written.append(call[2]) or pwrite(*call))
        assert fill(store, record, manifest, data) == []  # still in the page cache
        assert min(written) == 2 * MIB and max(written) >= 3 * MIB
        assert store.finalise(record, False).read_bytes() == data


def test_scrubber_reports_an_unreadable_replica_as_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    told: list[str] = []
    lost: list[str] = []
    with Store.open(
        tmp_path / "data", on_problem=told.append, on_lost=lambda record, _: lost.append(record.name)
    ) as store:
        receive(store, content(MIB), "net.bin")
        monkeypatch.setattr(reader, "read_at", failing_once(reader.read_at, errno.EIO))
        [damaged] = store.scrub_next(MIB).damaged
        assert "I/O error" in damaged and lost == ["net.bin"] and told == [damaged]


def test_failed_begin_keeps_chunks_and_leaks_no_descriptor(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = content(4 * MIB)
    manifest = manifest_of(data)
    record = record_of(manifest)
    with Store.open(tmp_path / "data") as store:
        older = content(2 * MIB, seed=1)
        fill(store, record_of(manifest_of(older)), manifest_of(older), older, only=[0])
        store.abandon(manifest_of(older).root, keep=True)
        fill(store, record_of(manifest, sequence=2), manifest, data, only=[0, 1])
        store.abandon(record.root, keep=True)
        before = len(open_files(tmp_path))
        for _ in range(5):
            monkeypatch.setattr(reuse.Reuse, "_by_hash", failing_once(lambda *_: None, errno.EIO))
            with pytest.raises((OSError, StoreError)):
                store.begin_partial(record_of(manifest, sequence=2), manifest)
        assert len(open_files(tmp_path)) == before
        record = record_of(manifest, sequence=2)
        assert fill(store, record, manifest, data) == [2, 3]
        store.finalise(record, False)
        assert read_all(store, record) == data


@pytest.mark.slow
def test_abandon_during_local_copy_is_not_a_disk_error(tmp_path: Path) -> None:
    with Store.open(tmp_path / "data") as store:
        old = content(80 * MIB)
        receive(store, old)
        new = content(MIB, seed=1) + old[MIB:]
        manifest = manifest_of(new)
        record = record_of(manifest, sequence=2)
        store.reserve(record)
        store.begin_partial(record, manifest)
        copying = store.copy_local(record.root)
        next(copying)
        store.abandon(record.root, keep=False)
        assert list(copying) == []


def test_transient_read_error_of_a_source_is_retryable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The folder watcher retries only errors that are not caused by the file's content.
    path = tmp_path / "net.bin"
    path.write_bytes(content(MIB))
    with Store.open(tmp_path / "data") as store:
        monkeypatch.setattr("ringgossip.storage.published.files.read_at", failing_once(read_at, errno.ESTALE))
        with pytest.raises(StoreError, match="cannot be read now"):
            store.prepare("models", path, "net.bin")
        assert store.prepare("models", path, "net.bin").size == MIB


def test_transient_read_error_does_not_withdraw_a_source(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The file is unchanged, so the folder watcher would never publish it again.
    path, lost, trouble = tmp_path / "net.bin", [], []
    path.write_bytes(content(MIB))
    monkeypatch.setattr("ringgossip.storage.published.files.clone", lambda *_: False)
    with Store.open(
        tmp_path / "data", on_lost=lambda *told: lost.append(told), on_problem=trouble.append
    ) as store:
        record = publish(store, path)
        for _ in range(3):
            monkeypatch.setattr(reader, "read_at", failing_once(read_at, errno.EIO))
            with pytest.raises(StoreError, match="I/O error"):
                store.read_chunk(record.root, 0)
        assert len(trouble) == 1
        assert read_all(store, record) == content(MIB) and not lost


def test_snapshot_is_deleted_if_the_index_write_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    create_games_db(tmp_path / "games.db")
    full = sqlite3.OperationalError("database or disk is full")
    full.sqlite_errorname = "SQLITE_FULL"
    with Store.open(tmp_path / "data") as store:
        monkeypatch.setattr(
            "ringgossip.storage.index.manifest_cache.ManifestCache.store", lambda *_: _raise(explain(full))
        )
        with pytest.raises(StoreError):
            store.prepare("games", tmp_path / "games.db", "games.db")
        assert not list((tmp_path / "data" / "snapshots").iterdir())


@pytest.mark.parametrize("table", ["records", "sqlite_autoindex_pages_1"])
def test_large_index_is_rebuilt_after_a_query_hits_damage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, table: str
) -> None:
    monkeypatch.setattr("ringgossip.storage.index.connection._CHECK_UP_TO", 0)
    path, told = tmp_path / "data" / "index.db", []
    with Store.open(tmp_path / "data") as store:
        receive(store, content(MIB))
        born = store.restored.store
    with closing(sqlite3.connect(path)) as database:
        query = "SELECT rootpage FROM sqlite_master WHERE name = ?"
        [(page,)] = database.execute(query, (table,)).fetchall()
        [page_bytes] = database.execute("PRAGMA page_size").fetchone()
    with path.open("r+b") as file:
        file.seek((page - 1) * page_bytes)
        file.write(b"\xff" * page_bytes)
    if table != "records":
        # Startup does not read this table. A later query hits the damage, and the next start rebuilds.
        with Store.open(tmp_path / "data") as store, pytest.raises(StoreError, match="restart the peer"):
            store.find_pages([(0, 0, bytes(32))])
    with Store.open(tmp_path / "data", on_problem=told.append) as store:
        [damaged] = told
        assert "moved to" in damaged and store.restored.store != born and not store.restored.records
    with Store.open(tmp_path / "data", on_problem=told.append):
        assert len(told) == 1


@pytest.mark.parametrize(
    ("number", "remedy"),
    [
        (errno.ENOSPC, "free some space"),
        (errno.EDQUOT, "quota"),
        (errno.EACCES, "owner and mode"),
        (errno.EMFILE, "ulimit -n"),
        (errno.ESTALE, "mount"),
        (errno.EIO, "kernel log"),
    ],
)
def test_disk_error_at_startup_names_the_remedy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int, remedy: str
) -> None:
    with Store.open(tmp_path / "data"):
        pass
    left, unlink = tmp_path / "data" / "partial" / "left by a crash", Path.unlink
    left.touch()
    refused = failing_once(unlink, number)
    monkeypatch.setattr(
        Path, "unlink", lambda path, missing_ok=False: (refused if path == left else unlink)(path, missing_ok)
    )
    with pytest.raises(StoreError, match=remedy) as told:
        Store.open(tmp_path / "data")
    assert "\n" not in str(told.value)
    with Store.open(tmp_path / "data"):
        assert not list((tmp_path / "data" / "partial").iterdir())


def _raise(problem: Exception) -> None:
    raise problem


def test_replica_replaced_by_a_directory_is_downloaded_again(tmp_path: Path) -> None:
    lost: list[str] = []
    data = content(MIB)
    for scrubbing in (True, False):
        with Store.open(tmp_path, on_lost=lambda record, _: lost.append(record.name)) as store:
            record, path = receive(store, data)
            path.unlink()
            path.mkdir()
            if scrubbing:
                assert "Is a directory" in store.scrub_next(MIB).damaged[0] and lost == [record.name]
    with Store.open(tmp_path) as store:
        assert store.restored.holdings == ()
        assert receive(store, data)[1].read_bytes() == data


def test_stale_file_handle_is_reopened(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    told: list[str] = []
    with Store.open(tmp_path, on_problem=told.append) as store:
        record, _ = receive(store, content(MIB))
        monkeypatch.setattr(reader, "read_at", failing_once(reader.read_at, errno.ESTALE))
        assert bytes(store.read_chunk(record.root, 0)) == content(MIB) and told == []


def test_replica_without_read_permission_is_lost(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    told: list[str] = []
    with Store.open(tmp_path, on_problem=told.append) as store:
        record, path = receive(store, content(MIB))
        monkeypatch.setattr(reader, "read_at", failing_once(reader.read_at, errno.EACCES))
        with pytest.raises(ChunkChanged, match=r"permission denied.*owner.*stays"):
            store.read_chunk(record.root, 0)
        assert len(told) == 1 and path.exists() and store.path_of(record) is None
