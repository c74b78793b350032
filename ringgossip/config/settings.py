"""The keys of node.yaml as dataclasses, with their defaults and allowed values.

Each field's metadata holds its unit and description, which `ringgossip config` prints. Units are seconds and
bytes unless stated otherwise. Maps are tuples of pairs, so that they keep the file's order and can be
compared and hashed.

The checks here also apply to a `PeerConfig` built in code. A file is additionally validated key by key
(`schema`), so that errors have line numbers. Kinds are defined in `ringgossip/kinds.py`, and strategies in
`ringgossip/strategies.py`.
"""

from collections.abc import Iterator, Mapping
from dataclasses import MISSING, Field, dataclass, field, fields
from fnmatch import fnmatchcase
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote, urlsplit

from ringgossip.errors import UsageError
from ringgossip.identity import Address, check_cluster_name, check_node_name
from ringgossip.kinds import KINDS
from ringgossip.strategies import PLANS, strategy_words

if TYPE_CHECKING:
    from _typeshed import DataclassInstance

# --- the proxy --------------------------------------------------------------------------------
# The SOCKS5 proxy for outbound connections, such as `socks5://127.0.0.1:1055`.

# `socks5h` means that the proxy resolves host names, which we request with either scheme.
_SCHEMES = ("socks5", "socks5h")
_MAX_FIELD_BYTES = 255  # bytes of a name or password (RFC 1929)


def is_socks(text: str) -> bool:
    """Return whether `text` is a SOCKS5 URL."""
    scheme, colon, _ = text.partition("://")
    return bool(colon) and scheme.lower() in _SCHEMES


@dataclass(frozen=True, slots=True)
class Proxy:
    """A SOCKS5 proxy's address and optional login."""

    address: Address
    user: str = ""
    password: str = field(default="", repr=False)

    @classmethod
    def parse(cls, text: str) -> "Proxy":
        """Parse `socks5://[USER:PASSWORD@]HOST:PORT`. Raises `UsageError`, without the password."""
        example = "write socks5://HOST:PORT, for example socks5://127.0.0.1:1055"
        if not is_socks(text):
            raise UsageError(f"is not a SOCKS5 proxy: {example}")
        try:
            parts = urlsplit(text)
            host, port = parts.hostname, parts.port or 1080
        except ValueError:
            host = None
        if not host:
            raise UsageError(f"has no valid host and port: {example}")
        if parts.path.strip("/") or parts.query or parts.fragment:
            raise UsageError(f"has more than a host and a port: {example}")
        user, password = unquote(parts.username or ""), unquote(parts.password or "")
        if max(len(user.encode()), len(password.encode())) > _MAX_FIELD_BYTES:
            raise UsageError(f"has a name or password of more than {_MAX_FIELD_BYTES} bytes")
        address = Address.parse(f"[{host}]:{port}" if ":" in host else f"{host}:{port}")
        return cls(address, user, password)

    def __str__(self) -> str:
        """Return the URL, with the password masked."""
        secret = ":***" if self.password else ""
        return f"socks5://{f'{self.user}{secret}@' if self.user else ''}{self.address}"


# --- the keys ---------------------------------------------------------------------------------

# A backbone or proxy node stores the replicas assigned to it, and requests nothing for itself.
ROLES = ("selfplay", "training", "coordinator", "backbone", "proxy")
# Values of `state:`. A node receives artifacts only while it is `ready`.
STATES = ("ready", "offline", "retired", "terminated", "archived", "setup", "suspended")
# The priority levels, from the least urgent to the most urgent.
PRIORITIES = ("background", "low", "normal", "high", "critical")
# Providers whose termination notices we can read.
CLOUDS = ("aws", "gcp", "azure")
CONGESTION_CONTROLS = ("bbr", "system")
MAX_STREAMS_PER_PEER = 64

Rates = tuple[tuple[str, float], ...]

DEFAULT_PORT = 7946
MAX_PATIENCE = 60.0


def provider_of(node: str) -> str:
    """Return the provider implied by a node's name: the prefix before the first `-`."""
    return node.partition("-")[0]


def about(meaning: str, unit: str = "") -> dict[str, str]:
    """Return a field's metadata."""
    return {"meaning": meaning, "unit": unit}


@dataclass(frozen=True, slots=True, kw_only=True)
class ShareFolder:
    """A folder whose finished files are published."""

    kind: str = field(metadata=about(", ".join(KINDS)))
    folder: Path = field(metadata=about("where the files appear"))
    match: str = field(default="*", metadata=about("glob that a file's path below the folder must match"))
    settle_seconds: float = field(
        # The default is an estimate: longer than a writer pauses on a slow disk, yet barely noticeable.
        default=5.0,
        metadata=about("a file not renamed into place must stay still this long", "seconds"),
    )
    metadata: Mapping[str, str | int | float | bool] = field(
        default_factory=dict,
        hash=False,
        metadata=about("published with every file: board_type, num_players, quality, ..."),
    )
    fetch: str = field(
        default="",
        metadata=about("HOST:FOLDER of a machine without a peer, from where rsync brings the files"),
    )

    folders: bool = field(
        default=False,
        metadata=about("publish each folder whose path matches as one version, and no single files"),
    )
    as_: str = field(  # This key is spelled `as` in node.yaml.
        default="",
        metadata=about("publish each match as the next version of this one name"),
    )

    def name_of(self, path: str) -> str:
        """Return the artifact name for a matching file or folder. `path` is relative to the shared folder."""
        return self.as_.removesuffix("/") + "/" * self.folders if self.as_ else path

    def __post_init__(self) -> None:
        if self.folders and KINDS[self.kind].live:
            raise UsageError(f"folders: {self.kind} are published one by one, not as a folder")
        if self.as_ and KINDS[self.kind].live:
            raise UsageError(f"as: each file of {self.kind} needs a name of its own")
        if self.as_.endswith("/") and not self.folders:
            raise UsageError(f"as: {self.as_!r} names a folder: add `folders: true`, or remove the slash")
        host, colon, folder = self.fetch.partition(":")
        if self.fetch and not (colon and folder and host and not host.startswith("-")):
            raise UsageError(f"fetch: {self.fetch!r} is not written as HOST:FOLDER")
        if self.fetch and KINDS[self.kind].live:
            raise UsageError(
                f"fetch: {self.kind} are written to while rsync reads them: run a peer on {host} instead"
            )


@dataclass(frozen=True, slots=True, kw_only=True)
class SshHost:
    """The SSH login for another node, used when no other route reaches its peer."""

    node: str = field(metadata=about("its name in the cluster"))
    host: str = field(default="", metadata=about("host name or alias of ssh; none: the node's name"))
    port: int | None = field(default=None, metadata=about("port of ssh there"))
    user: str = field(default="", metadata=about("user there"))
    key: Path | None = field(default=None, metadata=about("private key"))
    data: Path | None = field(default=None, metadata=about("the peer's data folder there; none: as here"))
    command: str = field(default="ringgossip", metadata=about("shell command that runs ringgossip there"))


@dataclass(frozen=True, slots=True, kw_only=True)
class Bandwidth:
    """Bandwidth limits for this node in total and per peer. None means no limit."""

    send_bytes_per_second: float | None = field(default=None, metadata=about("total sent", "bytes/second"))
    receive_bytes_per_second: float | None = field(
        default=None, metadata=about("total received", "bytes/second")
    )
    hosts: Rates = field(default=(), metadata=about("with one node, each direction", "bytes/second"))
    globs: Rates = field(
        default=(), metadata=about("with nodes whose name matches; the first match counts", "bytes/second")
    )
    providers: Rates = field(
        default=(), metadata=about("with nodes of a provider, each direction", "bytes/second")
    )
    peer_bytes_per_second: float | None = field(
        default=None, metadata=about("with any other node, each direction", "bytes/second")
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class Budget:
    """Egress budgets, for nodes that pay for outbound traffic. None means no budget."""

    send_bytes_per_day: int | None = field(default=None, metadata=about("sent in one UTC day", "bytes"))
    send_bytes_per_month: int | None = field(default=None, metadata=about("sent in one UTC month", "bytes"))


@dataclass(frozen=True, slots=True, kw_only=True)
class Forward:
    """Limits on relaying between two nodes that cannot reach each other."""

    enabled: bool = field(default=True, metadata=about("relay links and messages between other nodes"))
    bytes_per_second: float | None = field(default=None, metadata=about("max relayed", "bytes/second"))
    bytes_per_day: int = field(
        # The default is an estimate: ten times the largest database seen so far.
        default=10**12,
        metadata=about("max relayed in one UTC day", "bytes"),
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class Streams:
    """The TCP connections that carry chunks. Raises `UsageError` for an impossible value."""

    per_peer: int = field(default=16, metadata=about("to one node at most", "connections"))
    total: int = field(default=128, metadata=about("to all nodes together at most", "connections"))
    congestion: str = field(default="bbr", metadata=about("congestion control on links that are not local"))

    def __post_init__(self) -> None:
        if not 1 <= self.per_peer <= MAX_STREAMS_PER_PEER:
            raise UsageError(f"per_peer: must be from 1 to {MAX_STREAMS_PER_PEER}, not {self.per_peer!r}")
        if self.total < 1:
            raise UsageError(f"total: must be at least 1, not {self.total!r}")
        if self.congestion not in CONGESTION_CONTROLS:
            raise UsageError(f"congestion: {self.congestion!r} is none of {', '.join(CONGESTION_CONTROLS)}")


@dataclass(frozen=True, slots=True, kw_only=True)
class Memory:
    """Memory limits of the peer's process."""

    in_flight_bytes: int = field(
        default=64 * 1024 * 1024, metadata=about("chunks requested or held in memory", "bytes")
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskRules:
    """When a node stops receiving because its disk is filling up. Raises `UsageError` for invalid values.

    Receiving stops only if the disk is above `stop_percent` and also has less than `min_free_bytes` free. A
    percentage alone once blocked a cluster for five days with 228 GB free.
    """

    stop_percent: float = field(
        default=70.0, metadata=about("stop games and npz above this, if below min_free_bytes", "%")
    )
    resume_percent: float = field(default=60.0, metadata=about("resume receiving at this usage", "%"))
    min_free_bytes: int = field(
        # The default is an estimate, just above the largest database seen so far (89 GB).
        default=100 * 10**9,
        metadata=about("stop_percent applies only with less free space than this", "bytes"),
    )
    floor_percent: float = field(
        default=0.0, metadata=about("always stop games and npz below this free share", "%")
    )
    floor_bytes: int = field(
        default=2 * 2**30, metadata=about("receive nothing below this free space", "bytes")
    )

    def __post_init__(self) -> None:
        if not 0 < self.resume_percent <= self.stop_percent <= 100:
            raise UsageError(
                f"resume_percent {self.resume_percent:g} must be above 0 and at most stop_percent "
                f"{self.stop_percent:g}, and that at most 100"
            )
        if not 0 <= self.floor_percent < 100 or self.min_free_bytes < 0 or self.floor_bytes < 0:
            raise UsageError("floor_bytes and floor_percent must be 0 or more, and floor_percent below 100")


@dataclass(frozen=True, slots=True, kw_only=True)
class Keep:
    """Limits on the replicas of one kind in the store. Source files never count. None means no limit."""

    kind: str = field(metadata=about(", ".join(KINDS)))
    newest: int | None = field(default=None, metadata=about("artifacts kept, the newest", "artifacts"))
    seconds: float | None = field(default=None, metadata=about("age at which to evict a copy", "seconds"))
    bytes: int | None = field(default=None, metadata=about("size of all copies together", "bytes"))


@dataclass(frozen=True, slots=True, kw_only=True)
class RetentionRule:
    """How long this node's own artifacts stay available in the whole cluster. None: no limit."""

    kind: str = field(metadata=about(", ".join(KINDS)))
    match: str = field(default="*", metadata=about("glob that the artifact's name must match"))
    versions: int | None = field(default=None, metadata=about("versions that holders keep", "versions"))
    newest: int | None = field(default=None, metadata=about("matching names that stay", "artifacts"))
    seconds: int | None = field(default=None, metadata=about("lifetime after the last version", "seconds"))

    def __post_init__(self) -> None:
        if self.versions is None and self.newest is None and self.seconds is None:
            raise UsageError("a retention rule needs `versions`, `newest` or `seconds`")
        check_terms(self.versions, self.seconds)
        if self.newest is not None and self.newest < 1:
            raise UsageError(f"newest must be at least 1, not {self.newest}")


MAX_VERSIONS = 1000  # the most versions of one artifact that its author can ask holders to keep
MAX_LIFETIME = 100 * 366 * 86400


def check_terms(versions: int | None, lifetime: float | None) -> None:
    """Raise `UsageError` if the number of versions to keep or the lifetime (seconds) is out of range."""
    if versions is not None and (type(versions) is not int or not 1 <= versions <= MAX_VERSIONS):
        raise UsageError(f"the number of versions to keep must be from 1 to {MAX_VERSIONS}, not {versions!r}")
    if lifetime is not None and not 1 <= lifetime <= MAX_LIFETIME:
        raise UsageError(f"the time until expiry must be from 1 second to 100 years, not {lifetime!r} s")


@dataclass(frozen=True, slots=True, kw_only=True)
class Scrub:
    """Background re-verification of stored copies, which detects silent disk corruption."""

    bytes_per_second: int = field(
        # The default is an estimate. It verifies 700 GB per day and uses less than 1 % of a core.
        default=8 * 1024 * 1024,
        metadata=about("max read rate, lower during transfers; 0: off", "bytes/second"),
    )
    rest_seconds: float = field(default=6 * 3600.0, metadata=about("pause between passes", "seconds"))


@dataclass(frozen=True, slots=True, kw_only=True)
class CollectTable:
    """A table whose rows are collected like games, together with all rows that refer to them."""

    root: str = field(metadata=about("the table to which the others refer"))
    by: tuple[str, ...] = field(
        default=(),
        metadata=about("columns whose values each get a separate database; by default all rows share one"),
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class Collect:
    """Settings for merging all games that this node receives into one database."""

    enabled: bool = field(default=False, metadata=about("merge the games of all databases"))
    min_free_bytes: int = field(
        default=2 * 2**30, metadata=about("pause and warn below this free space", "bytes")
    )
    games_at_once: int = field(
        # The default is an estimate: about 6 MB of small games. A program that also writes to the database
        # then waits a few tenths of a second for one transaction.
        default=250,
        metadata=about("max per transaction", "games"),
    )
    tables: tuple[CollectTable, ...] = field(default=(), metadata=about("what is collected beside games"))
    max_game_bytes: int = field(default=64 * 2**20, metadata=about("a larger game is skipped", "bytes"))


@dataclass(frozen=True, slots=True, kw_only=True)
class Termination:
    """Where to poll for the provider's termination notice, which starts a drain."""

    file: Path | None = field(default=None, metadata=about("a file that appears"))
    url: str | None = field(default=None, metadata=about("an http URL that answers 200"))
    provider: str | None = field(
        default=None, metadata=about("aws, gcp or azure: ask its metadata service for spot interruptions")
    )
    endpoint: str | None = field(
        default=None, metadata=about("where that service is, if not at its documented address")
    )
    every_seconds: float = field(default=5.0, metadata=about("polling interval", "seconds"))

    def __post_init__(self) -> None:
        if self.provider is not None and self.provider not in CLOUDS:
            raise UsageError(f"provider: {self.provider!r} is none of {', '.join(CLOUDS)}")
        if self.endpoint is not None and self.provider is None:
            raise UsageError(f"endpoint: needs a provider, for example provider: {CLOUDS[0]}")


@dataclass(frozen=True, slots=True)
class Limit:
    """A bandwidth limit and its source. `rate` is bytes per second in each direction; None: no limit."""

    rate: float | None
    key: str  # the node.yaml key that sets it
    rule: str  # an explanation for the user


def peer_limit(name: str, provider: str, bandwidth: Bandwidth) -> Limit:
    """Return the bandwidth limit for the node `name`. `provider` comes from its node metadata."""
    for host, rate in bandwidth.hosts:
        if host == name:
            return Limit(rate, "bandwidth.hosts", "its own limit")
    for pattern, rate in bandwidth.globs:
        if fnmatchcase(name, pattern):
            return Limit(rate, "bandwidth.globs", f"it matches {pattern!r}")
    for who, rate in bandwidth.providers:
        # Files and node names spell providers in different cases.
        if who.lower() == provider.lower():
            return Limit(rate, "bandwidth.providers", f"the limit of provider {who}")
    key = "bandwidth.peer_bytes_per_second"
    rate_of_all = bandwidth.peer_bytes_per_second
    return Limit(rate_of_all, key, "no limit" if rate_of_all is None else "the default per-peer limit")


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerConfig:
    """The complete configuration of one peer. Construct it directly or with `load_config`.

    Raises `UsageError` for invalid values.
    """

    # --- identity ---------------------------------------------------------------------------------
    cluster: str = field(metadata=about("name of the cluster, as given to `init`"))
    node: str = field(metadata=about("name of this node, as given to `enroll`"))
    role: str = field(default="selfplay", metadata=about(f"one of {', '.join(ROLES)}"))
    state: str = field(default="ready", metadata=about("ready takes part; any other word receives nothing"))
    ephemeral: bool = field(default=False, metadata=about("may vanish at any time; SIGTERM drains"))
    provider: str = field(default="", metadata=about("hosting provider; else the name's prefix before '-'"))
    storage_group: str | None = field(
        default=None, metadata=about("peers with the same value share a disk (NFS)")
    )

    shared_folder: Path | None = field(
        default=None, metadata=about("where that disk is mounted; none: the mount that holds `data`")
    )

    # --- folders ----------------------------------------------------------------------------------
    data: Path = field(metadata=about("folder of replicas, partial files and the index; made if missing"))
    credentials: Path = field(metadata=about("folder that `enroll` wrote"))

    # --- network ----------------------------------------------------------------------------------
    listen: Address = field(
        default=Address("0.0.0.0", DEFAULT_PORT),
        metadata=about("address of TCP and UDP; port 0: any free one"),
    )
    advertise: tuple[Address, ...] = field(
        default=(), metadata=about("addresses advertised to peers, if ports are mapped")
    )
    seeds: tuple[Address, ...] = field(default=(), metadata=about("peers to contact at startup"))
    proxy: Proxy | None = field(
        default=None, metadata=about("SOCKS5 proxy, the only way into a Tailscale that runs in user space")
    )
    ssh: tuple[SshHost, ...] = field(
        default=(), metadata=about("nodes that may be reached by ssh, when nothing else works")
    )
    patience: float = field(
        default=15.0,
        metadata=about(
            "how long an embedded peer may stall before it is declared dead; at most 60", "seconds"
        ),
    )

    # --- replication ------------------------------------------------------------------------------
    strategy: str = field(default="auto", metadata=about(", ".join(strategy_words())))
    share: tuple[ShareFolder, ...] = field(default=(), metadata=about("folders to publish from"))
    want: tuple[str, ...] | None = field(
        default=None, metadata=about("kinds this node pulls; none: as its role says")
    )
    receive: tuple[str, ...] | None = field(
        default=None, metadata=about("kinds this node may be given; none: as the rules say")
    )
    copies: int = field(default=3, metadata=about("copies wanted beside the origin's own", "copies"))
    copies_per_kind: tuple[tuple[str, int], ...] = field(
        default=(), metadata=about("copies wanted of one kind", "copies")
    )
    exclude: tuple[tuple[str, tuple[str, ...]], ...] = field(
        default=(), metadata=about("nodes that receive nothing, or none of these kinds")
    )
    priority_nodes: tuple[str, ...] = field(
        default=(), metadata=about("nodes that get a higher weight and count as training nodes")
    )
    min_games_to_sync: int = field(
        default=10, metadata=about("a database with fewer games is not pushed, only offered", "games")
    )
    disk: DiskRules = field(default=DiskRules(), metadata=about("when a filling disk stops receiving"))
    keep: tuple[Keep, ...] = field(default=(), metadata=about("how much of a kind stays; none: everything"))
    retention: tuple[RetentionRule, ...] = field(
        default=(), metadata=about("how long our artifacts stay in the cluster; none: for ever")
    )

    # --- intervals and limits ---------------------------------------------------------------------
    # While the intervals below keep their defaults, each replication strategy uses its own interval.
    interval_seconds: float = field(
        default=PLANS["hybrid"].interval, metadata=about("retry interval for missing copies", "seconds")
    )
    ephemeral_interval_seconds: float = field(
        default=PLANS["ephemeral"].interval,
        metadata=about("the same for an ephemeral node's artifacts", "seconds"),
    )
    min_interval_seconds: float = field(
        default=2.0, metadata=about("shortest time between two publications of a shared file", "seconds")
    )
    gossip_interval_seconds: float = field(
        default=15.0, metadata=about("longest time between two comparisons of catalogs", "seconds")
    )
    sync_timeout_seconds: float = field(
        default=300.0, metadata=about("how long a `sync` tries before it reports", "seconds")
    )
    # The default comes from the older sync daemon, whose hosts file explicitly sets 12 (its environment
    # variable has 6).
    max_concurrent_syncs: int = field(
        default=12,
        metadata=about("concurrent downloads; more urgent ones may exceed this", "artifacts"),
    )
    batch_size: int | None = field(
        default=None, metadata=about("chunks one request asks for; none: about a MiB", "chunks")
    )
    parallel: int = field(default=4, metadata=about("holders dialed at once for one download", "holders"))
    drain_seconds: float = field(
        # The default ends the drain before Docker kills the process, 10 s after SIGTERM.
        default=8.0,
        metadata=about("deadline of the drain at SIGTERM", "seconds"),
    )
    bandwidth: Bandwidth = field(default=Bandwidth(), metadata=about("limits; none: no limit"))
    budget: Budget = field(default=Budget(), metadata=about("egress budgets; none: no budget"))
    forward: Forward = field(default=Forward(), metadata=about("limits on relaying for other nodes"))
    streams: Streams = field(default=Streams(), metadata=about("connections that carry chunks"))
    memory: Memory = field(default=Memory(), metadata=about("memory limits"))

    scrub: Scrub = field(default=Scrub(), metadata=about("background verification of stored copies"))

    collect: Collect = field(default=Collect(), metadata=about("one database of all games"))

    # --- termination ------------------------------------------------------------------------------
    termination: Termination = field(
        default=Termination(), metadata=about("where to poll for a termination notice")
    )

    # --- HTTP endpoints ---------------------------------------------------------------------------
    status: Address | None = field(default=None, metadata=about("HTTP status, health and metrics; none: off"))
    status_names: tuple[str, ...] = field(
        default=(), metadata=about("further host names under which `status` answers")
    )
    chunks: Address | None = field(
        default=None, metadata=about("HTTPS for files, and for peers that cannot use `listen`; none: off")
    )

    origins: Mapping[str, str] = field(
        default_factory=dict,
        compare=False,
        metadata=about("key -> `node.yaml:12`, `environment NAME` or `default`"),
    )
    notices: tuple[str, ...] = field(
        default=(), compare=False, metadata=about("keys that mean nothing here, or not yet")
    )

    def __post_init__(self) -> None:
        check_cluster_name(self.cluster)
        check_node_name(self.node)
        for word, allowed, key in (
            (self.role, ROLES, "role"),
            (self.state, STATES, "state"),
            (self.strategy, strategy_words(), "strategy"),
        ):
            if word not in allowed:
                raise UsageError(f"{key}: {word!r} is none of {', '.join(allowed)}")
        if not 0 < self.patience <= MAX_PATIENCE:
            raise UsageError(f"patience: {self.patience} is not above 0 and at most {MAX_PATIENCE:g} s")
        kinds = [*(self.want or ()), *(self.receive or ()), *(kind for kind, _ in self.copies_per_kind)]
        kinds += [folder.kind for folder in self.share] + [rule.kind for rule in self.keep]
        kinds += [rule.kind for rule in self.retention]
        kinds += [kind for _, excluded in self.exclude for kind in excluded]
        for kind in kinds:
            if kind not in KINDS:
                raise UsageError(f"{kind!r} is not a kind of artifact: use one of {', '.join(KINDS)}")
        if not self.provider:
            object.__setattr__(self, "provider", provider_of(self.node))

    def copies_of(self, kind: str) -> int:
        """Return how many copies of this kind are wanted, the origin's own not counted."""
        return dict(self.copies_per_kind).get(kind, self.copies)

    def origin(self, key: str) -> str:
        """Return the source of `key`, which is dotted for blocks: `bandwidth.send_bytes_per_second`."""
        return self.origins.get(key, "default" if self.origins else "the program")


# The keys whose values are blocks of further keys.
BLOCKS: "dict[str, type[DataclassInstance]]" = {
    "disk": DiskRules,
    "bandwidth": Bandwidth,
    "budget": Budget,
    "forward": Forward,
    "streams": Streams,
    "memory": Memory,
    "scrub": Scrub,
    "collect": Collect,
    "termination": Termination,
}


@dataclass(frozen=True, slots=True)
class Knob:
    """One key of node.yaml as `ringgossip config` shows it."""

    key: str
    unit: str
    meaning: str
    required: bool
    default: Any


def knobs() -> Iterator[Knob]:
    """Yield every key of node.yaml in the order of this file; keys of blocks are dotted."""
    for entry in fields(PeerConfig):
        if entry.name in ("origins", "notices"):
            continue
        block = BLOCKS.get(entry.name)
        if block is None:
            yield _knob(entry.name, entry)
        else:
            yield from (_knob(f"{entry.name}.{inner.name}", inner) for inner in fields(block))


def _knob(key: str, entry: "Field[Any]") -> Knob:
    return Knob(
        key,
        entry.metadata["unit"],
        entry.metadata["meaning"],
        entry.default is MISSING,
        None if entry.default is MISSING else entry.default,
    )
