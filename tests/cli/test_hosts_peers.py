"""Peers configured by distributed_hosts.yaml: discovery, bandwidth limits and drain warnings."""

import os
import random
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.helpers.peers import PeerProcess, make_cluster
from tests.helpers.waiting import TIMEOUT, until

MB = 1_000_000
HOSTS = """\
auto_sync:
  bandwidth_limit_mbps: 500
  host_bandwidth_overrides: {{"thin-*": {rate}, "*-1": 400}}
sync_routing: {{replication_target: 2}}
hosts:
  train-1: {{tailscale_ip: {host}.1, ssh_host: {host}.9, role: {role}}}
  thin-1: {{ssh_host: {host}.2, role: gpu_selfplay}}
  vast-1: {{tailscale_ip: {host}.3, is_ephemeral: true}}
  gone-1: {{tailscale_ip: {host}.4, status: offline}}
"""
NAMES = ["train-1", "thin-1", "vast-1"]


class Fleet:
    """Three hosts of one file, each at its own loopback address and the usual port."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.folder = folder
        self.host = f"127.{random.randrange(1, 255)}.{random.randrange(1, 255)}"
        self.peers: dict[str, PeerProcess] = {}
        make_cluster(folder, *NAMES)
        self.write()
        for number, name in enumerate(NAMES, 1):
            monkeypatch.setenv("RINGGOSSIP_LISTEN", f"{self.host}.{number}:7946")
            where = ["--node", name, "--data", str(folder / f"{name}-data")]
            self.peers[name] = PeerProcess(
                folder / f"{name}.yaml", *where, "--credentials", str(folder / name)
            )

    def write(self, rate: float = 0.01, role: str = "gpu_training") -> None:
        for name in NAMES:
            text = HOSTS.format(host=self.host, rate=rate, role=role)
            (self.folder / f"{name}.yaml").write_text(text)

    def reload(self) -> None:
        for peer in self.peers.values():
            said = peer.err.read_text().count("reloaded: ")
            peer.send(signal.SIGHUP)
            until(lambda peer=peer, said=said: peer.err.read_text().count("reloaded: ") > said)


@pytest.fixture
def fleet(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Fleet]:
    made = Fleet(tmp_path, monkeypatch)
    try:
        for peer in made.peers.values():
            peer.ready()
        yield made
    finally:
        for peer in made.peers.values():
            peer.kill()


def alive(peer: PeerProcess) -> list[str]:
    return sorted(member["name"] for member in peer.client.members() if member["state"] == "alive")


@pytest.mark.slow
def test_hosts_join_obey_limits_and_warn_of_missing_copies(fleet: Fleet) -> None:
    train, thin, vast = (fleet.peers[name] for name in NAMES)
    # No seeds are configured: the file's ready hosts serve as seeds.
    for peer in fleet.peers.values():
        until(lambda peer=peer: alive(peer) == sorted(NAMES))
    # The first matching glob wins, even if a later one and the global limit allow more.
    (fleet.folder / "limited.pth").write_bytes(os.urandom(12 * MB))
    train.client.publish("models", fleet.folder / "limited.pth")
    vast.client.wait_for("models", "limited.pth", timeout=TIMEOUT)
    until(thin.client.transfers, "the limited download to begin")
    assert not thin.client.artifacts("models")[0].complete, "at 10 kB/s it takes many minutes"
    told = train.client.explain("models/train-1/limited.pth", "thin-1")
    assert told["limit"] == 1e4 and "thin-*" in told["sentence"], told
    assert train.client.explain("models/train-1/limited.pth", "vast-1")["limit"] == 400e6
    fleet.write(rate=100)
    fleet.reload()
    thin.client.wait_for("models", "limited.pth", timeout=TIMEOUT)
    # A role change also changes the kinds that the node wants.
    fleet.write(rate=100, role="gpu_selfplay")
    fleet.reload()
    until(lambda: {m["name"]: m["wants"] for m in vast.client.members()}["train-1"] == ["models"])
    # Two copies are wanted, but the first file's only holder is killed, and the second gets none.
    thin.kill()
    (fleet.folder / "once.pth").write_bytes(os.urandom(MB))
    vast.client.publish("models", fleet.folder / "once.pth", copies=1, timeout=TIMEOUT)
    train.kill()
    (fleet.folder / "never.pth").write_bytes(os.urandom(MB))
    vast.client.publish("models", fleet.folder / "never.pth")
    vast.send(signal.SIGTERM)
    assert vast.end() == 0
    said = vast.err.read_text()
    assert "models/vast-1/never.pth and models/vast-1/once.pth: keep" in said, said
    assert "; too few copies remain of models/vast-1/" in said, "the last event is told as well"
