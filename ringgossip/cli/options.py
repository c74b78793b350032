"""Options shared between commands, and the connection to the local peer that they select."""

import functools
import math
import sys
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from ringgossip.errors import UsageError
from ringgossip.kinds import KINDS

if TYPE_CHECKING:
    from ringgossip.client import Client

# --- options ----------------------------------------------------------------------------------

_MAX_INPUT_BYTES = 1 << 16

_Decorator = Callable[[Callable[..., Any]], Callable[..., Any]]

json_option: _Decorator = click.option(
    "--json", "as_json", is_flag=True, help="Print one JSON object on standard output, nothing else."
)

# The last line of the help of commands that take a KIND.
KINDS_HELP = f"KIND is one of {', '.join(KINDS)}, or a name of your own that a folder of the peer has."


def data_option(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add `--data` and `--config`, which select the local peer. The command receives only `data`."""

    @click.option(
        "--data",
        envvar="RINGGOSSIP_DATA",
        metavar="DIR",
        type=click.Path(path_type=Path, file_okay=False),
        help="The local peer's data folder (or RINGGOSSIP_DATA).",
    )
    @click.option(
        "--config",
        metavar="FILE",
        type=click.Path(path_type=Path),
        help="Take the data folder from this file (or RINGGOSSIP_CONFIG; by default node.yaml here).",
    )
    @functools.wraps(command)
    def with_data(*, data: Path | None, config: Path | None, **options: Any) -> Any:
        source = click.get_current_context().get_parameter_source("data")
        if config is not None and source is not ParameterSource.COMMANDLINE:
            data = data_folder(None, config)
        return command(data=data, **options)

    return with_data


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


def duration(text: str, flag: str = "--expires") -> float:
    """Convert a flag's value such as `7d` to seconds. A bare 7 is refused: it might mean days."""
    from ringgossip.config.checks import read_duration

    found = read_duration(text)
    if type(found) not in (int, float) or not text.strip()[-1].isalpha():
        raise UsageError(f"{flag} {text!r}: write a number with s, m, h or d, for example 7d")
    return float(found)


class Seconds(click.types.FloatParamType):
    """The type of an option that takes seconds, or a time with a unit, from `low` to `high`."""

    name = "duration"

    def __init__(self, low: float | None = None, high: float | None = None, *, whole: bool = False) -> None:
        self._range = click.FloatRange(low, high)
        self._whole = whole

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            float(value)
        except ValueError:
            from ringgossip.config.checks import read_duration

            if type(found := read_duration(value)) not in (int, float):
                self.fail(f"{value!r} is not a number of seconds, or a time such as 5m or 12h", param, ctx)
            value = found
        seconds = self._range.convert(value, param, ctx)
        if self._whole and not math.isfinite(seconds):
            self.fail(f"{value!r} is not a number of seconds", param, ctx)
        return math.ceil(seconds) if self._whole else seconds


def read_input(file: Path = Path("-")) -> bytes:
    """Return a token or an order from a file, or from standard input for `-`. Raises `UsageError`."""
    name = "standard input" if str(file) == "-" else file
    try:
        with nullcontext(sys.stdin.buffer) if str(file) == "-" else file.open("rb") as opened:
            content: bytes = opened.read(_MAX_INPUT_BYTES + 1)
    except OSError as error:
        raise UsageError(f"{name} cannot be read: {error.strerror}") from None
    if len(content) > _MAX_INPUT_BYTES:
        limit = f"{_MAX_INPUT_BYTES >> 10} KiB"
        raise UsageError(f"{name} has more than {limit}, so it is no token or order: check what you passed")
    return content


# --- the local peer ---------------------------------------------------------------------------


class NoDataFolder(UsageError):
    """Nothing names a data folder, and no peer has used the default one."""


def data_folder(data: Path | None, config: Path | None = None) -> Path:
    """Return `data` if given, else `local_data(config)`. Raises `UsageError` if there is neither."""
    if data is not None:
        return data
    from ringgossip.config.environment import local_data

    if (data := local_data(config)) is None:
        error = NoDataFolder(
            "which peer? give its data folder with --data DIR or its node.yaml with --config FILE, "
            "or set RINGGOSSIP_DATA"
        )
        error.cause = "none has run on the default data folder yet"
        raise error
    return data


def local_client(data: Path | None) -> "Client":
    """Connect to the peer in `data_folder(data)`; raises `PeerGone` if none is running."""
    from ringgossip.api.client import CommandClient

    client = CommandClient(data_folder(data))
    client.greet()
    return client
