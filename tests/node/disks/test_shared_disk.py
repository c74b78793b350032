"""A file that another node put on a shared disk is verified before it is used."""

import os
from pathlib import Path

import pytest

from ringgossip.content.record import Record
from ringgossip.errors import StoreError
from ringgossip.runtime.shared_disk import SharedDisk, mount_of
from tests.helpers.checkpoints import folder_content, write
from tests.helpers.stores import MIB, content, manifest_of, record_of

DATA = content(2 * MIB + 17)
RELATIVE = "node-1/replicas/net.bin"


@pytest.fixture
def record() -> Record:
    return record_of(manifest_of(DATA))


@pytest.fixture
def disk(tmp_path: Path) -> SharedDisk:
    """A shared disk with one valid file; the file `outside` is next to it, off the disk."""
    (tmp_path / "mnt" / "node-1" / "replicas").mkdir(parents=True)
    (tmp_path / "mnt" / RELATIVE).write_bytes(DATA)
    (tmp_path / "outside").write_bytes(DATA)
    return SharedDisk(tmp_path / "mnt", tmp_path / "data")


def why_not(disk: SharedDisk, record: Record, relative: str = RELATIVE) -> str:
    with pytest.raises(StoreError) as caught:
        disk.verify(record, relative)
    return str(caught.value)


def test_intact_file_is_found_under_the_local_mount(disk: SharedDisk, record: Record, tmp_path: Path) -> None:
    path = tmp_path / "mnt" / RELATIVE
    assert disk.verify(record, RELATIVE) == path
    assert disk.relative_path(path) == RELATIVE
    assert disk.relative_path(tmp_path / "outside") == "" == disk.relative_path(None)


def test_a_file_with_one_wrong_byte_or_another_size_is_refused(
    disk: SharedDisk, record: Record, tmp_path: Path
) -> None:
    path = tmp_path / "mnt" / RELATIVE
    assert disk.verify(record, RELATIVE) == path
    path.write_bytes(DATA[:-1] + b"!")
    assert "damaged, or was replaced" in why_not(disk, record)
    path.write_bytes(DATA[:-1])
    assert "its size or file type differs" in why_not(disk, record)
    path.unlink()
    assert "cannot be read" in why_not(disk, record)


def test_folder_is_verified_too(disk: SharedDisk, tmp_path: Path) -> None:
    files = {"a/b.bin": DATA, "c": b"small"}
    folder = write(tmp_path / "mnt" / "node-1" / "ckpt", files)
    record = record_of(manifest_of(folder_content(files, MIB)), "ckpt/")
    assert disk.verify(record, "node-1/ckpt") == folder == disk.verify(record, "node-1/ckpt")
    (folder / "c").write_bytes(b"Small")
    assert "damaged, or was replaced" in why_not(disk, record, "node-1/ckpt")
    (folder / "d").write_bytes(b"more")
    assert "it has other files" in why_not(disk, record, "node-1/ckpt")
    assert "cannot be read" in why_not(disk, record, "node-1/none")


def test_location_cannot_escape_the_shared_disk(disk: SharedDisk, record: Record, tmp_path: Path) -> None:
    for relative in ("../outside", str(tmp_path / "outside"), "node-1/../../outside", "a\0b"):
        assert "leaves the shared disk" in why_not(disk, record, relative)


def test_fifo_or_directory_is_refused_without_blocking(
    disk: SharedDisk, record: Record, tmp_path: Path
) -> None:
    os.mkfifo(tmp_path / "mnt" / "pipe")
    for relative in ("pipe", "node-1"):
        assert "its size or file type differs" in why_not(disk, record, relative)


def test_verified_file_is_not_hashed_again(
    disk: SharedDisk, record: Record, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk.verify(record, RELATIVE)
    monkeypatch.setattr("ringgossip.runtime.shared_disk.hash_stream", None)
    assert disk.verify(record, RELATIVE) == tmp_path / "mnt" / RELATIVE


def test_mount_of_returns_the_enclosing_mount_point(tmp_path: Path) -> None:
    assert mount_of(tmp_path).is_mount() and mount_of(Path("/proc/self")) == Path("/proc")
