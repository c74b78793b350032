"""An embedded peer lives as long as its program, however either of them ends."""

import os
import signal
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import ringgossip
from ringgossip.api.connection import lock_holder
from ringgossip.embedded import attachment
from ringgossip.errors import ConfigError, OperationFailed, PeerGone, StoreError
from tests.helpers.waiting import until

pytestmark = pytest.mark.slow

HOST = """
import sys, ringgossip
with ringgossip.run_in_thread(sys.argv[1]) as peer:
    print(peer.status()["pid"], flush=True)
    input()
"""


def runs(pid: int) -> bool:
    """Return whether the process exists, even as a zombie."""
    return Path(f"/proc/{pid}").exists()


def test_the_peer_is_another_process_and_ends_with_the_block(node: Path) -> None:
    with ringgossip.run_in_thread(node) as peer:
        pid = peer.status()["pid"]
        assert pid != os.getpid() and os.getsid(pid) == pid, "Ctrl-C in a terminal must not reach it"
        assert peer.health_check().healthy
    assert not runs(pid)
    with pytest.raises(PeerGone, match="this peer was closed"):
        peer.status()


def test_a_killed_host_leaves_nothing_behind(node: Path, program: Callable[..., Any]) -> None:
    host = program(HOST, node)
    pid = int(host.hear())
    host.process.kill()
    until(lambda: not lock_holder(str(node.parent / "data")))
    with ringgossip.run_in_thread(node) as peer:
        assert peer.status()["pid"] != pid


def test_a_killed_peer_is_one_clear_error_and_the_next_call_starts_it_again(
    node: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with ringgossip.run_in_thread(node) as peer:
        with peer.listen() as events:
            pid = peer.status()["pid"]
            os.kill(pid, signal.SIGKILL)
            with pytest.raises(PeerGone, match=f"process {pid} .*SIGKILL.*next call"):
                next(events)
        with ThreadPoolExecutor(8) as threads:
            [again] = set(threads.map(lambda _: peer.status()["pid"], range(8)))
        assert again != pid
        assert [record.levelname for record in caplog.records] == ["ERROR"]
    assert not runs(pid)


@pytest.mark.linux
def test_killed_peer_restarts_without_a_call(node: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attachment, "_RESTART_INTERVAL", 0.0)
    with ringgossip.run_in_thread(node) as peer:
        pid = peer.status()["pid"]
        os.kill(pid, signal.SIGKILL)
        until(lambda: lock_holder(str(node.parent / "data")) not in ("", str(pid)))


def test_deliberate_stop_is_reported_and_not_restarted(node: Path) -> None:
    data = node.parent / "data"
    with pytest.raises(OperationFailed, match="enough of it"), ringgossip.run_in_thread(node) as peer:
        # Write the file that a peer leaves when it stops deliberately.
        (data / "stopped").write_text("enough of it\n")
        os.kill(peer.status()["pid"], signal.SIGKILL)
        until(lambda: peer.closed)
        with pytest.raises(PeerGone, match="stopped: enough of it"):
            peer.artifacts()


def test_startup_errors_are_raised_in_the_host(node: Path) -> None:
    text = node.read_text()
    node.write_text(f"{text}colour: blue\n")
    with (
        pytest.raises(ConfigError, match=r"node.yaml:\d+:1: colour: is not a key"),
        ringgossip.run_in_thread(node),
    ):
        pass
    node.write_text(text)
    (node.parent / "data").mkdir()
    (node.parent / "data" / "partial").touch()
    with (
        pytest.raises(StoreError, match="partial is not a folder"),
        ringgossip.run_in_thread(node),
    ):
        pass


def test_what_the_peer_logs_comes_through_logging(node: Path, caplog: pytest.LogCaptureFixture) -> None:
    with ringgossip.run_in_thread(node) as peer:
        os.kill(peer.status()["pid"], signal.SIGTERM)
        until(lambda: caplog.records)
        [record] = caplog.records
        assert (record.name, record.levelname) == ("ringgossip", "WARNING")
        assert "stops with its programs" in record.getMessage()
        assert peer.health_check().healthy
