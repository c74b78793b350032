"""The files of a save appear together with their new folder."""

from itertools import count
from pathlib import Path

import pytest

from ringgossip.folders.writing import new_folders
from tests.storage.delivery_site import Site, killed_at

STEP = {"run/step-2/model": b"m", "run/step-2/state/optimizer": b"o"}
SAVE = STEP | {"latest": b"2"}


def orders(site: Site) -> list:
    return [site.order(data, path=path, is_of_a_save=True) for path, data in SAVE.items()]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.usefixtures("staging")
def test_new_folder_is_whole_or_absent_after_a_kill_at_any_step(tmp_path: Path) -> None:
    seen = []
    for step in count():
        reader = Site(tmp_path / str(step))
        reader.files.ledger.close()
        save = orders(reader)
        died = killed_at(step, lambda it=reader, save=save: (it.start(), it.files.deliver_all(save)))
        reader.start()
        seen += [reader.tree()] if reader.tree() not in seen else []
        assert (reader.folder / "run").exists() == bool(reader.tree())
        reader.files.deliver_all(save)
        assert reader.tree() == SAVE and all(map(reader.files.owns, SAVE))
        reader.files.ledger.close()
        if not died:
            break
    assert seen == [{}, STEP, SAVE]


def test_files_join_a_folder_that_a_program_has_just_made(site: Site, monkeypatch) -> None:
    rename = new_folders.rename_if_free

    def raced(source: Path, target: Path) -> bool:
        target.mkdir()
        (target / "mine").write_bytes(b"x")
        return rename(source, target)

    monkeypatch.setattr(new_folders, "rename_if_free", raced)
    assert site.files.deliver_all(orders(site)) == [True] * 3
    assert site.tree() == SAVE | {"run/mine": b"x"}
