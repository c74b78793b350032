"""A bug in one link, publication or background task ends only that; a bug in the core ends the peer."""

import os

import pytest
import trio

from ringgossip.config import PeerConfig, ShareFolder
from ringgossip.errors import OperationFailed, PeerGone
from ringgossip.folders.publishing.publisher import Publisher
from ringgossip.folders.sharing.watcher import SharedFolder
from ringgossip.identity import Address
from ringgossip.net.link import Link
from ringgossip.node.housekeeping import Housekeeping
from ringgossip.node.opening import open_runtime_peer
from ringgossip.runtime.faults import Faults
from tests.helpers.facts import says
from tests.helpers.peers import CLUSTER, make_cluster
from tests.helpers.waiting import TIMEOUT, until_async

pytestmark = [pytest.mark.trio, pytest.mark.usefixtures("publishes_at_once")]


def config(tmp_path, node, *seeds, **more) -> PeerConfig:
    return PeerConfig(
        cluster=CLUSTER,
        node=node,
        data=tmp_path / f"{node}-data",
        credentials=tmp_path / node,
        listen=Address("127.0.0.1", 0),
        seeds=seeds,
        **more,
    )


def failing_once(monkeypatch, owner, name):
    """Patch a method to raise `KeyError` on its first call only."""
    works, failed = getattr(owner, name), []

    def fail(*told, **more):
        if not failed:
            failed.append(told)
            raise KeyError("a bug")
        return works(*told, **more)

    monkeypatch.setattr(owner, name, fail)


async def test_a_bug_in_one_link_ends_that_link_and_is_counted(tmp_path, monkeypatch, caplog) -> None:
    make_cluster(tmp_path, "alice", "bob")
    async with open_runtime_peer(config(tmp_path, "alice")) as alice:
        monkeypatch.setattr(Link, "expect_bodies", lambda self: None)  # or a bulk connection may win the race
        failing_once(monkeypatch, Link, "_limit_unsent")
        async with open_runtime_peer(config(tmp_path, "bob", alice.address)):
            (tmp_path / "model.pth").write_bytes(os.urandom(300_000))
            receipt = await alice.publish("models", tmp_path / "model.pth", copies=1, timeout=TIMEOUT)
            assert receipt.copies == 1
        faults = alice.status()["faults"]
        assert faults == {"count": 1, "last": "the link to bob: KeyError('a bug')"}
        assert says(caplog.text, "a bug in ringgossip ... link to bob") and "Traceback" in caplog.text


async def test_a_bug_in_one_publication_leaves_the_other_files_of_its_folder(tmp_path, monkeypatch) -> None:
    make_cluster(tmp_path, "alice")
    folder = tmp_path / "shared"
    folder.mkdir()
    for name in ("a.pth", "b.pth"):
        (folder / name).write_bytes(os.urandom(1000))
    failing_once(monkeypatch, Publisher, "_outcome")
    share = ShareFolder(kind="models", folder=folder, settle_seconds=0.1)
    async with open_runtime_peer(config(tmp_path, "alice", share=(share,))) as alice:
        await until_async(lambda: len(alice.artifacts()) >= 2 and alice.status()["faults"]["count"])
        assert alice.status()["faults"]["last"].startswith(f"the publication of {folder}")


@pytest.mark.slow
async def test_mirror_starts_again_after_a_bug(tmp_path, monkeypatch) -> None:
    make_cluster(tmp_path, "alice")
    folder = tmp_path / "shared"
    folder.mkdir()
    (folder / "a.pth").write_bytes(os.urandom(1000))
    failing_once(monkeypatch, SharedFolder, "_follow_up")
    share = ShareFolder(kind="models", folder=folder, mirror=True, settle_seconds=0.1)
    async with open_runtime_peer(config(tmp_path, "alice", share=(share,))) as alice:
        await until_async(alice.artifacts)
        assert alice.status()["faults"]["count"] == 1


async def test_peer_keeps_working_after_a_background_task_fails(tmp_path, monkeypatch) -> None:
    make_cluster(tmp_path, "alice")
    failing_once(monkeypatch, Housekeeping, "run")
    async with open_runtime_peer(config(tmp_path, "alice")) as alice:
        await until_async(lambda: alice.status()["faults"]["count"])
        await alice.publish("models", __file__, name="still.pth")


async def test_a_broken_core_ends_the_peer(tmp_path) -> None:
    make_cluster(tmp_path, "alice")
    with pytest.raises(OperationFailed, match="a bug in ringgossip stopped"):
        async with open_runtime_peer(config(tmp_path, "alice")) as alice:
            alice._engine.core.next_wakeup = None
            await trio.sleep(TIMEOUT)


CLOSED = PeerGone("this peer was closed")


@pytest.mark.parametrize(
    ("error", "bugs"),
    [
        (CLOSED, 0),
        (ExceptionGroup("", [CLOSED]), 0),
        (ExceptionGroup("", [CLOSED, KeyError()]), 1),
        (KeyError(), 1),
    ],
)
async def test_task_that_only_meets_a_closed_peer_is_no_bug(error, bugs):
    faults = Faults()

    async def work():
        running.cancel()
        raise error

    with trio.CancelScope() as running:
        await faults.keep_running("a task", work)
    assert faults.count == bugs
