"""Startup, logging and shutdown of `ringgossip peer`, as users and supervisors see them."""

import contextlib
import json
import os
import re
import signal
import socket
from collections.abc import Callable, Iterator
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from ringgossip import events
from ringgossip.cli import main
from ringgossip.cli.event_text import level
from tests.helpers.facts import says
from tests.helpers.forked import run_command
from tests.helpers.peers import PeerProcess, make_cluster, write_config
from tests.helpers.waiting import TIMEOUT, until

pytestmark = pytest.mark.slow

Start = Callable[..., PeerProcess]


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    make_cluster(tmp_path, "alice", "bob")
    return tmp_path


@pytest.fixture
def start(folder: Path) -> Iterator[Start]:
    running: list[PeerProcess] = []

    def begin(name: str, *options: str, fork: bool = True, **more: Any) -> PeerProcess:
        peer = PeerProcess(write_config(folder, name, **more), *options, fork=fork)
        running.append(peer)
        return peer

    yield begin
    for peer in running:
        peer.kill()


def one_error(peer: PeerProcess) -> str:
    """Return the single error line of a peer that failed to start."""
    assert peer.end() in (1, 2)
    [line] = peer.err.read_text().splitlines()
    assert peer.out.read_text() == ""
    assert line.startswith("error: ")
    return line


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_peer_prints_ready_and_exits_cleanly_on_signal(start: Start, number: signal.Signals) -> None:
    peer = start("alice", fork=False).ready()
    [line] = peer.out.read_text().splitlines()
    assert line == f"ready: alice at {peer.address}, data in {peer.data}"
    peer.send(number)
    assert peer.end() == 0
    assert peer.err.read_text() == ""
    assert not (peer.data / "socket").exists()


def test_peer_survives_a_reload_in_a_deleted_working_folder(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = write_config(folder, "alice")
    (folder / "work").mkdir()
    monkeypatch.chdir(folder / "work")
    peer = PeerProcess(Path("..") / config.name)
    try:
        peer.ready()
        (folder / "work").rmdir()
        peer.send(signal.SIGHUP)
        until(lambda: "reloaded" in peer.err.read_text() or peer.process.poll() is not None)
        peer.send(signal.SIGTERM)
        assert peer.end() == 0
    finally:
        peer.kill()


def test_signal_during_startup_exits_without_traceback(start: Start) -> None:
    peer = start("alice", fork=False)
    until(lambda: (peer.data / "lock").exists())
    peer.send(signal.SIGTERM)
    assert peer.end() in (0, -signal.SIGTERM)
    assert "Traceback" not in peer.err.read_text()


def test_events_are_printed_as_json_lines_and_logged(start: Start) -> None:
    alice = start("alice", "--json").ready()
    ready = json.loads(alice.out.read_text().splitlines()[0])
    assert ready == {"event": "Ready", "name": "alice", "address": alice.address, "data": str(alice.data)}
    bob = start("bob", seeds=[alice.address]).ready()
    until(lambda: "PeerJoined" in alice.out.read_text())
    bob.send(signal.SIGTERM)
    until(lambda: "PeerLeft" in alice.out.read_text())
    names = [json.loads(line)["event"] for line in alice.out.read_text().splitlines()]
    assert names[:2] == ["Ready", "PeerJoined"]
    until(lambda: "bob has left the cluster" in alice.err.read_text())
    assert re.search(
        r"^\d{4}-\d\d-\d\d \d\d:\d\d:\d\d INFO    bob joined at 127.0.0.1:", alice.err.read_text(), re.M
    )


def test_a_second_signal_ends_a_draining_peer_at_once(start: Start, folder: Path) -> None:
    alice = start("alice").ready()
    # At this rate the drain cannot end by itself.
    slow = {"send_bytes_per_second": 10_000}
    peer = start(
        "bob", fork=False, ephemeral=True, drain_seconds=3600.0, bandwidth=slow, seeds=[alice.address]
    ).ready()
    until(lambda: peer.client.status()["links"], "a link")
    (folder / "a.pth").write_bytes(os.urandom(20_000_000))
    peer.client.publish("models", folder / "a.pth")
    # Two different signals: the kernel merges equal ones, and the exit code shows which one ended it.
    peer.send(signal.SIGINT)
    peer.client.status()
    peer.send(signal.SIGTERM)
    assert peer.end() == 128 + signal.SIGTERM


@pytest.mark.essential
def test_peer_with_a_drain_time_drains_before_it_exits(start: Start, folder: Path) -> None:
    alice = start("alice").ready()
    bob = start("bob", fork=False, drain_seconds=TIMEOUT, seeds=[alice.address]).ready()
    until(lambda: sum(entry["state"] == "alive" for entry in bob.client.members()) == 2)
    (folder / "m.pth").write_bytes(os.urandom(3_000_000))
    bob.client.publish("models", folder / "m.pth")
    bob.send(signal.SIGTERM)
    assert bob.end() == 0
    assert "no other node holds" not in bob.err.read_text()
    [artifact] = alice.client.artifacts("models")
    assert (artifact.origin, artifact.complete) == ("bob", True)


def test_unauthenticated_peer_is_logged_once(start: Start) -> None:
    peer = start("alice").ready()
    host, port = peer.address.split(":")
    for _ in range(5):
        with socket.create_connection((host, int(port))) as stranger:
            stranger.sendall(b"GET / HTTP/1.1\r\n\r\n")
            with contextlib.suppress(ConnectionError):
                stranger.recv(100)
    until(lambda: peer.client.status()["counters"]["strangers_refused"] >= 5)
    lines = until(lambda: peer.err.read_text().splitlines())
    assert len(lines) == 1
    assert "refused an unauthenticated peer at 127.0.0.1:" in lines[0]
    assert "plain HTTP" in lines[0]


def test_a_data_folder_in_use_is_one_line(start: Start, folder: Path) -> None:
    first = start("alice").ready()
    line = one_error(start("bob", data=str(first.data)))
    assert str(first.data) in line
    assert str(first.process.pid) in line or "another" in line
    assert first.client.status()["healthy"]


def test_a_port_in_use_is_one_line(start: Start) -> None:
    first = start("alice").ready()
    assert f"cannot listen on {first.address}" in one_error(start("bob", fork=False, listen=first.address))


def test_missing_and_foreign_credentials_are_one_line(start: Start, folder: Path) -> None:
    assert "ringgossip enroll" in one_error(start("alice", credentials=str(folder / "none")))
    assert "belongs to node bob" in one_error(start("alice", credentials=str(folder / "bob")))


def test_an_index_that_was_rebuilt_is_logged_and_is_the_verdict(start: Start, folder: Path) -> None:
    first = start("alice").ready()
    first.send(signal.SIGTERM)
    assert first.end() == 0
    (first.data / "index.db").write_bytes(b"rotten" * 1000)
    again = start("alice").ready()
    [line] = until(lambda: again.err.read_text().splitlines())
    assert says(line, "index.db is damaged ... not a database ... moved")
    status = until(lambda: again.client.status()["status"] == "degraded" and again.client.status())
    assert "Each file in replicas/ is used again" in status["verdict"]


def test_bidi_name_is_escaped_in_text_and_exact_in_json(start: Start, tmp_path: Path) -> None:
    peer = start("alice").ready()
    name = "best\u202egpj.pth"
    path = tmp_path / name
    path.write_bytes(os.urandom(1000))
    peer.client.publish("models", path)

    def run(*arguments: str) -> str:
        return run_command(*arguments, "--data", peer.data).stdout

    assert r"models/alice/best\u202egpj.pth" in run("artifacts")
    assert json.loads(run("artifacts", "--json"))["artifacts"][0]["name"] == name
    peer.client.withdraw(f"models/alice/{name}")
    until(lambda: r"models/alice/best\u202egpj.pth" in peer.err.read_text())
    assert "\u202e" not in peer.err.read_text()


def test_a_log_in_json_has_date_level_and_the_fields_of_events(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_cluster(tmp_path, "alice", "bob")
    monkeypatch.setenv("RINGGOSSIP_LOG", "json")
    monkeypatch.setenv("RINGRIFT_SYNC_TIMEOT", "1")
    alice = PeerProcess(write_config(tmp_path, "alice")).ready()
    bob = PeerProcess(write_config(tmp_path, "bob", seeds=[alice.address])).ready()
    try:
        until(lambda: "bob joined" in alice.err.read_text())
        # The data folder is in use: startup errors are JSON lines too.
        again = PeerProcess(write_config(tmp_path, "bob").rename(tmp_path / "again.yaml"))
        assert again.end() == 1
    finally:
        alice.kill()
        bob.kill()
    lines = [json.loads(line) for line in alice.err.read_text().splitlines()]
    notice, joined = lines[0], next(line for line in lines if line.get("event") == "PeerJoined")
    assert notice["level"] == "warning" and "RINGRIFT_SYNC_TIMEOT" in notice["message"]
    assert (joined["level"], joined["name"], joined["address"]) == ("info", "bob", bob.address)
    assert datetime.fromisoformat(joined["time"]).tzinfo is not None
    last = json.loads(again.err.read_text().splitlines()[-1])
    assert last["level"] == "error" and str(tmp_path / "bob-data") in last["message"]


def test_a_log_in_json_has_the_event_of_each_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    make_cluster(tmp_path, "alice")
    monkeypatch.setenv("RINGGOSSIP_LOG", "json")
    alice = PeerProcess(write_config(tmp_path, "alice")).ready()
    try:
        for number in range(8):
            (model := tmp_path / f"{number}.pth").write_bytes(bytes([number]) * 100)
            alice.client.publish("models", model, copies=0)
            alice.client.withdraw(f"models/alice/{model.name}")
        until(lambda: alice.err.read_text().count('"ArtifactWithdrawn"') == 8)
    finally:
        alice.kill()


def test_join_with_a_file_name_suggests_the_at_sign(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "token").touch()
    assert main(["join", str(tmp_path / "token"), "--data", str(tmp_path / "data")]) == 2
    assert f"write @{tmp_path / 'token'}" in capsys.readouterr().err


def test_every_event_has_a_level() -> None:
    assert level(events.PeerJoined("a", "b")) == "info"
    assert level(events.TransferStarted("a", 1, 2, 3)) == "info"
    assert level(events.PeerLost("a")) == "warning"
    assert level(events.StorageTrouble("full")) == "error"


def test_systemd_is_notified_of_ready_and_stopping(
    start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(tmp_path / "notify"))
        manager.settimeout(TIMEOUT)
        monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
        peer = start("alice", drain_seconds=300)
        assert manager.recv(1000).decode() == f"READY=1\nSTATUS=alice at {peer.ready().address}"
        peer.send(signal.SIGTERM)
        assert manager.recv(1000).decode().startswith("STOPPING=1")
        assert manager.recv(1000).decode() == "EXTEND_TIMEOUT_USEC=315000000"
        assert peer.end() == 0
