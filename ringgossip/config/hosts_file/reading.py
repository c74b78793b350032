"""Parse a hosts file.

Each section has a table of the keys that we use. It maps a key to a field of `ClusterRules` and to a check
that returns the value in our units or raises `ValueError`.

Other programs read the same file, so an unknown key causes a notice, never an error or a guess. An invalid
value of a known key is an error with its line number. Our units are bytes and seconds: the file's "mbps"
values, which are megabytes per second, are converted to bytes per second.
"""

import difflib
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

from ringgossip.config.bucket import check_url
from ringgossip.config.checks import text, truth, unquoted
from ringgossip.config.hosts_file.bucket import S3_KINDS, bucket_url
from ringgossip.config.hosts_file.rules import (
    ClusterRules,
    ExternalStorage,
    HostRules,
    Notice,
    S3Rules,
    role_of,
)
from ringgossip.config.settings import STATES
from ringgossip.config.values import DEFAULT_PORT
from ringgossip.config.yaml_nodes import Document, KeyPath, Problem, dotted, read_document, refusal
from ringgossip.errors import ConfigError, UsageError
from ringgossip.identity import Address, check_node_name
from ringgossip.kinds import KINDS
from ringgossip.strategies import strategy_words

# In this file, "mbps" means megabytes per second.
MEGABYTE = 1e6

SECTIONS = ("auto_sync", "sync_routing", "consolidation", "hosts")

Check = Callable[[Any], Any]
# Known keys that we ignore, and why.
HOST_SILENT = {
    "is_container": "a peer that can only dial out can still serve data",
    "selfplay_enabled": "the role says what a node takes",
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
    entries = ((entry, ()) if isinstance(entry, str) else _entry(entry, "name") for entry in value)
    return {name: tuple(kind for kind in KINDS if kind not in allowed) for name, allowed in entries}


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


def _bucket(value: Any) -> str:
    if "/" in text(value):
        raise ValueError("must be the name of a bucket")
    return str(value)


def _prefix(value: Any) -> str:
    return "" if value == "" else text(value)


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
S3: dict[str, tuple[str, Check]] = {
    "enabled": ("enabled", truth),
    "bucket": ("bucket", _bucket),
    "prefix": ("prefix", _prefix),
    "region": ("region", text),
    "push_enabled_hosts": ("writers", _names),
    "sync_interval": ("interval_seconds", _between(0, 86400)),
    "pull_games": ("pull_games", truth),
    "pull_models": ("pull_models", truth),
    "pull_training_npz": ("pull_npz", truth),
    **{f"primary_for_{kind}": (f"push_{kind}", truth) for kind in S3_KINDS},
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
    "training_enabled": truth,
    "skip_sync_receive": truth,
    "is_coordinator": truth,
    "use_external_storage": truth,
    "storage_paths": _paths,
    "ringrift_path": text,
    "consolidation_enabled": truth,
}


def is_hosts_file(value: Any) -> bool:
    """Return whether a YAML document is a `distributed_hosts.yaml` rather than a node.yaml."""
    # A node.yaml may have `consolidation:` too, and its `node` may come from the environment.
    sections = [key for key in SECTIONS if key != "consolidation"]
    return isinstance(value, dict) and "node" not in value and any(key in value for key in sections)


def read_hosts_file(path: Path, document: Document | None = None) -> ClusterRules:
    """Parse the file at `path`, or `document` if the caller has already read it.

    Raises `ConfigError` with one line per invalid value.
    """
    return _Reader(path, document or read_document(path)).rules()


def read_consolidation(path: Path, document: Document, host: HostRules) -> ClusterRules:
    """Parse the `consolidation:` block of a node.yaml, as if in a hosts file that lists only `host`.

    Errors are added to `document.problems`.
    """
    return _Reader(path, document).consolidation(host)


class _Reader:
    """Parses one document and collects its errors and notices."""

    def __init__(self, path: Path, document: Document) -> None:
        self._path = path
        self._document = document
        self._problems: list[Problem] = list(document.problems)
        self._notices: list[Notice] = []
        # Ignored key -> (first occurrence, count, reason).
        self._silent: dict[str, tuple[KeyPath, int, str]] = {}
        self._lines: dict[str, int] = {}

    def rules(self) -> ClusterRules:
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
        found["s3"] = self._s3(hosts)
        self._check_disk(found)
        if self._problems:
            raise refusal(str(self._path), self._problems)
        return self._rules(found | {"excluded": excluded, "hosts": hosts})

    def consolidation(self, host: HostRules) -> ClusterRules:
        found = self._section("consolidation", CONSOLIDATION)
        self._document.problems = self._problems
        return self._rules(found | {"hosts": {host.name: host}})

    def _rules(self, found: dict[str, Any]) -> ClusterRules:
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
            elif path == ("sync_routing", "s3"):
                continue  # read by `_s3`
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

    def _s3(self, hosts: Mapping[str, HostRules]) -> S3Rules | None:
        """Read `sync_routing.s3`. A mistake in it is only a notice, since a peer runs without the block."""
        block: KeyPath = ("sync_routing", "s3")
        routing, found, where = self._document.value.get(block[0]), {}, block
        given = routing.get(block[1]) if isinstance(routing, dict) else None
        if given is None:
            return None
        self._lines["s3"] = self._line(block)
        try:
            if not isinstance(given, dict):
                raise ValueError("must be a block of keys and values")
            for key, value in given.items():
                where = (*block, key)
                if key not in S3:
                    self._unknown(where, S3)
                elif value is not None:
                    field, check = S3[key]
                    found[field], self._lines[f"s3.{field}"] = check(value), self._line(where)
            where = block
            if not found.pop("enabled", True):
                return None
            if "bucket" not in found:
                raise ValueError("it names no `bucket`")
            pushed = tuple(kind for kind in S3_KINDS if found.pop(f"push_{kind}", True))
            pulled = tuple(kind for kind in S3_KINDS if found.pop(f"pull_{kind}", True))
            s3 = S3Rules(**found, pushed=pushed, pulled=pulled)
            check_url(bucket_url(s3.bucket, s3.prefix))
        except ValueError as error:
            self._notice(where, f"the bucket is left out: {error}")
            return None
        self._nodes(s3.writers, (*block, "push_enabled_hosts"), hosts)
        return s3

    def _mapping(self, path: KeyPath) -> dict[str, Any]:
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
        role = "coordinator" if found.get("is_coordinator") else found.get("role", "selfplay")
        return HostRules(
            name=name,
            role=self._role(name, role),
            state=self._state(name, found.get("status", "ready")),
            ephemeral=found.get("is_ephemeral", False),
            bandwidth=found.get("bandwidth_mbps"),
            addresses=self._addresses(name, found),
            reachable=not found.get("nat_blocked", False) and found.get("p2p_enabled", True),
            ssh=self._ssh(found),
            proxy_port=self._proxy_port(found),
            receives=not found.get("skip_sync_receive", False),
            shares_disk=self._shares_disk(name, found.get("storage_type")),
            path=found.get("ringrift_path", ""),
            storage_paths=found.get("storage_paths", {}),
            external_storage=found.get("use_external_storage"),
            training_enabled=found.get("training_enabled", False),
            their_role=found.get("role", ""),
            collects=found.get("consolidation_enabled"),
        )

    def _role(self, name: str, word: str) -> str:
        if role := role_of(word):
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

    def _nodes(self, names: Iterable[str], path: KeyPath, hosts: Mapping[str, HostRules]) -> tuple[str, ...]:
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

    def _read(self, path: KeyPath, value: Any, check: Check, field: str) -> dict[str, Any]:
        try:
            return {field: check(value)}
        except ValueError as error:
            self._problem(path, str(error))
            return {}

    def _problem(self, path: KeyPath, text: str) -> None:
        self._problems.append(Problem(self._document.position_of(path), dotted(path), text))

    def _line(self, path: KeyPath) -> int:
        position = self._document.keys.get(path)
        return position.line if position is not None else self._document.position_of(path).line

    def _notice(self, path: KeyPath, text: str) -> None:
        self._notices.append(Notice(self._line(path), dotted(path), text))

    def _unknown(self, path: KeyPath, known: Any) -> None:
        close = difflib.get_close_matches(str(path[-1]), list(known), n=1, cutoff=0.75)
        hint = f"; did you mean {close[0]!r}?" if close else ""
        self._notice(path, f"means nothing here{hint}")

    def _silence(self, key: str, path: KeyPath, why: str) -> None:
        first, count, _ = self._silent.get(key, (path, 0, why))
        self._silent[key] = (first, count + 1, why)
