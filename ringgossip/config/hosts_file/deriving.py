"""Derive one host's settings from a hosts file.

Each derived setting remembers the line that it came from. `ringgossip config import` prints these settings,
and `ringgossip peer --config distributed_hosts.yaml --node NAME` uses the same list directly, so what is
printed is what runs. The exceptions are in `folders.py` and `bucket.py`.
"""

from dataclasses import dataclass
from typing import Any

from ringgossip.config.checks import did_you_mean
from ringgossip.config.hosts_file.bucket import bucket_notices, bucket_settings
from ringgossip.config.hosts_file.folders import DEFAULT_PATH, suggest_deliver, suggest_share, suggest_want
from ringgossip.config.hosts_file.rules import ClusterRules, HostRules, Notice, Setting
from ringgossip.config.settings import Bandwidth, peer_limit
from ringgossip.errors import ConfigError

# The older sync daemon's per-provider limits in MB/s, which apply to every hosts file.
PROVIDERS = {"runpod": 100, "nebius": 100, "vast": 50, "vultr": 75, "hetzner": 25}


@dataclass(frozen=True, slots=True)
class NodeRules:
    """The settings that the file implies for one node."""

    node: str
    file: str
    settings: tuple[Setting, ...]
    notices: tuple[Notice, ...]
    suggestions: tuple[Setting, ...]  # `share`, `deliver` and `want`, which apply only on request
    bucket: tuple[Setting, ...] = ()  # printed, but not applied to a peer that runs from the hosts file


def rules_for(rules: ClusterRules, node: str) -> NodeRules:
    """Return the settings of `node`. Raises `ConfigError` if the file has no such host."""
    host = rules.hosts.get(node)
    if host is None:
        raise ConfigError(f"{rules.file}: hosts: there is no host {node!r}{did_you_mean(node, rules.hosts)}")
    writer = _Writer(rules, host)
    writer.write()
    notices = (*writer.notices, *bucket_notices(rules, host))
    suggestions, bucket = _suggestions(rules, host), bucket_settings(rules, host)
    return NodeRules(node, rules.file, tuple(writer.settings), notices, suggestions, bucket)


def _suggestions(rules: ClusterRules, host: HostRules) -> tuple[Setting, ...]:
    line = rules.lines.get(f"hosts.{host.name}.ringrift_path")
    why = "from ringrift_path" if line else f"the host has no ringrift_path: {DEFAULT_PATH} is assumed"
    found = {
        "share": suggest_share(host),
        "deliver": suggest_deliver(rules, host),
        "want": suggest_want(rules, host),
    }
    return tuple(Setting(key, entries, line, why) for key, entries in found.items() if entries)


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
