"""Read the older sync daemon's `distributed_hosts.yaml`, and derive one host's node.yaml from it."""

import difflib
import json
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ringgossip.config.checks import text, truth, unquoted
from ringgossip.config.settings import STATES, Bandwidth, Rates, peer_limit, provider_of
from ringgossip.config.values import DEFAULT_PORT
from ringgossip.errors import ConfigError, UsageError
from ringgossip.identity import Address, check_node_name
from ringgossip.kinds import KINDS
from ringgossip.strategies import strategy_words

if TYPE_CHECKING:
    from ringgossip.config.yaml_nodes import Document, KeyPath, Problem

# --- the file ---------------------------------------------------------------------------------
# Each section has a table of the keys that we use. It maps a key to a field of `ClusterRules` and to a check
# that returns the value in our units or raises `ValueError`.
#
# Other programs read the same file, so an unknown key causes a notice, never an error or a guess. An invalid
# value of a known key is an error with its line number. Our units are bytes and seconds: the file's "mbps"
# values, which are megabytes per second, are converted to bytes per second.

# In this file, "mbps" means megabytes per second.
MEGABYTE = 1e6

SECTIONS = ("auto_sync", "sync_routing", "consolidation", "hosts")

Check = Callable[[Any], Any]
# Known keys that we ignore, and why.
HOST_SILENT = {
    "is_container": "a peer that can only dial out can still serve data",
    "selfplay_enabled": "the role says what a node takes",
    "training_enabled": "the role says what a node takes",
    "data_server_port": "`chunks:` in node.yaml serves files, over HTTPS",
}

_PROXY_PORT = 1055  # The default SOCKS5 port, as in Tailscale's own examples.

CONSOLIDATION_SILENT = {
    "min_games_to_consolidate": "not needed: a game is collected as soon as it is here",
    "consolidation_interval_seconds": "not needed: a game is collected as soon as it is here",
    "max_cpu_percent": "not needed: only new games are read, at a low priority",
    "prefer_nodes_with_most_data": "not needed: every node that collects has all games",
}

_SHARED_DISKS = ("nfs", "shared", "shared_nfs", "network")
_OWN_DISKS = ("local", "ssd", "nvme", "hdd", "disk", "external", "ephemeral", "ram", "ramdisk")


@dataclass(frozen=True, slots=True)
class Notice:
    """A warning about a key that is ignored, or has less effect than its author may expect."""

    line: int
    key: str
    text: str

    def __str__(self) -> str:
        """Return `line 12: key: text`."""
        return f"line {self.line}: {self.key}: {self.text}"


@dataclass(frozen=True, slots=True, kw_only=True)
class HostRules:
    """One host of the file."""

    name: str
    role: str = "selfplay"  # The host's role, translated to one of `settings.ROLES`.
    state: str = "ready"
    ephemeral: bool = False
    bandwidth: float | None = None
    addresses: tuple[Address, ...] = ()  # The host's `tailscale_ip` first, then its `ssh_host`.
    reachable: bool = True  # accepts connections, as far as the file knows
    # SSH login, with the keys of `settings.SshHost`
    ssh: Mapping[str, Any] = field(default_factory=dict, hash=False)
    proxy_port: int | None = None  # port of the host's local SOCKS5 proxy into Tailscale
    receives: bool = True  # False if the file sets `skip_sync_receive` for this host.
    shares_disk: bool = False  # True if the host's `storage_type` is a network disk.
    storage_paths: Mapping[str, str] = field(default_factory=dict, hash=False)
    external_storage: bool | None = None  # The host's `use_external_storage` value; None if not set.
    their_role: str = ""  # the role as written in the file
    collects: bool | None = None  # The host's `consolidation_enabled` value; None if not set.

    @property
    def provider(self) -> str:
        """The provider, taken from the prefix of the host's name."""
        return provider_of(self.name)


@dataclass(frozen=True, slots=True)
class ExternalStorage:
    """A disk on which a coordinator may keep these kinds."""

    host: str
    kinds: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterRules:
    """The parsed file. `lines` maps each field that the file sets to its line; the others are defaults."""

    file: str
    enabled: bool = True
    strategy: str = "auto"
    interval_seconds: float = 60.0
    gossip_interval_seconds: float = 15.0
    max_concurrent_syncs: int = 12
    bandwidth_limit: float = 100e6
    bandwidth_overrides: Rates = ()
    min_games_to_sync: int = 10
    skip_shared_disks: bool = True
    max_disk_usage_percent: float = 70.0
    target_disk_usage_percent: float = 60.0
    min_free_disk_percent: float = 15.0
    replication_target: int = 3
    # Maps a host name to the artifact kinds that the host must not receive.
    excluded: Mapping[str, tuple[str, ...]] = field(default_factory=dict, hash=False)
    priority_hosts: tuple[str, ...] = ()
    external_storage: tuple[ExternalStorage, ...] = ()
    collect: bool = False  # Whether the file enables collecting games (`consolidation.enabled`).
    collect_free_bytes: int | None = None
    collect_roles: tuple[str, ...] = ("training",)
    collect_excluded: tuple[str, ...] = ()
    collect_at_once: int | None = None
    hosts: Mapping[str, HostRules] = field(default_factory=dict, hash=False)
    lines: Mapping[str, int] = field(default_factory=dict, hash=False)
    notices: tuple[Notice, ...] = ()

    def collects(self, name: str) -> bool:
        """Return whether this host collects all games. If collecting is on, training nodes do by default."""
        host = self.hosts[name]
        if not self.collect or host.collects is not None:
            return self.collect and bool(host.collects)
        wanted = {word.lower() for word in self.collect_roles}
        return name not in self.collect_excluded and bool(
            {host.role, host.their_role.lower()} & wanted or host.role in map(role_of, wanted)
        )

    def storage_group(self, name: str) -> str | None:
        """Return the name of the group of hosts that share a disk with `name`, or None.

        A group is the hosts of one provider whose `storage_type` is a network disk and whose `storage_paths`,
        if any, are equal. A wrong guess costs only a file check, because a file counts as shared only where
        it is readable.
        """
        host = self.hosts[name]
        if not (self.skip_shared_disks and host.shares_disk):
            return None
        return "-".join(("nfs", host.provider, *sorted(set(host.storage_paths.values()))))[:128]


# --- value checks: each returns the value in our units, or raises `ValueError` --------------------


def _between(least: float, most: float, whole: bool = False) -> Check:
    def check(value: Any) -> Any:
        value = unquoted(value)
        good = isinstance(value, int if whole else int | float) and not isinstance(value, bool)
        if not good or not least <= value <= most:
            what = "whole number" if whole else "number"
            raise ValueError(f"must be a {what} from {least:g} to {most:g}, not {value!r}")
        return value

    return check


def _seconds(value: Any) -> float:
    return float(_between(0.1, 30 * 86400)(value))


def _rate(value: Any) -> float:
    return float(_between(0.001, 1e6)(value)) * MEGABYTE


def _strategy(value: Any) -> str:
    word = str(value).lower()
    if word not in strategy_words():
        raise ValueError(f"{value!r} is none of {', '.join(strategy_words())}")
    return word


def _gigabytes(value: Any) -> int:
    return int(_between(0, 1e6)(value) * 1e9)


def role_of(word: str) -> str | None:
    """Map a role from the file to one of ours, or return None."""
    roles = ("training", "coordinator", "selfplay", "backbone", "proxy")
    return next((role for role in roles if role in word.lower()), None)


def _names(value: Any) -> tuple[str, ...]:
    if not isinstance(value, list) or not all(isinstance(name, str) for name in value):
        raise ValueError("must be a list of host names, for example [gpu-1, gpu-2]")
    return tuple(dict.fromkeys(value))


def _rates(value: Any) -> tuple[tuple[str, float], ...]:
    if not isinstance(value, dict):
        raise ValueError("must be names and MB/s, for example {runpod-*: 100}")
    return tuple((name, _rate(mbps)) for name, mbps in value.items())


def receives() -> tuple[str, ...]:
    """Return the hosts file's `receive_<kind>` keys, one for each artifact kind."""
    return tuple(f"receive_{kind}" for kind in KINDS)


def _excluded(value: Any) -> dict[str, tuple[str, ...]]:
    if not isinstance(value, list):
        raise ValueError("must be a list of host names or {name, receive_games, ...}")
    return dict((entry, tuple(KINDS)) if isinstance(entry, str) else _barred(entry) for entry in value)


def _barred(entry: Any) -> tuple[str, tuple[str, ...]]:
    name, allowed = _entry(entry, "name")
    return name, tuple(kind for kind in KINDS if kind not in allowed)


def _external(value: Any) -> tuple[ExternalStorage, ...]:
    if not isinstance(value, list):
        raise ValueError("must be a list of {host, path, receive_games, ...}")
    return tuple(ExternalStorage(*_entry(entry, "host")) for entry in value)


def _entry(entry: Any, name: str) -> tuple[str, tuple[str, ...]]:
    """Return an entry's name and the kinds whose `receive_<kind>` is true (default: false)."""
    if not isinstance(entry, dict) or not isinstance(entry.get(name), str):
        raise ValueError(f"each entry needs a `{name}`")
    return entry[name], tuple(kind for kind in KINDS if truth(entry.get(f"receive_{kind}", False)))


def _paths(value: Any) -> dict[str, str]:
    if not isinstance(value, dict):
        raise ValueError("must be kinds and folders, for example {games: /data/games}")
    return {str(kind): str(folder) for kind, folder in value.items()}


# --- known keys -----------------------------------------------------------------------------------

# Key in the file -> (field of `ClusterRules`, check).
AUTO_SYNC: dict[str, tuple[str, Check]] = {
    "enabled": ("enabled", truth),
    "strategy": ("strategy", _strategy),
    "interval_seconds": ("interval_seconds", _seconds),
    "gossip_interval_seconds": ("gossip_interval_seconds", _seconds),
    "max_concurrent_syncs": ("max_concurrent_syncs", _between(1, 1000, whole=True)),
    "bandwidth_limit_mbps": ("bandwidth_limit", _rate),
    "host_bandwidth_overrides": ("bandwidth_overrides", _rates),
    "exclude_hosts": ("exclude_hosts", _names),
    "min_games_to_sync": ("min_games_to_sync", _between(0, 10**9, whole=True)),
    "skip_nfs_sync": ("skip_shared_disks", truth),
}
SYNC_ROUTING: dict[str, tuple[str, Check]] = {
    "max_disk_usage_percent": ("max_disk_usage_percent", _between(1, 100)),
    "target_disk_usage_percent": ("target_disk_usage_percent", _between(1, 100)),
    "target": ("target_disk_usage_percent", _between(1, 100)),
    "min_free_disk_percent": ("min_free_disk_percent", _between(0, 99)),
    "replication_target": ("replication_target", _between(0, 1000, whole=True)),
    "excluded_hosts": ("excluded_hosts", _excluded),
    "priority_hosts": ("priority_hosts", _names),
    "allowed_external_storage": ("external_storage", _external),
}
CONSOLIDATION: dict[str, tuple[str, Check]] = {
    "enabled": ("collect", truth),
    "min_disk_free_gb": ("collect_free_bytes", _gigabytes),
    "eligible_roles": ("collect_roles", _names),
    "excluded_nodes": ("collect_excluded", _names),
    "max_games_per_batch": ("collect_at_once", _between(1, 10**9, whole=True)),
}
HOST: dict[str, Check] = {
    "ssh_host": text,
    "ssh_port": _between(1, 65535, whole=True),
    "ssh_user": text,
    "ssh_key": text,
    "tailscale_ip": text,
    "role": text,
    "status": text,
    "bandwidth_mbps": _rate,
    "is_ephemeral": truth,
    "storage_type": text,
    "nat_blocked": truth,
    "needs_userspace_tailscale": truth,
    "socks5_port": _between(1, 65535, whole=True),
    "p2p_enabled": truth,
    "skip_sync_receive": truth,
    "is_coordinator": truth,
    "use_external_storage": truth,
    "storage_paths": _paths,
    "consolidation_enabled": truth,
}


def is_hosts_file(value: Any) -> bool:
    """Return whether a YAML document is a `distributed_hosts.yaml` rather than a node.yaml."""
    # A node.yaml may have `consolidation:` too, and its `node` may come from the environment.
    sections = [key for key in SECTIONS if key != "consolidation"]
    return isinstance(value, dict) and "node" not in value and any(key in value for key in sections)


def read_hosts_file(path: Path, document: "Document | None" = None) -> ClusterRules:
    """Parse the file at `path`, or `document` if the caller has already read it.

    Raises `ConfigError` with one line per invalid value.
    """
    from ringgossip.config.yaml_nodes import read_document

    return _Reader(path, document or read_document(path)).rules()


def read_consolidation(path: Path, document: "Document", host: HostRules) -> ClusterRules:
    """Parse the `consolidation:` block of a node.yaml, as if in a hosts file that lists only `host`.

    Errors are added to `document.problems`.
    """
    return _Reader(path, document).consolidation(host)


class _Reader:
    """Parses one document and collects its errors and notices."""

    def __init__(self, path: Path, document: "Document") -> None:
        self._path = path
        self._document = document
        self._problems: list[Problem] = list(document.problems)
        self._notices: list[Notice] = []
        # Ignored key -> (first occurrence, count, reason).
        self._silent: dict[str, tuple[KeyPath, int, str]] = {}
        self._lines: dict[str, int] = {}

    def rules(self) -> ClusterRules:
        from ringgossip.config.yaml_nodes import refusal

        top = self._document.value
        if not isinstance(top, dict):
            raise ConfigError(f"{self._path}:1:1: must be keys and values, like `hosts:`")
        for key in top:
            if key not in SECTIONS:
                self._unknown((key,), SECTIONS)
        found = self._section("auto_sync", AUTO_SYNC) | self._section("sync_routing", SYNC_ROUTING)
        found |= self._section("consolidation", CONSOLIDATION)
        hosts = self._hosts()
        barred: dict[str, tuple[str, ...]] = found.pop("excluded_hosts", {})
        never = self._nodes(found.pop("exclude_hosts", ()), ("auto_sync", "exclude_hosts"), hosts)
        known = self._nodes(barred, ("sync_routing", "excluded_hosts"), hosts)
        excluded = {name: barred[name] for name in known} | dict.fromkeys(never, tuple(KINDS))
        first = found.pop("priority_hosts", ())
        found["priority_hosts"] = self._nodes(first, ("sync_routing", "priority_hosts"), hosts)
        self._check_disk(found)
        if self._problems:
            raise refusal(str(self._path), self._problems)
        return self._rules(found | {"excluded": excluded, "hosts": hosts})

    def consolidation(self, host: HostRules) -> ClusterRules:
        found = self._section("consolidation", CONSOLIDATION)
        self._document.problems = self._problems
        return self._rules(found | {"hosts": {host.name: host}})

    def _rules(self, found: dict[str, Any]) -> ClusterRules:
        from ringgossip.config.yaml_nodes import dotted

        for key, (path, count, why) in self._silent.items():
            # Emit one notice per key, however many hosts have it.
            where = dotted(path) if count == 1 else f"{path[0]}.*.{key}"
            times = f" (at {count} hosts)" if count > 1 else ""
            text = f"means nothing here: {why}{times}" if why else f"means nothing here{times}"
            self._notices.append(Notice(self._line(path), where, text))
        return ClusterRules(
            file=self._path.name,
            **found,
            lines=self._lines,
            notices=tuple(sorted(self._notices, key=lambda notice: notice.line)),
        )

    # --- sections -------------------------------------------------------------------------

    def _section(self, name: str, table: Mapping[str, tuple[str, Check]]) -> dict[str, Any]:
        given = self._mapping((name,))
        found: dict[str, Any] = {}
        for key, value in given.items():
            path: KeyPath = (name, key)
            if name == "consolidation" and key in CONSOLIDATION_SILENT:
                self._silence(key, path, CONSOLIDATION_SILENT[key])
            elif key not in table:
                self._unknown(path, table)
            elif value is not None:
                field, check = table[key]
                found |= self._read(path, value, check, field)
                self._lines[field] = self._document.keys[path].line
        for block, known in (("allowed_external_storage", "host"), ("excluded_hosts", "name")):
            entries = given.get(block)
            for index, entry in enumerate(entries if isinstance(entries, list) else ()):
                for key in entry if isinstance(entry, dict) else ():
                    path = (name, block, index, key)
                    if block == "allowed_external_storage" and key in ("path", "subdirs"):
                        self._silence(key, path, "replicas go below the data folder: give it with --data")
                    elif key not in (known, *receives()):
                        self._unknown(path, (known, *receives()))
        return found

    def _mapping(self, path: "KeyPath") -> dict[str, Any]:
        value: Any = self._document.value
        for step in path:
            value = value.get(step)
            if value is None:
                return {}
        if not isinstance(value, dict):
            self._problem(path, "must be a block of keys and values")
            return {}
        return value

    # --- hosts -------------------------------------------------------------------------------

    def _hosts(self) -> dict[str, HostRules]:
        hosts = {}
        for name in self._mapping(("hosts",)):
            try:
                check_node_name(name)
            except UsageError as error:
                self._notice(("hosts", name), f"left out: {error}")
                continue
            hosts[name] = self._host(name, self._mapping(("hosts", name)))
        return hosts

    def _host(self, name: str, given: dict[str, Any]) -> HostRules:
        found: dict[str, Any] = {}
        for key, value in given.items():
            path: KeyPath = ("hosts", name, key)
            if key in HOST_SILENT:
                self._silence(key, path, HOST_SILENT[key])
            elif key not in HOST:
                close = difflib.get_close_matches(key, [*HOST, *HOST_SILENT], n=1, cutoff=0.8)
                self._silence(key, path, f"did you mean {close[0]!r}?" if close else "")
            elif value is not None:
                found |= self._read(path, value, HOST[key], key)
                self._lines[f"hosts.{name}.{key}"] = self._document.keys[path].line
        if "storage_paths" in found:
            why = "replicas go below the data folder; to publish from these folders, write `share:`"
            self._silence("storage_paths", ("hosts", name, "storage_paths"), why)
        return HostRules(
            name=name,
            role="coordinator" if found.get("is_coordinator") else self._role(name, found.get("role")),
            state=self._state(name, found.get("status", "ready")),
            ephemeral=found.get("is_ephemeral", False),
            bandwidth=found.get("bandwidth_mbps"),
            addresses=self._addresses(name, found),
            reachable=not found.get("nat_blocked", False) and found.get("p2p_enabled", True),
            ssh=self._ssh(found),
            proxy_port=self._proxy_port(found),
            receives=not found.get("skip_sync_receive", False),
            shares_disk=self._shares_disk(name, found.get("storage_type")),
            storage_paths=found.get("storage_paths", {}),
            external_storage=found.get("use_external_storage"),
            their_role=found.get("role", ""),
            collects=found.get("consolidation_enabled"),
        )

    def _role(self, name: str, word: str | None) -> str:
        if word is None:
            return "selfplay"
        role = role_of(word)
        if role is not None:
            return role
        self._notice(("hosts", name, "role"), f"{word!r} is not a known role: the node counts as selfplay")
        return "selfplay"

    def _state(self, name: str, word: str) -> str:
        if word.lower() in STATES:
            return word.lower()
        self._notice(
            ("hosts", name, "status"), f"{word!r} is none of {', '.join(STATES)}: the node receives nothing"
        )
        return "suspended"

    def _shares_disk(self, name: str, word: str | None) -> bool:
        if word is None or word.lower() in _OWN_DISKS:
            return False
        if word.lower() in _SHARED_DISKS:
            return True
        self._notice(
            ("hosts", name, "storage_type"), f"{word!r} is unknown: the node is assumed not to share a disk"
        )
        return False

    def _ssh(self, found: Mapping[str, Any]) -> dict[str, Any]:
        """Return the SSH login settings, which are empty without `ssh_host`."""
        user, _, host = found.get("ssh_host", "").rpartition("@")
        login = {
            "host": host,
            "port": found.get("ssh_port"),
            "user": found.get("ssh_user") or user,
            "key": found.get("ssh_key"),
        }
        return {key: value for key, value in login.items() if value} if host else {}

    def _proxy_port(self, found: Mapping[str, Any]) -> int | None:
        """Return the SOCKS5 port. Either `socks5_port` or `needs_userspace_tailscale` enables it."""
        port: int | None = found.get("socks5_port")
        if not found.get("needs_userspace_tailscale", port is not None):
            return None
        return port or _PROXY_PORT

    def _addresses(self, name: str, found: Mapping[str, Any]) -> tuple[Address, ...]:
        addresses = []
        for key in ("tailscale_ip", "ssh_host"):
            if key in found:
                try:
                    # The file writes IPv6 addresses without brackets.
                    text = f"[{found[key]}]" if found[key].count(":") > 1 else found[key].rpartition("@")[2]
                    addresses.append(Address.parse(text, DEFAULT_PORT))
                except UsageError as error:
                    self._notice(("hosts", name, key), f"left out: {error}")
        return tuple(dict.fromkeys(addresses))

    # --- checks across keys -----------------------------------------------------------------------

    def _check_disk(self, found: dict[str, Any]) -> None:
        usual = ClusterRules(file="")
        stop = found.get("max_disk_usage_percent", usual.max_disk_usage_percent)
        resume = found.get("target_disk_usage_percent", usual.target_disk_usage_percent)
        if resume > stop:
            self._problem(
                ("sync_routing",), f"resumes at {resume:g} % but stops above {stop:g} %: nothing could resume"
            )

    def _nodes(
        self, names: Iterable[str], path: "KeyPath", hosts: Mapping[str, HostRules]
    ) -> tuple[str, ...]:
        """Return the valid node names in `names`. Names that are not hosts of this file cause a notice."""
        good = []
        for name in names:
            if name not in hosts:
                self._notice(path, f"{name!r} is not a host in this file")
            try:
                good.append(check_node_name(name))
            except UsageError:
                pass  # The invalid name was already reported above.
        return tuple(good)

    # --- errors and notices -----------------------------------------------------------------------

    def _read(self, path: "KeyPath", value: Any, check: Check, field: str) -> dict[str, Any]:
        try:
            return {field: check(value)}
        except ValueError as error:
            self._problem(path, str(error))
            return {}

    def _problem(self, path: "KeyPath", text: str) -> None:
        from ringgossip.config.yaml_nodes import Problem, dotted

        self._problems.append(Problem(self._document.place_of(path), dotted(path), text))

    def _line(self, path: "KeyPath") -> int:
        place = self._document.keys.get(path)
        return place.line if place is not None else self._document.place_of(path).line

    def _notice(self, path: "KeyPath", text: str) -> None:
        from ringgossip.config.yaml_nodes import dotted

        self._notices.append(Notice(self._line(path), dotted(path), text))

    def _unknown(self, path: "KeyPath", known: Any) -> None:
        close = difflib.get_close_matches(str(path[-1]), list(known), n=1, cutoff=0.75)
        hint = f"; did you mean {close[0]!r}?" if close else ""
        self._notice(path, f"means nothing here{hint}")

    def _silence(self, key: str, path: "KeyPath", why: str) -> None:
        first, count, _ = self._silent.get(key, (path, 0, why))
        self._silent[key] = (first, count + 1, why)


# --- one host's settings --------------------------------------------------------------------------
# Each derived setting remembers the line that it came from. `ringgossip config import` prints these settings,
# and `ringgossip peer --config distributed_hosts.yaml --node NAME` uses the same list directly, so what is
# printed is what runs.

# The older sync daemon's per-provider limits in MB/s, which apply to every hosts file.
PROVIDERS = {"runpod": 100, "nebius": 100, "vast": 50, "vultr": 75, "hetzner": 25}


@dataclass(frozen=True, slots=True)
class Setting:
    """One node.yaml setting. `line` is its source line in the hosts file; if None, `why` names the source."""

    key: str  # The node.yaml key; a key inside a block is written `block.key`.
    value: Any  # a plain YAML value
    line: int | None
    why: str = ""


@dataclass(frozen=True, slots=True)
class NodeRules:
    """The settings that the file implies for one node."""

    node: str
    file: str
    settings: tuple[Setting, ...]
    notices: tuple[Notice, ...]


def rules_for(rules: ClusterRules, node: str) -> NodeRules:
    """Return the settings of `node`. Raises `ConfigError` if the file has no such host."""
    host = rules.hosts.get(node)
    if host is None:
        close = difflib.get_close_matches(node, rules.hosts, n=1)
        hint = f"; did you mean {close[0]!r}?" if close else ""
        raise ConfigError(f"{rules.file}: hosts: there is no host {node!r}{hint}")
    writer = _Writer(rules, host)
    writer.write()
    return NodeRules(node, rules.file, tuple(writer.settings), tuple(writer.notices))


def collecting_rules(rules: ClusterRules, node: str) -> tuple[Setting, ...]:
    """Return those settings of `node` that say whether and how it collects games."""
    writer = _Writer(rules, rules.hosts[node])
    writer.collect()
    return tuple(writer.settings)


class _Writer:
    """Collects the settings of one host, in the order of node.yaml."""

    def __init__(self, rules: ClusterRules, host: HostRules) -> None:
        self._rules = rules
        self._host = host
        self.settings: list[Setting] = []
        self.notices = list(rules.notices)

    def write(self) -> None:
        rules, host = self._rules, self._host
        self._add("node", host.name, None, "as asked")
        self._of_host("role", host.role, "is_coordinator", "role")
        self._of_host("state", host.state, "status")
        self._of_host("ephemeral", host.ephemeral, "is_ephemeral")
        group = rules.storage_group(host.name)
        if group is not None:
            self._of_host("storage_group", group, "storage_type")
        if host.reachable and host.addresses:
            self._of_host("advertise", [str(each) for each in host.addresses], "tailscale_ip", "ssh_host")
        self._add("seeds", self._seeds(), rules.lines.get("hosts"), "the ready hosts of the file")
        if host.proxy_port is not None:
            proxy = f"socks5://127.0.0.1:{host.proxy_port}"
            self._of_host("proxy", proxy, "socks5_port", "needs_userspace_tailscale")
        logins = [{"node": each.name, **each.ssh} for each in self._others() if each.ssh]
        if logins:
            self._add("ssh", logins, rules.lines.get("hosts"), "used when no other route works")
        self._add_if_set("strategy", "strategy", rules.strategy)
        self._what_it_takes()
        if rules.enabled:
            self._add_if_set("copies", "replication_target", rules.replication_target)
        if rules.excluded:
            self._add("exclude", {name: list(kinds) for name, kinds in rules.excluded.items() if kinds},
                      self._line("excluded_hosts", "exclude_hosts"))  # fmt: skip
        self._add_if_set("priority_nodes", "priority_hosts", list(rules.priority_hosts))
        self._add_if_set("min_games_to_sync", "min_games_to_sync", rules.min_games_to_sync)
        self._add_if_set("disk.stop_percent", "max_disk_usage_percent", rules.max_disk_usage_percent)
        self._add_if_set("disk.resume_percent", "target_disk_usage_percent", rules.target_disk_usage_percent)
        self._add_with_default("disk.floor_percent", "min_free_disk_percent", rules.min_free_disk_percent)
        self._add_if_set("interval_seconds", "interval_seconds", rules.interval_seconds)
        self._add_if_set("gossip_interval_seconds", "gossip_interval_seconds", rules.gossip_interval_seconds)
        self._add_if_set("max_concurrent_syncs", "max_concurrent_syncs", rules.max_concurrent_syncs)
        self.collect()
        self._bandwidth()

    def _what_it_takes(self) -> None:
        rules, host = self._rules, self._host
        if not rules.enabled:
            line = rules.lines.get("enabled")
            self._add("want", [], line, "auto_sync.enabled is false: only what is asked for")
            self._add("copies", 0, line, "auto_sync.enabled is false")
        if not host.receives:
            self._of_host("receive", [], "skip_sync_receive")
            return
        allowed = {entry.host: entry.kinds for entry in rules.external_storage}
        if host.role != "coordinator":
            return
        if host.name in allowed and host.external_storage is not False:
            kinds = allowed[host.name]
            self._add("receive", list(kinds), rules.lines.get("external_storage"), "its external storage")
            barred = [kind for kind in kinds if kind in rules.excluded.get(host.name, ())]
            if barred:
                self._add_notice("external_storage", "sync_routing.allowed_external_storage",
                               f"{host.name} is excluded from {', '.join(barred)} all the same")  # fmt: skip
        elif host.external_storage:
            key = f"hosts.{host.name}.use_external_storage"
            text = "allows nothing without an entry in sync_routing.allowed_external_storage"
            self._add_notice(key, key, text)

    def collect(self) -> None:
        rules, host = self._rules, self._host
        if "collect" not in rules.lines:
            return
        line = self._line(
            f"hosts.{host.name}.consolidation_enabled", "collect_excluded", "collect_roles", "collect"
        )
        self._add("collect.enabled", rules.collects(host.name), line)
        self._add_if_set("collect.min_free_bytes", "collect_free_bytes", rules.collect_free_bytes)
        if rules.collect_at_once is not None:
            self._add_if_set("collect.games_at_once", "collect_at_once", min(rules.collect_at_once, 10_000))

    def _seeds(self) -> list[str]:
        ready = [each for each in self._others() if each.reachable]
        # If no host is directly reachable, use those that are reachable by SSH.
        ready = ready or [each for each in self._others() if each.ssh]
        return [str(address) for each in ready for address in each.addresses][:1000]

    def _others(self) -> list[HostRules]:
        """Return the other hosts that should be running a peer."""
        hosts = self._rules.hosts.values()
        return [each for each in hosts if each.name != self._host.name and each.state == "ready"]

    def _bandwidth(self) -> None:
        rules, host = self._rules, self._host
        limits = Bandwidth(
            hosts=tuple((each.name, each.bandwidth) for each in rules.hosts.values() if each.bandwidth),
            globs=rules.bandwidth_overrides,
            providers=tuple((name, mbps * 1e6) for name, mbps in PROVIDERS.items()),
            peer_bytes_per_second=rules.bandwidth_limit,
        )
        own = peer_limit(host.name, host.provider, limits)
        line = rules.lines.get(
            {
                "bandwidth.hosts": f"hosts.{host.name}.bandwidth_mbps",
                "bandwidth.globs": "bandwidth_overrides",
                "bandwidth.peer_bytes_per_second": "bandwidth_limit",
            }.get(own.key, "")
        )
        self._add("bandwidth.send_bytes_per_second", own.rate, line, own.rule)
        self._add("bandwidth.receive_bytes_per_second", own.rate, line, own.rule)
        if limits.hosts:
            first = next(f"hosts.{name}.bandwidth_mbps" for name, _ in limits.hosts)
            self._add("bandwidth.hosts", dict(limits.hosts), rules.lines.get(first))
        if limits.globs:
            self._add("bandwidth.globs", dict(limits.globs), rules.lines.get("bandwidth_overrides"))
        self._add("bandwidth.providers", dict(limits.providers), None, "built-in provider limits")
        self._add_with_default("bandwidth.peer_bytes_per_second", "bandwidth_limit", rules.bandwidth_limit)

    # --- adding --------------------------------------------------------------------------

    def _line(self, *keys: str) -> int | None:
        return next((self._rules.lines[key] for key in keys if key in self._rules.lines), None)

    def _add(self, key: str, value: Any, line: int | None, why: str = "") -> None:
        self.settings.append(Setting(key, value, line, why))

    def _of_host(self, key: str, value: Any, *theirs: str) -> None:
        line = self._line(*(f"hosts.{self._host.name}.{each}" for each in theirs))
        if line is not None:
            self._add(key, value, line)

    def _add_if_set(self, key: str, field: str, value: Any) -> None:
        """Add a setting only if the file sets it. For settings whose default equals ours."""
        if field in self._rules.lines:
            self._add(key, value, self._rules.lines[field])

    def _add_with_default(self, key: str, field: str, value: Any) -> None:
        """Add a setting even if the file omits it. For settings whose default differs from ours."""
        line = self._rules.lines.get(field)
        self._add(key, value, line, "" if line is not None else f"the default of {self._rules.file}")

    def _add_notice(self, field: str, key: str, text: str) -> None:
        self.notices.append(Notice(self._rules.lines.get(field, 1), key, text))


# --- as text -----------------------------------------------------------------------------

_BARE = re.compile(r"[A-Za-z][A-Za-z0-9._/-]*\Z")
_GUESSED = frozenset({"yes", "no", "true", "false", "on", "off", "null"})


def node_yaml(node: NodeRules, cluster: str, data: Path | str, credentials: Path | str) -> str:
    """Return the text of the node.yaml. It starts with the keys that a hosts file cannot provide."""
    lines = [f"# {node.file} as node {node.node} understands it. Bytes and seconds are the units."]
    for key, value, why in (
        ("cluster", cluster, "as given to `ringgossip init`"),
        ("data", str(data), "replicas and the index; not in the hosts file"),
        ("credentials", str(credentials), "what `ringgossip enroll` wrote"),
    ):
        lines.append(f"{key}: {_flow(value)}  # {why}")
    block = ""
    for setting in node.settings:
        top, _, inner = setting.key.partition(".")
        if inner and block != top:
            lines.append(f"{top}:")
        block = top
        lines += _entry_lines(f"  {inner}" if inner else top, setting, node.file)
    for notice in node.notices:
        lines.append(f"# notice: {notice}")
    return "\n".join(lines) + "\n"


def _entry_lines(key: str, setting: Setting, file: str) -> Iterable[str]:
    where = setting.why if setting.line is None else f"{file}:{setting.line}"
    if setting.line is not None and setting.why:
        where += f", {setting.why}"
    text, comment = _flow(setting.value), f"  # {where}"
    if len(key) + len(text) < 90 or not isinstance(setting.value, list | dict):
        return [f"{key}: {text}{comment}"]
    inside = "  " + " " * (len(key) - len(key.lstrip()))
    if isinstance(setting.value, dict):
        return [f"{key}:{comment}"] + [f"{inside}{_flow(k)}: {_flow(v)}" for k, v in setting.value.items()]
    return [f"{key}:{comment}"] + [f"{inside}- {_flow(entry)}" for entry in setting.value]


def _flow(value: Any) -> str:
    """Format a value as one line of flow-style YAML."""
    if isinstance(value, str):
        return value if _BARE.match(value) and value.lower() not in _GUESSED else json.dumps(value)
    if isinstance(value, dict):
        return "{" + ", ".join(f"{_flow(key)}: {_flow(entry)}" for key, entry in value.items()) + "}"
    if isinstance(value, list | tuple):
        if tuple(value) == tuple(KINDS):
            return "all"
        return "[" + ", ".join(_flow(entry) for entry in value) + "]"
    if value is None:
        return "null"
    if isinstance(value, bool):
        return str(value).lower()
    return str(int(value)) if float(value).is_integer() else repr(value)
