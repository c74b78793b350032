"""Which files and folders a `share:` entry selects: `exclude:` and temporary names."""

from pathlib import Path

import pytest

from ringgossip.config import ShareFolder
from ringgossip.folders.sharing.scanner import Scanner
from ringgossip.folders.sharing.scanning import scan_folder
from ringgossip.folders.sharing.selection import Selection, is_one_version
from ringgossip.folders.sharing.unmatched import by_folder

FINISHED = ["a.pth", "a_opt.pth", "old/b.pth", "run/old/c.pth", "run/department.pth"]
TEMPORARY = ["a.pth.tmp", "a.tmp.pth", "b.part", "7.orbax-checkpoint-tmp-1/d.pth", ".ringgossip-x/old/e.pth"]


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    for name in FINISHED + TEMPORARY:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(name)
    return tmp_path


@pytest.mark.parametrize(
    ("exclude", "excluded"),
    [
        ((), ()),
        (("*_opt.pth", "c.pth"), ("a_opt.pth", "run/old/c.pth")),
        (("old",), ("old/b.pth", "run/old/c.pth")),
        (("old/",), ("old/b.pth", "run/old/c.pth")),
        (("/old",), ("old/b.pth",)),
        (("**/old",), ("old/b.pth", "run/old/c.pth")),
        (("**/*_opt.pth", "**/old/*.pth"), ("a_opt.pth", "old/b.pth", "run/old/c.pth")),
        (("run/old",), ("run/old/c.pth",)),
        (("run/*",), ("run/old/c.pth", "run/department.pth")),
    ],
)
def test_excluded_and_temporary_files_are_not_found(folder: Path, exclude, excluded) -> None:
    skipped: dict[str, str] = {}
    found = dict(scan_folder(ShareFolder(kind="models", folder=folder, exclude=exclude), skipped=skipped))
    assert (found.keys(), skipped) == (set(FINISHED) - set(excluded), {})


@pytest.mark.parametrize(("match", "name"), [("*.part", "b.part"), ("*.tmp.pth", "a.tmp.pth")])
def test_match_can_name_a_temporary_file(folder: Path, match: str, name: str) -> None:
    assert list(dict(scan_folder(ShareFolder(kind="models", folder=folder, match=match)))) == [name]


def test_excluded_and_temporary_folders_are_not_found(folder: Path) -> None:
    def found(match: str, *exclude: str) -> set[str]:
        share = ShareFolder(kind="models", folder=folder, match=match, folders=True, exclude=exclude)
        return set(Scanner(share).scan({})[0])

    assert found("*") == {"old/", "run/"}
    assert found("*old", "run") == {"old/"}


def test_excluded_files_cause_no_warning_about_match(folder: Path) -> None:
    [unshared] = by_folder([ShareFolder(kind="models", folder=folder, match="a.pth", exclude=("run", "old"))])
    unshared.scan()
    assert "1 file fits no `match:` of `share:`, for example a_opt.pth" in unshared.scan()


def test_partial_file_of_rsync_is_not_shared() -> None:
    names = ["run/.big.pth.9NfEJe", "big.pth.sha256", ".metadata", ".games.sqlite"]
    assert list(filter(Selection("*").ignores, names)) == names[:1]


def test_file_that_onnx_ir_has_staged_is_not_shared() -> None:
    staged = [".net.onnx.data.k3_x9qzt/net.onnx.data", "run/.weights.abcdefgh/weights"]
    names = [*staged, ".net.pth.original", ".run.previous/net.pth", ".net.backup/net"]
    assert list(filter(Selection("*").ignores, names)) == staged
    assert list(filter(Selection("*").ignores_any, names)) == staged


def test_folder_in_which_onnx_ir_stages_is_no_checkpoint(tmp_path: Path) -> None:
    share = ShareFolder(kind="models", folder=tmp_path, folders=True)
    assert is_one_version(share, "run", lambda: True)
    assert not is_one_version(share, ".net.onnx.data.k3_x9qzt", lambda: True)


def test_hidden_file_with_an_ordinary_suffix_is_shared() -> None:
    names = [".a.b.x7kq2m", ".a.b.sha256", ".best.pth.backup", ".games.1.sqlite", ".run.step.000100"]
    assert list(filter(Selection("*").ignores, names)) == names[:1]
