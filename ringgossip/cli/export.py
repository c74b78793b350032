"""`ringgossip export TARGET`: print deployment and monitoring files.

Most are templates in `kit/` with placeholders such as `@DRAIN@`.
"""

import json
import math
import os
import pwd
import re
import shutil
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ringgossip._base.locations import LAST_COMMAND, default_data, last_command, user_data
from ringgossip.cli.options import Seconds, json_option
from ringgossip.cli.output import emit, note
from ringgossip.errors import OperationFailed, RinggossipError, UsageError

if TYPE_CHECKING:
    from ringgossip.config import PeerConfig

# --- the Grafana dashboard --------------------------------------------------------------------

_WIDTH = 24  # columns in Grafana's grid
_SOURCE = {"type": "prometheus", "uid": "${datasource}"}
_PEER = '{instance=~"$instance"}'


@dataclass(frozen=True, slots=True)
class Panel:
    """One dashboard panel. PEER in its query is replaced by a selector for the chosen instances."""

    title: str
    unit: str  # a Grafana unit id
    query: str
    legend: str = "{{instance}}"
    about: str = ""


# The dashboard's top row: panels that each show a single number.
NUMBERS = (
    Panel("Healthy peers", "short", "sum(ringgossip_healthyPEER)"),
    Panel("Degraded peers", "short", "sum(ringgossip_degradedPEER)"),
    Panel("Artifacts", "short", "max(ringgossip_artifactsPEER)"),
    Panel("With too few copies", "short", "sum(ringgossip_artifacts_below_copiesPEER)"),
    Panel("Wanted, not yet here", "short", "sum(ringgossip_artifacts_missingPEER)"),
    Panel(
        "Least free disk",
        "percentunit",
        "min(ringgossip_disk_free_bytesPEER / ringgossip_disk_size_bytesPEER)",
    ),
)

# The dashboard's time series graphs, laid out two per row.
GRAPHS = (
    Panel("Received", "Bps", "rate(ringgossip_received_bytes_totalPEER[$__rate_interval])"),
    Panel("Sent", "Bps", "rate(ringgossip_sent_bytes_totalPEER[$__rate_interval])"),
    Panel(
        "Artifacts missing",
        "short",
        "ringgossip_artifacts_missingPEER",
        about="Wanted by the peer and not complete there",
    ),
    Panel(
        "Members alive",
        "short",
        "ringgossip_members_alivePEER",
        about="Where lines differ, peers do not see the same cluster",
    ),
    Panel(
        "Transfer duration, 90th percentile",
        "s",
        "histogram_quantile(0.9, sum by (le, data_type) "
        "(rate(sync_duration_seconds_bucketPEER[$__rate_interval])))",
        "{{data_type}}",
    ),
    Panel(
        "Failed transfers",
        "short",
        "sum by (data_type) (increase(sync_failures_totalPEER[$__rate_interval]))",
        "{{data_type}}",
    ),
    Panel("Disk free", "bytes", "ringgossip_disk_free_bytesPEER"),
    Panel(
        "Longest wait for copies",
        "s",
        "ringgossip_oldest_below_copies_secondsPEER",
        about="The longest time that any artifact has been under-replicated",
    ),
    Panel("Memory", "bytes", "process_resident_memory_bytesPEER"),
    Panel("CPU", "percentunit", "rate(process_cpu_seconds_totalPEER[$__rate_interval])"),
)


def dashboard() -> str:
    """Return the dashboard as JSON for Grafana's import; the data source is a dashboard variable."""
    shown = [*_laid_out(NUMBERS, "stat", 4, 4, 0), *_laid_out(GRAPHS, "timeseries", 12, 8, 4)]
    for number, panel in enumerate(shown, 1):
        panel["id"] = number
    return json.dumps(_frame(shown), indent=2)


def _laid_out(panels: Sequence[Panel], kind: str, width: int, height: int, top: int) -> list[dict[str, Any]]:
    """Lay out equally sized panels in rows of Grafana's grid."""
    in_row = _WIDTH // width
    return [
        {
            "type": kind,
            "title": panel.title,
            "description": panel.about,
            "datasource": _SOURCE,
            "gridPos": {
                "x": index % in_row * width,
                "y": top + index // in_row * height,
                "w": width,
                "h": height,
            },
            "fieldConfig": {"defaults": {"unit": panel.unit, "min": 0}, "overrides": []},
            "targets": [
                {
                    "refId": "A",
                    "datasource": _SOURCE,
                    "expr": panel.query.replace("PEER", _PEER),
                    "legendFormat": panel.legend,
                }
            ],
        }
        for index, panel in enumerate(panels)
    ]


def _frame(panels: list[dict[str, Any]]) -> dict[str, Any]:
    instances = "label_values(ringgossip_healthy, instance)"
    return {
        "uid": "ringgossip",
        "title": "ringgossip",
        "tags": ["ringgossip"],
        "schemaVersion": 38,
        "editable": True,
        "refresh": "30s",
        "time": {"from": "now-6h", "to": "now"},
        "templating": {
            "list": [
                {"name": "datasource", "label": "Prometheus", "type": "datasource", "query": "prometheus"},
                {
                    "name": "instance",
                    "label": "Peer",
                    "type": "query",
                    "datasource": _SOURCE,
                    "query": {"query": instances, "refId": "peers"},
                    "definition": instances,
                    "refresh": 2,
                    "multi": True,
                    "includeAll": True,
                    "allValue": ".*",
                    "current": {"text": ["All"], "value": ["$__all"]},
                },
            ]
        },
        "panels": panels,
    }


# --- the command ------------------------------------------------------------------------------

_KIT = Path(__file__).parents[1] / "kit"
_USUAL_CONFIG = Path("/etc/ringgossip/node.yaml")
_UNFIT_FOR_UNIT = re.compile(r"[\x00-\x1f\\\"'$]")
_SYSTEM_FOLDERS = ("/usr", "/etc", "/boot", "/efi")  # what `ProtectSystem=full` makes read-only
_LEAVING = 15  # seconds allowed after the drain, for leaving the cluster and for a slow disk


@dataclass(frozen=True, slots=True)
class ExportTarget:
    """An export target: its default file name, its source, and the user's next step."""

    file: str
    next: str
    source: str | Callable[[], str] = ""  # a template in `kit/` (by default `file`), or a function


TARGETS = {
    "systemd": ExportTarget(
        "ringgossip.service",
        "save it as /etc/systemd/system/ringgossip.service, stop a peer that you started by hand, then: "
        "systemctl daemon-reload && systemctl enable --now ringgossip",
    ),
    "docker": ExportTarget("Dockerfile", "save it beside ringgossip's pyproject.toml, and build the image"),
    "compose": ExportTarget("compose.yaml", "save it, then: RINGGOSSIP_JOIN=TOKEN docker compose up -d"),
    "kubernetes": ExportTarget("kubernetes.yaml", "its first lines say how to start it"),
    "vast": ExportTarget(
        "onstart.sh", "its first lines say which variables it needs, and which folders it uses", "rented.sh"
    ),
    "prometheus": ExportTarget(
        "ringgossip.rules.yaml", "its first lines say what to add to prometheus.yml", "alerts.yaml"
    ),
    "grafana": ExportTarget("ringgossip.json", "import it: Dashboards, New, Import", dashboard),
}


@click.command("export", short_help="Print files for deploying and monitoring peers.")
@click.argument("target", type=click.Choice(list(TARGETS)))
@click.option(
    "--config",
    "config",
    metavar="FILE",
    help=f"The peer's configuration, for systemd. [default: {_USUAL_CONFIG}, or as in its last start]",
)
@click.option("--data", metavar="DIR", help="The peer whose last start to repeat, for systemd.")
@click.option(
    "--user", metavar="NAME", help="The user to run as, for systemd. [default: the last one, or you]"
)
@click.option(
    "--image",
    default="ringgossip:latest",
    show_default=True,
    metavar="NAME",
    help="The image, for compose and kubernetes.",
)
@click.option(
    "--drain",
    type=Seconds(1, 3600, whole=True),
    default=45,
    show_default=True,
    metavar="SECONDS",
    help="How long a peer may drain before it stops; `drain_seconds` in its node.yaml takes precedence.",
)
@click.option(
    "-o",
    "--output",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Write to FILE instead of printing; in a folder, use the default file name.",
)
@json_option
def export_command(
    target: str,
    config: str | None,
    data: str | None,
    user: str | None,
    image: str,
    drain: int,
    output: Path | None,
    as_json: bool,
) -> None:
    """Print a file for deploying or monitoring peers.

    \b
    systemd      a unit that repeats the peer's last start, with its flags
    docker       a Dockerfile
    compose      a service for docker compose
    kubernetes   a StatefulSet with its Service and disruption budget
    vast         a start script for rented machines
    prometheus   alert rules, and how to scrape the peers
    grafana      a dashboard to import
    """
    chosen = TARGETS[target]
    arguments = _peer_arguments(config, data, user) if target == "systemd" else []
    file = dict(pairwise(arguments)).get("--config")
    data = dict(pairwise(arguments)).get("--data")
    longest = max(drain, _configured_drain(Path(file))) if file else drain
    # A peer without a file must find the node.yaml that the user writes here later.
    folder = Path.cwd() if arguments and not file else "/"
    environment = _peer_environment(data)
    words = {
        "ARGUMENTS": " ".join(map(_unit_word, arguments)),
        "FOLDER": _unit_word(folder).strip('"'),
        "PATHS": " ".join(map(_unit_word, _needed_paths(arguments))),
        "CONFIGURATION": " ".join(map(_unit_word, _configuration_options(arguments))),
        "PROTECTION": "no" if any(map(_is_system_path, _written_folders(arguments))) else "full",
        "USER": _plain(user or _user(data), "--user"),
        "IMAGE": _plain(image, "--image"),
        "PROGRAM": _unit_word(_program()),
        "SEARCHPATH": _unit_word(f"PATH={_search_path(environment)}"),
        "DRAIN": str(drain),
        "STOP": str(longest + _LEAVING),
    }
    source = chosen.source or chosen.file
    text = source() if callable(source) else _filled(_KIT / source, words)
    written = None if output is None else _write(output / chosen.file if output.is_dir() else output, text)
    result = {"target": target, "file": chosen.file, "written": written, "text": text, "next": chosen.next}
    if output is None or as_json:
        emit(result, as_json, lambda: text.rstrip("\n"), is_file=True)
    if target == "systemd" and (variables := _variables_left_behind(environment)):
        note(
            f"warning: the service will run without {', '.join(variables)}: put settings into node.yaml and "
            "keys into ~/.aws/credentials, or add Environment= lines to the unit"
        )
    if not as_json:
        if file and not os.path.exists(file):  # noqa: PTH110 (never raises)
            note(f"warning: there is no {file} here: write it, or give the --data DIR of a peer that has run")
        note(f"Next: {chosen.next}." if written is None else f"{written} is written. Next: {chosen.next}.")


def _peer_arguments(config: str | None, data: str | None, user: str | None) -> list[str]:
    """Return the arguments that repeat the local peer's last start, or else run a peer from a file."""
    from ringgossip.config.environment import existing_config, local_data

    file = Path(config).expanduser().absolute() if config else None
    if not (config or data) and os.path.exists(_USUAL_CONFIG):  # noqa: PTH110 (never raises)
        file = _USUAL_CONFIG
    folder: Path | str | None = data
    with suppress(RinggossipError):  # The file may exist only on another machine.
        folder = data or local_data(file)
    if user and not (data or file) and folder in (None, default_data()):
        home = user_data(user)
        folder = home if last_command(home) else folder
    words = last_command(folder)[1:] if folder else []
    if not words and data:
        raise UsageError(f"no command has run a peer on {data}: run it once, or give only --config FILE")
    if not words:
        return ["peer", "--config", str(file or _USUAL_CONFIG)]
    if words[0] == "start":  # It would create a new cluster if the data folder's disk is not mounted.
        words[0] = "peer"
    if "--config" not in words and (file := existing_config(file)):
        words += ["--config", str(file.absolute())]
    elif file:
        words[words.index("--config") + 1] = str(file)
    return words


def _configuration_options(arguments: list[str]) -> list[str]:
    """Return those of a peer's arguments with which `config check` reads the same configuration."""
    options = ("--config", "--data", "--credentials", "--node")
    return [word for pair in pairwise(arguments) if pair[0] in options for word in pair]


def _needed_paths(arguments: list[str]) -> list[str]:
    """Return the files and folders that a peer with these arguments uses, with symlinks resolved."""
    read = [value for option, value in pairwise(arguments) if option in ("--config", "--credentials")]
    paths = dict.fromkeys(map(os.path.realpath, [*read, *_written_folders(arguments)]))
    return [path for path in paths if not _UNFIT_FOR_UNIT.search(path)]


def _written_folders(arguments: list[str]) -> list[str]:
    """Return the data folder of a peer with these arguments, and those that it shares or delivers to."""
    folders = []
    for option, value in pairwise(arguments):
        if option == "--data":
            folders.append(value)
        elif option in ("--share", "--mirror", "--deliver"):
            folders.append(value.partition("=")[2])
    if config := _configuration(arguments):
        folders += map(str, filter(None, [config.data, *config.folders, config.shared_folder]))
    return folders


def _configuration(arguments: list[str]) -> "PeerConfig | None":
    """Return what a peer with these arguments reads from its file, which may be only on another machine."""
    from ringgossip.config import load_config
    from ringgossip.node.joining import Joining

    options = dict(pairwise(arguments))
    if "--config" not in options:
        return None
    beside = {name: options.get(f"--{name}") for name in ("node", "data", "credentials")}
    try:
        # After `start` or `join`, the node's name and cluster are in the data folder, and not in the file.
        return Joining("", Path(options["--config"]), starts=False, **beside).load(load_config)
    except RinggossipError:
        return None


def _is_system_path(path: str) -> bool:
    return any(map(Path(os.path.realpath(path)).is_relative_to, _SYSTEM_FOLDERS))


def _peer_environment(data: str | None) -> dict[str, str]:
    """Return the variables of the running peer, or else those of one started here."""
    from ringgossip.api.connection import lock_holder

    environment = dict(os.environ)
    if data and (pid := lock_holder(data)):
        with suppress(OSError):
            entries = os.fsdecode(Path(f"/proc/{pid}/environ").read_bytes()).split("\0")
            environment = dict(entry.partition("=")[::2] for entry in entries)
    return environment


def _search_path(environment: dict[str, str]) -> str:
    """Return the peer's PATH, without relative folders and those that a unit cannot hold."""
    folders = [*environment.get("PATH", "").split(":"), *os.defpath.split(":")]
    usable = (folder for folder in folders if folder.startswith("/") and not _UNFIT_FOR_UNIT.search(folder))
    return ":".join(dict.fromkeys(usable))


def _variables_left_behind(environment: dict[str, str]) -> list[str]:
    """Return the names of the variables that configure the peer, and that the unit lacks."""
    from ringgossip.config.environment import TOKEN_VARIABLE, from_environment

    in_unit = ("data", "drain_seconds")
    settings = [found.variable for key, found in from_environment(environment).items() if key not in in_unit]
    if environment.get(TOKEN_VARIABLE, "").startswith("@"):  # The service would miss a new token in the file.
        settings.append(TOKEN_VARIABLE)
    if environment.get("PYTHONUTF8") == "1":  # `doctor` advises it for names beyond ASCII.
        settings.append("PYTHONUTF8")
    return sorted([*settings, *(name for name in environment if name.startswith("AWS_"))])


def _filled(template: Path, words: dict[str, str]) -> str:
    return re.sub(r"@([A-Z]+)@", lambda found: words[found[1]], template.read_text(encoding="utf-8"))


def _plain(word: str, option: str) -> str:
    """Return `word` if it needs no quoting in any template; otherwise raise `UsageError`."""
    if not re.fullmatch(r"[\w./:@+-]+", word):
        raise UsageError(f"{option}: {word!r} contains special characters; use letters, digits and _./:@+-")
    return word


def _unit_word(path: Path | str) -> str:
    """Return `path` as one word of a command line in a unit; see systemd.service(5)."""
    text = str(path)
    if _UNFIT_FOR_UNIT.search(text) or text == ";":  # A lone semicolon begins another command.
        raise UsageError(f"{text!r} contains special characters that a unit cannot hold: use another path")
    text = text.replace("%", "%%")
    return f'"{text}"' if " " in text else text


def _configured_drain(path: Path) -> int:
    """Return the `drain_seconds` that this file sets, or 0. It may exist only on another machine."""
    from ringgossip.config import load_config

    try:
        config = load_config(path, {})
    except RinggossipError:
        return 0
    return 0 if config.origin("drain_seconds") == "default" else math.ceil(config.drain_seconds)


def _user(data: str | None) -> str:
    """Return who last ran the peer on `data`, or else the current user; the uid if it has no name."""
    uid = os.geteuid()
    if data and uid == 0:
        with suppress(OSError):
            uid = Path(data, LAST_COMMAND).stat().st_uid
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


def _program() -> Path:
    """Return the path of this installation's `ringgossip` executable."""
    beside = Path(sys.executable).parent / "ringgossip"
    found = beside if beside.exists() else shutil.which("ringgossip") or "/usr/local/bin/ringgossip"
    return Path(found).absolute()


def _write(path: Path, text: str) -> str:
    try:
        path.write_text(text, encoding="utf-8")
    except OSError as error:
        raise OperationFailed(f"{path} cannot be written: {error.strerror}") from None
    return str(path)
