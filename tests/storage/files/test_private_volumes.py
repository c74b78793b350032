"""On a volume, a file is overwritten only in a private folder, or if no reader was told of it."""

import os
import shutil
import time
from functools import partial
from types import SimpleNamespace

import pytest

from ringgossip._base.signature import Signature
from ringgossip.config import PeerConfig
from ringgossip.config.settings import DiskRules
from ringgossip.runtime.store import Store
from ringgossip.storage.files import disk, openers
from ringgossip.storage.files.private_folders import stated
from ringgossip.storage.holdings.whole_copies import why_whole
from ringgossip.storage.incoming import spares
from ringgossip.storage.upkeep.probe import PrivateVolumes, VolumeCapabilities, probe
from tests.helpers.four_versions import DATA, download, replica, version

pytestmark = pytest.mark.linux


@pytest.fixture(autouse=True)
def _on_a_volume(monkeypatch):
    monkeypatch.setattr(openers, "_file_system", lambda _: openers._FUSE)
    monkeypatch.setattr(spares, "clone", lambda *_: False)


def private(folder):
    config = PeerConfig(cluster="c", node="a", data=folder, credentials=folder, disk=DiskRules(private=True))
    return stated(PrivateVolumes(config).folders)


def test_probe_finds_what_works_and_leaves_nothing(tmp_path):
    assert probe(tmp_path) == VolumeCapabilities(has_leases=True, has_events=True, has_free_holes=True)
    assert not list(tmp_path.iterdir())


def test_volume_with_an_inode_for_each_name_stays_unknown(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "link", shutil.copy)
    assert probe(tmp_path) == VolumeCapabilities(has_free_holes=True)
    with private(tmp_path):
        assert openers.why_readers_are_unknown(tmp_path)


def test_statement_covers_only_the_folders_of_the_peer(tmp_path):
    with private(tmp_path / "ours"):
        assert openers.why_readers_are_unknown(tmp_path)
        (tmp_path / "ours/inner").mkdir(parents=True)
        (tmp_path / "ours/link").symlink_to(tmp_path)
        assert not openers.why_readers_are_unknown(tmp_path / "ours/inner")
        assert openers.why_readers_are_unknown(tmp_path / "ours/link")


def test_key_is_suggested_until_it_is_set(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "link", shutil.copy)
    assert "private: true" in why_whole(tmp_path, is_private=True, has_room=True).remedy
    with private(tmp_path):
        assert "private" not in why_whole(tmp_path, is_private=True, has_room=True).remedy


@pytest.mark.parametrize(("is_settled", "has_writer"), [(False, None), (True, False)])
def test_file_counts_as_closed_once_its_times_show_a_write(tmp_path, monkeypatch, is_settled, has_writer):
    monkeypatch.setattr(Signature, "is_settled", lambda *_: is_settled)
    (tmp_path / "best.pth").touch()
    with private(tmp_path):
        assert openers.has_writer(tmp_path / "best.pth") is has_writer


def test_mtime_of_the_current_second_is_moved_back(tmp_path, monkeypatch):
    now = int(time.time()) * 10**9
    with monkeypatch.context() as coarse:
        coarse.setattr(os, "stat", lambda _: SimpleNamespace(st_mtime_ns=now, st_ctime_ns=now))
        disk.expose_next_write(tmp_path)
    assert tmp_path.stat().st_mtime_ns == now - 10**9


def test_uncached_read_waits_for_bytes_that_the_size_shows(tmp_path, monkeypatch):
    (tmp_path / "wal").write_bytes(b"frames")
    pread, early = os.pread, [b"fr", b""]
    monkeypatch.setattr(disk, "_DIRECT", os.O_NOATIME)  # It needs no aligned reads.
    monkeypatch.setattr(os, "pread", lambda *arguments: early.pop(0) if early else pread(*arguments))
    with (tmp_path / "wal").open("rb") as file:
        disk.bypass_cache(file.fileno())
        assert disk.read_bytes(file.fileno(), 10, 0) == b"frames"


def backup_store(data):
    store = Store.open(data)
    store.reserve = partial(store.reserve, is_backup=True)
    return store


def arrives_in_place(store, sequence, meanwhile=lambda: None):
    inode = replica(store.data).stat().st_ino
    record = download(store, sequence)
    meanwhile()
    path = store.finalise(record)
    store.drop(version(sequence - 1), superseded=True)
    assert path.read_bytes() == DATA[sequence]
    return path.stat().st_ino == inode


def test_backup_is_updated_in_place_until_its_path_is_handed_out(tmp_path):
    with backup_store(tmp_path) as store:
        store.finalise(download(store, 1))
    with backup_store(tmp_path) as store:
        assert arrives_in_place(store, 2)
        store._holdings.undisclosed.save = lambda: None  # The peer is killed before that.
        assert not arrives_in_place(store, 3, lambda: store.disclose(version(1).key))
    with backup_store(tmp_path) as store:
        assert not arrives_in_place(store, 4)


def test_copy_that_was_wanted_once_is_never_updated_in_place(tmp_path):
    with Store.open(tmp_path) as store:
        store.finalise(download(store, 1))
    with backup_store(tmp_path) as store:
        assert not arrives_in_place(store, 2)


def test_backup_is_replaced_if_leases_fail_the_probe(tmp_path, monkeypatch):
    monkeypatch.setattr(openers, "_take_lease", lambda *_: True)
    with backup_store(tmp_path) as store:
        store.finalise(download(store, 1))
        assert not arrives_in_place(store, 2)
