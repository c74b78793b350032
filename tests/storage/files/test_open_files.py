"""The cache of descriptors."""

import os
from contextlib import closing
from pathlib import Path

import pytest

from ringgossip.folders.sharing.selection import Selection
from ringgossip.storage.files import stored_files
from ringgossip.storage.files.disk import Handle, Signature
from ringgossip.storage.files.stored_files import IDLE_SECONDS, OpenFiles, StoredFile, StoredFileKind


def test_only_idle_replicas_are_closed(monkeypatch) -> None:
    now = 0.0
    monkeypatch.setattr(stored_files, "monotonic", lambda: now)

    def opened(kind: StoredFileKind) -> tuple[StoredFile, Handle]:
        stored = StoredFile(kind, Path(os.devnull), Signature(0, 0, 0, 0), b"", 0)
        return stored, files.put(stored, Handle(os.open(os.devnull, os.O_RDONLY)))

    with closing(OpenFiles()) as files:
        in_use, of_user, _ = map(
            opened, (StoredFileKind.REPLICA, StoredFileKind.USER, StoredFileKind.REPLICA)
        )
        now = IDLE_SECONDS
        files.get(in_use[0])
        new = opened(StoredFileKind.REPLICA)
        assert len(files) == 3
        assert all(files.get(stored) is handle for stored, handle in (in_use, of_user, new))


@pytest.mark.parametrize(
    ("name", "is_nfs", "stays_open"),
    [("step-1/a.pth", True, False), ("step-1/a.pth", False, True), ("a.pth", True, True)],
)
def test_nothing_in_a_subfolder_stays_open_on_nfs(name, is_nfs, stays_open, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(stored_files, "hides_open_files", lambda _: is_nfs)
    path = tmp_path / name
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(b"weights")
    with closing(OpenFiles()) as files:
        files.note_shared(tmp_path)
        with files.get(StoredFile(StoredFileKind.USER, path, Signature.of(path.stat()), b"", 0)) as fd:
            assert os.pread(fd, 10, 0) == b"weights"
        assert len(files) == stays_open


@pytest.mark.parametrize("name", [".nfs00000000000a1b2c00000001", "run/.fuse_hidden0000000200000002"])
def test_deleted_file_that_is_still_open_is_not_shared(name: str) -> None:
    assert Selection("*").ignores(name)
