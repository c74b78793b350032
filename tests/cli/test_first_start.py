"""What `doctor` says before a peer has run."""

import pytest

from ringgossip._base.disk_use import DiskUse
from ringgossip.cli import doctor
from ringgossip.config import load_config
from tests.helpers.peers import make_cluster, write_config

GIB = 1 << 30


@pytest.mark.parametrize(("kind", "fits"), [("games", False), ("models", True)])
def test_only_live_files_need_room_for_a_second_copy(kind, fits, tmp_path, monkeypatch):
    (folder := tmp_path / "shared").mkdir()
    for name in "one", "two", "excluded":
        with (folder / name).open("wb") as file:
            file.truncate(40 * GIB)
    make_cluster(tmp_path, "a")
    share = {"kind": kind, "folder": str(folder), "exclude": ["excluded"]}
    config = load_config(write_config(tmp_path, "a", share=[share]), {})
    monkeypatch.setattr(doctor, "disk_use", lambda _: DiskUse(used=120 * GIB, free=80 * GIB))
    entry, room = doctor.check_first_start(config)
    assert entry.text == f"{kind} * in {folder}: 2 files, 80.0 GiB"
    assert room.ok is fits
