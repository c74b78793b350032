"""A peer runs from distributed_hosts.yaml and reloads it on SIGHUP."""

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from ringgossip.cli.demo.data import write_npz
from ringgossip.kinds import FIRST_KINDS
from tests.helpers.peers import PeerProcess, make_cluster
from tests.helpers.waiting import until

HOSTS = """\
auto_sync: {{min_games_to_sync: 25, votes: 3}}
sync_routing:
  excluded_hosts: {excluded}
hosts:
  alice: {{role: {role}, is_container: true, bandwidth_mbps: {mbps}}}
  bob: {{role: gpu_selfplay, status: offline}}
"""


def write(folder: Path, role: str = "gpu_selfplay", mbps: float = 10, excluded: str = "[]") -> Path:
    path = folder / "alice.yaml"
    path.write_text(HOSTS.format(role=role, mbps=mbps, excluded=excluded))
    return path


@pytest.fixture
def peer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[PeerProcess]:
    make_cluster(tmp_path, "alice")
    monkeypatch.setenv("RINGGOSSIP_LISTEN", "127.0.0.1:0")
    options = ["--node", "alice", "--data", str(tmp_path / "alice-data")]
    running = PeerProcess(write(tmp_path), *options, "--credentials", str(tmp_path / "alice"))
    yield running.ready()
    running.kill()


def me(peer: PeerProcess) -> dict[str, object]:
    [member] = peer.client.members()
    return member


def test_sighup_applies_changes_in_the_hosts_file(peer: PeerProcess, tmp_path: Path) -> None:
    *said, last = peer.err.read_text().splitlines()
    assert len(said) == 2 and "no `share:`" in last
    assert all("means nothing here" in line for line in said), said
    assert (me(peer)["role"], me(peer)["wants"], me(peer)["refuses"]) == ("selfplay", ["models"], {})
    excluded = "[{name: alice, receive_models: true, receive_npz: true}]"
    write(tmp_path, role="gpu_training", mbps=20, excluded=excluded)
    peer.send(signal.SIGHUP)
    until(lambda: "reloaded" in peer.err.read_text())
    assert (me(peer)["role"], me(peer)["wants"]) == ("training", list(FIRST_KINDS))
    assert me(peer)["refuses"] == {"games": "excluded", "files": "excluded"}
    line = next(line for line in peer.err.read_text().splitlines() if " reloaded: " in line)
    assert {"role", "exclude", "bandwidth"} <= set(line.partition(" reloaded: ")[2].split(", "))


def test_a_mistake_in_the_file_is_one_line_and_changes_nothing(peer: PeerProcess, tmp_path: Path) -> None:
    write(tmp_path, mbps=-1)
    before = me(peer)
    peer.send(signal.SIGHUP)
    until(lambda: "not reloaded" in peer.err.read_text())
    assert me(peer) == before
    [line] = [line for line in peer.err.read_text().splitlines() if " not reloaded: " in line]
    assert "bandwidth_mbps" in line
    assert "alice.yaml:5" in line


@pytest.mark.slow
def test_role_change_updates_the_plans(peer: PeerProcess, tmp_path: Path) -> None:
    model = tmp_path / "best.pth"
    model.write_bytes(bytes(1000))
    arrays = tmp_path / "data.npz"
    write_npz(arrays, 10)
    peer.client.publish("models", model)
    peer.client.publish("npz", arrays)

    published = (("models", "best.pth"), ("npz", "data.npz"))

    def plans() -> tuple[dict[str, object], list[str]]:
        shown = peer.client.status()["sync"]["plans"]
        told = [peer.client.explain(f"{kind}/alice/{name}", "alice")["plan"] for kind, name in published]
        return {
            kind: (shown[kind]["plan"], shown[kind].get("interval_seconds")) for kind in FIRST_KINDS
        }, told

    hybrid, broadcast, ephemeral = ("hybrid", 60), ("broadcast", 60), ("ephemeral", 30)
    assert plans() == ({"games": hybrid, "models": broadcast, "npz": hybrid}, ["broadcast", "hybrid"])
    for times, (role, shown, told) in enumerate(
        [
            (
                "gpu_selfplay, is_ephemeral: true",
                {"games": ephemeral, "models": broadcast, "npz": ephemeral},
                ["broadcast", "ephemeral"],
            ),
            ("coordinator", dict.fromkeys(FIRST_KINDS, ("skip", None)), ["skip", "skip"]),
            ("gpu_training", {"games": hybrid, "models": broadcast, "npz": hybrid}, ["broadcast", "hybrid"]),
        ],
        1,
    ):
        write(tmp_path, role=role)
        peer.send(signal.SIGHUP)
        until(lambda times=times: peer.err.read_text().count("reloaded") == times)  # type: ignore[misc]
        assert plans() == (shown, told)


def test_emptied_file_is_not_reloaded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    make_cluster(tmp_path, "alice")
    monkeypatch.setenv("RINGGOSSIP_LISTEN", "127.0.0.1:0")
    config = tmp_path / "alice/node.yaml"  # Beside the credentials, it needs no key.
    config.touch()
    peer = PeerProcess(config, "--data", str(tmp_path / "alice/node-data"), fork=False)

    def reload(text: str) -> str:
        before = peer.err.read_text()
        config.write_text(text)
        peer.send(signal.SIGHUP)
        until(lambda: "reloaded: " in peer.err.read_text().removeprefix(before))
        return peer.err.read_text().removeprefix(before)

    try:
        peer.ready()
        assert "no reloadable key has changed" in reload("")
        reload("role: training\n")
        for blank in "", "\n":
            assert f"not reloaded: {config} is empty" in reload(blank)
        assert me(peer)["role"] == "training"
        assert "not reloaded" not in reload("{}") + reload("# role: training\n")
        assert me(peer)["role"] == "selfplay"
    finally:
        peer.kill()
