"""A database without a spare is updated in place, and no reader ever sees a mixture of two versions."""

import errno
import fcntl
import itertools
import os
import signal
import sqlite3
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from ringgossip._base.disk_use import DiskUse
from ringgossip.errors import StoreError
from ringgossip.live.updates import in_place
from ringgossip.runtime.store import Store
from ringgossip.storage.files.disk import NoRoom
from ringgossip.storage.incoming import receiving, spares
from tests.helpers.four_versions import CHUNK, DATA, download, replica
from tests.helpers.stores import MIB, flip, manifest_of, read_all, record_of

pytestmark = [
    pytest.mark.skipif(not hasattr(fcntl, "F_SETLEASE"), reason="only Linux has leases"),
    pytest.mark.usefixtures("both_formats"),
]


@pytest.fixture(autouse=True)
def _small_is_large(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spares, "clone", lambda *_: False)
    monkeypatch.setattr(receiving, "IN_PLACE_FROM", 0)
    monkeypatch.setattr(in_place, "_READER_SECONDS", 0.0)


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    with Store.open(tmp_path, min_free_bytes=0) as opened:
        opened.finalise(download(opened, 1))
        yield opened


@pytest.fixture
def tight(store: Store, monkeypatch: pytest.MonkeyPatch) -> Store:
    monkeypatch.setattr(receiving, "IN_PLACE_FROM", 2**40)
    monkeypatch.setattr("ringgossip.storage.layout.free_bytes", lambda _: 2 * MIB)
    return store


def before_each_step(monkeypatch: pytest.MonkeyPatch, hook: Callable[[], None]) -> None:
    """Call `hook` before each change that an update makes to a file or to the index."""

    def hooked(real: Callable[..., Any]) -> Callable[..., Any]:
        return lambda *arguments: hook() or real(*arguments)

    for name in ("write_at", "write_changed", "sync_data", "sync_file", "set_mtime", "_replace_rows"):
        monkeypatch.setattr(in_place, name, hooked(getattr(in_place, name)))


def test_versions_arrive_without_room_for_a_copy_and_stay_readable_until_dropped(tight: Store) -> None:
    records = []
    for sequence, data in (2, DATA[2]), (3, DATA[4]), (4, DATA[3]):  # The last one is shorter.
        records.append(download(tight, sequence, data))
        assert tight.finalise(records[-1]).read_bytes() == data
    assert [read_all(tight, record) for record in records] == [DATA[2], DATA[4], DATA[3]]
    assert [tight.is_intact(record) for record in records] == [False, False, True]
    assert not tight.scrub_next(2**30).damaged
    for record in (record_of(manifest_of(DATA[1], CHUNK), "selfplay.db", kind="games"), *records[:-1]):
        tight.drop(record, superseded=True)
    tight.build_spares()
    assert not list((tight.data / "partial").iterdir())
    assert replica(tight.data).read_bytes() == DATA[3]


def test_reader_postpones_the_update_until_it_closes(tight: Store) -> None:
    with replica(tight.data).open("rb") as reader:
        record = download(tight, 2)
        with pytest.raises(NoRoom, match="keeps it open; close it"):
            tight.finalise(record)
        tight.abandon(record.root, keep=True)
        assert reader.read() == DATA[1]
    assert tight.finalise(download(tight, 3)).read_bytes() == DATA[3]


def test_reader_keeps_its_version_if_a_copy_fits(store: Store) -> None:
    record = download(store, 2)
    with replica(store.data).open("rb") as reader:
        assert store.finalise(record).read_bytes() == DATA[2]
        assert reader.read() == DATA[1]


@pytest.mark.parametrize("cause", ["hard link", "is kept", "pinned", "does not continue"])
def test_replica_that_must_stay_is_untouched(tight: Store, cause: str) -> None:
    with pytest.raises(NoRoom, match=cause):
        record = download(tight, 2, **({"store": b"another!"} if cause == "does not continue" else {}))
        if cause == "hard link":
            os.link(replica(tight.data), tight.data / "mine.db")
        tight.finalise(record, cause == "is kept", keep_file=cause if cause == "pinned" else "")
    assert replica(tight.data).read_bytes() == DATA[1]


def test_replica_on_shared_storage_is_replaced(tmp_path: Path) -> None:
    with Store.open(tmp_path, shared=True) as store:
        assert len({store.finalise(download(store, sequence)).stat().st_ino for sequence in (1, 2)}) == 2


def test_edit_that_keeps_the_mtime_is_not_inherited(store: Store) -> None:
    record = download(store, 2)
    flip(replica(store.data), 3 * MIB)
    with pytest.raises(StoreError, match="not what was signed"):
        store.finalise(record)


def test_readers_switch_to_wal_mode_is_overwritten(tight: Store) -> None:
    with closing(sqlite3.connect(replica(tight.data))) as database:
        database.execute("PRAGMA journal_mode=WAL")
    assert tight.finalise(download(tight, 2)).read_bytes() == DATA[2]


def test_reads_during_an_update_get_whole_versions(tight: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    tight.finalise(old := download(tight, 2))
    path, reads = replica(tight.data), []
    with ThreadPoolExecutor(40) as pool:
        before_each_step(
            monkeypatch,
            lambda: reads.append((pool.submit(path.read_bytes), pool.submit(read_all, tight, old))),
        )
        tight.finalise(download(tight, 3))
    assert {(program.result(), peer.result()) == (DATA[3], DATA[2]) for program, peer in reads} == {True}


def test_spare_that_is_built_during_updates_takes_over(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    inode, coming = store.finalise(download(store, 2)).stat().st_ino, [3]
    monkeypatch.setattr(spares, "_PIECE", MIB)
    monkeypatch.setattr(
        spares, "sync_data", lambda _: coming and store.finalise(download(store, coming.pop()))
    )
    store.build_spares()
    assert not coming and replica(store.data).stat().st_ino == inode
    [spare] = [
        path.stat().st_ino for path in (store.data / "partial").iterdir() if ".undo" not in path.suffixes
    ]
    path = store.finalise(download(store, 4))
    assert path.stat().st_ino == spare and path.read_bytes() == DATA[4]


def test_full_disk_at_any_step_leaves_the_old_version(tight: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail() -> None:
        if next(steps) == failing:
            raise OSError(errno.ENOSPC, "full")

    tight.finalise(old := download(tight, 2))
    before_each_step(monkeypatch, fail)
    for failing in itertools.count():  # noqa: B007
        steps, record = itertools.count(), download(tight, 3)
        try:
            tight.finalise(record)
            break
        except StoreError:
            tight.abandon(record.root, keep=True)
        assert replica(tight.data).read_bytes() == DATA[2] and tight.is_intact(old)
    assert failing > 8 and replica(tight.data).read_bytes() == DATA[3]


def is_killed(data: Path, step: int, work: Callable[[Store], object]) -> bool:
    """Open the store in a child process, and kill that before this step of an update or of its recovery."""
    if not (child := os.fork()):
        try:
            steps = itertools.count()
            before_each_step(
                pytest.MonkeyPatch(),
                lambda: signal.raise_signal(signal.SIGKILL) if next(steps) == step else None,
            )
            work(Store.open(data))
            os._exit(0)
        finally:
            os._exit(1)
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    assert code != 1
    return bool(code)


def readable_version(path: Path) -> int | None:
    """Return the version in a file; if it is none, check that every kind of SQLite reader refuses it."""
    found = next((sequence for sequence, data in DATA.items() if data == path.read_bytes()), None)
    for options in () if found else ("mode=ro", "immutable=1", "mode=rw"):
        database = sqlite3.connect(f"file:{path}?{options}", uri=True)
        with closing(database), pytest.raises(sqlite3.DatabaseError, match="not a database"):
            database.execute("SELECT 1 FROM games")
    return found


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_kill_at_any_step_leaves_no_readable_mixture(tmp_path: Path) -> None:
    seen = []
    for step in itertools.count():
        data = tmp_path / str(step)
        killed = is_killed(data, step, lambda store: [store.finalise(download(store, n)) for n in (1, 2)])
        seen.append(readable_version(replica(data)))
        is_killed(data, step, lambda _: None)
        assert readable_version(replica(data)) in (seen[-1], 2)
        with Store.open(data, on_problem=pytest.fail) as store:
            [held] = store.restored.holdings
            assert held.sequence == readable_version(replica(data)) == (seen[-1] or 2)
            assert store.finalise(download(store, 3)).read_bytes() == DATA[3]
        if not killed:
            break
    assert [version for version, _ in itertools.groupby(seen)] == [1, None, 2]


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_damaged_redo_file_is_not_applied(tmp_path: Path) -> None:
    assert is_killed(tmp_path, 3, lambda store: [store.finalise(download(store, n)) for n in (1, 2)])
    for path in (tmp_path / "partial").iterdir():
        flip(path, 15000)
    with Store.open(tmp_path) as store:
        assert readable_version(replica(tmp_path)) is None and not store.restored.holdings
        assert store.finalise(download(store, 2)).read_bytes() == DATA[2]


def test_postponed_update_is_reported_once_when_its_reader_closes(tight: Store) -> None:
    with replica(tight.data).open("rb"):
        record = download(tight, 2)
        with pytest.raises(NoRoom):
            tight.finalise(record)
        tight.abandon(record.root, keep=True)
        assert tight.is_kept_open(record) and not tight.take_closed([record])
    assert tight.take_closed([record]) == [record.key] and not tight.is_kept_open(record)


def test_version_that_a_peer_downloads_causes_no_third_copy(store: Store, monkeypatch) -> None:
    monkeypatch.setattr(receiving, "IN_PLACE_FROM", 2**40)
    inode = store.finalise(download(store, 2)).stat().st_ino  # Version 1 is not dropped.
    assert store.finalise(download(store, 3)).stat().st_ino == inode
    store.build_spares()
    assert not store._spares.length


def test_interrupted_download_counts_as_free_space(store: Store, monkeypatch) -> None:
    monkeypatch.setattr("ringgossip.runtime.store.disk_use", lambda _: DiskUse(100 * MIB, 0))
    manifest = manifest_of(os.urandom(5 * MIB), CHUNK)
    record = record_of(manifest, "shard.npz", kind="npz")
    store.reserve(record)
    store.begin_partial(record, manifest)
    assert store.disk_use().free == 0
    store.abandon(record.root, keep=True)
    assert store.disk_use().free >= record.size
