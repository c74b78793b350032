"""`ringgossip config import` converts distributed_hosts.yaml into a working node.yaml."""

import json
from pathlib import Path

import pytest

from ringgossip._base import disks
from ringgossip.cli import main
from ringgossip.config import load_config
from tests.helpers.facts import Saying

Captured = pytest.CaptureFixture[str]

HOSTS = """\
auto_sync: {interval_seconds: 45}
hosts:
  gpu-1: {tailscale_ip: 100.64.0.1, role: gpu_training, is_container: true}
  gpu-2: {tailscale_ip: 100.64.0.2}
"""


@pytest.fixture
def hosts(tmp_path: Path) -> str:
    path = tmp_path / "distributed_hosts.yaml"
    path.write_text(HOSTS)
    return str(path)


def test_import_prints_a_valid_node_yaml(tmp_path: Path, hosts: str, capsys: Captured) -> None:
    assert main(["config", "import", hosts, "--node", "gpu-1"]) == 0
    printed = capsys.readouterr()
    assert "hosts.gpu-1.is_container: means nothing here" in printed.out
    assert "notices at the end: 1" in printed.err
    assert "cluster, data, credentials: not in distributed_hosts.yaml" in printed.err
    (tmp_path / "node.yaml").write_text(printed.out)
    assert main(["config", "check", "--config", str(tmp_path / "node.yaml")]) == 0
    assert "good, for node gpu-1 of cluster ringrift" in capsys.readouterr().out


def test_cluster_name_comes_from_the_credentials(tmp_path: Path, hosts: str, capsys: Captured) -> None:
    ca, there = str(tmp_path / "ca"), str(tmp_path / "gpu-1")
    assert main(["init", ca, "--cluster", "other"]) == 0
    assert main(["enroll", ca, "--node", "gpu-1", "-o", there]) == 0
    capsys.readouterr()
    beside = ["--node", "gpu-1", "--credentials", there, "--data", "/d"]
    assert main(["config", "import", hosts, *beside, "--json"]) == 0
    told = json.loads(capsys.readouterr().out)
    assert told["node_yaml"].splitlines()[1].startswith("cluster: other ")
    assert told["examples"] == []
    assert told["notices"] == [
        Saying("distributed_hosts.yaml: line 3: hosts.gpu-1.is_container: ... dial out")
    ]
    assert main(["config", "--config", hosts, *beside, "--origin", "--json"]) == 0
    shown = json.loads(capsys.readouterr().out)
    assert (shown["config"]["cluster"], shown["config"]["role"]) == ("other", "training")
    assert shown["origins"]["interval_seconds"] == "distributed_hosts.yaml:1"
    assert shown["origins"]["cluster"] == "the certificate"


def test_a_node_must_be_named(hosts: str, capsys: Captured) -> None:
    assert main(["config", "import", hosts]) == 2
    assert "--node NAME" in capsys.readouterr().err
    assert main(["config", "import", hosts, "--node", "gpu-9"]) == 2
    assert "there is no host 'gpu-9'" in capsys.readouterr().err


def test_limits_for_games_are_comments_that_suit_the_disk(
    tmp_path: Path, hosts: str, capsys: Captured
) -> None:
    with disks.limited(lambda *_: disks.Usage(total=300 * 10**9, used=30 * 10**9, free=270 * 10**9)):
        assert main(["config", "import", hosts, "--node", "gpu-1", "--folders"]) == 0
    printed, path = capsys.readouterr().out, tmp_path / "node.yaml"
    path.write_text(printed)
    assert load_config(path, {}).keep == load_config(path, {}).retention == ()
    path.write_text(printed.replace("# keep:", "keep:").replace("# retention:", "retention:"))
    config = load_config(path, {})
    assert (config.keep[0].bytes, config.retention[0].seconds) == (50 * 10**9, 90 * 86400)


@pytest.mark.parametrize(
    ("second", "flags", "warns"),
    [
        ("storage_type: nfs, ringrift_path: /nfs", ["--folders"], True),
        ("storage_type: nfs, ringrift_path: /nfs", [], False),
        ("storage_type: nfs, ringrift_path: /nfs/b", ["--folders"], False),
        ("storage_type: persistent, ringrift_path: /nfs", ["--folders"], False),
    ],
)
def test_import_warns_of_one_path_on_a_volume(tmp_path: Path, capsys: Captured, second, flags, warns) -> None:
    (hosts := tmp_path / "hosts.yaml").write_text(
        f"hosts:\n  a: {{storage_type: nfs, ringrift_path: /nfs}}\n  b: {{{second}}}\n"
    )
    assert main(["config", "import", str(hosts), "--node", "a", *flags]) == 0
    printed = capsys.readouterr()
    assert ("warning: a and b" in printed.err) == warns
    assert "/nfs/data/games" in printed.out
