"""Whole peers on loopback, beside programs that delete and change files."""

import os
from pathlib import Path

import pytest

from ringgossip.config import PeerConfig
from ringgossip.config.settings import DiskRules, Scrub
from ringgossip.identity import Address
from ringgossip.kinds import KINDS
from ringgossip.node import housekeeping
from ringgossip.node.opening import open_runtime_peer
from ringgossip.node.peer import Peer
from ringgossip.storage.published import sources
from tests.helpers.checkpoints import write
from tests.helpers.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.trio
DATA = os.urandom(200_000)


@pytest.fixture
def config(nodes, tmp_path, monkeypatch):
    monkeypatch.setattr(housekeeping, "SOURCES_INTERVAL", 0.05)
    monkeypatch.setattr(sources, "GRACE_SECONDS", 0.0)

    def make(name: str, *seeds: Address) -> PeerConfig:
        return PeerConfig(
            cluster="ringrift",
            node=name,
            data=tmp_path / "data" / name,
            credentials=getattr(nodes, name),
            listen=Address("127.0.0.1", 0),
            seeds=seeds,
            want=tuple(KINDS),
            disk=DiskRules(stop_percent=100),
            scrub=Scrub(bytes_per_second=0),
        )

    return make


@pytest.fixture
def source(tmp_path: Path) -> Path:
    (tmp_path / "best.pth").write_bytes(DATA)
    return tmp_path / "best.pth"


def is_complete(peer: Peer) -> bool:
    return [artifact.complete for artifact in peer.artifacts("models")] == [True]


async def test_wait_for_returns_the_published_bytes(config, source, monkeypatch) -> None:
    monkeypatch.setattr(housekeeping, "SCRUB_INTERVAL", 10**6)
    async with (
        open_runtime_peer(config("alice")) as alice,
        open_runtime_peer(config("bob", alice.address)) as bob,
    ):
        await alice.publish("models", source, copies=1, timeout=TIMEOUT)
        replica = Path(bob.artifacts("models")[0].path)
        for change in (replica.unlink, lambda: replica.write_bytes(bytes(len(DATA)))):
            change()
            assert Path((await bob.wait_for("models", "best.pth", timeout=TIMEOUT)).path).read_bytes() == DATA


@pytest.mark.usefixtures("publishes_at_once")
async def test_a_deleted_source_is_served_until_safe_and_comes_back_only_on_request(config, source) -> None:
    async with open_runtime_peer(config("alice")) as alice:
        await alice.publish("models", source, timeout=TIMEOUT)
        source.unlink()
        await until_async(lambda: alice._engine.store._sources._missing)
        async with open_runtime_peer(config("bob", alice.address)) as bob:
            await until_async(lambda: is_complete(bob) and not is_complete(alice))
            await until_async(lambda: not len(alice._engine.store._holdings.files))
            assert alice.missing == 0
            assert (
                Path((await alice.wait_for("models", "best.pth", timeout=TIMEOUT)).path).read_bytes() == DATA
            )


async def test_wait_for_on_the_author_downloads_a_folder_that_lost_a_file(
    config, tmp_path, monkeypatch
) -> None:
    monkeypatch.setattr(housekeeping, "SOURCES_INTERVAL", 10**6)
    top = write(tmp_path / "ckpt", {"weights": DATA, "optimizer": b"state"})
    async with open_runtime_peer(config("alice")) as alice, open_runtime_peer(config("bob", alice.address)):
        await alice.publish("models", top, copies=1, timeout=TIMEOUT)
        (top / "optimizer").unlink()
        found = await alice.wait_for("models", "ckpt", timeout=TIMEOUT)
        assert Path(found.path, "optimizer").read_bytes() == b"state"


async def test_the_only_holder_adopts_its_replica_after_losing_its_index(config, source, tmp_path) -> None:
    async with open_runtime_peer(config("alice")) as alice:
        async with open_runtime_peer(config("bob", alice.address)):
            await alice.publish("models", source, copies=1, timeout=TIMEOUT)
            source.unlink()
            await until_async(lambda: not is_complete(alice))
        for index in (tmp_path / "data" / "bob").glob("index.db*"):
            index.unlink()
        async with open_runtime_peer(config("bob", alice.address)) as bob:
            await until_async(lambda: is_complete(bob))
            assert bob.missing == 0 and not bob.counters.get("chunk_bytes_received")


async def test_a_damaged_replica_of_a_withdrawn_artifact_moves_to_damaged(
    config, source, tmp_path, monkeypatch
) -> None:
    monkeypatch.setattr(housekeeping, "SCRUB_INTERVAL", 0.05)
    async with (
        open_runtime_peer(config("alice")) as alice,
        open_runtime_peer(config("bob", alice.address)) as bob,
    ):
        await alice.publish("models", source, copies=1, timeout=TIMEOUT)
        replica = Path(bob.artifacts("models")[0].path)
        await alice.withdraw("models/alice/best.pth", timeout=TIMEOUT)
        await until_async(lambda: not bob.artifacts("models"))
        replica.write_bytes(b"edited")
        await until_async(lambda: not replica.exists())
    assert [path.read_bytes() for path in (tmp_path / "data/bob/damaged").iterdir()] == [b"edited"]
