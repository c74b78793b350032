"""A peer with a partial download serves the manifest and the chunks that it has."""

import os

import pytest
import trio

from ringgossip.config import PeerConfig
from ringgossip.config.settings import Bandwidth, DiskRules
from ringgossip.identity import Address
from ringgossip.kinds import KINDS
from ringgossip.node.opening import open_runtime_peer
from tests.helpers.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.trio

MB = 2**20


@pytest.fixture
def config(nodes, tmp_path):
    def make(name: str, *seeds: Address, **more) -> PeerConfig:
        return PeerConfig(
            cluster="ringrift",
            node=name,
            data=tmp_path / "data" / name,
            credentials=getattr(nodes, name),
            listen=Address("127.0.0.1", 0),
            seeds=seeds,
            want=tuple(KINDS),
            disk=DiskRules(stop_percent=100),
            **more,
        )

    return make


async def test_partial_holder_serves_pages_and_chunks_after_the_origin_leaves(config, tmp_path) -> None:
    path = tmp_path / "best.pth"
    path.write_bytes(os.urandom(8 * MB))
    slow = Bandwidth(receive_bytes_per_second=10_000)

    def done(peer) -> int:
        return sum(transfer.done for transfer in peer.transfers())

    with trio.fail_after(TIMEOUT):
        async with open_runtime_peer(config("alice"), embedded=False) as alice:
            bob_config = config("bob", alice.address, bandwidth=slow)
            async with open_runtime_peer(bob_config, embedded=False) as bob:
                await alice.publish("models", path)
                await until_async(lambda: done(bob))
                await alice.close(graceful=False)
                held = done(bob)
                assert held < 8 * MB
                async with open_runtime_peer(config("carol", bob.address), embedded=False) as carol:
                    await until_async(lambda: done(carol) >= held)
                    assert not any(artifact.complete for artifact in carol.artifacts())
