"""Two real peers: sync, signals, drain and a provider's notice, as programs use them."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import trio

from ringgossip.config import PeerConfig
from ringgossip.config.settings import Termination
from ringgossip.errors import OperationFailed, UsageError
from ringgossip.events import DrainCompleted, TerminationNoticed, TrainingStarted
from ringgossip.identity import Address
from ringgossip.node.opening import open_runtime_peer
from ringgossip.node.peer import Peer
from tests.helpers.facts import Saying
from tests.helpers.peers import CLUSTER, make_cluster
from tests.helpers.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.trio

Make = Callable[..., PeerConfig]


@pytest.fixture(scope="module")
def enrolled(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("verbs")
    make_cluster(folder, "alice", "bob")
    return folder


@pytest.fixture
def config(enrolled: Path, tmp_path: Path) -> Make:
    def make(node: str, **more: Any) -> PeerConfig:
        return PeerConfig(
            cluster=CLUSTER,
            node=node,
            data=tmp_path / node,
            credentials=enrolled / node,
            listen=Address("127.0.0.1", 0),
            **{"copies": 0, "want": (), **more},
        )

    return make


async def met(one: Peer, two: Peer) -> None:
    await until_async(
        lambda: all(
            sum(member.state == "alive" for member in peer.members()) == 2 and peer.status()["links"]
            for peer in (one, two)
        )
    )


async def test_sync_transfers_what_is_missing_and_reports_it(config: Make, tmp_path: Path) -> None:
    model = tmp_path / "net.safetensors"
    model.write_bytes(bytes(300_000))
    async with (
        open_runtime_peer(config("alice")) as alice,
        open_runtime_peer(config("bob", seeds=(alice.address,))) as bob,
    ):
        await met(alice, bob)
        await alice.publish("models", model)
        result = await alice.sync("models", ["bob"], timeout=20)
        assert result.success and result.nodes_synced == ("bob",)
        assert result.bytes_transferred == 300_000
        (item,) = result.details["items"]
        assert (item["artifact"], item["target"], item["outcome"]) == (
            "models/alice/net.safetensors", "bob", "moved"
        )  # fmt: skip
        assert bob.artifacts("models")[0].complete
        again = await alice.sync("checkpoint", ["bob"])
        assert again.success and again.details["message"] == Saying("nothing to move")
        assert again.as_dict()["bytes_transferred"] == 0


async def test_sync_from_a_node_brings_it_here_and_an_unknown_node_is_an_error(
    config: Make, tmp_path: Path
) -> None:
    model = tmp_path / "net.safetensors"
    model.write_bytes(bytes(1000))
    async with (
        open_runtime_peer(config("alice")) as alice,
        open_runtime_peer(config("bob", seeds=(alice.address,))) as bob,
    ):
        await met(alice, bob)
        await alice.publish("models", model)
        result = await bob.trigger_priority_sync("orphan_games_recovery", "alice", data_type="models")
        assert result.success, result
        assert bob.artifacts("models", complete=True)
        failed = await bob.sync("models", ["carol"])
        assert not failed.success and "carol" in failed.errors[0]
        with pytest.raises(UsageError, match="urgent"):
            await bob.sync("models", priority="urgent")
        with pytest.raises(OperationFailed, match="carol"):
            bob.notify("NODE_RECOVERED", node_id="carol")
        with pytest.raises(UsageError, match="'hex9' is not a config key"):
            bob.notify("ORPHAN_GAMES_DETECTED", node_id="alice", config_key="hex9")
        with pytest.raises(UsageError, match="NO_SUCH"):
            bob.notify("NO_SUCH", node_id="alice")


async def test_a_signal_about_another_node_reaches_it(config: Make) -> None:
    async with (
        open_runtime_peer(config("alice")) as alice,
        open_runtime_peer(config("bob", seeds=(alice.address,))) as bob,
        bob.listen() as events,
    ):
        await met(alice, bob)
        alice.notify("TRAINING_STARTED", host="bob", config_key="hex8_2p")
        with trio.fail_after(TIMEOUT):
            async for event in events:
                if isinstance(event, TrainingStarted):
                    break
            await until_async(lambda: next(m for m in alice.members() if m.name == "bob").facts.training)


async def test_termination_notice_starts_a_drain(config: Make, tmp_path: Path) -> None:
    model, notice = tmp_path / "net.safetensors", tmp_path / "notice"
    model.write_bytes(bytes(1000))
    going = Termination(file=notice, every_seconds=0.1)
    async with (
        open_runtime_peer(config("alice", termination=going, copies=1)) as alice,
        open_runtime_peer(config("bob", seeds=(alice.address,))) as bob,
        alice.listen() as events,
    ):
        await met(alice, bob)
        await alice.publish("models", model)
        notice.touch()
        told = []
        with trio.fail_after(TIMEOUT):
            async for event in events:
                told.append(event)
                if isinstance(event, DrainCompleted):
                    break
        assert TerminationNoticed(str(notice)) in told
        assert told[-1].below == ()
        assert bob.artifacts("models")[0].complete
        assert alice.status()["sync"]["below_copies"] == 0
