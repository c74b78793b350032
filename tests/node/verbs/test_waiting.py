"""`wait_for` returns the newest obtainable version, and warns when it settles for an older one."""

import os
from dataclasses import replace

import pytest

from ringgossip.config import Bandwidth, PeerConfig
from ringgossip.config.settings import DiskRules
from ringgossip.errors import TimedOut
from ringgossip.identity import Address
from ringgossip.node.opening import open_runtime_peer
from ringgossip.protocol.replicas.redundancy import lost_versions
from ringgossip.results import Artifact
from tests.helpers.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.trio
SLOW = Bandwidth(receive_bytes_per_second=1000.0)


@pytest.fixture
def peer(nodes, tmp_path):
    def start(name: str, *seeds: Address, **more):
        config = PeerConfig(
            cluster="ringrift",
            node=name,
            data=tmp_path / "data" / name,
            credentials=getattr(nodes, name),
            listen=Address("127.0.0.1", 0),
            seeds=seeds,
            gossip_interval_seconds=1.0,
            want=("models",),
            disk=DiskRules(stop_percent=100),
        )
        return open_runtime_peer(replace(config, **more), embedded=False)

    return start


@pytest.fixture
def publish(tmp_path):
    async def publish(author, size: int = 1000, copies: int = 0) -> None:
        (tmp_path / "new").write_bytes(os.urandom(size))
        path = (tmp_path / "new").replace(tmp_path / "model.bin")
        await author.publish("models", path, copies=copies, timeout=TIMEOUT)

    return publish


async def test_restarted_peer_returns_the_version_published_while_it_was_down(peer, publish) -> None:
    async with peer("alice") as alice:
        async with peer("bob", alice.address):
            await publish(alice, copies=1)
        await publish(alice)
        async with peer("bob", alice.address) as bob:
            found = await bob.wait_for("models", "model.bin", timeout=TIMEOUT)
    assert (found.sequence, found.warning) == (2, "")


async def test_older_copy_is_no_answer_while_the_newest_arrives(peer, publish) -> None:
    async with peer("alice") as alice, peer("bob", alice.address, bandwidth=SLOW) as bob:
        await publish(alice, copies=1)
        await publish(alice, 20_000_000)
        await until_async(lambda: bob.artifacts()[0].sequence == 2)
        for terms in ({}, {"newer_than": 1}, {"origin": "carol"}):
            with pytest.raises(TimedOut):
                await bob.wait_for("models", "model.bin", timeout=0.1, **terms)


@pytest.mark.slow
async def test_wait_settles_for_the_surviving_version_when_the_author_goes(
    peer, publish, monkeypatch
) -> None:
    monkeypatch.setattr(lost_versions, "GRACE", 0.2)
    async with peer("bob", bandwidth=SLOW) as bob:
        async with peer("alice", bob.address) as alice:
            await publish(alice, copies=1)
            await publish(alice, 20_000_000)
            await until_async(lambda: bob.artifacts()[0].sequence == 2)
        async with peer("carol", bob.address, want=(), repair_after_seconds=1) as carol:
            found = await carol.wait_for("models", "model.bin", timeout=TIMEOUT)
            assert found.sequence == 1 and "no living node holds it" in found.warning
            assert len(found) == 13 and Artifact.read(found.as_dict()).warning == found.warning
            assert carol.artifacts()[0].fallback == 1
