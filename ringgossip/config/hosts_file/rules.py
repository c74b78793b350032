"""What a hosts file says, as data in our units."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from ringgossip.config.settings import Rates, provider_of
from ringgossip.identity import Address


@dataclass(frozen=True, slots=True)
class Notice:
    """A warning about a key that is ignored, or has less effect than its author may expect."""

    line: int
    key: str
    text: str

    def __str__(self) -> str:
        """Return `line 12: key: text`."""
        return f"line {self.line}: {self.key}: {self.text}"


@dataclass(frozen=True, slots=True)
class Setting:
    """One node.yaml setting. `line` is its source line in the hosts file; if None, `why` names the source."""

    key: str  # The node.yaml key; a key inside a block is written `block.key`.
    value: Any  # a plain YAML value
    line: int | None
    why: str = ""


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
    path: str = ""  # its `ringrift_path`
    storage_paths: Mapping[str, str] = field(default_factory=dict, hash=False)
    external_storage: bool | None = None  # The host's `use_external_storage` value; None if not set.
    training_enabled: bool = False  # It gets training jobs, whatever its role.
    their_role: str = ""  # the role as written in the file
    collects: bool | None = None  # The host's `consolidation_enabled` value; None if not set.

    @property
    def provider(self) -> str:
        """The provider, taken from the prefix of the host's name."""
        return provider_of(self.name)

    @property
    def makes_models(self) -> bool:
        """Whether programs on this host may write models and training arrays."""
        return self.training_enabled or self.role in ("training", "coordinator")


@dataclass(frozen=True, slots=True)
class ExternalStorage:
    """A disk on which a coordinator may keep these kinds."""

    host: str
    kinds: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class S3Rules:
    """An enabled `sync_routing.s3` block, with the sync daemon's defaults."""

    bucket: str
    prefix: str = "consolidated"
    region: str = "us-east-1"
    writers: tuple[str, ...] = ()  # If empty, every host uploads.
    interval_seconds: float = 300.0
    pushed: tuple[str, ...]  # the kinds that writers upload
    pulled: tuple[str, ...]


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
    s3: S3Rules | None = None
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

    def receives(self, host: HostRules, kind: str) -> bool:
        """Return whether the file lets a host receive this kind."""
        if not host.receives or kind in self.excluded.get(host.name, ()):
            return False
        allowed = any(each.host == host.name and kind in each.kinds for each in self.external_storage)
        return host.role != "coordinator" or (allowed and host.external_storage is not False)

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


def role_of(word: str) -> str | None:
    """Map a role from the file to one of ours, or return None."""
    roles = ("training", "coordinator", "selfplay", "backbone", "proxy")
    return next((role for role in roles if role in word.lower()), None)
