"""Subfolders of a shared folder are published when their writer has finished, and not before."""

import os
import time
from pathlib import Path

import pytest

from ringgossip.config import PeerConfig, ShareFolder
from ringgossip.errors import UsageError
from ringgossip.folders.rules.sharing.settling import Settling
from ringgossip.folders.sharing.scanner import Scanner
from ringgossip.folders.sharing.unmatched import by_folder
from ringgossip.identity import Address
from ringgossip.kinds import KINDS
from ringgossip.node.opening import open_runtime_peer
from ringgossip.runtime.store import Store
from tests.helpers.checkpoints import checkpoint, tree, write
from tests.helpers.waiting import until_async

INDEX = "model.safetensors.index.json"


class Watched:
    """A shared folder that the test scans manually."""

    def __init__(self, top: Path, match: str = "*") -> None:
        share = ShareFolder(kind="models", folder=top, match=match, folders=True, settle_seconds=5)
        self.scanner = Scanner(share)
        self.settling = Settling(share, self.scanner)
        self.skipped: dict[str, str] = {}

    def ready(self, now: float) -> list[str]:
        found, self.skipped = self.scanner.scan(self.settling.seen)
        return self.settling.process_scan(found, now)


def test_folder_is_finished_after_the_settle_time(tmp_path: Path) -> None:
    watched = Watched(tmp_path)
    write(tmp_path / "one", {"a.pth": b"1"})
    (tmp_path / "empty").mkdir()
    (tmp_path / "file.pth").write_bytes(b"no folder")
    assert watched.ready(0) == []
    write(tmp_path / "one", {"deep/er/b.pth": b"2"})
    assert watched.ready(4) == watched.ready(8.9) == []
    assert watched.ready(9) == ["one/"]
    assert watched.skipped == {}


def test_folder_renamed_into_place_is_finished_at_the_second_scan(tmp_path: Path) -> None:
    watched = Watched(tmp_path, "run*")
    write(tmp_path / "tmp", {"a.pth": b"1", "deep/b.pth": b"2"})
    write(tmp_path / "run0", {"a.pth": b"1"})
    time.sleep(0.05)
    (tmp_path / "tmp").rename(tmp_path / "run1")
    assert watched.ready(0) == []
    assert watched.ready(0.5) == ["run1/"]


def written_in_order(folder: Path, names: list[str]) -> None:
    for number, name in enumerate(names):
        write(folder, {name: b"{}"})
        os.utime(folder / name, (number, number))


def test_metadata_written_last_ends_the_settle_time(tmp_path: Path) -> None:
    watched = Watched(tmp_path)
    written_in_order(tmp_path / "checkpoint-1", ["__0_0.distcp", "__1_0.distcp"])
    assert watched.ready(0) == watched.ready(1) == []
    write(tmp_path / "checkpoint-1", {".metadata": b"{}"})
    assert watched.ready(2) == []
    assert watched.ready(2.5) == ["checkpoint-1/"]


@pytest.mark.parametrize(
    "names",
    [
        pytest.param(["model-00001-of-00001.safetensors", INDEX], id="optimizer comes later"),
        pytest.param(["model_fsdp_0/__0_0.distcp", "model_fsdp_0/.metadata"], id="other parts come later"),
        pytest.param([".metadata", "__0_0.distcp"], id="saved over"),
    ],
)
def test_possibly_incomplete_checkpoint_waits_for_the_settle_time(tmp_path: Path, names: list[str]) -> None:
    watched = Watched(tmp_path)
    written_in_order(tmp_path / "checkpoint-1", names)
    assert watched.ready(0) == watched.ready(1) == watched.ready(4.9) == []
    assert watched.ready(5) == ["checkpoint-1/"]


def test_matching_folders_are_found_and_invalid_ones_reported(tmp_path: Path) -> None:
    for name in ("runs/a/checkpoint-1", "runs/b/checkpoint-2", "runs/other"):
        write(tmp_path / name, {"a.pth": b"1"})
    (tmp_path / "runs/b/checkpoint-2/out").symlink_to("/etc")
    watched = Watched(tmp_path, "*/checkpoint-*")
    watched.ready(0)
    assert watched.ready(5) == ["runs/a/checkpoint-1/"]
    assert list(watched.skipped) == ["runs/b/checkpoint-2/"]
    assert "leads out of the folder" in watched.skipped["runs/b/checkpoint-2/"]
    assert by_folder([watched.settling.share]) == []
    with pytest.raises(UsageError, match="one by one"):
        ShareFolder(kind="games", folder=tmp_path, folders=True)


@pytest.mark.slow
@pytest.mark.trio
async def test_each_version_arrives_and_a_restart_publishes_nothing_again(
    nodes, tmp_path, monkeypatch
) -> None:
    monkeypatch.setattr("ringgossip.protocol.catalog.authorship.ALONE", 0.1)
    shared = tmp_path / "shared"
    folder = checkpoint(shared / "checkpoint-1")
    share = ShareFolder(kind="models", folder=shared, folders=True, settle_seconds=0.1)

    def config(name: str, **more: object) -> PeerConfig:
        folders = {"data": tmp_path / "data" / name, "credentials": getattr(nodes, name)}
        return PeerConfig(
            cluster="ringrift",
            node=name,
            listen=Address("127.0.0.1", 0),
            want=tuple(KINDS),
            **folders,
            **more,
        )

    async with (
        open_runtime_peer(config("alice", share=(share,)), embedded=False) as alice,
        open_runtime_peer(config("bob", seeds=(alice.address,)), embedded=False) as bob,
    ):
        for sequence in (1, 2):
            found = await bob.wait_for("models", "checkpoint-1", newer_than=sequence - 1, timeout=60)
            assert (found.sequence, tree(Path(found.path))) == (sequence, tree(folder))
            write(folder, {"trainer_state.json": b"%d" % sequence})
        await bob.wait_for("models", "checkpoint-1", newer_than=2, timeout=60)
    opened: list[str] = []
    prepare = Store.prepare

    def noted(self, kind, path, *more):
        opened.append(path.name)
        return prepare(self, kind, path, *more)

    monkeypatch.setattr(Store, "prepare", noted)
    write(shared / "checkpoint-2", {"a.pth": b"1"})
    async with open_runtime_peer(config("alice", share=(share,)), embedded=False) as alice:
        await until_async(lambda: len(alice.artifacts("models")) >= 2)
    assert opened == ["checkpoint-2"]
