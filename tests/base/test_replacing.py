"""A replaced file has its old content or all of the new."""

from pathlib import Path

import pytest

from ringgossip._base import replacing as module
from ringgossip._base.replacing import replacing


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "state").write_text("old")
    return tmp_path / "state"


def test_new_content_is_synced_before_it_appears(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    visible_at_sync = []
    monkeypatch.setattr(module, "sync_file", lambda _: visible_at_sync.append(file.read_text()))
    with replacing(file) as new:
        new.write_text("new")
    assert visible_at_sync == ["old"]
    assert [path.read_text() for path in file.parent.iterdir()] == ["new"]


def test_error_leaves_only_the_old_file(file: Path) -> None:
    with pytest.raises(KeyboardInterrupt), replacing(file) as new:
        new.write_text("half")
        raise KeyboardInterrupt
    assert [path.read_text() for path in file.parent.iterdir()] == ["old"]
