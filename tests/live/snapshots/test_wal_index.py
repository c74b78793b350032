"""Opening a `-shm` must not disturb the program that is creating it."""

import os

import pytest

from ringgossip.live.snapshots import wal


@pytest.mark.linux
@pytest.mark.parametrize(("is_fuse", "size"), [(True, 32768), (False, 0)])
def test_index_on_fuse_is_opened_only_once_it_has_whole_blocks(is_fuse, size, tmp_path, monkeypatch):
    (index := tmp_path / "games.db-shm").touch()
    sizes = iter([3, 4096, 32768])
    monkeypatch.setattr(wal, "is_fuse", lambda _: is_fuse)
    monkeypatch.setattr(wal, "_GROWTH_SECONDS", 600)
    monkeypatch.setattr(wal, "sleep", lambda _: os.truncate(index, next(sizes)))
    os.close(wal.open_index(tmp_path / "games.db"))
    assert index.stat().st_size == size
