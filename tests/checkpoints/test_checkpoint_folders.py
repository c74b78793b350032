"""A mirror finds checkpoint folders by itself, and publishes them only when they are whole."""

import os
from dataclasses import replace
from itertools import count
from pathlib import Path

import pytest

from ringgossip.checkpoints.rules.checkpoint_folders import Completion
from ringgossip.config import DeliverRule, PeerConfig, ShareFolder
from ringgossip.errors import UsageError
from ringgossip.folders.rules.sharing.settling import Settling
from ringgossip.folders.sharing.scanner import Scanner
from ringgossip.folders.sharing.whole_folders import FoundFolders
from ringgossip.identity import Address
from ringgossip.node.opening import open_runtime_peer
from ringgossip.runtime.store import Store
from tests.helpers.checkpoints import tree, write
from tests.helpers.waiting import until_async

FILES = ("model.bin", "optimizer.pt", "trainer_state.json")
_seconds = count(1_700_000_000)


def save(folder: Path, files=FILES) -> None:
    for name, second in zip(files, _seconds, strict=False):
        write(folder, {name: b"%d" % second})
        os.utime(folder / name, (second, second))


class Mirror:
    """A mirrored folder in which every publication succeeds."""

    def __init__(self, top: Path, **keys) -> None:
        share = ShareFolder(**{"kind": "models", "folder": top, "mirror": True} | keys)
        self.scanner = Scanner(share)
        self.settling = Settling(share, self.scanner)
        self._completion = Completion(share, lambda _: None)
        self._now = 0

    def published(self, seconds: int = 100) -> set[str]:
        settling = self.settling
        for pause in (0, seconds):
            self._now += pause
            found, _ = self.scanner.scan(settling.seen)
            settling.unfinished = self._completion.scanned(self.scanner.folders.found, settling.seen)
            ready = settling.process_scan(found, self._now)
        for name in ready:
            settling.seen[name].done = found[name]
        return set(ready)


@pytest.mark.parametrize(
    "name", ["checkpoint-5", "global_step5", "iter_0000005", "checkpoint_000005", "42/run/checkpoint-5"]
)
def test_usual_checkpoint_is_one_version_beside_single_files(tmp_path, name) -> None:
    save(tmp_path, [f"{name}/a.pt", f"{name}/global_step5/b.pt", "42/best.pt"])
    assert Mirror(tmp_path).published() == {f"{name}/", "42/best.pt"}


@pytest.mark.parametrize(
    ("keys", "names"),
    [
        ({}, {"checkpoint-1/", "run/7/"}),
        ({"match": "*.pt"}, {"checkpoint-1/a.pt"}),
        ({"match": "checkpoint-*/*"}, {"checkpoint-1/"}),
        ({"folders": "[0-9]"}, {"checkpoint-1/a.pt", "run/7/"}),
        ({"folders": False}, {"checkpoint-1/a.pt", "run/7/_CHECKPOINT_METADATA"}),
        ({"mirror": False}, {"checkpoint-1/a.pt", "run/7/_CHECKPOINT_METADATA"}),
    ],
)
def test_keys_decide_which_folders_are_whole(tmp_path, keys, names) -> None:
    save(tmp_path, ["checkpoint-1/a.pt", "run/7/_CHECKPOINT_METADATA"])
    assert Mirror(tmp_path, **keys).published() == names


def test_killed_saves_are_reported_until_they_are_repeated(tmp_path) -> None:
    mirror = Mirror(tmp_path)
    save(tmp_path / "checkpoint-9")
    for name in ("checkpoint-8", "checkpoint-10", "checkpoint-11", "other/checkpoint-10"):
        save(tmp_path / name, FILES[:1])
    (tmp_path / "checkpoint-11/trainer_state.json").touch()
    assert mirror.published() == {"checkpoint-8/", "checkpoint-9/", "other/checkpoint-10/"}
    assert mirror.settling.skipped(9).keys() == {"checkpoint-10/", "checkpoint-11/"}
    assert not mirror.settling.can_finish(["checkpoint-10/"], deadline=1000)
    save(tmp_path / "checkpoint-10")
    assert mirror.published(seconds=1) == {"checkpoint-10/"}


def test_complete_applies_to_the_first_folder_too(tmp_path) -> None:
    mirror = Mirror(tmp_path, complete="DONE")
    save(tmp_path / "checkpoint-1")
    assert mirror.published() == set()
    (tmp_path / "checkpoint-1/DONE").touch()
    assert mirror.published() == {"checkpoint-1/"}


def test_checkpoint_that_is_saved_again_waits_for_its_last_file(tmp_path) -> None:
    mirror = Mirror(tmp_path)
    for files in (FILES, ["eval.json"], ["eval.json"], FILES[:1], FILES[1:]):
        save(tmp_path / "checkpoint-1", files)
        assert mirror.published() == (set() if files == FILES[:1] else {"checkpoint-1/"})


@pytest.mark.parametrize("deleted", ["array", "_CHECKPOINT_METADATA"])
def test_partly_deleted_checkpoint_is_no_new_version(tmp_path, deleted) -> None:
    mirror = Mirror(tmp_path)
    save(tmp_path / "7", ["array", "_CHECKPOINT_METADATA"])
    assert mirror.published() == {"7/"}
    (tmp_path / "7" / deleted).unlink()
    assert mirror.published() == set()


def test_committed_orbax_step_need_not_settle_unless_it_shrinks(tmp_path) -> None:
    mirror = Mirror(tmp_path)
    for step in "78":
        save(tmp_path / step, ["array", "_CHECKPOINT_METADATA", "commit_success.txt"])
    mirror.scanner.scan({})
    (tmp_path / "7/array").unlink()
    assert mirror.published(seconds=1) == {"8/"}


def test_folder_that_goes_during_a_scan_is_missed_only_by_the_next(tmp_path) -> None:
    save(tmp_path / "best-0.9")
    mirror = Mirror(tmp_path)
    mirror.published()
    mirror.scanner.folders.take(tmp_path, "best-0.9", 0)
    (tmp_path / "best-0.9").rename(tmp_path / "best-0.8")
    assert mirror.scanner.folders.finish(tmp_path, {}, {}).keys() == {"best-0.9/"}
    assert mirror.scanner.scan({})[0].keys() == {"best-0.8/"}


def test_folder_of_singly_delivered_files_is_not_taken(tmp_path) -> None:
    save(tmp_path / "checkpoint-1")
    folders = FoundFolders(ShareFolder(kind="models", folder=tmp_path, mirror=True), Path.is_file)
    assert not folders.take(tmp_path, "checkpoint-1", 0)


@pytest.mark.parametrize(
    "keys", [{"complete": "a"}, {"folders": True, "complete": "/a"}, {"folders": "a*", "as_": "b"}]
)
def test_contradictory_keys_are_refused(tmp_path, keys) -> None:
    with pytest.raises(UsageError):
        ShareFolder(kind="models", folder=tmp_path, **keys)


@pytest.fixture
def config(nodes, tmp_path, publishes_at_once) -> PeerConfig:
    return PeerConfig(
        cluster="ringrift",
        node="alice",
        listen=Address("127.0.0.1", 0),
        data=tmp_path / "data",
        credentials=nodes.alice,
        share=(ShareFolder(kind="models", folder=tmp_path / "run", mirror=True, settle_seconds=0.1),),
    )


def left_out(peer) -> set[str]:
    return {Path(one["path"]).name for one in peer.status()["shared"]["files"]}


@pytest.mark.trio
async def test_link_to_a_checkpoint_arrives_and_status_names_the_rest(config, nodes, tmp_path) -> None:
    run, got = tmp_path / "run", tmp_path / "got"
    (run / "empty").mkdir(parents=True)
    (run / "link").symlink_to("empty")
    other = replace(config, node="bob", data=tmp_path / "bob-data", credentials=nodes.bob, share=())
    other = replace(other, deliver=(DeliverRule(kind="models", folder=got),))
    async with (
        open_runtime_peer(config, embedded=False) as alice,
        open_runtime_peer(replace(other, seeds=(alice.address,)), embedded=False),
    ):
        for name in ("checkpoint-1", "checkpoint-2"):
            save(run / name)
            (run / "last").unlink(missing_ok=True)
            (run / "last").symlink_to(name)
            await until_async(lambda: (got / "last").exists() and tree(got / "last") == tree(run / "last"))
        assert left_out(alice) == {"empty", "link"}
        assert alice.status()["shared"]["skipped"] == 0


@pytest.mark.trio
async def test_files_published_before_the_mirror_stay_single(config, tmp_path) -> None:
    save(tmp_path / "run/checkpoint-1")
    before = replace(config, share=(replace(config.share[0], mirror=False),))
    async with open_runtime_peer(before, embedded=False) as alice:
        await until_async(lambda: len(alice.artifacts("models")) == len(FILES))
    save(tmp_path / "run/checkpoint-2")
    async with open_runtime_peer(config, embedded=False) as alice:
        await alice.wait_for("models", "checkpoint-2", timeout=60)
        assert left_out(alice) == set()


@pytest.mark.trio
async def test_restart_does_not_publish_a_partly_deleted_checkpoint(config, tmp_path) -> None:
    save(tmp_path / "run/checkpoint-1")
    async with open_runtime_peer(config, embedded=False) as alice:
        await alice.wait_for("models", "checkpoint-1", timeout=60)
    (tmp_path / "run/checkpoint-1/model.bin").unlink()
    async with open_runtime_peer(config, embedded=False) as alice:
        await until_async(lambda: left_out(alice) == {"checkpoint-1"})


@pytest.mark.trio
async def test_deletion_that_begins_after_the_scan_is_not_published(config, tmp_path, monkeypatch) -> None:
    prepare = Store.prepare

    def too_late(self, kind, path, *more):
        (tmp_path / "run/checkpoint-1/model.bin").unlink(missing_ok=True)
        return prepare(self, kind, path, *more)

    monkeypatch.setattr(Store, "prepare", too_late)
    config = replace(config, share=(replace(config.share[0], complete="model.bin"),))
    save(tmp_path / "run/checkpoint-1")
    save(tmp_path / "run/checkpoint-2")
    async with open_runtime_peer(config, embedded=False) as alice:
        await alice.wait_for("models", "checkpoint-2", timeout=60)
        assert [one.name for one in alice.artifacts("models")] == ["checkpoint-2/"]


@pytest.mark.parametrize(("target", "is_followed"), [("step-5", True), ("datasets", False)])
def test_link_to_a_folder_of_single_files_is_followed_only_to_a_step(tmp_path, target, is_followed) -> None:
    save(tmp_path / target)
    (tmp_path / "last").symlink_to(target)
    assert ("last/" in Mirror(tmp_path).published()) == is_followed
