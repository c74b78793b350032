"""A full disk is reported in one line, and the store recovers when space is freed.

The disk is a real tmpfs of a few MiB, mounted in a forked child's mount namespace.
"""

import ctypes
import errno
import os
import sqlite3
import sys
import traceback
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from ringgossip.api.connection import Connection
from ringgossip.errors import StoreError
from ringgossip.runtime.store import Store
from ringgossip.service.socket_path import bound_socket
from ringgossip.storage.files.disk import NoRoom, set_room_aside
from tests.helpers.stores import MIB, content, fill, flip, manifest_of, publish, read_all, receive, record_of

_NEW_NAMESPACE = 0x20000
_PRIVATE = 1 << 18 | 1 << 14
_NOT_ALLOWED = 77


def on_small_disk(where: Path, size: int, play: Callable[[Path], None]) -> None:
    """Run `play` in a child process in which `where` is a disk of `size` bytes; propagate failures."""
    where.mkdir()
    report = where.parent / "report"
    child = os.fork()
    if child == 0:
        code = 1
        try:
            libc = ctypes.CDLL(None, use_errno=True)
            if (
                libc.unshare(_NEW_NAMESPACE)
                or libc.mount(b"none", b"/", None, _PRIVATE, None)
                or libc.mount(b"tmpfs", bytes(where), b"tmpfs", 0, f"size={size}".encode())
            ):
                code = _NOT_ALLOWED
            else:
                play(where)
                code = 0
        except BaseException:
            report.write_text(traceback.format_exc())
        finally:
            sys.stdout.flush()
            os._exit(code)
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    if code == _NOT_ALLOWED:
        pytest.skip("this user may not mount a tmpfs in a namespace of its own")
    assert code == 0, report.read_text() if report.exists() else f"exit {code}"


@pytest.mark.linux
def test_transfer_stops_on_a_full_disk_and_resumes(tmp_path: Path) -> None:
    def play(disk: Path) -> None:
        told: list[str] = []
        with Store.open(disk / "data", min_free_bytes=0, on_problem=told.append) as store:
            small, _ = receive(store, content(MIB), "small.bin")
            data = content(8 * MIB, seed=1)
            manifest = manifest_of(data)
            record = record_of(manifest, "large.bin")
            store.reserve(record)
            ballast = disk / "ballast"
            ballast.write_bytes(bytes(8 * MIB))  # another program takes the reserved space
            with pytest.raises(NoRoom, match="the disk is full") as refused:
                store.begin_partial(record, manifest)
            assert "\n" not in str(refused.value)
            store.abandon(record.root, keep=True)
            with pytest.raises(NoRoom):
                store.reserve(record)
            assert bytes(store.read_chunk(small.root, 0)) == content(MIB)
            ballast.unlink()
            store.reserve(record)
            store.begin_partial(record, manifest)
            with pytest.raises(OSError), ballast.open("wb") as greedy:
                greedy.write(bytes(8 * MIB))  # the space is preallocated, though not yet written
            for index in range(8):
                chunk = memoryview(data)[index * MIB : (index + 1) * MIB]
                assert store.verify_and_write(record.root, index, chunk, manifest.chunk_hash(index))
            ballast.unlink()  # the index needs space too
            assert store.finalise(record).read_bytes() == data

    on_small_disk(tmp_path / "disk", 16 * MIB, play)


@pytest.mark.linux
def test_failed_preallocation_releases_its_blocks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def as_ext4(fd: int, *_: object) -> int:
        os.posix_fallocate(fd, 0, MIB)
        ctypes.set_errno(errno.ENOSPC)
        return -1

    monkeypatch.setattr("ringgossip.storage.files.disk._fallocate", as_ext4)
    with (tmp_path / "partial").open("wb") as file:
        with pytest.raises(OSError, match="No space"):
            set_room_aside(file.fileno(), 2 * MIB)
        found = os.fstat(file.fileno())
    assert (found.st_size, found.st_blocks) == (0, 0)


def test_full_index_reports_the_error_and_keeps_its_records(tmp_path: Path) -> None:
    def play(disk: Path) -> None:
        with Store.open(disk / "data", min_free_bytes=0) as store:
            for number in range(50):
                store.persist(record_of(manifest_of(b"x"), f"n{number}"))
            room = os.statvfs(disk)
            (disk / "ballast").write_bytes(bytes(room.f_bavail * room.f_frsize))
            with pytest.raises(StoreError, match="disk is full"):
                for number in range(50, 3000):
                    store.persist(record_of(manifest_of(b"x"), f"n{number}"))
            (disk / "ballast").unlink()
            store.persist(record_of(manifest_of(b"x"), "last"))
        with Store.open(disk / "data") as store:
            names = {record.name for record in store.restored.records}
            assert {f"n{number}" for number in range(50)} | {"last"} <= names

    on_small_disk(tmp_path / "disk", 8 * MIB, play)


@pytest.mark.parametrize("name", ["partial", "published", "snapshots"])
def test_folder_that_was_deleted_to_make_room_comes_back(tmp_path: Path, name: str) -> None:
    with Store.open(tmp_path / "data", min_free_bytes=0) as store:
        (tmp_path / "data" / name).rmdir()
        assert store.why_unwritable() is None
        assert (tmp_path / "data" / name).is_dir()


def test_store_opens_on_a_full_disk_and_reports_failed_writes(tmp_path: Path) -> None:
    def play(disk: Path) -> None:
        with Store.open(disk / "data", min_free_bytes=0) as store:
            record, _ = receive(store, content(MIB))
        room = os.statvfs(disk)
        (disk / "ballast").write_bytes(bytes(room.f_bavail * room.f_frsize))
        (disk / "data" / "lock").write_bytes(b"")
        with Store.open(disk / "data", min_free_bytes=0) as store:
            assert bytes(store.read_chunk(record.root, 0)) == content(MIB)
            with pytest.raises(StoreError, match="disk is full"):
                for number in range(3000):
                    store.persist(record_of(manifest_of(b"x"), f"n{number}"))
            number = store.next_boot(5)
            assert "disk is full; free some space" in (store.why_unwritable() or "")
            (disk / "ballast").unlink()
            assert store.why_unwritable() is None
        with Store.open(disk / "data", min_free_bytes=0) as store:
            assert store.next_boot(5) == number + 1

    on_small_disk(tmp_path / "disk", 8 * MIB, play)


@pytest.mark.parametrize("depth", [0, 2])  # depth 2 exceeds the socket path limit
def test_local_socket_works_on_a_full_disk(tmp_path: Path, depth: int) -> None:
    def play(disk: Path) -> None:
        data = disk.joinpath(*["x" * 100] * depth)
        data.mkdir(parents=True, exist_ok=True)
        with pytest.raises(OSError), (disk / "ballast").open("wb") as greedy:
            greedy.write(bytes(2 * MIB))
        for _ in range(2):
            with bound_socket(data) as listener, closing(Connection(str(data))):
                listener.accept()[0].close()
        assert not [path for path in data.iterdir() if "sock" in path.name]

    on_small_disk(tmp_path / "disk", MIB, play)


def test_replicas_can_be_on_a_separate_disk(tmp_path: Path) -> None:
    def play(disk: Path) -> None:
        told: list[str] = []
        with Store.open(disk.parent, min_free_bytes=0, on_problem=told.append) as store:
            receive(store, content(3 * MIB))
            record, path = receive(store, content(3 * MIB, 1), sequence=2, keep_predecessor=True)
            assert path.read_bytes() == read_all(store, record) == content(3 * MIB, 1)
            assert sorted(left.name for left in path.parent.iterdir()) == ["net.bin", "net.bin@1"]
            flip(path, 5)
            assert "stays in place" in store.scrub_next(8 * MIB).damaged[0]
            assert receive(store, content(3 * MIB, 1), sequence=2)[1].read_bytes() == content(3 * MIB, 1)
            assert len(list((store.data / "damaged").iterdir())) == 1
            assert len(told) == 1

    (tmp_path / "data").mkdir()
    on_small_disk(tmp_path / "data/replicas", 16 * MIB, play)


@pytest.mark.slow
def test_database_larger_than_the_disk_is_served(tmp_path: Path) -> None:
    source = tmp_path / "games.db"
    with closing(sqlite3.connect(source)) as database:
        database.execute("CREATE TABLE games(body)")
        database.execute("INSERT INTO games VALUES(zeroblob(12000000))")
        database.commit()

    def play(disk: Path) -> None:
        with Store.open(disk / "data", min_free_bytes=0) as store:
            assert read_all(store, publish(store, source, "games")) == source.read_bytes()

    on_small_disk(tmp_path / "disk", 8 * MIB, play)


def test_idle_partial_file_is_deleted_to_make_space(tmp_path: Path) -> None:
    def play(disk: Path) -> None:
        data = content(4 * MIB)
        idle = record_of(manifest_of(data), "idle.bin")
        with Store.open(disk / "data", min_free_bytes=0) as first:
            fill(first, idle, manifest_of(data), data, only=[0, 1, 2])
        with Store.open(disk / "data", min_free_bytes=0) as second:
            second.reserve(record_of(manifest_of(b"x"), "large.bin", size=14 * MIB, root=bytes(32)))
            assert not list((disk / "data/partial").iterdir())
            with pytest.raises(NoRoom):
                second.reserve(idle)

    on_small_disk(tmp_path / "disk", 16 * MIB, play)
