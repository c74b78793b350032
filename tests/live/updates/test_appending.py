"""A longer version of a log is appended to its replica, unless that file must stay as it is."""

import errno
import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from ringgossip.content.record import FILE_EPOCH, Record
from ringgossip.errors import StoreError
from ringgossip.live.updates import appending as growing
from ringgossip.runtime.store import Store
from tests.helpers.stores import content, fill, flip, manifest_of, read_all, receive, record_of

pytestmark = pytest.mark.usefixtures("both_formats")

CHUNK = 16 * 1024
LOG = content(300 * CHUNK)
OLD, NEW, NEWER = (LOG[: chunks * CHUNK + 77] for chunks in (280, 283, 286))


def get(store: Store, data: bytes, sequence: int, **changes: Any) -> tuple[Record, Path]:
    return receive(store, data, "log", sequence, kind="files", chunk_size=CHUNK, **changes)


def download(store: Store, data: bytes = NEW, only: list[int] | None = None) -> tuple[Record, list[int]]:
    """Fetch version 2 without finalising it; return the chunks that had to be fetched."""
    manifest = manifest_of(data, CHUNK)
    record = record_of(manifest, "log", 2, kind="files")
    return record, fill(store, record, manifest, data, only)


def written() -> int:
    """Return the bytes that this process has passed to all kinds of writes."""
    return int(dict(line.split(": ") for line in Path("/proc/self/io").read_text().splitlines())["wchar"])


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    problems: list[str] = []
    with Store.open(tmp_path / "data", on_problem=problems.append) as opened:
        yield opened
    assert not problems


@pytest.mark.skipif(not Path("/proc/self/io").exists(), reason="needs Linux's I/O accounting")
@pytest.mark.parametrize("restart", [False, True])
def test_first_append_writes_little_and_leaves_no_second_copy(tmp_path: Path, restart: bool) -> None:
    store = Store.open(tmp_path)
    old, path = get(store, OLD, 1)
    if restart:
        store.close()
        store = Store.open(tmp_path)
    with store, path.open("rb") as follower:
        before = written()
        new, _ = get(store, NEW, 2)
        assert written() - before < len(OLD) // 10
        store.drop(old)
        assert follower.read() == read_all(store, new) == NEW
        assert not list((tmp_path / "partial").iterdir())
    with Store.open(tmp_path) as store:
        assert store.restored.holdings == (new,) and store.is_intact(new)


def test_earlier_versions_stay_readable_until_they_are_dropped(store: Store) -> None:
    versions = {get(store, data, number)[0]: data for number, data in enumerate((OLD, NEW, NEWER), 1)}
    first, second, third = versions
    path = store.path_of(third)
    assert path is not None and store.path_of(first) == path and path.stat().st_nlink == 3
    assert not store.scrub_next(10**9).damaged and not store.sweep_next(10)
    assert all(read_all(store, record) == data for record, data in versions.items())
    store.drop(second)
    assert path.read_bytes() == NEWER
    assert get(store, OLD, 4)[1].read_bytes() == OLD  # The author truncates it.
    assert store.path_of(first) is None and read_all(store, first) == OLD


def test_download_serves_borrowed_chunks_and_resumes_its_own(store: Store) -> None:
    _, path = get(store, OLD, 1)
    record, _ = download(store, only=[281])
    assert store.read_chunk(record.root, 5) == NEW[5 * CHUNK : 6 * CHUNK]
    assert path.read_bytes() == OLD
    store.abandon(record.root, keep=True)
    assert download(store)[1] == [280, 282, 283]
    assert store.finalise(record).read_bytes() == NEW


def test_borrowed_chunks_are_fetched_if_the_replica_is_gone_on_resuming(store: Store) -> None:
    old, _ = get(store, OLD, 1)
    record, _ = download(store, only=[281])
    store.abandon(record.root, keep=True)
    store.drop(old)
    assert len(download(store)[1]) == 283
    assert store.finalise(record).read_bytes() == NEW


@pytest.mark.parametrize("why", ["hard link", "pinned", "dropped", "other tail", "no links"])
def test_replica_that_must_not_grow_is_replaced(
    store: Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, why: str
) -> None:
    old, path = get(store, OLD, 1)
    data = OLD[:-1] + b"other" if why == "other tail" else NEW
    with path.open("rb") as reader:
        record, _ = download(store, data)
        if why == "hard link":
            os.link(path, tmp_path / "mine")
        elif why == "dropped":
            store.drop(old)
        elif why == "no links":
            monkeypatch.setattr(os, "link", fail)
        assert store.finalise(record, keep_predecessor=why == "pinned").read_bytes() == data
        assert reader.read() == OLD


def test_replica_on_a_shared_disk_is_replaced(tmp_path: Path) -> None:
    with Store.open(tmp_path, shared=True) as store, get(store, OLD, 1)[1].open("rb") as reader:
        get(store, NEW, 2)
        assert reader.read() == OLD


def test_damage_from_before_a_restart_is_never_served(tmp_path: Path) -> None:
    with Store.open(tmp_path) as store:
        flip(get(store, OLD, 1)[1], 5)
    with Store.open(tmp_path) as store:
        new, _ = get(store, NEW, 2)
        with pytest.raises(StoreError):
            store.read_chunk(new.root, 0)


def fail(*_: object, **__: object) -> None:
    raise OSError(errno.ENOSPC, "full")


@pytest.mark.parametrize("appended", [0, 1000, len(NEW) - len(OLD)])
def test_crash_or_full_disk_during_the_append_leaves_the_old_version(
    store: Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, appended: int
) -> None:
    old, path = get(store, OLD, 1)
    record, _ = download(store)

    def interrupted(fd: int, *_: object) -> None:
        os.write(fd, NEW[len(OLD) :][:appended])
        assert read_all(store, old) == OLD
        shutil.copytree(store.data, tmp_path / "crashed")
        fail()

    with monkeypatch.context() as patch:
        patch.setattr(growing, "append", interrupted)
        with pytest.raises(StoreError):
            store.finalise(record)
    assert path.read_bytes() == OLD and store.is_intact(old) and path.stat().st_nlink == 1
    assert store.finalise(record).read_bytes() == NEW

    problems: list[str] = []
    with Store.open(tmp_path / "crashed", on_problem=problems.append) as restarted:
        assert restarted.restored.holdings == (old,) and restarted.verify(old, 10**9)
        assert get(restarted, NEW, 2)[1].read_bytes() == NEW
    assert not problems


@pytest.mark.parametrize(
    ("size", "chunk_size"), [(0, CHUNK), (27, CHUNK), (3 * CHUNK, CHUNK), (3 * CHUNK, 2 * CHUNK)]
)
@pytest.mark.parametrize("epoch", ["1", "2"])
def test_log_grows_in_place_at_any_size_unless_it_was_recreated(
    store: Store, size, chunk_size, epoch
) -> None:
    _, path = get(store, LOG[:size], 1, metadata={FILE_EPOCH: "1"})
    with path.open("rb") as follower:
        new, _ = receive(
            store, NEW, "log", 2, kind="files", chunk_size=chunk_size, metadata={FILE_EPOCH: epoch}
        )
        assert follower.read() == (NEW if epoch == "1" else LOG[:size])
    assert path.read_bytes() == read_all(store, new) == NEW
