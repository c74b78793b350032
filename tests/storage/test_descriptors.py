"""Repeated errors do not leak file descriptors."""

import errno
import os
import resource
from pathlib import Path

import pytest

from ringgossip.errors import StoreError
from ringgossip.runtime.store import Store
from tests.helpers.processes import open_files
from tests.helpers.stores import manifest_of, publish, record_of


def test_hard_linked_partial_file_is_refused_and_closed(tmp_path: Path) -> None:
    with Store.open(tmp_path / "data") as store:
        manifest = manifest_of(b"weights" * 1000)
        record = record_of(manifest)
        part = tmp_path / "data" / "partial" / f"{record.root.hex()}.part"
        part.write_bytes(b"")
        os.link(part, tmp_path / "second name")
        before = len(open_files(tmp_path))
        for _ in range(20):
            with pytest.raises(StoreError, match="not a file of ours"):
                store.begin_partial(record, manifest)
        assert len(open_files(tmp_path)) == before


def test_clone_on_a_full_disk_is_refused_and_closed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(source: int, target: int) -> bool:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("ringgossip.storage.published.files.clone", full)
    source = tmp_path / "net.bin"
    source.write_bytes(b"weights" * 1000)
    with Store.open(tmp_path / "data") as store:
        before = len(open_files(tmp_path))
        for _ in range(20):
            with pytest.raises(StoreError, match="disk is full"):
                store.prepare("models", source, "net.bin", {})
        assert len(open_files(tmp_path)) == before
        assert not list((tmp_path / "data" / "published").iterdir())


def test_open_files_use_a_fraction_of_a_low_descriptor_limit(tmp_path: Path) -> None:
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (64, before[1]))
    try:
        with Store.open(tmp_path / "data") as store:
            for number in range(40):
                (tmp_path / f"{number}.pth").write_bytes(b"%d" % number)
                publish(store, tmp_path / f"{number}.pth")
            assert len(store._holdings.files) <= 16
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)
