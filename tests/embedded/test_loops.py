"""`open_peer` does the same under asyncio and under trio."""

import asyncio
import os
import signal
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest
import trio

import ringgossip
from ringgossip.api.connection import lock_holder
from ringgossip.errors import ArtifactRefused, OperationFailed, PeerGone, TimedOut
from ringgossip.events import ArtifactAnnounced
from ringgossip.results import Artifact, Health, Member, Receipt
from tests.helpers.waiting import TIMEOUT

pytestmark = pytest.mark.slow

Run = Callable[[Callable[[], Coroutine[Any, Any, Any]]], Any]

in_both_loops = pytest.mark.parametrize(
    "run", [lambda main: asyncio.run(main()), lambda main: trio.run(main)], ids=["asyncio", "trio"]
)


@pytest.mark.essential
@in_both_loops
def test_methods_return_the_same_types_as_a_peer(run: Run, node: Path, tmp_path: Path) -> None:
    (tmp_path / "a.pth").write_bytes(b"weights")

    async def main() -> None:
        async with ringgossip.open_peer(node) as peer:
            heard: list[tuple[str, int, int]] = []
            async with peer.listen() as events:
                receipt = await peer.publish(
                    "models", tmp_path / "a.pth", board_type="hex8", progress=lambda *step: heard.append(step)
                )
                announced = await anext(aiter(events))
            assert isinstance(announced, ArtifactAnnounced) and announced.artifact == "models/host/a.pth"
            assert isinstance(receipt, Receipt) and receipt.fulfilled and ("hash", 7, 7) in heard
            [artifact] = peer.artifacts("models", board_type="hex8")
            assert isinstance(artifact, Artifact) and artifact == receipt.artifact
            assert (
                await peer.wait_for("models", "a.pth") == artifact == peer.artifact("models", "host", "a.pth")
            )
            health, [member] = peer.health_check(), peer.members()
            assert isinstance(health, Health) and health.healthy
            assert isinstance(member, Member) and member.facts.addresses == (peer.address,)
            assert (peer.name, member.name, peer.status()["node"]) == ("host", "host", "host")
            assert peer.config.data == node.parent / "data"
            assert peer.explain("models/host/a.pth", "host").held
            assert (await peer.withdraw("models/host/a.pth")).unlisted == "withdrawn"
            assert (await peer.sync("models")).success and (await peer.drain(5)).complete
            with pytest.raises(ArtifactRefused):
                await peer.publish("models", tmp_path / "none.pth")
            with pytest.raises(TimedOut):
                await peer.wait_for("models", "none.pth", timeout=0.01)
            with pytest.raises(TypeError, match="colour"):
                await peer.publish("models", tmp_path / "a.pth", colour="blue")
            await peer.close()
            with pytest.raises(PeerGone, match="this peer was closed"):
                await peer.publish("models", tmp_path / "a.pth")

    run(main)


@in_both_loops
def test_deliberate_stop_cancels_the_block_and_raises(run: Run, node: Path) -> None:
    async def main() -> None:
        async with ringgossip.open_peer(node) as peer:
            (node.parent / "data" / "stopped").write_text("a clone of it runs\n")
            os.kill(peer.status()["pid"], signal.SIGKILL)
            await (trio.sleep(TIMEOUT) if _in_trio() else asyncio.sleep(TIMEOUT))
            raise AssertionError("the block went on")

    with pytest.raises(OperationFailed, match="a clone of it runs"):
        run(main)


@in_both_loops
def test_cancelled_call_leaves_the_peer_usable(run: Run, node: Path) -> None:
    async def main() -> None:
        async with ringgossip.open_peer(node) as peer:
            if _in_trio():
                with trio.move_on_after(0.2) as scope:
                    await peer.wait_for("models", "never.pth")
                assert scope.cancelled_caught
            else:
                with pytest.raises(asyncio.TimeoutError):
                    await asyncio.wait_for(peer.wait_for("models", "never.pth"), 0.2)
            assert peer.health_check().healthy

    run(main)


def test_concurrent_waits_may_exceed_the_connection_limit(node: Path, tmp_path: Path) -> None:
    async def main() -> None:
        async with ringgossip.open_peer(node) as peer:
            waiting = [peer.wait_for("models", f"{number}.pth", timeout=TIMEOUT) for number in range(100)]
            together = asyncio.gather(*waiting)
            await asyncio.sleep(0.5)
            (tmp_path / "a.pth").write_bytes(b"weights")
            for number in range(100):
                await peer.publish("models", tmp_path / "a.pth", name=f"{number}.pth")
            assert [artifact.name for artifact in await together] == [
                f"{number}.pth" for number in range(100)
            ]

    asyncio.run(main())


def test_cancellation_during_startup_leaves_no_peer(node: Path) -> None:
    async def start() -> None:
        async with ringgossip.open_peer(node):
            raise AssertionError("it began within 0.05 s")

    async def main() -> None:
        with pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(start(), 0.05)
        assert not lock_holder(str(node.parent / "data"))

    asyncio.run(main())


def _in_trio() -> bool:
    return trio.lowlevel.in_trio_run()
