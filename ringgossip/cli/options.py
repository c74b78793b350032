"""Options shared between commands, and the connection to the local peer that `--data` selects."""

import re
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ringgossip.errors import UsageError
from ringgossip.kinds import KINDS

if TYPE_CHECKING:
    from ringgossip.client import Client

# --- options ----------------------------------------------------------------------------------

_Decorator = Callable[[Callable[..., Any]], Callable[..., Any]]

json_option: _Decorator = click.option(
    "--json", "as_json", is_flag=True, help="Print one JSON object on standard output, nothing else."
)

# The last line of the help of commands that take a KIND.
KINDS_HELP = f"KIND is one of {', '.join(KINDS)}."

# For commands that talk to the local peer, whose control socket is found through its data folder.
data_option: _Decorator = click.option(
    "--data",
    envvar="RINGGOSSIP_DATA",
    metavar="DIR",
    type=click.Path(path_type=Path, file_okay=False),
    help="The local peer's data folder (or RINGGOSSIP_DATA).",
)

# Scripts pass --data to every command, so commands that need no peer accept and ignore it.
unused_data_option: _Decorator = click.option(
    "--data", type=click.Path(path_type=Path), hidden=True, expose_value=False
)

config_option: _Decorator = click.option(
    "--config",
    "config_path",
    envvar="RINGGOSSIP_CONFIG",
    metavar="FILE",
    type=click.Path(path_type=Path),
    help="The node's configuration (or RINGGOSSIP_CONFIG); else node.yaml here, else RINGGOSSIP_* variables.",
)


def beside_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add `--node`, `--data` and `--credentials`: the per-node values that a cluster-wide file lacks."""
    for name, metavar, text in (
        ("--credentials", "DIR", "The node's credentials folder; overrides the file."),
        ("--data", "DIR", "The node's data folder; overrides the file."),
        ("--node", "NAME", "Which host of a distributed_hosts.yaml this is."),
    ):
        function = click.option(name, metavar=metavar, help=text)(function)
    return function


_UNITS = {"s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}


def duration(text: str) -> float:
    """Convert an `--expires` value such as `7d` to seconds."""
    match = re.fullmatch(r"(\d{1,6})([smhd])", text.strip())
    if match is None:
        raise UsageError(f"--expires {text!r}: write a number with s, m, h or d, for example 7d")
    return int(match[1]) * _UNITS[match[2]]


# --- the local peer ---------------------------------------------------------------------------


def data_folder(data: Path | None) -> Path:
    """Return `data` if given, else the default data folder if a peer has used it.

    Raises `UsageError` if there is neither.
    """
    if data is None:
        from ringgossip.config.environment import local_data

        data = local_data()
    if data is None:
        raise UsageError("which peer? give its data folder with --data DIR, or set RINGGOSSIP_DATA")
    return data


def local_client(data: Path | None) -> "Client":
    """Connect to the peer in `data_folder(data)`; raises `PeerGone` if none is running."""
    from ringgossip.client import connect

    return connect(data_folder(data))
