"""A new version reuses an older version's file (a spare) without disturbing any reader."""

import contextlib
import ctypes
import errno
import fcntl
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from ringgossip.content.chunks import compress
from ringgossip.content.record import Record
from ringgossip.runtime.store import Store
from ringgossip.storage.files import disk
from ringgossip.storage.index import tables
from tests.helpers.stores import MIB, content, fill, manifest_of, read_all, receive, record_of
from tests.helpers.stores import flip as flip_keeping_mtime
from tests.helpers.waiting import until

pytestmark = pytest.mark.slow

CHUNK = 64 * 1024
SIZE = 8 * MIB + 5000
FIRST = content(SIZE)


def changed(data: bytes, *stored_files: int) -> bytes:
    """Return `data` with the bytes at the given offsets inverted."""
    new = bytearray(data)
    for stored in stored_files:
        new[stored] ^= 0xFF
    return bytes(new)


SECOND = changed(FIRST, 5, 3 * MIB)
THIRD = changed(SECOND, 6 * MIB)


class Receiver:
    """Receives successive versions and drops their predecessors, as the protocol does."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self.held: list[Record] = []

    def receive(self, data: bytes) -> Path:
        sequence = self.held[-1].sequence + 1 if self.held else 1
        record, path = receive(self.store, data, "games.bin", sequence, chunk_size=CHUNK)
        self.held.append(record)
        while len(self.held) > 1:
            self.store.drop(self.held.pop(0))
        assert path.read_bytes() == read_all(self.store, record) == data
        return path

    @property
    def spares(self) -> list[Path]:
        return list((self.store.data / "partial").iterdir())


@pytest.fixture(autouse=True)
def _no_clones(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable reflinks, so that the tests behave the same on every file system."""
    monkeypatch.setattr("ringgossip.storage.incoming.spares.clone", lambda *_: False)


@pytest.fixture
def receiver(tmp_path: Path) -> Iterator[Receiver]:
    with Store.open(tmp_path / "data") as store:
        one = Receiver(store)
        one.receive(FIRST)
        yield one


@pytest.fixture
def written(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Record the length of each `os.pwrite` call."""
    lengths: list[int] = []
    pwrite = os.pwrite

    def counting(fd: int, view: memoryview, offset: int) -> int:
        lengths.append(len(view))
        return pwrite(fd, view, offset)

    monkeypatch.setattr("os.pwrite", counting)
    return lengths


linux = pytest.mark.skipif(
    not hasattr(fcntl, "F_SETLEASE"), reason="only Linux tells who else has a file open"
)


@linux
def test_from_the_third_version_on_only_blocks_that_differ_are_written(
    receiver: Receiver, written: list[int]
) -> None:
    receiver.receive(SECOND)
    [spare] = receiver.spares
    inode = spare.stat().st_ino
    written.clear()
    assert receiver.receive(THIRD).stat().st_ino == inode
    assert sum(written) == 3 * 4096


def flip(path: Path, stored: int) -> None:
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), changed(os.pread(file.fileno(), 1, stored), 0), stored)


def begin_third(receiver: Receiver) -> Record:
    record = record_of(manifest_of(THIRD, CHUNK), "games.bin", 3)
    receiver.store.reserve(record)
    receiver.store.begin_partial(record, manifest_of(THIRD, CHUNK), receiver.held[-1].root)
    return record


@linux
@pytest.mark.parametrize("rotten", ["spare", "replica"])
def test_delta_is_decoded_against_the_spare_or_else_the_replica(receiver: Receiver, rotten: str) -> None:
    store, replica = receiver.store, receiver.receive(SECOND)
    record, index = begin_third(receiver), 6 * MIB // CHUNK
    list(store.copy_local(record.root))
    flip(replica if rotten == "replica" else receiver.spares[0], 6 * MIB + 30_000)
    old, new = (memoryview(data)[6 * MIB :][:CHUNK] for data in (SECOND, THIRD))
    assert store.verify_and_write(record.root, index, memoryview(compress(old, old)), None) is False
    assert store.verify_and_write(record.root, index, memoryview(compress(new, old)), None) is True
    assert store.finalise(record).read_bytes() == THIRD


@linux
def test_corrupt_replica_chunk_is_not_copied_into_the_spare(receiver: Receiver) -> None:
    flip(receiver.receive(SECOND), 3 * MIB + 9)
    copied, failed = zip(*receiver.store.copy_local(begin_third(receiver).root), strict=True)
    assert (sum(copied), sum(failed)) == (1, 1 << 3 * MIB // CHUNK)


def test_a_version_may_be_longer_or_shorter_than_the_file_it_is_written_into(receiver: Receiver) -> None:
    for data in (SECOND, THIRD + content(MIB, 1), THIRD[: 6 * MIB + 1], FIRST, FIRST[:-5000], SECOND):
        receiver.receive(data)
        assert len(receiver.spares) == 1


def opened(path: Path) -> tuple[Callable[[], bytes], Callable[[], None]]:
    file = path.open("rb")
    return lambda: os.pread(file.fileno(), SIZE, 0), file.close


def mapped(path: Path) -> tuple[Callable[[], bytes], Callable[[], None]]:
    # Use libc directly: Python's `mmap` keeps a descriptor open too.
    libc = ctypes.CDLL(None, use_errno=True)
    libc.mmap.restype = ctypes.c_void_p
    with path.open("rb") as file:
        at = libc.mmap(None, ctypes.c_size_t(SIZE), 1, 1, file.fileno(), ctypes.c_long(0))
    return lambda: ctypes.string_at(at, SIZE), lambda: libc.munmap(ctypes.c_void_p(at), ctypes.c_size_t(SIZE))


@pytest.mark.parametrize("reading", [opened, mapped])
def test_reader_keeps_seeing_the_version_it_opened(
    receiver: Receiver, reading: Callable[[Path], tuple[Callable[[], bytes], Callable[[], None]]]
) -> None:
    read, close = reading(receiver.store.path_of(receiver.held[0]))  # type: ignore[arg-type]
    receiver.receive(SECOND)
    receiver.receive(THIRD)
    receiver.receive(changed(THIRD, 7 * MIB))
    assert read() == FIRST
    close()


@linux
def test_reader_that_moves_between_versions_costs_one_more_file(receiver: Receiver) -> None:
    data, path, inodes = FIRST, receiver.store.path_of(receiver.held[0]), set[int]()
    assert path is not None
    for turn in range(4):
        with path.open("rb") as reader:
            seen = data
            for step in range(3):
                data = changed(data, (3 * turn + step) * CHUNK)
                inodes.add(receiver.receive(data).stat().st_ino)
                assert {one.stat().st_ino for one in receiver.spares} >= {os.fstat(reader.fileno()).st_ino}
            assert reader.read() == seen
    assert len(inodes) == 3


@linux
def test_several_readers_leave_two_spares_and_in_the_end_one(
    receiver: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    with contextlib.ExitStack() as readers:
        for step in range(5):
            readers.enter_context(receiver.receive(changed(FIRST, step * CHUNK)).open("rb"))
    receiver.store._spares.expire()
    assert len(receiver.spares) == 2
    monkeypatch.setattr("ringgossip.storage.incoming.spares._HELD_SECONDS", 0.0)
    receiver.store._spares.expire()
    assert len(receiver.spares) == 1


def test_hard_linked_replica_is_not_recycled(receiver: Receiver, tmp_path: Path) -> None:
    os.link(receiver.store.path_of(receiver.held[0]), tmp_path / "mine")  # type: ignore[arg-type]
    receiver.receive(SECOND)
    assert receiver.spares == []
    receiver.receive(THIRD)
    assert (tmp_path / "mine").read_bytes() == FIRST


def test_writes_to_a_replica_do_not_reach_the_version_that_recycles_it(receiver: Receiver) -> None:
    path = receiver.store.path_of(receiver.held[0])
    assert path is not None
    with path.open("r+b") as file:
        file.seek(4 * MIB)
        file.write(b"scribbled")
    receiver.receive(SECOND)
    receiver.receive(THIRD)


@pytest.mark.parametrize("how", ["shared", "unknown file system", "no leases"])
def test_versions_are_received_when_readers_cannot_be_detected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    if how == "unknown file system":
        monkeypatch.setattr("ringgossip.storage.files.openers._file_system", lambda _: 0x6969)  # NFS
    if how == "no leases":
        monkeypatch.delattr("fcntl.F_SETLEASE", raising=False)
    with Store.open(tmp_path / "data", shared=how == "shared") as store:
        receiver = Receiver(store)
        for data in (FIRST, SECOND, THIRD, FIRST):
            receiver.receive(data)


@linux
def test_a_spare_outlives_a_restart(tmp_path: Path, written: list[int]) -> None:
    with Store.open(tmp_path / "data") as store:
        first = Receiver(store)
        first.receive(FIRST)
        first.receive(SECOND)
    with Store.open(tmp_path / "data") as store:
        second = Receiver(store)
        second.held = list(store.restored.holdings)
        written.clear()
        manifest = manifest_of(THIRD, CHUNK)
        record = record_of(manifest, "games.bin", 3)
        fill(store, record, manifest, THIRD)
        path = store.finalise(record)
        assert sum(written) == 3 * 4096
        stored = store._holdings.table.version(record)
        assert stored is not None and stored.verified is None
        assert path.read_bytes() == read_all(store, record) == THIRD


def stopped_with_spare(data: Path) -> tuple[Path, Path]:
    """Receive two versions and close the store; return the replica and the spare."""
    with Store.open(data) as store:
        receiver = Receiver(store)
        receiver.receive(FIRST)
        return receiver.receive(SECOND), receiver.spares[0]


def reusable_chunks(store: Store, data: bytes, sequence: int) -> int:
    """Receive a version; return how many chunks its download had at the start, without reading any."""
    manifest = manifest_of(data, CHUNK)
    record, before = record_of(manifest, "games.bin", sequence), store._holdings.table.all_files()
    store.reserve(record)
    have, _ = store.begin_partial(record, manifest)
    list(store.copy_local(record.root))
    for index in range(manifest.chunk_count):
        store.verify_and_write(record.root, index, memoryview(data)[index * CHUNK :][:CHUNK], None)
    assert store.finalise(record).read_bytes() == data
    for stored in before:
        store.drop(stored.records[0])
    return have.bit_count()


@linux
@pytest.mark.parametrize("restarts", [1, 2])
def test_restart_keeps_unchanged_replica_and_spare_verified(tmp_path: Path, restarts: int) -> None:
    stopped_with_spare(tmp_path / "data")
    for _ in range(restarts - 1):
        Store.open(tmp_path / "data").close()
    with Store.open(tmp_path / "data") as store:
        assert reusable_chunks(store, THIRD, 3) == 129 - 3
        assert reusable_chunks(store, changed(THIRD, MIB), 4) == 129 - 2


@linux
@pytest.mark.parametrize("edited", ["replica", "spare"])
def test_edit_that_keeps_the_mtime_of_a_stopped_store_is_not_inherited(tmp_path: Path, edited: str) -> None:
    flip_keeping_mtime(stopped_with_spare(tmp_path / "data")[edited == "spare"], 7 * MIB)
    with Store.open(tmp_path / "data") as store:
        counts = reusable_chunks(store, THIRD, 3), reusable_chunks(store, changed(THIRD, MIB), 4)
        assert counts[edited == "replica"] == 0


@linux
@pytest.mark.parametrize("edited", ["replica", "spare"])
def test_edit_that_keeps_the_mtime_before_the_stop_is_not_inherited(tmp_path: Path, edited: str) -> None:
    with Store.open(tmp_path / "data") as store:
        receiver = Receiver(store)
        first = receiver.receive(FIRST)
        if edited == "replica":
            flip_keeping_mtime(first, 7 * MIB)
        receiver.receive(SECOND)
        if edited == "spare":
            flip_keeping_mtime(receiver.spares[0], 7 * MIB)
    with Store.open(tmp_path / "data") as store:
        assert reusable_chunks(store, THIRD, 3) == 0


@linux
@pytest.mark.parametrize(("age", "reusable"), [(1.9, 0), (2.0, 129 - 3)])
def test_whole_second_ctime_is_trusted_only_if_two_seconds_old_at_the_stop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, age: float, reusable: int
) -> None:
    of = disk.Signature.of
    monkeypatch.setattr(disk.Signature, "of", lambda found: of(found)._replace(ctime=10**9))
    clock = SimpleNamespace(time_ns=lambda: int((1 + age) * 10**9), sleep=lambda _: None)
    monkeypatch.setattr("ringgossip.storage.incoming.hashed.time", clock)
    stopped_with_spare(tmp_path / "data")
    with Store.open(tmp_path / "data") as store:
        assert reusable_chunks(store, THIRD, 3) == reusable


def test_an_evicted_artifact_leaves_no_spare(receiver: Receiver) -> None:
    receiver.receive(SECOND)
    assert len(receiver.spares) == 1
    receiver.store.drop(receiver.held[0])
    assert receiver.spares == []


def test_spares_are_deleted_when_the_disk_fills_up(
    receiver: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    receiver.receive(SECOND)
    assert receiver.store._spares.length == SIZE
    monkeypatch.setattr("ringgossip.storage.layout._MIN_FREE_FRACTION", 1.0)
    receiver.store.release_reserve_if_short()
    assert receiver.spares == []
    receiver.receive(THIRD)
    assert receiver.spares == []


def test_spare_is_deleted_to_make_space_for_a_download(
    receiver: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    receiver.receive(SECOND)
    assert receiver.spares
    monkeypatch.setattr(
        "ringgossip.storage.layout.free_bytes", lambda _: (256 if receiver.spares else 266) * MIB
    )
    receiver.store.reserve(record_of(manifest_of(content(5 * MIB, 3)), "other.bin"))
    assert receiver.spares == []


def test_a_rename_that_fails_costs_a_spare_and_nothing_else(
    receiver: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    receiver.receive(SECOND)
    rename, failures = Path.rename, [OSError(errno.EIO, "I/O error")]

    def renaming(path: Path, target: Path) -> Path:
        if failures:
            raise failures.pop()
        return rename(path, target)

    monkeypatch.setattr(Path, "rename", renaming)
    receiver.receive(THIRD)
    assert failures == []
    receiver.receive(FIRST)


def test_with_reflinks_a_clone_is_updated_and_no_spare_is_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, written: list[int]
) -> None:
    def clone(source: int, target: int) -> bool:
        before = len(written)
        disk.copy_range(source, 0, SIZE, target, 0)
        del written[before:]  # A reflink writes nothing; this copy does, without `os.copy_file_range`.
        return True

    monkeypatch.setattr("ringgossip.storage.incoming.spares.clone", clone)
    with Store.open(tmp_path / "data") as store:
        receiver = Receiver(store)
        receiver.receive(FIRST)
        for data, stored_files in ((SECOND, 2), (THIRD, 1)):
            written.clear()
            receiver.receive(data)
            assert sum(written) == stored_files * 4096
            assert receiver.spares == []


@linux
def test_crash_keeps_received_files_verified(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ringgossip.runtime.store.save_hashed", lambda *_: None)  # that of a clean stop
    with Store.open(tmp_path / "data") as store:
        receiver = Receiver(store)
        receiver.receive(FIRST)
        files = receiver.receive(SECOND), *receiver.spares
        signatures = {disk.Signature.of(path.stat()) for path in files}
        until(lambda: {one for _, one in store.index.ask(tables.hashed)} == signatures, "both to be recorded")
    with Store.open(tmp_path / "data") as store:
        assert reusable_chunks(store, THIRD, 3) == 129 - 3
        assert reusable_chunks(store, changed(THIRD, MIB), 4) == 129 - 2
