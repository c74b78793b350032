"""Read configuration from the environment: node.yaml keys, default folders and providers' port mappings."""

import os
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

from ringgossip._base.locations import service_folders, used_data
from ringgossip._base.paths import exists
from ringgossip.config.model import Key, keys_of
from ringgossip.config.proxy import is_socks
from ringgossip.config.settings import PeerConfig
from ringgossip.config.values import SWITCH
from ringgossip.errors import ConfigError, UsageError
from ringgossip.identity import Address

# --- default locations ----------------------------------------------------------------------------

# The folder that the manual recommends for credentials.
USUAL_CREDENTIALS = Path("/etc/ringgossip")


def existing_config(path: Path | None = None) -> Path | None:
    """Return `path`, else the file in RINGGOSSIP_CONFIG, else node.yaml here if it exists.

    Raises `UsageError` if a file was named and does not exist.
    """
    if (path := path or _path_in("RINGGOSSIP_CONFIG")) is None:
        here = Path("node.yaml")
        if exists(here):
            return here
        if exists(Path("node.yml")):
            _warn_of_ignored(Path("node.yml").absolute())
        return None
    if not exists(path):
        raise UsageError(f"there is no file {path}: write it, or name the right one with --config FILE")
    return path


@cache
def _warn_of_ignored(file: Path) -> None:
    from ringgossip._base.log import log

    log.warning("%s is ignored: rename it to node.yaml, or give it with --config", file)


def configured_data(config: Path | None = None) -> Path | None:
    """Return `data:` of `existing_config(config)`.

    Other keys are not validated: clients must reach the peer while its file is being edited.
    """
    if (path := existing_config(config)) is None:
        return None
    from ringgossip.config.yaml_nodes import read_document

    try:
        keys = read_document(path).value
    except ConfigError as error:
        keys = _data_line(path, error)
    return folder_named_in(path, keys, "data")


def _data_line(path: Path, error: ConfigError) -> object:
    """Parse only `data:` of a file with a syntax error. Raises `error` rather than guess another peer."""
    from ringgossip.config.yaml_nodes import MAX_FILE_BYTES, read_text

    with suppress(OSError, UnicodeError, ConfigError), path.open(encoding="utf-8") as file:
        text = file.read(MAX_FILE_BYTES)
        lines = re.findall(r"""^(?:[^#\n]*[{,])?[ \t"']*data\b.*""", text, re.MULTILINE)
        if not lines and len(text) < MAX_FILE_BYTES:
            return {}
        keys = read_text("\n".join(lines), str(path)).value
        if len(lines) == 1 and lines[0].startswith("data:") and folder_named_in(path, keys, "data"):
            return keys
    raise error


def folder_named_in(path: Path, keys: object, key: str) -> Path | None:
    """Return the folder that `key` names among the unvalidated keys of the file `path`."""
    if not isinstance(keys, dict) or not isinstance(keys.get(key), str):
        return None
    return Path(path.absolute().parent, os.path.expanduser(os.path.expandvars(keys[key])))  # noqa: PTH111


def local_data(config: Path | None = None) -> Path | None:
    """Return the data folder in which commands and programs look for the local peer.

    That is the one in `config`, in RINGGOSSIP_DATA, in the default file, or the default one if it is in use.
    """
    named = _path_in("RINGGOSSIP_DATA")
    found = (configured_data(config) or named) if config else (named or configured_data())
    return found or used_data()


def program_data() -> Path | None:
    """Like `local_data`, for `connect()`. A program's working folder may have a node.yaml of its own."""
    default = used_data()
    if default is None or _path_in("RINGGOSSIP_CONFIG") or _path_in("RINGGOSSIP_DATA"):
        return local_data() or standalone_data()
    try:
        found = local_data()
    except UsageError:
        return default  # It cannot be read, or has YAML that we never write.
    if found is None or found == default or os.path.exists(found / "index.db"):  # noqa: PTH110
        return found
    return default if _has_foreign_keys(Path("node.yaml")) else found


def standalone_data() -> Path | None:
    """Return the data folder of a peer that has run from ~/node.yaml, or else as the exported service.

    This is the last place to look for a program that runs in a folder of its own, without our variables.
    """
    in_home = None
    with suppress(UsageError, OSError, RuntimeError):  # That file may be missing, or another program's.
        in_home = configured_data(Path.home() / "node.yaml")
    folders = filter(None, [in_home, *map(Path, service_folders())])
    return next((data for data in folders if os.path.exists(data / "index.db")), None)  # noqa: PTH110


def _has_foreign_keys(path: Path) -> bool:
    from ringgossip.config.yaml_nodes import read_document

    ours = {name for key in top_keys().values() for name in (key.name, key.attribute)}
    keys = read_document(path).value
    return not isinstance(keys, dict) or not keys.keys() <= ours


def _path_in(variable: str) -> Path | None:
    return Path(text) if (text := os.environ.get(variable, "").strip()) else None


# --- rented containers ------------------------------------------------------------------------
# Vast and RunPod map each requested container port to a port on a public address that several machines may
# share, and report the mapping in environment variables. For port 7946 they set:
#
#     Vast      PUBLIC_IPADDR      VAST_TCP_PORT_7946     VAST_UDP_PORT_7946
#     RunPod    RUNPOD_PUBLIC_IP   RUNPOD_TCP_PORT_7946   (no inbound UDP)
#
# Sources: docs.vast.ai, "Networking & Ports"; docs.runpod.io, "Expose ports".


@dataclass(frozen=True, slots=True)
class Provider:
    """A container provider and the variables that describe its port mappings."""

    name: str
    signs: tuple[str, ...]  # variables that identify this provider's containers
    address: str  # the variable with the public address
    tcp: str  # prefix of the variables for TCP ports
    udp: str  # prefix for UDP ports; empty if there is no inbound UDP
    how: str  # advice for the user on how to map a port


PROVIDERS = (
    Provider(
        "Vast",
        ("VAST_CONTAINERLABEL", "VAST_TCP_PORT_22", "PUBLIC_IPADDR"),
        "PUBLIC_IPADDR",
        "VAST_TCP_PORT_",
        "VAST_UDP_PORT_",
        "rent it with `-p {port}:{port} -p {port}:{port}/udp` among its docker options",
    ),
    Provider(
        "RunPod",
        ("RUNPOD_POD_ID", "RUNPOD_PUBLIC_IP"),
        "RUNPOD_PUBLIC_IP",
        "RUNPOD_TCP_PORT_",
        "",
        "add {port} to its TCP ports",
    ),
)


def provider_here(environment: Mapping[str, str]) -> Provider | None:
    """Return the provider of the container that we run in, or None."""
    return next((one for one in PROVIDERS if any(environment.get(sign) for sign in one.signs)), None)


def public_address(environment: Mapping[str, str], port: int) -> Address | None:
    """Return the public address of a TCP port of this container, or None if it is not mapped."""
    provider = provider_here(environment)
    if provider is None:
        return None
    return _mapped(environment, provider, provider.tcp, port)


def public_datagrams(environment: Mapping[str, str], port: int) -> Address | None:
    """Return the public address of a UDP port of this container, or None if it is not mapped."""
    provider = provider_here(environment)
    if provider is None or not provider.udp:
        return None
    return _mapped(environment, provider, provider.udp, port)


def _mapped(environment: Mapping[str, str], provider: Provider, prefix: str, port: int) -> Address | None:
    host, outside = (
        environment.get(provider.address, "").strip(),
        environment.get(f"{prefix}{port}", "").strip(),
    )
    if not host or not outside:
        return None
    try:
        return Address.parse(f"[{host}]:{outside}" if ":" in host else f"{host}:{outside}")
    except UsageError:
        return None


# --- keys as variables ------------------------------------------------------------------------
# Every key has a variable, `RINGGOSSIP_<KEY>`. Simple lists are comma-separated. A block or a list of blocks
# is written as one line of YAML:
#
#     RINGGOSSIP_SHARE='[{kind: models, folder: /srv/models}]'
#
# The older sync daemon's variables are read too, with the prefix `RINGRIFT_` or `RINGGOSSIP_`. The file
# overrides variables, and variables override defaults. An unknown variable that looks misspelt causes a
# notice, not an error.


def top_keys() -> dict[str, Key]:
    """Return the top-level keys of node.yaml, by their attribute of `PeerConfig`."""
    return {each.attribute: each for each in keys_of(PeerConfig)}


# The older sync daemon's variables, without prefix, and the keys that they set.
_LEGACY_NAMES = {
    "NODE_ID": "node",
    "DATA_SYNC_INTERVAL": "interval_seconds",
    # In the older sync daemon, this variable defaults to 30 s, the sync interval of ephemeral nodes.
    "FAST_SYNC_INTERVAL": "ephemeral_interval_seconds",
    "SYNC_TIMEOUT": "sync_timeout_seconds",
    "MIN_SYNC_INTERVAL": "min_interval_seconds",
    "AUTO_SYNC_MAX_CONCURRENT": "max_concurrent_syncs",
    "SYNC_BATCH_SIZE": "batch_size",
    "SYNC_PARALLEL": "parallel",
}

# Variables that other programs read too. A value that we cannot use is ignored.
_SHARED_NAMES = {"proxy": ("all_proxy", "ALL_PROXY")}

# The environment variable that holds a join token.
TOKEN_VARIABLE = "RINGGOSSIP_JOIN"

# RINGGOSSIP_* variables that set no node.yaml key, but are read elsewhere: by the library API, the code that
# joins a cluster, logging, our tests, and the commands that `deliver:` runs.
_START_SCRIPT = ("LOG_FILE", "PACKAGE", "PREFIX")  # those of `kit/rented.sh`
_ELSEWHERE = ("CONFIG", "JOIN", "LOG", "OTHER_PYTHONS", "KIND", "NAME", "ORIGIN", "PATH", "SEQUENCE")


@dataclass(frozen=True, slots=True)
class FromEnvironment:
    """A variable that sets a key."""

    key: str
    variable: str
    text: str

    @property
    def value(self) -> Any:
        """The value as YAML would give it. Numbers stay text. Raises `ConfigError`."""
        type_ = top_keys()[self.key].type
        if type_.is_yaml:
            from ringgossip.config.yaml_nodes import read_text, refusal

            where = f"environment {self.variable}"
            document = read_text(self.text, where)
            if document.problems:
                raise refusal(where, document.problems)
            return document.value
        if type_ is SWITCH:
            # Shells and container files often write booleans as 1 and 0.
            return {"1": True, "0": False}.get(self.text, self.text)
        return self.text


def variables_of(key: str) -> tuple[str, ...]:
    """Return the variables that can set `key`, in order of precedence. Empty for an unknown key."""
    declared = top_keys().get(key)
    if declared is None:
        return ()
    legacy = [name for name, theirs in _LEGACY_NAMES.items() if theirs == key]
    return (
        *(f"RINGGOSSIP_{name.upper()}" for name in declared.names),
        *(f"RINGGOSSIP_{name}" for name in legacy),
        *(f"RINGRIFT_{name}" for name in legacy),
        *_SHARED_NAMES.get(key, ()),
    )


def from_environment(environment: Mapping[str, str]) -> dict[str, FromEnvironment]:
    """Return key -> variable for every key that `environment` sets; an empty variable sets nothing."""
    found: dict[str, FromEnvironment] = {}
    for key in top_keys():
        for variable in variables_of(key):
            text = environment.get(variable, "").strip()
            if text and not (variable in _SHARED_NAMES.get(key, ()) and not is_socks(text)):
                found[key] = FromEnvironment(key, variable, text)
                break
    return found


def token_in_environment() -> str:
    """Remove the join token from the environment, so that children do not inherit it, and return it.

    Later calls in this process return the same token. Returns an empty string if there is none.
    """
    global _taken
    _taken = os.environ.pop(TOKEN_VARIABLE, "").strip() or _taken
    return _taken


_taken = ""


def slips(environment: Mapping[str, str]) -> tuple[str, ...]:
    """Return a notice for each variable that is ignored: misspelt names and unusable proxies."""
    from difflib import get_close_matches

    found = [
        f"environment {variable}: is not a SOCKS5 proxy, and is ignored"
        for variable in _SHARED_NAMES["proxy"]
        if (text := environment.get(variable, "").strip()) and not is_socks(text)
    ]
    theirs = [f"RINGRIFT_{name}" for name in _LEGACY_NAMES]
    keys = [name.upper() for each in keys_of(PeerConfig) for name in each.names]
    ours = [f"RINGGOSSIP_{name}" for name in (*keys, *_LEGACY_NAMES, *_ELSEWHERE, *_START_SCRIPT)]
    for variable in sorted(environment):
        prefix, _, name = variable.partition("_")
        # Other programs use many RINGRIFT_ variables, so require a closer match for those.
        known, nearness = (ours, 0.6) if prefix == "RINGGOSSIP" else (theirs, 0.8)
        if prefix not in ("RINGGOSSIP", "RINGRIFT") or variable in known:
            continue
        tails = [one.partition("_")[2] for one in known]
        close = get_close_matches(name[:100], tails, n=1, cutoff=nearness)
        if close:
            found.append(f"environment {variable}: sets nothing; did you mean {prefix}_{close[0]}?")
    return tuple(found)
