"""Which patterns of `exclude:` split a checkpoint folder, and which pattern a warning advises."""

import shlex
from pathlib import Path

import pytest

from ringgossip.config import ShareFolder
from ringgossip.folders.sharing.exclusions import ineffective, splits
from ringgossip.node.sharing.scanner import Scanner
from tests.helpers.checkpoints import write


def mirror(*exclude: str, folder: Path = Path("out"), **keys) -> ShareFolder:
    return ShareFolder(kind="models", folder=folder, mirror=True, exclude=exclude, **keys)


@pytest.mark.parametrize(
    ("pattern", "folder", "is_split"),
    [
        ("checkpoint-*/optimizer.pt", "checkpoint-5", True),
        ("/checkpoint-*/global_step*/", "checkpoint-5", True),
        ("**/checkpoint-*/optimizer.pt", "checkpoint-5", True),
        ("**/checkpoint-*/optimizer.pt", "a/b/checkpoint-5", True),
        ("old/checkpoint-*/optimizer.pt", "old/checkpoint-5", True),
        ("old/checkpoint-*/optimizer.pt", "new/checkpoint-5", False),
        ("checkpoint-*/optimizer.pt", "run/checkpoint-5", False),
        ("checkpoint-*/optimizer.pt", "checkpoint-old/global_step5", False),
        ("checkpoint-*/logs/*.txt", "checkpoint-5", False),
        ("optimizer.pt", "checkpoint-5", False),
        ("*/optimizer.pt", "checkpoint-5", False),
        ("**/optimizer.pt", "checkpoint-5", False),
        ("[a-z]*?/optimizer.pt", "checkpoint-5", False),
    ],
)
def test_only_a_pattern_that_names_the_folder_splits_it(pattern, folder, is_split) -> None:
    assert splits(mirror(pattern), folder) == is_split


@pytest.mark.parametrize(
    "keys", [{"folders": True}, {"folders": "checkpoint-*"}, {"complete": "DONE"}, {"match": "checkpoint-*5"}]
)
def test_entry_that_describes_whole_folders_keeps_them(keys) -> None:
    share = mirror("checkpoint-*/optimizer.pt", **keys)
    assert not splits(share, "checkpoint-5")
    assert "folders: false" in ineffective(share, share.exclude[0], "checkpoint-5/", "optimizer.pt").remedy


def test_pattern_that_names_a_run_leaves_its_checkpoints_whole(tmp_path) -> None:
    write(tmp_path, {"runs/checkpoint-5/model.bin": b"w"})
    assert Scanner(mirror("runs/old", folder=tmp_path)).scan({})[0].keys() == {"runs/checkpoint-5/"}


@pytest.mark.parametrize(
    ("pattern", "folder", "path"),
    [
        ("optimizer.pt", "checkpoint-5/", "optimizer.pt"),
        ("**/*.pt", "run-1/checkpoint-5/", "optimizer.pt"),
        ("*/optimizer.pt", "best-0.5/", "optimizer.pt"),
        ("global_step*", "checkpoint-5/", "global_step5/optim.pt"),
        ("*_optim.pt", "checkpoint-5/", "global_step5/bf16_optim.pt"),
        ("global_step_*/actor/*", "global_step_5/", "actor/optim.pt"),
        ("optim.pt", "loss=0.5.ckpt/", "checkpoint/optim.pt"),
    ],
)
def test_advised_pattern_leaves_out_that_file_of_the_next_step(tmp_path, pattern, folder, path) -> None:
    words = shlex.split(ineffective(mirror(pattern), pattern, folder, path).remedy)
    advised = words[words.index("--exclude") + 1]
    later = folder.replace("5", "60")
    write(tmp_path, {later + path.replace("5", "60"): b"o", f"{later}model.bin": b"w"})
    assert Scanner(mirror(pattern, advised, folder=tmp_path)).scan({})[0].keys() == {f"{later}model.bin"}
