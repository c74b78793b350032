"""The files from `ringgossip export`, also checked by each format's linter if it is installed."""

import configparser
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import urllib.request
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from ringgossip.cli import main
from ringgossip.cli.export import TARGETS
from ringgossip.client import Client
from ringgossip.identity.authority import create_cluster, enroll
from tests.helpers.cluster import free_port
from tests.helpers.peers import PeerProcess, make_cluster, pid_of_peer, write_config
from tests.helpers.waiting import TIMEOUT, until

Captured = pytest.CaptureFixture[str]


def exported(capsys: Captured, target: str, *options: str) -> str:
    assert main(["export", target, *options]) == 0
    return capsys.readouterr().out


def lint(text: str, path: Path, *command: str) -> None:
    """Run a linter on the file, or warn that it is not installed."""
    path.write_text(text)
    linter = shutil.which(command[0], path=f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    if linter is None:
        warnings.warn(f"skipped linting {path.name}: {command[0]} is not installed", stacklevel=2)
    else:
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
    unit = configparser.ConfigParser(interpolation=None, strict=False)  # A unit may repeat a key.
    unit.optionxform = str  # type: ignore[assignment,method-assign]
    unit.read_string(text)
    assert "tailscaled.service" in unit["Unit"]["After"].split()
    service = unit["Service"]
    assert service["ExecStart"].endswith(" peer --config /etc/x/node.yaml")
    assert Path(service["ExecStart"].split()[0]).exists()
    assert service["Environment"].split()[0] == "RINGGOSSIP_DRAIN_SECONDS=100"
    assert int(service["TimeoutStopSec"]) > 100
    assert service["User"] == "nobody"
    lint(text, tmp_path / "ringgossip.service", "systemd-analyze", "verify")


def test_the_unit_follows_a_relative_configuration(
    capsys: Captured, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = tmp_path / "100% full"
    folder.mkdir()
    (folder / "node.yaml").write_text("{cluster: t, node: a, data: data, drain_seconds: 300}")
    monkeypatch.chdir(folder)
    text = exported(capsys, "systemd", "--config", "node.yaml")
    assert f' peer --config "{tmp_path}/100%% full/node.yaml"\n' in text
    assert "\nTimeoutStopSec=315\n" in text


def test_the_unit_waits_for_the_disks_of_its_folders(capsys: Captured, tmp_path: Path) -> None:
    (tmp_path / "games").symlink_to("/big disk/games")
    (tmp_path / "last_command").write_text(f"ringgossip peer --data /ssd --share games={tmp_path}/games")
    text = exported(capsys, "systemd", "--data", str(tmp_path))
    assert '\nRequiresMountsFor=/ssd "/big disk/games"\n' in text


@pytest.fixture
def started(tmp_path: Path) -> Path:
    """The data folder of a peer that has run with `start`, and with a node.yaml that names no node."""
    data = tmp_path / "my data"
    create_cluster(data / "authority", "ringrift")
    enroll(data / "authority", "first", data / "credentials")
    (tmp_path / "node.yaml").write_text("copies: 1")
    (data / "last_command").write_text(
        f"ringgossip start --config {tmp_path}/node.yaml --data '{data}' --replace"
    )
    return data


@pytest.mark.parametrize(("folder", "protection"), [("/usr/local/models", "no"), ("/usr2/models", "full")])
def test_the_unit_may_write_its_folders(
    capsys: Captured, started: Path, folder: str, protection: str
) -> None:
    (started.parent / "node.yaml").write_text(f"deliver: [{{kind: models, folder: {folder}}}]")
    assert f"\nProtectSystem={protection}\n" in exported(capsys, "systemd", "--data", str(started))


def test_the_units_reload_fails_for_a_broken_file(capsys: Captured, started: Path) -> None:
    text = exported(capsys, "systemd", "--data", str(started))
    check = shlex.split(re.findall("^ExecReload=(.*)", text, re.M)[0])[1:]
    assert main(check) == 0
    (started.parent / "node.yaml").write_text("copies: many")
    assert main(check) == 2


def test_status_advises_starting_the_service_of_its_data_folder(
    capsys: Captured, started: Path, monkeypatch
) -> None:
    unit = started.parent / "ringgossip.service"
    unit.write_text(exported(capsys, "systemd", "--data", str(started)))
    monkeypatch.setattr("ringgossip._base.locations._ENABLED_UNIT", unit)
    for data in (started, started.parent):
        assert main(["status", "--data", str(data)]) == 1
        assert ("systemctl start" in capsys.readouterr().err) == (data == started)


def test_the_unit_keeps_the_search_path(capsys: Captured, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "/my env/bin:.:/bin:/usr/bin")
    assert ' "PATH=/my env/bin:/bin:/usr/bin"\n' in exported(capsys, "systemd", "--config", "/etc/x.yaml")


@pytest.mark.parametrize("variable", ["RINGGOSSIP_PROXY", "RINGGOSSIP_JOIN", "AWS_SECRET_ACCESS_KEY"])
def test_variable_that_the_unit_lacks_is_named_without_its_value(
    variable: str, capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(variable, "@hush")
    assert main(["export", "systemd", "--config", "/etc/x/node.yaml"]) == 0
    out, err = capsys.readouterr()
    assert variable in err and "hush" not in out + err


def test_utf8_mode_that_the_unit_lacks_is_named(capsys: Captured, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONUTF8", "1")
    assert main(["export", "systemd", "--config", "/etc/x/node.yaml"]) == 0
    out, err = capsys.readouterr()
    assert "PYTHONUTF8" in err and "PYTHONUTF8" not in out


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
    startup = container["startupProbe"]
    assert startup["periodSeconds"] * startup["failureThreshold"] >= 600  # as `TimeoutStartSec` of the unit
    mounted = {mount["name"] for mount in container["volumeMounts"]}
    volumes = [
        *pod["spec"]["volumes"],
        *(claim["metadata"] for claim in peers["spec"]["volumeClaimTemplates"]),
    ]
    assert mounted == {volume["name"] for volume in volumes}
    lint(text, tmp_path / "kubernetes.yaml", "kubernetes-validate", "--strict")

    text = exported(capsys, "docker")
    assert f"\nCMD {json.dumps(container['command'])}\n" in text
    lint(text, tmp_path / "Dockerfile", "hadolint")


def test_containers_keep_their_folders_on_volumes(capsys: Captured) -> None:
    [service] = yaml.safe_load(exported(capsys, "compose"))["services"].values()
    *_, peers = yaml.safe_load_all(exported(capsys, "kubernetes"))
    [container] = peers["spec"]["template"]["spec"]["containers"]
    command = "ringgossip peer --deliver models=/work/checkpoints --share games=/work/games"
    assert service["command"] == container["command"] == command.split()
    lasting = ["/var/lib/ringgossip", "/work"]
    assert [volume.partition(":")[2] for volume in service["volumes"]] == lasting
    assert [mount["mountPath"] for mount in container["volumeMounts"] if mount["name"] == "data"] == lasting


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
    assert {"ringgossip_shared_files_skipped", "ringgossip_lag_seconds"} <= named(text)
    lint(text, tmp_path / "rules.yaml", "promtool", "check", "rules")


@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool is not installed")
def test_certificate_alert_spares_a_young_token(capsys: Captured, tmp_path: Path) -> None:
    (tmp_path / "rules.yaml").write_text(exported(capsys, "prometheus"))
    nodes = {"new-token": (1, 7), "old-token": (1, 0.5), "enrolled": (0, 300), "expiring": (0, 7)}
    series = [
        {"series": f'ringgossip_{metric}{{instance="{node}"}}', "values": f"{value}+0x10"}
        for node, (token, days) in nodes.items()
        for metric, value in (("token_node", token), ("certificate_expiry_timestamp_seconds", days * 86400))
    ]
    firing = [{"labels": f'{{instance="{node}"}}', "value": 1} for node in ("old-token", "expiring")]
    check = {"expr": "count by (instance) (ALERTS)", "eval_time": "5m", "exp_samples": firing}
    case = {"interval": "1m", "input_series": series, "promql_expr_test": [check]}
    text = json.dumps({"rule_files": ["rules.yaml"], "tests": [case]})
    lint(text, tmp_path / "test.yaml", "promtool", "test", "rules")


def test_panels_use_exported_metrics_and_do_not_overlap(capsys: Captured, metrics: set[str]) -> None:
    panels: list[dict[str, Any]] = json.loads(exported(capsys, "grafana"))["panels"]
    taken: set[tuple[int, int]] = set()
    for panel in panels:
        [target] = panel["targets"]
        assert named(target["expr"]) and named(target["expr"]) <= metrics, panel["title"]
        assert '{instance=~"$instance"}' in target["expr"]
        grid = panel["gridPos"]
        columns, rows = range(grid["x"], grid["x"] + grid["w"]), range(grid["y"], grid["y"] + grid["h"])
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
    path.write_text(exported(capsys, "vast").replace("/var/lib/ringgossip", f"{tmp_path}/usual"))
    token = ["token", str(tmp_path / "authority"), "--seeds", "127.0.0.1:9", "--names", "vast-*"]
    assert main(token) == 0
    around = {name: value for name, value in os.environ.items() if not name.startswith("RINGGOSSIP_")}
    around |= {
        "RINGGOSSIP_JOIN": capsys.readouterr().out.strip(),
        "RINGGOSSIP_PREFIX": str(tmp_path / "opt"),
        "RINGGOSSIP_LISTEN": "127.0.0.1:0",
        "PATH": f"{Path(shutil.which('ringgossip') or '/usr/bin/none').parent}:{os.environ['PATH']}",
    }
    with (tmp_path / "log").open("wb") as log:
        process = subprocess.Popen(
            ["bash", path, "--stay"], cwd=tmp_path, env=around, stdout=log, stderr=log, start_new_session=True
        )
    yield process
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("ringgossip") is None, reason="the script needs the installed command")
def test_a_rented_machine_joins_survives_a_crash_and_ends_when_asked(
    script: subprocess.Popen[bytes], tmp_path: Path
) -> None:
    data = tmp_path / ".ringgossip"
    first = until(lambda: pid_of_peer(data))
    assert Client(data).status()["node"].startswith("vast-")
    assert Client(data).status()["folders"] == [
        {"use": "share", "kind": "games", "folder": f"{tmp_path}/games"},
        {"use": "deliver", "kind": "models", "folder": f"{tmp_path}/checkpoints"},
    ]
    os.kill(first, signal.SIGKILL)
    second = until(lambda: pid_of_peer(data, but=first))
    assert second != first
    script.send_signal(signal.SIGTERM)
    assert script.wait(TIMEOUT) == 0
    assert pid_of_peer(data) == 0


# Stands in for `ringgossip` and for an image's tools, and logs its calls.
FAKE = r"""#!/bin/bash
case "$(basename "$0") $1" in
    "python3"*" -c" | "python3"*" -m") exit 1 ;;
    "micromamba create") mkdir -p "$4/bin" && cp "$0" "$4/bin/python" ;;
    "python -m") cp "$0" "$(dirname "$0")/ringgossip" ;;
    "ringgossip members") [ -e "$CALLS.up" ] ;;
    "ringgossip wait") echo "models are here" >> "$CALLS" ;;
    "ringgossip drain") echo drain >> "$CALLS" ;;
    "ringgossip peer" | "job job")
        trap 'echo "$1 stops" >> "$CALLS"; exit 7' TERM
        echo "$1 starts" >> "$CALLS" && touch "$CALLS.up"
        for _ in $(seq 1200); do sleep 0.1; done ;;
esac
"""


@pytest.mark.parametrize(
    ("keys", "flags"),
    [
        ("deliver: []", "--share games=./games"),
        ("share:\n- {kind: games, folder: out}", "--deliver models=./checkpoints"),
        ("deliver: [{kind: models, folder: in}]", "--share games=./games"),
        ("deliver: [{kind: npz, folder: in}]", "--deliver models=./checkpoints --share games=./games"),
        ("share: [{kind: npz, folder: games}]", "--deliver models=./checkpoints --share games=./games"),
        ("share: []", "--deliver models=./checkpoints --share games=./games"),
        ("deliver: []\nshare: [{kind: files, folder: logs}]\nwant: [games]", "--share games=./games"),
        ("# share: []", "--deliver models=./checkpoints --share games=./games"),
    ],
)
def test_node_yaml_replaces_only_the_scripts_settings_that_it_names(
    keys: str, flags: str, tmp_path: Path, capsys: Captured
) -> None:
    (tmp_path / "onstart.sh").write_text(exported(capsys, "vast"))
    (tmp_path / "node.yaml").write_text(f"data: big\n{keys}\n")
    (tmp_path / "ringgossip").write_text('#!/bin/bash\necho "$@" $RINGGOSSIP_DATA\n')
    (tmp_path / "ringgossip").chmod(0o755)
    around = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "RINGGOSSIP_DATA": "small"}
    printed = subprocess.check_output(["bash", "onstart.sh", "--stay"], cwd=tmp_path, env=around, text=True)
    assert printed == f"peer {flags}\n"


@pytest.mark.slow
def test_start_script_fetches_python_and_stops_the_command_before_the_peer(
    tmp_path: Path, capsys: Captured
) -> None:
    text, tools, calls = exported(capsys, "vast"), tmp_path / "bin", tmp_path / "calls"
    lint(text, tmp_path / "onstart.sh", "shellcheck")
    tools.mkdir()
    for name in ("bash", "basename", "dirname", "cp", "grep", "ln", "mkdir", "rm", "seq", "sleep", "touch"):
        (tools / name).symlink_to(shutil.which(name) or name)
    for name in ("python3", "micromamba", "job"):
        (tools / name).write_text(FAKE)
        (tools / name).chmod(0o755)
    around = {
        "PATH": str(tools),
        "CALLS": calls,
        "RINGGOSSIP_PACKAGE": "x",
    }
    for only_for_root in ("/opt/", "/var/", "/usr/local/"):
        text = text.replace(only_for_root, f"{tmp_path}/missing/")
    (tmp_path / "onstart.sh").write_text(text)
    with subprocess.Popen(["bash", "onstart.sh", "job", "job"], cwd=tmp_path, env=around) as script:
        try:
            until(lambda: calls.exists() and "job starts" in calls.read_text())
        finally:
            script.terminate()
    lines = calls.read_text().splitlines()
    assert [line for line in lines if line != "drain"] == [
        "peer starts",
        "models are here",
        "job starts",
        "job stops",
        "peer stops",
    ]
    assert "drain" in lines[lines.index("job stops") : lines.index("peer stops")]
    assert script.returncode == 7
    assert (tmp_path / ".ringgossip-program/bin/ringgossip").exists()


def test_start_script_installs_a_changed_package_once_and_runs_on_if_that_fails(
    tmp_path: Path, capsys: Captured
) -> None:
    (tmp_path / "onstart.sh").write_text(exported(capsys, "vast"))
    (tmp_path / "env/bin").mkdir(parents=True)
    (tmp_path / "bin").symlink_to("env/bin")
    for name, body in (("python", 'echo "${@: -1}"; [ "${@: -1}" != gone ]'), ("ringgossip", 'echo "$1"')):
        (tmp_path / "bin" / name).write_text(f"#!/bin/bash\n{body}\n")
        (tmp_path / "bin" / name).chmod(0o755)
    around = {"PATH": f"{tmp_path}/bin:{os.defpath}", "RINGGOSSIP_PREFIX": tmp_path, "RINGGOSSIP_DATA": "d"}

    def calls(package: str) -> list[str]:
        variables = around | {"RINGGOSSIP_PACKAGE": package}
        command = ["bash", "onstart.sh", "--stay"]
        return subprocess.check_output(command, cwd=tmp_path, env=variables, text=True).split()

    assert calls("new") == ["new", "peer"]
    assert calls("new") == calls("") == ["peer"]
    assert calls("gone") == calls("gone") == ["gone", "peer"]
    assert calls("old") == ["old", "peer"]


# A peer that its job stops, as a signal to all processes would.
SIGNALLED = r"""#!/bin/bash
case "$1" in
    peer)
        trap 'rm pid; exit 0' TERM
        echo $$ > pid
        for _ in $(seq 1200); do sleep 0.1; done ;;
    members) [ -s pid ] ;;
    drain) [ -s pid ] && cp game sent ;;
    job) kill "$(cat pid)"; while [ -e pid ]; do sleep 0.1; done; touch game ;;
esac
"""


def test_start_script_sends_what_the_command_wrote_after_the_peer_ended(
    tmp_path: Path, capsys: Captured
) -> None:
    (tmp_path / "onstart.sh").write_text(exported(capsys, "vast"))
    (tmp_path / "ringgossip").write_text(SIGNALLED)
    (tmp_path / "ringgossip").chmod(0o755)
    around = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "RINGGOSSIP_DATA": "data"}
    command = ["bash", "onstart.sh", "ringgossip", "job"]
    subprocess.run(command, cwd=tmp_path, env=around, check=True, timeout=TIMEOUT)
    assert (tmp_path / "sent").exists()


# A peer whose commands run the variables of their names.
SCRIPTED = r"""#!/bin/bash
case "$1" in
    peer) touch up; exec sleep 120 ;;
    members) [ -e up ] ;;
    drain | status | wait | transfers) eval "${!1:-}" ;;
esac
"""


def run_job(folder: Path, capsys: Captured, job: str, **answers: str) -> int:
    """Run the start script with a shell command as its job, and return its exit code."""
    text = exported(capsys, "vast").replace("/var/lib", str(folder))
    text = text.replace("model_timeout=120", "model_timeout=${model_timeout:-120}")
    (folder / "onstart.sh").write_text(re.sub(r"sleep [\d.]+", "sleep 0.05", text))
    (folder / "ringgossip.sh").write_text(SCRIPTED)
    (folder / "ringgossip.sh").chmod(0o755)
    (folder / "bin").mkdir()
    (folder / "bin/ringgossip").symlink_to(folder / "ringgossip.sh")
    around = {"PATH": f"{folder}/bin:{os.environ['PATH']}", **answers}
    command = ["env", "--default-signal", "bash", "onstart.sh", "bash", "-c", job]
    return subprocess.call(command, cwd=folder, env=around, timeout=TIMEOUT, start_new_session=True)


def test_start_script_does_not_take_the_data_of_another_folder(tmp_path: Path, capsys: Captured) -> None:
    (tmp_path / "gpu0/.ringgossip").mkdir(parents=True)
    (tmp_path / "ringgossip").symlink_to("gpu0/.ringgossip")
    assert run_job(tmp_path, capsys, "echo $RINGGOSSIP_DATA > data") == 0
    assert (tmp_path / "data").read_text() == f"{tmp_path}/.ringgossip\n"


def test_start_script_refuses_the_peer_of_another_folder(tmp_path: Path, capsys: Captured) -> None:
    assert run_job(tmp_path, capsys, "touch ran", status=f"echo '{json.dumps({'pid': os.getpid()})}'") == 2
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize(("copies", "code"), [(0, 0), (1, 1)])
def test_start_script_repeats_a_drain_for_last_copies_and_else_fails(
    copies: int, code: int, tmp_path: Path, capsys: Captured
) -> None:
    fails_once = f"echo '{json.dumps({'below': [{'copies': copies}]})}'; ! mkdir failed"
    assert run_job(tmp_path, capsys, "true", drain=fails_once) == code


def test_start_script_stops_the_workers_of_a_wrapper_before_it_drains(
    tmp_path: Path, capsys: Captured
) -> None:
    worker = "trap ': > game; exit' TERM; kill $PPID; for _ in {1..600}; do sleep 0.1; done"
    run_job(tmp_path, capsys, f"({worker}) & wait", drain="cp game sent")
    assert (tmp_path / "sent").exists()


def test_start_script_asks_setproctitle_to_spare_its_mark(tmp_path: Path, capsys: Captured) -> None:
    assert run_job(tmp_path, capsys, '[ -n "$SPT_NOENV" ] && [ -n "$ONSTART_JOB" ]') == 0


def test_peer_outlasts_the_workers_that_a_launcher_leaves_behind(tmp_path: Path, capsys: Captured) -> None:
    worker = "for _ in {1..1200}; do [ -e go ] && break; sleep 0.1; done; : > game"
    assert run_job(tmp_path, capsys, f"({worker}) &", drain="cp game sent || true") == 0
    (tmp_path / "go").touch()
    until((tmp_path / "sent").exists)


def test_start_script_hides_its_data_from_git(tmp_path: Path, capsys: Captured) -> None:
    assert run_job(tmp_path, capsys, "grep -xF '*' .ringgossip/.gitignore") == 0


@pytest.mark.parametrize("target", ["0", "$PPID"], ids=["group", "script"])
def test_command_saves_at_ctrl_c_before_the_drain(target: str, tmp_path: Path, capsys: Captured) -> None:
    job = f"trap ': > game; exit' INT; kill -INT {target}; for _ in {{1..600}}; do sleep 0.1; done"
    run_job(tmp_path, capsys, job, drain="cp game sent")
    assert (tmp_path / "sent").exists()


@pytest.mark.parametrize(("sources", "code"), [(["A"], 0), ([], 1)])
def test_start_script_waits_on_only_for_a_model_that_is_downloading(
    sources: list[str], code: int, tmp_path: Path, capsys: Captured
) -> None:
    listing = json.dumps({"transfers": [{"artifact": "models/A/m", "from": sources}]}, indent=2)
    answers = {
        "transfers": f"echo '{listing}'; mkdir asked || touch model",
        "wait": "until [ -e model ]; do sleep 0.05; done",
    }
    assert run_job(tmp_path, capsys, "[ -e model ]", model_timeout="0", **answers) == code


def test_start_script_continues_the_node_that_joined_in_its_folder(tmp_path: Path, capsys: Captured) -> None:
    data = tmp_path / ".local/share/ringgossip"
    data.mkdir(parents=True)
    (data / "last_command").write_text(f"ringgossip peer --share games={tmp_path}/games")
    assert run_job(tmp_path, capsys, f"[ $RINGGOSSIP_DATA = {data} ]", HOME=str(tmp_path)) == 0
