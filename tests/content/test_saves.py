"""Records name their partners, and every node derives the same whole saves from them."""

from hashlib import sha256
from typing import NamedTuple

import pytest

from ringgossip.content.record import VersionAttributes
from ringgossip.content.saves import SavedFile, WholeSaves, pack_save, pack_successors, partners_of


class Version(NamedTuple):
    """What these functions read of a record."""

    name: str
    root: bytes
    attrs: VersionAttributes
    withdrawn: bool = False


def save(at: int, *names: str) -> list[Version]:
    files = [SavedFile(name, sha256(f"{name}{at}".encode()).digest(), 1) for name in names]
    partners = pack_save(files)
    return [
        Version(name, root, VersionAttributes(published_at=at, partners=partners[name]))
        for name, root, _ in files
    ]


def end(at: int, version: Version, successors: list[Version]) -> Version:
    partners = pack_successors(version.name, (SavedFile(file.name, file.root, 1) for file in successors))
    return version._replace(attrs=VersionAttributes(published_at=at, partners=partners), withdrawn=True)


def having(*versions: Version, unwanted: str = "") -> WholeSaves:
    by_name: dict[str, list[Version]] = {}
    for version in sorted(versions, key=lambda version: -version.attrs.published_at):
        by_name.setdefault(version.name, []).append(version)
    return WholeSaves(lambda name: None if name == unwanted else by_name.get(name, []))


@pytest.mark.parametrize("other", ["a/other", "top", "a/b/deeper", "a/folder/", "ünï/côde"])
def test_partner_may_be_in_any_folder(other):
    first, second = save(1, "a/own", other)
    assert partners_of(first) == {other: second.root[:4]}


def test_partner_in_the_same_folder_has_the_form_of_0_6():
    first, second = save(1, "last/model", "last/optimizer")
    assert first.attrs.partners == second.root[:4] + b"optimizer/"


def test_empty_partner_has_the_form_that_0_6_ignores():
    partners = pack_save([SavedFile("last/model", b"root", 1), SavedFile("last/done", b"none", 0)])
    assert partners["last/model"] == b"none\\last\\done/"


@pytest.mark.slow
def test_save_of_thousands_of_files_waits_for_any_one():
    files = save(1, *(f"part-{number}" for number in range(5000)))
    assert max(len(file.attrs.partners) for file in files) <= 400
    for missing in 1, 2500, 4999:
        assert having(*files[:missing], *files[missing + 1 :]).choose("part-0") is None
    assert len(having(*files).save_of("part-0")) == 5000


def test_earlier_save_is_chosen_while_the_next_lacks_a_file():
    old, new = save(1, "model", "optimizer"), save(2, "model", "optimizer")
    assert having(*old, new[0]).save_of("model") == old


def test_unwanted_file_holds_nothing_up():
    model, _ = save(1, "model", "optimizer")
    assert having(model, unwanted="optimizer").choose("model") == model


def test_overwritten_partner_will_do_once_its_own_save_is_whole():
    step, _ = save(1, "step-1", "latest")
    later, latest = save(2, "step-2", "latest")
    assert having(step, latest).choose("step-1") is None
    assert having(step, latest, later).choose("step-1") == step


def test_deletion_takes_effect_once_any_later_save_is_whole():
    first, second, third = (save(at, f"{at}/model", f"{at}/optimizer") for at in (1, 2, 3))
    ends = [end(4, first[0], second), *(end(5, file, third) for file in second)]
    assert having(*first, *ends, third[0]).choose("1/model") == first[0]
    assert having(*first, *ends, *third).choose("1/model") == ends[0]
    assert having(*first, *ends, *second).choose("1/model") == ends[0]
