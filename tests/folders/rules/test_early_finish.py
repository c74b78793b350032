"""When a whole file skips the settle time, and when it must not."""

import pickle
from dataclasses import replace
from pathlib import Path

import pytest

from ringgossip._base.signature import Signature
from ringgossip.config import ShareFolder
from ringgossip.folders.rules.sharing.early import Completeness, is_candidate
from ringgossip.folders.rules.sharing.settling import ScanFindings, Settling

SHARE = ShareFolder(kind="models", folder=Path("/shared"))
SCAN = 0.25
SETTLE = 5.0


class Folder(ScanFindings):
    """A shared folder whose publications take no time."""

    def __init__(self, share: ShareFolder = SHARE) -> None:
        self.settling = Settling(share, self)
        self.files: dict[str, Signature] = {}
        self.forms: dict[str, Completeness] = {}
        self.now = 0.0

    def save(self, name: str, form: Completeness = Completeness.SEALED, size: int = 1000) -> None:
        written = int(1e9 * self.now)
        self.files[name] = Signature(size, written, written, hash(name))
        if is_candidate(name):
            self.forms[name] = form

    def wait(self, seconds: float = 10.0) -> dict[str, float]:
        """Return how long after its save each file was published."""
        delays = {}
        for _ in range(int(seconds / SCAN)):
            for name in self.settling.process_scan(self.files, self.now):
                self.settling.seen[name].done = self.files[name]
                delays[name] = self.now - self.files[name].mtime / 1e9
            self.now += SCAN
        return delays

    def delay_of(self, name: str, form: Completeness = Completeness.SEALED) -> float:
        self.save(name, form)
        return self.wait()[name]


@pytest.mark.parametrize("name", ["best.pth", "val=0.25.ckpt", "attempt.safetensors", "checkpoint-8"])
def test_whole_file_is_finished_at_the_second_scan(name: str) -> None:
    assert Folder().delay_of(name) == SCAN


@pytest.mark.parametrize(
    "name",
    ["best.pth.new", "best.pth~", ".best.pth", "tmpx8a1.pth", "best_temp.pt", "m-00001-of-00002.safetensors"],
)
def test_temporary_name_or_shard_settles(name: str) -> None:
    assert Folder().delay_of(name) == SETTLE


@pytest.mark.parametrize("keys", [{"settle_seconds": 5}, {"sidecars": (".meta",)}, {"kind": "files"}])
def test_entry_with_its_own_rule_settles(keys: dict) -> None:
    assert Folder(replace(SHARE, **keys)).delay_of("best.pth") == SETTLE


def test_default_settle_time_survives_pickling() -> None:
    assert replace(pickle.loads(pickle.dumps(SHARE)), mirror=True).finishes_early


def test_file_from_before_the_start_settles() -> None:
    folder = Folder()
    folder.save("best.pth")
    folder.wait(SCAN)
    folder.settling.seen["best.pth"].preexisting = True
    assert folder.wait() == {"best.pth": SETTLE}


@pytest.mark.parametrize(
    ("other", "delay"),
    [("config.json", SETTLE), ("critic.pth", SETTLE), ("train.log", SCAN), ("latest", SCAN), ("b/c", SCAN)],
)
def test_model_does_not_overtake_the_rest_of_its_save(other: str, delay: float) -> None:
    folder = Folder()
    folder.save(other, Completeness.UNVERIFIED)
    assert folder.delay_of("actor.pth") == delay


def test_model_settles_if_an_earlier_step_has_a_checksum() -> None:
    folder = Folder()
    folder.delay_of("step-1.pth.sha256")
    assert folder.delay_of("step-2.pth") == SETTLE
    assert folder.delay_of("best.pth") == SCAN


def test_model_with_a_description_settles() -> None:
    folder = Folder()
    folder.delay_of("best.meta.json")
    assert folder.delay_of("best.pth") == SETTLE


def test_backup_settles() -> None:
    assert Folder().delay_of("best_backup.pth") == SETTLE


def test_only_the_first_step_in_a_subfolder_settles() -> None:
    folder = Folder()
    assert [folder.delay_of(f"run/step-{step}.pth") for step in (1, 2)] == [SETTLE, SCAN]
    assert [folder.delay_of(f"step-{step}/model.pth") for step in (1, 2)] == [SETTLE, SETTLE]


def test_overwritten_file_in_a_subfolder_settles_beside_another_large_one() -> None:
    folder = Folder()
    assert [folder.delay_of("last/model.pth") for _ in range(2)] == [SETTLE, SCAN]
    folder.delay_of("last/optimizer.pth")
    assert folder.delay_of("last/model.pth") == SETTLE


def test_late_companion_makes_saves_settle_until_one_comes_alone() -> None:
    folder = Folder()
    folder.save("best.pth")
    folder.wait(2)
    folder.delay_of("normalizer.pkl")
    assert [folder.delay_of("best.pth") for _ in range(2)] == [SETTLE, SCAN]


def test_rapid_rotation_stops_early_publications() -> None:
    folder = Folder()
    published = {}
    for step in range(20):
        folder.files.clear()
        folder.save(f"step-{step}.pth")
        published |= folder.wait(1)
    assert published | folder.wait() == {"step-0.pth": SCAN, "step-19.pth": SETTLE}


@pytest.mark.parametrize(("form", "early"), [(Completeness.EXTENSIBLE, 1), (Completeness.SEALED, 9)])
def test_zip_that_is_appended_to_is_published_early_only_once(form: Completeness, early: int) -> None:
    folder = Folder()
    published = []
    for step in range(3):
        for size in (100, 200, 300):
            folder.save(f"data-{step}.zip", form, size)
            published += folder.wait(1)
        folder.wait()
    assert len(published) == early


def test_extra_scans_do_not_confirm_a_mark() -> None:
    folder = Folder()
    folder.is_marked = lambda *_: True
    folder.save("checkpoint-1/")
    scans = [
        folder.settling.process_scan(folder.files, 0, is_extra=extra) for extra in (True, False, True, False)
    ]
    assert scans == [[], [], [], ["checkpoint-1/"]]
