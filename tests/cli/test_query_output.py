"""Text and JSON output of the commands that query a running peer."""

import contextlib
import fcntl
import json
import os
import re
import signal
import struct
import subprocess
import sys
import termios
import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from ringgossip.cli import main
from ringgossip.results import Artifact
from tests.helpers.facts import Saying, says
from tests.helpers.peers import PeerProcess, make_cluster, write_config
from tests.helpers.waiting import TIMEOUT, until

Captured = pytest.CaptureFixture[str]


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[PeerProcess, PeerProcess]]:
    """Two peers that know each other."""
    folder = tmp_path_factory.mktemp("cluster")
    make_cluster(folder, "alice", "bob")
    # Slow enough to observe a transfer in progress.
    slow = {"send_bytes_per_second": "40 MB/s"}
    alice = PeerProcess(write_config(folder, "alice", role="training", bandwidth=slow))
    try:
        alice.ready()
        bob = PeerProcess(write_config(folder, "bob", seeds=[alice.address]))
        try:
            bob.ready()
            until(lambda: sum(entry["state"] == "alive" for entry in alice.client.members()) == 2)
            until(lambda: all(peer.client.status()["links"] for peer in (alice, bob)), "their link")
            yield alice, bob
        finally:
            bob.kill()
    finally:
        alice.kill()


def as_json(capsys: Captured, *arguments: object, code: int = 0) -> Any:
    """Run a command with --json; return the one object on standard output."""
    assert main([*map(str, arguments), "--json"]) == code
    captured = capsys.readouterr()
    assert captured.err == ""
    return json.loads(captured.out)


def as_text(capsys: Captured, *arguments: object, code: int = 0) -> str:
    assert main([*map(str, arguments)]) == code
    return capsys.readouterr().out


@pytest.mark.slow
def test_members_includes_the_local_node(pair: tuple[PeerProcess, PeerProcess], capsys: Captured) -> None:
    alice, _ = pair
    members = as_json(capsys, "members", "--data", alice.data)["members"]
    assert {entry["name"]: entry["role"] for entry in members} == {"alice": "training", "bob": "selfplay"}
    assert all({"name", "state", "role", "addresses"} <= set(entry) for entry in members)
    assert ["alice", "alive", "training", alice.address] in [
        line.split() for line in as_text(capsys, "members", "--data", alice.data).splitlines()
    ]


def test_top_shows_the_verdict_once_or_live(pair: tuple[PeerProcess, PeerProcess], capsys: Captured) -> None:
    alice, bob = pair
    verdict = "2 nodes, all hold everything"
    assert as_json(capsys, "top", "--data", bob.data)["verdict"] == verdict
    assert as_text(capsys, "top", "--data", bob.data).splitlines()[0] == verdict
    command = [sys.executable, "-m", "ringgossip", "top", "--data", str(alice.data)]
    terminal, inside = os.openpty()
    fcntl.ioctl(inside, termios.TIOCSWINSZ, struct.pack("4H", 24, 80, 0, 0))
    environment = {name: value for name, value in os.environ.items() if name not in ("COLUMNS", "LINES")}
    process = subprocess.Popen(command, stdin=inside, stdout=inside, env=environment | {"TERM": "xterm"})
    os.close(inside)
    shown = b""
    while shown.count(verdict.encode()) < 2:  # it is drawn again
        shown += os.read(terminal, 4096)
    process.send_signal(signal.SIGINT)
    assert process.wait(TIMEOUT) == 0
    os.close(terminal)


def test_publish_shows_a_receipt_and_the_artifact_is_listed_remotely(
    pair: tuple[PeerProcess, PeerProcess], capsys: Captured, tmp_path: Path
) -> None:
    alice, bob = pair
    path = tmp_path / "m.pth"
    path.write_bytes(os.urandom(500_000))
    options = ("--board-type", "hex8", "--num-players", "2", "--quality", "0.5", "--copies", "1")
    shown = as_json(capsys, "publish", "model", path, *options, "--data", alice.data)
    assert shown["receipt"] == {
        "copies": 1,
        "wanted": 1,
        "holders": ["bob"],
        "missing": [],
        "unchanged": False,
        "warnings": shown["receipt"]["warnings"],
    }
    [artifact] = as_json(capsys, "artifacts", "models", "--data", bob.data)["artifacts"]
    assert set(artifact) >= {
        *("kind", "origin", "name", "sequence", "size", "root", "metadata", "path", "complete", "holders")
    }
    assert artifact["root"] == shown["artifact"]["root"]
    assert artifact["metadata"]["board_type"] == "hex8"
    assert Path(artifact["path"]).read_bytes() == path.read_bytes()
    text = as_text(capsys, "artifacts", "--data", bob.data)
    assert "models/alice/m.pth" in text
    # Alice announces her own copy slightly later.
    until(lambda: "2 nodes: alice, bob" in as_text(capsys, "artifacts", "--data", bob.data))
    assert as_json(capsys, "artifacts", "--board-type", "square8", "--data", bob.data) == {"artifacts": []}


def test_holders_are_named_if_they_fit_and_else_counted(
    capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    nodes = tuple(f"gpu-{number}" for number in range(1, 13))
    found = [
        Artifact("models", "gpu-1", name, 7, 10**8, "", {}, None, False, nodes[:count])
        for name, count in (("canonical_hex8_2p.pth", 12), ("few.pth", 3), ("lost.pth", 0))
    ]
    client = contextlib.nullcontext(SimpleNamespace(artifacts=lambda *_, **__: found))
    monkeypatch.setattr("ringgossip.cli.artifacts.local_client", lambda _: client)

    def holders(columns: str) -> list[str]:
        monkeypatch.setenv("COLUMNS", columns)
        lines = as_text(capsys, "artifacts").splitlines()
        assert max(map(len, lines)) <= int(columns)
        return [line.partition("  no    ")[2] for line in lines[1:]]

    assert holders("100") == ["12 nodes", "3 nodes: gpu-1, gpu-2, gpu-3", "none known"]
    assert holders("80") == ["12 nodes", "3 nodes", "none known"]
    assert len(as_json(capsys, "artifacts")["artifacts"][0]["holders"]) == 12


def test_wait_prints_the_path_of_a_copy_and_nothing_else(
    pair: tuple[PeerProcess, PeerProcess], capsys: Captured, tmp_path: Path
) -> None:
    alice, bob = pair
    path = tmp_path / "the best\u202e.pth"
    path.write_bytes(os.urandom(1000))
    where = ("models", path.name, "--data", bob.data)
    assert main(["wait", *map(str, where), "--timeout", "0.1"]) == 1
    late = capsys.readouterr()
    assert (late.out, late.err.count("\n")) == ("", 1)
    assert says(late.err, "0.1 s ... no node has published")
    publish = threading.Timer(0.5, lambda: alice.client.publish("models", path))
    publish.start()
    printed = as_text(capsys, "wait", *where)
    publish.join()
    assert Path(printed.removesuffix("\n")).read_bytes() == path.read_bytes()
    artifact = as_json(capsys, "wait", *where, "--origin", "alice")["artifact"]
    assert (artifact["name"], f"{artifact['path']}\n") == (path.name, printed)
    newer = ("--newer-than", artifact["sequence"], "--timeout", "0.1")
    assert main(["wait", *map(str, (*where, *newer))]) == 1
    assert f"version {artifact['sequence']} is the newest" in capsys.readouterr().err


def test_too_few_copies_exits_1_with_an_accurate_receipt(
    pair: tuple[PeerProcess, PeerProcess], capsys: Captured, tmp_path: Path
) -> None:
    alice, _ = pair
    path = tmp_path / "few.pth"
    path.write_bytes(b"x" * 1000)
    alice.client.publish("models", path, copies=1, timeout=TIMEOUT)
    arguments = ("publish", "models", path, "--copies", "3", "--timeout", "1", "--data", alice.data)
    shown = as_json(capsys, *arguments, code=1)
    assert (shown["receipt"]["copies"], shown["receipt"]["wanted"]) == (1, 3)
    text = as_text(capsys, *arguments, code=1)
    assert "Unchanged since models/alice/few.pth, version 1" in text
    assert "Wanted: 3; no other node is online." in text


def test_relative_path_is_resolved_by_the_caller(
    pair: tuple[PeerProcess, PeerProcess], capsys: Captured, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    alice, _ = pair
    monkeypatch.chdir(tmp_path)
    Path("here.pth").write_bytes(b"x" * 10)
    monkeypatch.setenv("RINGGOSSIP_DATA", str(alice.data))
    assert as_json(capsys, "publish", "models", "here.pth")["artifact"]["name"] == "here.pth"


def test_status_begins_with_the_verdict(pair: tuple[PeerProcess, PeerProcess], capsys: Captured) -> None:
    alice, _ = pair
    shown = as_json(capsys, "status", "--data", alice.data)
    assert {"healthy", "verdict", "node", "sync", "counters"} <= set(shown)
    assert {"chunk_bytes_received", "chunk_bytes_sent", "datagram_bytes_sent"} <= set(shown["counters"])
    text = as_text(capsys, "status", "--data", alice.data)
    assert text.startswith("alice is healthy: 2 members alive")
    assert (
        len(text.splitlines())
        <= 12
        < len(as_text(capsys, "status", "--all", "--data", alice.data).splitlines())
    )


def test_commands_find_the_peer_by_its_configuration(pair, capsys, tmp_path, monkeypatch):
    alice, bob = pair
    (tmp_path / "node.yaml").write_text(f"data: {os.path.relpath(alice.data, tmp_path)}\ncopies: half edited")
    (tmp_path / "bob.yaml").write_text("data: $BOB")
    monkeypatch.setenv("BOB", str(bob.data))

    def node(*options):
        return as_json(capsys, "status", *options)["node"]

    assert node("--config", tmp_path / "node.yaml") == "alice"
    monkeypatch.chdir(tmp_path)
    assert node() == "alice"
    monkeypatch.setenv("RINGGOSSIP_CONFIG", "bob.yaml")
    assert node() == "bob"
    monkeypatch.setenv("RINGGOSSIP_DATA", str(alice.data))
    assert node() == "alice"
    assert node("--config", "bob.yaml") == "bob"
    assert node("--config", "bob.yaml", "--data", alice.data) == "alice"
    assert main(["members", "--config", "missing.yaml"]) == 2
    assert "there is no file missing.yaml" in capsys.readouterr().err


@pytest.mark.slow
def test_transfers_are_shown_while_they_last(
    pair: tuple[PeerProcess, PeerProcess], capsys: Captured, tmp_path: Path
) -> None:
    alice, bob = pair
    until(lambda: not bob.client.transfers())
    nothing = {"transfers": [], "uploads": [], "waiting": {"waiting": 0, "first": []}}
    assert as_json(capsys, "transfers", "--data", bob.data) == nothing
    assert as_text(capsys, "transfers", "--data", bob.data) == "Nothing is being received.\n"
    path = tmp_path / "stopped.pth"
    path.write_bytes(os.urandom(64_000_000))
    alice.client.publish("models", path)
    # Stop the sender in mid-transfer, so that the receiver can be inspected without a race.
    until(lambda: any(0 < entry["done"] < entry["total"] for entry in bob.client.transfers()))
    alice.send(signal.SIGSTOP)
    try:
        shown = as_json(capsys, "transfers", "--data", bob.data)["transfers"]
        assert all({"artifact", "from", "done", "total", "bytes_per_second"} <= set(entry) for entry in shown)
        assert [entry["artifact"] for entry in shown] == ["models/alice/stopped.pth"]
        assert "models/alice/stopped.pth" in as_text(capsys, "transfers", "--data", bob.data)
        assert (shown[0]["seconds_left"] is None) == (shown[0]["bytes_per_second"] == 0)
        assert main(["wait", "models", "stopped.pth", "--timeout", "0", "--data", str(bob.data)]) == 1
        assert re.search(r"from alice.* of 61\.0 MiB \(\d+ %\)", capsys.readouterr().err)
    finally:
        alice.send(signal.SIGCONT)
    bob.client.wait_for("models", "stopped.pth", timeout=TIMEOUT)


@pytest.mark.slow
def test_uploads_show_receiver_and_rate(
    pair: tuple[PeerProcess, PeerProcess], capsys: Captured, tmp_path: Path
) -> None:
    alice, bob = pair
    path = tmp_path / "sent.pth"
    for _ in range(5):  # On a busy machine, the upload may end although its receiver is being stopped.
        path.write_bytes(os.urandom(64_000_000))
        alice.client.publish("models", path)
        # Stop the receiver, so that the upload stays in progress.
        until(lambda: any(entry["bytes_per_second"] > 0 for entry in alice.client.uploads()))
        bob.send(signal.SIGSTOP)
        try:
            uploads = as_json(capsys, "transfers", "--data", alice.data)["uploads"]
            lines = as_text(capsys, "transfers", "--data", alice.data).splitlines()
            was_in_progress = bool(alice.client.uploads())
        finally:
            bob.send(signal.SIGCONT)
        bob.client.wait_for("models", "sent.pth", timeout=TIMEOUT)
        if was_in_progress:
            break
    [upload] = uploads
    assert (upload["to"], upload["artifacts"]) == ("bob", ["models/alice/sent.pth"])
    assert upload["bytes_per_second"] > 0
    assert lines[:2] == ["Nothing is being received.", ""]
    assert re.fullmatch(r"models/alice/sent\.pth +[\d.]+ MB/s  bob", lines[3])
    until(lambda: not alice.client.uploads())


@pytest.mark.slow
@pytest.mark.parametrize("options", [[], ["--json"]])
def test_watch_prints_each_event_on_its_line(
    pair: tuple[PeerProcess, PeerProcess], capsys: Captured, tmp_path: Path, options: list[str]
) -> None:
    alice, bob = pair
    path = tmp_path / "watched.pth"
    command, out = ["watch", "--data", str(bob.data), *options], tmp_path / "out"

    def completed() -> list[str]:
        # Nothing shows when `watch` has connected, so publish until it prints.
        path.write_bytes(os.urandom(1000))
        alice.client.publish("models", path, replace=True, copies=1, timeout=TIMEOUT)
        word = "ArtifactCompleted" if options else " is here, "
        return [line for line in out.read_text().split("\n")[:-1] if word in line]

    with (
        out.open("w") as file,
        subprocess.Popen([sys.executable, "-m", "ringgossip", *command], stdout=file) as watch,
    ):
        try:
            line = until(completed, "watch to print a completed artifact")[0]
        finally:
            watch.kill()
    if options:
        assert json.loads(line)["event"] == "ArtifactCompleted"
    else:
        assert "models/alice/watched.pth@" in line
    assert main([*command, "--seconds", "0.1"]) == 0


@pytest.mark.parametrize("name", ["members", "artifacts", "transfers", "status", "watch"])
def test_without_a_peer_the_error_says_what_to_do(name: str, tmp_path: Path, capsys: Captured) -> None:
    assert main([name]) == 2
    assert "give its data folder with --data DIR" in capsys.readouterr().err
    assert main([name, "--data", str(tmp_path)]) == 1
    captured = capsys.readouterr()
    assert captured.out == ""
    assert captured.err == (Saying(f"error: no peer ... {tmp_path} ... `ringgossip peer --config"))
