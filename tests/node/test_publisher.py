"""Files in a batch fail independently, and publications of one name are serialised."""

import threading
from contextlib import asynccontextmanager

import pytest
import trio
import trio.testing

from ringgossip.config import PeerConfig
from ringgossip.folders.publishing.publisher import Publication
from ringgossip.identity import Address
from ringgossip.node.opening import open_runtime_peer
from tests.helpers.peers import CLUSTER, make_cluster
from tests.helpers.waiting import TIMEOUT

pytestmark = [pytest.mark.trio, pytest.mark.usefixtures("publishes_at_once")]


@asynccontextmanager
async def publishing(folder):
    """Yield a peer and a function that publishes a batch on it."""
    make_cluster(folder, "alice")
    settings = {"data": folder / "data", "credentials": folder / "alice", "listen": Address("127.0.0.1", 0)}
    async with open_runtime_peer(PeerConfig(cluster=CLUSTER, node="alice", **settings)) as peer:
        readers, deadline = peer._engine.pools.publishers, trio.current_time() + 60
        publisher = peer.publish.__self__._publisher
        yield peer, lambda *batch: publisher.publish(batch, readers, deadline)


def model(folder, name, content, **more):
    path = folder / f"{len(content)}.bin"
    path.write_bytes(content)
    return Publication("models", path, name, more.pop("metadata", {}), **more)


async def test_each_file_of_a_batch_has_its_own_outcome(tmp_path):
    async with publishing(tmp_path) as (peer, publish):
        outcomes = await publish(
            model(tmp_path, "../out", b"1"),
            model(tmp_path, "run/a", b"22"),
            model(tmp_path, "empty", b""),
            model(tmp_path, "run", b"333"),
            model(tmp_path, "run/a/b", b"4444"),
            model(tmp_path, "wordy", b"55555", metadata={"note": "x" * 600}),
            model(tmp_path, "run/b", b"666666"),
        )
        said = [str(one) if isinstance(one, Exception) else one[0].record.key.text for one in outcomes]
        conflict = "conflicts with run/a"
        expected = ["cannot name", "alice/run/a", "is empty", conflict, conflict, "512", "alice/run/b"]
        assert [(words, text) for words, text in zip(expected, said, strict=True) if words not in text] == []
        assert {one.name: one.size for one in peer.artifacts()} == {"run/a": 2, "run/b": 6}
        # The name of a failed publication is free again.
        [(published, _)] = await publish(model(tmp_path, "Empty", b"7777777"))
        assert published.record.sequence == 1


async def test_cancelled_waiter_does_not_reorder_publications(tmp_path):
    go_on = threading.Event()
    async with publishing(tmp_path) as (peer, publish):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(
                publish, model(tmp_path, "best", b"1", progress=lambda *_: go_on.wait(TIMEOUT))
            )
            await trio.testing.wait_all_tasks_blocked()
            with trio.move_on_after(0.05):
                await publish(model(tmp_path, "best", b"22", replace=True))
            nursery.start_soon(publish, model(tmp_path, "best", b"333", replace=True))
            await trio.sleep(0.3)
            go_on.set()
        assert [(one.sequence, one.size) for one in peer.artifacts()] == [(2, 3)]


async def test_withdrawn_name_can_become_a_folder_and_return(tmp_path):
    async with publishing(tmp_path) as (peer, publish):
        file, below = model(tmp_path, "log", b"1"), model(tmp_path, "log/0", b"22")
        await publish(file)
        for ending, coming in ((file, below), (below, file)):
            assert "conflicts with" in str((await publish(coming))[0])
            await peer.withdraw(f"models/alice/{ending.name}")
            await publish(coming)
            assert [one.name for one in peer.artifacts()] == [coming.name]


@pytest.mark.parametrize("kind", ["files", "models", "games"])
async def test_source_replaced_by_a_folder_stays_listed(tmp_path, kind):
    async with publishing(tmp_path) as (peer, publish):
        file, below = tmp_path / "log.jsonl", tmp_path / "log.jsonl/0.jsonl"
        file.write_text("{}\n")
        await publish(Publication(kind, file, "log.jsonl", {}))
        file.unlink()
        file.mkdir()
        below.write_text("{}\n")
        [refusal] = await publish(Publication(kind, below, "log.jsonl/0.jsonl", {}))
        assert f"ringgossip withdraw {kind}/alice/log.jsonl`" in str(refusal)
        assert [one.name for one in peer.artifacts()] == ["log.jsonl"]
