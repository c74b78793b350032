"""Which file names show that a model's save is not over."""

from pathlib import Path

import pytest

from ringgossip._base.signature import Signature
from ringgossip.checkpoints.rules.mirror.unfinished_models import UnfinishedModels
from ringgossip.config import ShareFolder
from ringgossip.folders.rules.sharing.settling import ScanFindings, Settling

FIRST, SECOND = (f"m-0000{number}-of-00002.bin" for number in (1, 2))
INDEX = "m.bin.index.json"


class Folder:
    """A mirrored folder of which nothing is published. Other nodes list the names `elsewhere`."""

    def __init__(self, elsewhere: str = "", excluded: str = "", *, is_of_a_job: bool = False) -> None:
        self.settling = Settling(ShareFolder(kind="models", folder=Path("out"), mirror=True), ScanFindings())
        self.has_other_author = elsewhere.split().__contains__
        self.may_be_our_part = lambda name, first_shard: is_of_a_job
        self._models = UnfinishedModels(self.settling, self, lambda path: path != excluded)

    def unfinished(self, names: str, now: float = 0.0) -> set[str]:
        """Scan. A name's position is its inode, so another name in the same position is a rename."""
        found = {name: Signature(1, 1, 1, inode) for inode, name in enumerate(names.split())}
        reasons = self._models.scanned(found, None, now)
        self.settling.process_scan(found, now)
        return set(reasons)


@pytest.mark.parametrize(
    "names",
    [
        f"{FIRST} {SECOND} {INDEX}",
        f"{FIRST} {SECOND} other.bin.index.fp16.json",
        "m-00001-of-00002.gguf m-00002-of-00002.gguf",
        "c.data-00000-of-00002 c.data-00001-of-00002 c.index",
        "m-00000-of-00002.pt m-00001-of-00002.pt",
        "shard-00002-model-00001-of-00004.safetensors",
        "epoch-3-of-10.pt train-00000-of-00004.parquet tmp_model.pt temp_0.7_rank0.pt",
    ],
)
def test_whole_models_and_other_files_are_sent(names):
    assert not Folder().unfinished(names)


@pytest.mark.parametrize(
    ("unfinished", "beside"),
    [
        (FIRST, INDEX),
        (SECOND, INDEX),
        (f"{FIRST} {SECOND}", f"other/{INDEX}"),
        ("m-00001-of-00003.bin", f"{FIRST} {SECOND} {INDEX}"),
        ("m-00001-of-00002.gguf", ""),
        ("c.data-00000-of-00001", ""),
        ("s/tmp-rank0.safetensors", "s/config.json"),
    ],
)
def test_incomplete_sets_and_working_names_stay(unfinished, beside):
    assert Folder().unfinished(f"{unfinished} {beside}") == set(unfinished.split())


def test_excluded_index_is_not_awaited():
    assert not Folder(excluded=INDEX).unfinished(f"{FIRST} {SECOND}")


def test_only_the_machine_with_the_first_shard_waits_for_the_others():
    assert not Folder(is_of_a_job=True).unfinished(SECOND)
    assert Folder(is_of_a_job=True).unfinished(f"{FIRST} {INDEX}")
    assert not Folder(f"{SECOND} {INDEX}", is_of_a_job=True).unfinished(FIRST)


@pytest.mark.parametrize("names", [FIRST, SECOND, f"{FIRST} {SECOND}"])
def test_files_of_the_trainer_before_complete_no_save(names):
    assert Folder(f"{FIRST} {SECOND} {INDEX}", is_of_a_job=True).unfinished(names)


@pytest.mark.parametrize("is_drained", [False, True])
def test_name_that_was_renamed_in_the_last_step_waits_for_a_minute_or_a_drain(is_drained):
    folder = Folder()
    folder.unfinished("step-1/new.pt")
    folder.unfinished("step-1/model.pt", 8)
    assert folder.unfinished("step-1/model.pt step-2/new.pt", 100) == {"step-2/new.pt"}
    if is_drained:
        folder.settling.flushed_at = 101
    assert not folder.unfinished("step-1/model.pt step-2/new.pt", 102 if is_drained else 160)
    assert not folder.unfinished("step-1/model.pt step-2/new.pt step-3/new.pt", 200)


def test_rotation_by_renaming_delays_nothing():
    folder = Folder()
    folder.unfinished("last.pt")
    folder.unfinished("previous.pt", 8)
    assert not folder.unfinished("previous.pt last.pt", 9)
