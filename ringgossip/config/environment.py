"""Read configuration from the environment: keys of node.yaml, default places and providers' ports."""

import difflib
import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ringgossip.config.settings import BLOCKS, is_socks, knobs
from ringgossip.errors import UsageError
from ringgossip.identity import Address

# --- default places ---------------------------------------------------------------------------

# Where the manual has credentials copied to.
USUAL_CREDENTIALS = Path("/etc/ringgossip")


def existing_config(path: Path | None) -> Path | None:
    """Return the file to read: `path`, or the node.yaml of this folder; None if neither is there.

    Raises `UsageError` if `path` was named and there is no such file.
    """
    if path is None:
        here = Path("node.yaml")
        return here if here.exists() else None
    if not path.exists():
        raise UsageError(f"there is no file {path}: write it, or name the right one with --config FILE")
    return path


def default_data() -> Path:
    """Return where a peer without a node.yaml keeps its data unless told otherwise."""
    if os.geteuid() == 0:
        return Path("/var/lib/ringgossip")
    return Path(os.environ.get("XDG_DATA_HOME") or Path.home() / ".local/share") / "ringgossip"


def local_data() -> Path | None:
    """Return the data folder of this machine's peer: RINGGOSSIP_DATA, or the default if a peer was there."""
    named = os.environ.get("RINGGOSSIP_DATA", "").strip()
    if named:
        return Path(named)
    return default_data() if (default_data() / "index.db").exists() else None


# --- rented containers ------------------------------------------------------------------------
#
# Find the public address of a rented container's port in the variables of Vast and RunPod.
#
# Both map each port that was asked for to another one of a public address that several machines may share.
# For port 7946 they set
#
#     Vast      PUBLIC_IPADDR      VAST_TCP_PORT_7946     VAST_UDP_PORT_7946
#     RunPod    RUNPOD_PUBLIC_IP   RUNPOD_TCP_PORT_7946   (no UDP from outside)
#
# Source: docs.vast.ai, "Networking & Ports"; docs.runpod.io, "Expose ports".


@dataclass(frozen=True, slots=True)
class Provider:
    """Whose container this is, and how its ports are mapped."""

    name: str
    signs: tuple[str, ...]  # variables that only such containers have
    address: str  # the variable with the public address
    tcp: str  # what the variable of a port begins with
    udp: str  # empty: no datagram gets in
    how: str  # how to have a port mapped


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
    """Return whose container this is, or None."""
    return next((one for one in PROVIDERS if any(environment.get(sign) for sign in one.signs)), None)


def public_address(environment: Mapping[str, str], port: int) -> Address | None:
    """Return where others reach a TCP port of this container; None if it is not mapped."""
    provider = provider_here(environment)
    if provider is None:
        return None
    return _mapped(environment, provider, provider.tcp, port)


def public_datagrams(environment: Mapping[str, str], port: int) -> Address | None:
    """Return where others reach a UDP port of this container; None if it is not mapped."""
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
#
# Every key has one: `RINGGOSSIP_<KEY>`. Lists of words are separated by commas; a key that holds a block or a
# list of blocks is written as in node.yaml, on one line: `RINGGOSSIP_SHARE='[{kind: models, folder:
# /srv/models}]'`. The names that users of the reference already export are read under their own prefix and
# ours. The file wins over all of them, they win over defaults. A variable that sets nothing and looks
# misspelt is named in a notice, and is no error.

_LISTS = ("advertise", "seeds", "want", "receive", "priority_nodes", "status_names")
_YAML = (*BLOCKS, "share", "keep", "retention", "ssh", "exclude", "copies_per_kind")
_KEYS = tuple(dict.fromkeys(knob.key.partition(".")[0] for knob in knobs()))


# Names of the reference, without prefix.
_REFERENCE_NAMES = {
    "NODE_ID": "node",
    "DATA_SYNC_INTERVAL": "interval_seconds",
    # 30 s in the reference, whose ephemeral nodes are the ones with a cycle of 30 s.
    "FAST_SYNC_INTERVAL": "ephemeral_interval_seconds",
    "SYNC_TIMEOUT": "sync_timeout_seconds",
    "MIN_SYNC_INTERVAL": "min_interval_seconds",
    "AUTO_SYNC_MAX_CONCURRENT": "max_concurrent_syncs",
    "SYNC_BATCH_SIZE": "batch_size",
    "SYNC_PARALLEL": "parallel",
}

# Names that other programs read too: a value that is none for us sets nothing.
_SHARED_NAMES = {"proxy": ("all_proxy", "ALL_PROXY")}

# Holds a token, by which a peer joins.
TOKEN_VARIABLE = "RINGGOSSIP_JOIN"

# Read elsewhere: by the facade, by a peer that joins or writes its log, and by our tests.
_ELSEWHERE = ("CONFIG", "JOIN", "LOG", "OTHER_PYTHONS")


@dataclass(frozen=True, slots=True)
class FromEnvironment:
    """A variable that sets a key."""

    key: str
    variable: str
    text: str

    @property
    def value(self) -> Any:
        """What the text means; a number stays text, which the schema reads. Raises `ConfigError`."""
        if self.key in _LISTS:
            return [word.strip() for word in self.text.split(",") if word.strip()]
        if self.key in _YAML:
            from ringgossip.config.yaml_nodes import read_text, refusal

            where = f"environment {self.variable}"
            document = read_text(self.text, where)
            if document.problems:
                raise refusal(where, document.problems)
            return document.value
        if self.key == "ephemeral":
            # Shells and container files write 1 and 0 for it.
            return {"1": True, "0": False}.get(self.text, self.text)
        return self.text


def variables_of(key: str) -> tuple[str, ...]:
    """Return the variables that may set `key`; the first that is set counts. May be none."""
    if key not in _KEYS:
        return ()
    reference = [name for name, theirs in _REFERENCE_NAMES.items() if theirs == key]
    return (
        f"RINGGOSSIP_{key.upper()}",
        *(f"RINGGOSSIP_{name}" for name in reference),
        *(f"RINGRIFT_{name}" for name in reference),
        *_SHARED_NAMES.get(key, ()),
    )


def from_environment(environment: Mapping[str, str]) -> dict[str, FromEnvironment]:
    """Return key -> variable for every key that `environment` sets; an empty variable sets nothing."""
    found: dict[str, FromEnvironment] = {}
    for key in _KEYS:
        for variable in variables_of(key):
            text = environment.get(variable, "").strip()
            if text and not (variable in _SHARED_NAMES.get(key, ()) and not is_socks(text)):
                found[key] = FromEnvironment(key, variable, text)
                break
    return found


def token_in_environment() -> str:
    """Take the token out of this process's environment, which children inherit; return it, or nothing.

    It is remembered for the next peer of this process.
    """
    global _taken
    _taken = os.environ.pop(TOKEN_VARIABLE, "").strip() or _taken
    return _taken


_taken = ""


def slips(environment: Mapping[str, str]) -> tuple[str, ...]:
    """Return a line for every variable that sets nothing and whose name is close to one that would."""
    found = [
        f"environment {variable}: is no SOCKS5 proxy, and is not used"
        for variable in _SHARED_NAMES["proxy"]
        if (text := environment.get(variable, "").strip()) and not is_socks(text)
    ]
    theirs = [f"RINGRIFT_{name}" for name in _REFERENCE_NAMES]
    ours = [f"RINGGOSSIP_{name}" for name in (*map(str.upper, _KEYS), *_REFERENCE_NAMES, *_ELSEWHERE)]
    for variable in sorted(environment):
        prefix, _, name = variable.partition("_")
        # Other programs of the reference have variables of their own, and many.
        known, nearness = (ours, 0.6) if prefix == "RINGGOSSIP" else (theirs, 0.8)
        if prefix not in ("RINGGOSSIP", "RINGRIFT") or variable in known:
            continue
        tails = [one.partition("_")[2] for one in known]
        close = difflib.get_close_matches(name[:100], tails, n=1, cutoff=nearness)
        if close:
            found.append(f"environment {variable}: sets nothing; did you mean {prefix}_{close[0]}?")
    return tuple(found)
