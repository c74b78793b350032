"""Workers on one machine share one peer: the first starts it, and it stops with the last."""

import os
import signal
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import ringgossip
from ringgossip.api.connection import lock_holder
from ringgossip.config import PeerConfig, load_config
from ringgossip.embedded import attachment
from ringgossip.errors import PeerGone, StoreError
from ringgossip.service.host import open_peer
from tests.helpers.peers import PeerProcess
from tests.helpers.waiting import until

pytestmark = pytest.mark.slow

WORKER = """
import sys, ringgossip
input()
with ringgossip.run_in_thread(sys.argv[1]) as peer:
    print(peer.status()["pid"], flush=True)
    input()
    print(peer.health_check().healthy, flush=True)
"""


@pytest.mark.parametrize("count", [3, pytest.param(8, marks=pytest.mark.release)])
def test_workers_share_one_peer_that_ends_with_the_last(
    node: Path, program: Callable[..., Any], count: int
) -> None:
    workers = [program(WORKER, node) for _ in range(count)]
    for worker in workers:
        worker.go_on()
    [pid] = {worker.hear() for worker in workers}
    first, *others = workers
    first.process.kill()
    for worker in others:
        worker.go_on()
        assert worker.hear() == "True"
        assert worker.end()[0] == 0
    assert not lock_holder(str(node.parent / "data")), f"{pid} ended before the last worker did"


@pytest.fixture
def second_worker(node: Path, program: Callable[..., Any], monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """A peer whose first opener has finished."""
    monkeypatch.setattr(attachment, "_RESTART_INTERVAL", 0.1)
    monkeypatch.setattr(attachment, "_RESTART_SPREAD", 0.0)
    monkeypatch.chdir(node.parent)
    first = program(WORKER, node)
    first.go_on()
    first.hear()
    with ringgossip.run_peer() as peer:
        first.go_on()
        first.end()
        yield peer


@pytest.mark.linux
def test_any_worker_restarts_the_peer_until_that_works(
    second_worker: Any, node: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(second_worker.data)  # away from node.yaml
    pid = second_worker.status()["pid"]
    text = node.read_text()
    node.write_text(f"{text}colour: blue\n")
    os.kill(pid, signal.SIGKILL)
    until(lambda: "colour" in caplog.text)
    node.with_suffix(".new").write_text(text)
    node.with_suffix(".new").rename(node)
    until(lambda: lock_holder(str(second_worker.data)) not in ("", str(pid)))


def test_peer_that_two_signals_stopped_is_not_restarted(
    second_worker: Any, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    restarts = []
    monkeypatch.setattr(attachment.Attachment, "_restart_after", lambda *given: restarts.append(given))
    pid = second_worker.status()["pid"]
    os.kill(pid, signal.SIGTERM)
    until(lambda: "signal ignored" in caplog.text)
    os.kill(pid, signal.SIGTERM)
    until(lambda: not second_worker._attachment._watching.is_alive())
    assert restarts == []


def test_a_standalone_peer_is_used_and_left_running(node: Path) -> None:
    alone = PeerProcess(node).ready()
    try:
        for _ in range(2):
            with ringgossip.run_in_thread(node) as peer:
                assert peer.status()["pid"] == alone.process.pid
                peer.close()
                assert alone.process.poll() is None
        with ringgossip.run_in_thread(node) as peer:
            alone.kill()
            with pytest.raises(PeerGone, match="standalone peer, so restart it yourself"):
                peer.status()
            alone = PeerProcess(node).ready()
            assert peer.status()["pid"] == alone.process.pid
    finally:
        alone.kill()


@pytest.mark.trio
async def test_running_peer_that_lacks_our_folders_is_not_used_silently(node: Path, caplog) -> None:
    def config_with(key: str, name: str) -> PeerConfig:
        (node.parent / name).mkdir(exist_ok=True)
        return load_config(node, {f"RINGGOSSIP_{key}": f"[{{kind: games, folder: {node.parent / name}}}]"})

    async with open_peer(config_with("SHARE", "gpu0"), embedded=False):
        async with ringgossip.open_peer(config_with("SHARE", "gpu0")):
            pass
        with pytest.raises(StoreError, match=r"does not share .*/gpu1: "):
            async with ringgossip.open_peer(config_with("SHARE", "gpu1")):
                pass
        async with ringgossip.open_peer(config_with("DELIVER", "gpu1")):
            assert f"does not deliver to {node.parent}/gpu1" in caplog.text


def test_one_program_opens_a_peer_once(node: Path) -> None:
    with ringgossip.run_in_thread(node) as peer:
        with (
            pytest.raises(StoreError, match="which is this one"),
            ringgossip.run_in_thread(node),
        ):
            pass
        assert peer.health_check().healthy


def test_a_forked_worker_uses_the_peer_and_its_exit_leaves_it_alone(node: Path) -> None:
    with ringgossip.run_in_thread(node) as peer:
        pid = peer.status()["pid"]
        child = os.fork()
        if not child:
            # It may also open the peer itself, and needs no new process to find it.
            attachment.start_peer = None
            with ringgossip.run_in_thread(node) as own:
                os._exit(0 if peer.status()["pid"] == own.status()["pid"] == pid else 1)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
        assert peer.status()["pid"] == pid
    assert until(lambda: not Path(f"/proc/{pid}").exists())
