"""An error is never taken for "nothing is there", on any version of Python."""

import errno
import os
from pathlib import Path

import pytest

from ringgossip._base.paths import exists, is_dir, is_file
from ringgossip.bucket.folder import BucketError, FolderBackend


def test_answers_follow_symlinks(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    for name, target in (("link", "."), ("broken", "gone"), ("loop", "loop")):
        (tmp_path / name).symlink_to(target)
    nothing = (False, False, False)
    expected = {"file": (True, False, True), "link": (True, True, False)}
    for name in ("file", "link", "gone", "broken", "loop", "file/below", "nul\0"):
        path = tmp_path / name
        assert (exists(path), is_dir(path), is_file(path)) == expected.get(name, nothing), name


def test_bucket_on_a_stale_mount_is_not_reported_as_missing(tmp_path: Path, monkeypatch) -> None:
    def stale(path: object, **_: object) -> None:
        raise OSError(errno.ESTALE, "Stale file handle")

    with monkeypatch.context() as patch, pytest.raises(BucketError, match="Stale file handle"):
        patch.setattr(os, "stat", stale)
        FolderBackend(tmp_path).size("key")
