"""The files from `ringgossip export`, also checked by each format's linter if it is installed."""

import configparser
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from cluster import free_port
from peers import PeerProcess, make_cluster, write_config
from waiting import TIMEOUT, until

from ringgossip.cli import main
from ringgossip.cli.export import TARGETS
from ringgossip.client import Client
from ringgossip.errors import PeerGone

Captured = pytest.CaptureFixture[str]


def exported(capsys: Captured, target: str, *options: str) -> str:
    assert main(["export", target, *options]) == 0
    return capsys.readouterr().out


def lint(text: str, path: Path, *command: str) -> None:
    """Run a linter on the file, if it is installed."""
    path.write_text(text)
    linter = shutil.which(command[0], path=f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    if linter is not None:
        done = subprocess.run([linter, *command[1:], path], capture_output=True, text=True, timeout=60)
        assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("target", list(TARGETS))
def test_export_writes_or_prints_without_placeholders(target: str, capsys: Captured, tmp_path: Path) -> None:
    text = exported(capsys, target)
    assert not re.search("@[A-Z]+@", text)
    assert main(["export", target, "-o", str(tmp_path)]) == 0
    assert (tmp_path / TARGETS[target].file).read_text().rstrip("\n") == text.rstrip("\n")
    capsys.readouterr()
    said = json.loads(exported(capsys, target, "--json"))
    assert said["text"].rstrip("\n") == text.rstrip("\n")


def test_value_that_would_break_the_file_is_refused(capsys: Captured) -> None:
    assert main(["export", "compose", "--image", "a b\nc: d"]) == 2
    assert "--image" in capsys.readouterr().err


def test_the_unit_drains_before_systemd_kills_it(capsys: Captured, tmp_path: Path) -> None:
    text = exported(capsys, "systemd", "--config", "/etc/x/node.yaml", "--drain", "100", "--user", "nobody")
    unit = configparser.ConfigParser(interpolation=None)
    unit.optionxform = str  # type: ignore[assignment,method-assign]
    unit.read_string(text)
    service = unit["Service"]
    assert service["ExecStart"].endswith(" peer --config /etc/x/node.yaml")
    assert Path(service["ExecStart"].split()[0]).exists()
    assert service["Environment"] == "RINGGOSSIP_DRAIN_SECONDS=100"
    assert int(service["TimeoutStopSec"]) > 100
    assert service["User"] == "nobody"
    lint(text, tmp_path / "ringgossip.service", "systemd-analyze", "verify")


def test_containers_have_the_time_to_drain(capsys: Captured, tmp_path: Path) -> None:
    [service] = yaml.safe_load(exported(capsys, "compose", "--drain", "100"))["services"].values()
    assert int(service["stop_grace_period"].rstrip("s")) > 100
    assert service["environment"]["RINGGOSSIP_DRAIN_SECONDS"] == "100"

    text = exported(capsys, "kubernetes", "--drain", "100", "--image", "registry/ringgossip:1")
    service, budget, peers = yaml.safe_load_all(text)
    assert [each["kind"] for each in (service, budget, peers)] == [
        "Service",
        "PodDisruptionBudget",
        "StatefulSet",
    ]
    pod = peers["spec"]["template"]
    assert (
        pod["metadata"]["labels"] == service["spec"]["selector"] == budget["spec"]["selector"]["matchLabels"]
    )
    assert pod["spec"]["terminationGracePeriodSeconds"] > 100
    [container] = pod["spec"]["containers"]
    assert container["image"] == "registry/ringgossip:1"
    mounted = {mount["name"] for mount in container["volumeMounts"]}
    volumes = [
        *pod["spec"]["volumes"],
        *(claim["metadata"] for claim in peers["spec"]["volumeClaimTemplates"]),
    ]
    assert mounted == {volume["name"] for volume in volumes}
    lint(text, tmp_path / "kubernetes.yaml", "kubernetes-validate", "--strict")

    text = exported(capsys, "docker")
    assert 'CMD ["ringgossip", "peer"]' in text
    lint(text, tmp_path / "Dockerfile", "hadolint")


# --- monitoring -----------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def metrics(tmp_path_factory: pytest.TempPathFactory) -> set[str]:
    """The metric names that a freshly started peer exports."""
    folder = tmp_path_factory.mktemp("metrics")
    make_cluster(folder, "alice")
    status = f"127.0.0.1:{free_port('127.0.0.1')}"
    peer = PeerProcess(write_config(folder, "alice", status=status)).ready()
    try:
        with urllib.request.urlopen(f"http://{status}/metrics", timeout=TIMEOUT) as page:
            text = page.read().decode()
    finally:
        peer.kill()
    return {line.partition(" ")[0].partition("{")[0] for line in text.splitlines() if line[:1] != "#"}


def named(query: str) -> set[str]:
    """Return the metrics that a query names."""
    return set(re.findall(r"\b(?:ringgossip|sync|process)_[a-z_]+", query))


def test_alerts_use_only_exported_metrics(capsys: Captured, tmp_path: Path, metrics: set[str]) -> None:
    text = exported(capsys, "prometheus")
    [group] = yaml.safe_load(text)["groups"]
    for rule in group["rules"]:
        assert named(rule["expr"]) <= metrics, rule["alert"]
        assert rule["annotations"].keys() == {"summary", "description"}
    assert len(set().union(*(named(rule["expr"]) for rule in group["rules"]))) > 8
    lint(text, tmp_path / "rules.yaml", "promtool", "check", "rules")


def test_panels_use_exported_metrics_and_do_not_overlap(capsys: Captured, metrics: set[str]) -> None:
    panels: list[dict[str, Any]] = json.loads(exported(capsys, "grafana"))["panels"]
    taken: set[tuple[int, int]] = set()
    for panel in panels:
        [target] = panel["targets"]
        assert named(target["expr"]) and named(target["expr"]) <= metrics, panel["title"]
        assert '{instance=~"$instance"}' in target["expr"]
        place = panel["gridPos"]
        columns, rows = range(place["x"], place["x"] + place["w"]), range(place["y"], place["y"] + place["h"])
        cells = {(column, row) for column in columns for row in rows}
        assert columns.stop <= 24 and not cells & taken
        taken |= cells
    assert len({panel["id"] for panel in panels}) == len(panels)


# --- the start script of rented machines -------------------------------------------------------


@pytest.fixture
def script(tmp_path: Path, capsys: Captured) -> Iterator[subprocess.Popen[bytes]]:
    """The script as a container runs it, on a machine where ringgossip is installed."""
    make_cluster(tmp_path)
    path = tmp_path / "onstart.sh"
    path.write_text(exported(capsys, "vast"))
    token = ["token", str(tmp_path / "authority"), "--seeds", "127.0.0.1:9", "--names", "vast-*"]
    assert main(token) == 0
    around = {name: value for name, value in os.environ.items() if not name.startswith("RINGGOSSIP_")}
    around |= {
        "RINGGOSSIP_JOIN": capsys.readouterr().out.strip(),
        "RINGGOSSIP_DATA": str(tmp_path / "data"),
        "RINGGOSSIP_LISTEN": "127.0.0.1:0",
        "PATH": f"{Path(shutil.which('ringgossip') or '/usr/bin/none').parent}:{os.environ['PATH']}",
    }
    with (tmp_path / "log").open("wb") as log:
        process = subprocess.Popen(
            ["bash", path, "--stay"], env=around, stdout=log, stderr=log, start_new_session=True
        )
    yield process
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def pid_of_peer(data: Path, but: int = 0) -> int:
    """Return the pid of the peer on this folder; 0 if none answers or the pid is `but`."""
    try:
        pid = int(Client(data).status()["pid"])
    except PeerGone:
        return 0
    return pid if pid != but else 0


@pytest.mark.skipif(shutil.which("ringgossip") is None, reason="the script needs the installed command")
def test_a_rented_machine_joins_survives_a_crash_and_ends_when_asked(
    script: subprocess.Popen[bytes], tmp_path: Path
) -> None:
    data = tmp_path / "data"
    first = until(lambda: pid_of_peer(data))
    assert Client(data).status()["node"].startswith("vast-")
    os.kill(first, signal.SIGKILL)
    second = until(lambda: pid_of_peer(data, but=first))
    assert second != first
    script.send_signal(signal.SIGTERM)
    assert script.wait(TIMEOUT) == 0
    assert pid_of_peer(data) == 0
