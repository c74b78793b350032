"""Spares and delta bases take only the room that nothing else needs."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from ringgossip._base import disks
from ringgossip._base.clock import monotonic
from ringgossip._base.descriptors import open_fd
from ringgossip.config.settings import DiskRules
from ringgossip.runtime.store import Store
from ringgossip.storage.incoming import receiving, reserve, spares
from ringgossip.storage.layout import allocated
from tests.helpers.four_versions import CHUNK, DATA, download, follow, replica, version
from tests.helpers.stores import MIB, manifest_of, record_of

pytestmark = pytest.mark.linux


class Disk(disks.Disks):
    """A disk of 100 MiB, on which only `partial/` and the user's files count."""

    users = 0

    def usage(self, path: Path) -> disks.Usage:
        used = self.users + sum(map(allocated, path.glob("partial/*")))
        return disks.Usage(100 * MIB, used, 100 * MIB - used)


@pytest.fixture
def disk() -> Iterator[Disk]:
    with disks.use(small := Disk()):
        yield small


@pytest.fixture
def store(tmp_path: Path, disk: Disk, monkeypatch: pytest.MonkeyPatch) -> Iterator[Store]:
    monkeypatch.setattr(spares, "_READER_SECONDS", 1e9)
    monkeypatch.setattr(spares, "clone", lambda *_: False)
    with Store.open(tmp_path, min_free_bytes=0) as opened:
        opened.limit_reserve(lambda: DiskRules(floor_bytes=0))
        yield opened


def reserved(store: Store) -> list[str]:
    return [path.suffix for path in store.data.glob("partial/*")]


@pytest.mark.parametrize("has_reader", [False, True])
def test_backup_copy_is_one_file(store: Store, has_reader: bool) -> None:
    store.reserve = lambda record, real=store.reserve: real(record, is_backup=True)
    follow(store, sequences=[1])
    inode = replica(store.data).stat().st_ino
    with (replica(store.data) if has_reader else Path(__file__)).open("rb"):
        follow(store, sequences=[2])
    store.build_spares()
    assert reserved(store) == [] and store.stored(lambda _: True) == (0, len(DATA[2]), 0)
    assert (replica(store.data).stat().st_ino != inode) == has_reader


def test_spare_goes_after_an_hour_without_a_version(store: Store, monkeypatch) -> None:
    follow(store, sequences=[1, 2])
    for seconds, left in (3000, len(DATA[1])), (3600, 0):
        monkeypatch.setattr(spares, "monotonic", lambda seconds=seconds: monotonic() + seconds)
        store._spares.expire()
        assert store.stored(lambda _: False) == (len(DATA[2]), 0, left)
    assert reserved(store) == []


def test_unfinished_download_does_not_expire(store: Store, monkeypatch) -> None:
    follow(store, sequences=[1])
    store.abandon(download(store, 2).root, keep=True)
    monkeypatch.setattr(spares, "IDLE_SECONDS", 0.0)
    store._spares.expire()
    assert list(store.unfinished()) == [version(2)]


def test_spare_gives_way_to_the_users_files_and_is_not_built_again(store: Store, disk: Disk) -> None:
    follow(store, sequences=[1, 2])
    store.release_reserve_if_short()
    assert reserved(store) == [".part"] and not store.unfinished()
    disk.users = 68 * MIB
    store.release_reserve_if_short()
    assert reserved(store) == []
    follow(store, sequences=[3])
    store.build_spares()
    assert ".part" not in reserved(store)


def follow_beside_a_reader(store: Store, sequence: int) -> None:
    with replica(store.data).open("rb"):
        follow(store, sequences=[sequence])
        store.release_reserve_if_short()


def test_readers_cost_one_copy_on_a_disk_without_surplus(store: Store, disk: Disk) -> None:
    follow(store, sequences=[1])
    disk.users = 68 * MIB
    with open_fd(replica(store.data), os.O_PATH) as first:  # It keeps the inode's number from being reused.
        follow_beside_a_reader(store, 2)
        follow_beside_a_reader(store, 3)
        assert os.path.samestat(os.fstat(first), replica(store.data).stat())


@pytest.mark.parametrize("cause", ["no more readers", "the floor"])
def test_spare_for_readers_gives_way(store: Store, disk: Disk, monkeypatch, cause: str) -> None:
    follow(store, sequences=[1])
    disk.users = 68 * MIB
    follow_beside_a_reader(store, 2)
    assert reserved(store) == [".part"]
    if cause == "the floor":
        store.limit_reserve(lambda: DiskRules(floor_bytes=30 * MIB))
    else:
        monkeypatch.setattr(spares, "_READER_SECONDS", 0.0)
    store.release_reserve_if_short()
    assert reserved(store) == []


@pytest.mark.parametrize("needed_by", ["a model", "the user"])
def test_delta_base_gives_way(store: Store, disk: Disk, monkeypatch, needed_by: str) -> None:
    monkeypatch.setattr(receiving, "IN_PLACE_FROM", 0)
    monkeypatch.setattr(reserve, "SPARE_FROM", 0)
    follow(store, sequences=[1, 2])
    assert reserved(store) == [".undo"] and 0 < store.stored(lambda _: False).reserve_bytes < MIB
    disk.users = 99 * MIB
    if needed_by == "a model":
        store.reserve(record_of(manifest_of(bytes(MIB), CHUNK), "net.bin"))
    else:
        store.release_reserve_if_short()
    assert reserved(store) == []
