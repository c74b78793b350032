"""Finalising files in a batch: they share fsyncs, but one rejected file does not fail the others."""

import errno
from functools import partial

import pytest

from ringgossip.errors import ArtifactRefused, StoreError
from ringgossip.runtime.store import Store
from ringgossip.storage import layout
from ringgossip.storage.files import group_sync
from ringgossip.storage.files.disk import NoRoom
from ringgossip.storage.index import manifest_cache
from tests.helpers.stores import content, fill, manifest_of, publish, read_all, receive, record_of


def filled(store, names, **changes):
    versions = []
    for name in names:
        manifest = manifest_of(name.encode())
        record = record_of(manifest, name, **changes)
        fill(store, record, manifest, name.encode())
        versions.append((record, False))
    return versions


def test_directory_is_synced_once_after_all_renames(tmp_path, monkeypatch):
    names, seen = [f"{number}.bin" for number in range(20)], []
    with Store.open(tmp_path / "data") as store:
        _, first = receive(store, b"first")
        monkeypatch.setattr(layout, "sync_folder", lambda _: seen.append(len(list(first.parent.iterdir()))))
        paths = store.finalise_all(filled(store, names))
    assert seen == [21]
    assert [path.read_text() for path in paths] == names


def test_failed_directory_sync_fails_the_whole_batch(tmp_path, monkeypatch):
    def fail(_):
        monkeypatch.undo()  # The kernel reports the error only once.
        raise OSError(errno.EIO, "Input/output error")

    with Store.open(tmp_path / "data") as store:
        receive(store, b"first")
        monkeypatch.setattr(layout, "sync_folder", fail)
        assert [type(result) for result in store.finalise_all(filled(store, "abc"))] == [StoreError] * 3


@pytest.mark.linux
@pytest.mark.parametrize(
    ("failing", "failures"), [(None, 0), ("sync_file_system", 40), ("await_writeback", 1)]
)
def test_many_files_share_one_sync_and_no_write_error_is_missed(tmp_path, monkeypatch, failing, failures):
    calls = []

    def call(name, real, argument):
        calls.append(name)
        if name == failing and calls.count(name) == 1:  # The kernel reports the error only once.
            raise OSError(errno.EIO, "Input/output error")
        return real(argument)

    monkeypatch.setattr(group_sync, "is_local", lambda _: True)
    for name in ("sync_file_system", "await_writeback", "sync_file"):
        monkeypatch.setattr(group_sync, name, partial(call, name, getattr(group_sync, name)))
    with Store.open(tmp_path / "data") as store:
        results = store.finalise_all(filled(store, [f"{number}.bin" for number in range(40)]))
    assert sum(isinstance(result, StoreError) for result in results) == failures
    assert len(list((tmp_path / "data/replicas").rglob("*.bin"))) == 40 - failures
    assert (calls.count("sync_file_system"), calls.count("sync_file")) == (1, 0)


@pytest.mark.parametrize("names", [("run", "run/a.bin"), ("run/a.bin", "run")])
def test_rejected_file_does_not_fail_the_batch(tmp_path, names):
    with Store.open(tmp_path / "data") as store:
        batch = filled(store, ["no.db"], kind="games") + filled(store, [*names, "last.bin"])
        refused, first, in_its_way, last = store.finalise_all(batch)
    assert isinstance(refused, ArtifactRefused) and isinstance(in_its_way, StoreError)
    assert (first.read_text(), last.read_text()) == (names[0], "last.bin")
    with Store.open(tmp_path / "data") as store:
        assert {held.name for held in store.restored.holdings} == {names[0], "last.bin"}


@pytest.mark.parametrize("ours", [True, False])
def test_manifest_write_is_retried_after_a_full_disk(tmp_path, monkeypatch, ours):
    def refuse(*_):
        monkeypatch.undo()
        raise NoRoom("the disk is full")

    data, source = content(5000), tmp_path / "net.bin"
    source.write_bytes(data)
    with Store.open(tmp_path / "data") as store:
        monkeypatch.setattr(manifest_cache, "_store_small", refuse)
        record = publish(store, source) if ours else receive(store, data)[0]
    with Store.open(tmp_path / "data") as store:
        assert read_all(store, record) == data
