"""Every key of node.yaml, with its type, range, default and description (see `model`).

To add a key, add a field: to `Policy` if the protocol core reads it, else to `PeerConfig`. A new block or
list of rules is a `section` class and one such field. Units are seconds and bytes unless stated otherwise.
"""

import re
from collections.abc import Iterator, Mapping
from dataclasses import MISSING, dataclass, field, replace
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

from ringgossip._base.folder_markers import marked_folder
from ringgossip._base.remainder_names import source_name
from ringgossip.config.bucket import Bucket
from ringgossip.config.model import block, key, leaves, list_of, map_of, section
from ringgossip.config.proxy import Proxy
from ringgossip.config.values import (
    DAY,
    DEFAULT_PORT,
    GLOBS,
    KIND,
    KIND_LIST,
    METADATA,
    NODE,
    PATH,
    PERCENT,
    RATE,
    REMOTE_PATH,
    SWITCH,
    SWITCH_OR_GLOBS,
    TEXT,
    AllKinds,
    address,
    duration,
    one_of,
    plain,
    seconds,
    size,
    unique,
    whole,
)
from ringgossip.config.wants import FILTERS, WANTS, split_wants
from ringgossip.errors import UsageError
from ringgossip.filters import Filter, Globs, InnerExclusions, fits, is_excluded, may_fit_inside
from ringgossip.identity import Address, check_cluster_name
from ringgossip.kind_names import is_named_kind
from ringgossip.kinds import KINDS, MAX_VERSIONS
from ringgossip.strategies import PLANS, strategy_words

DEFAULT_COPIES = 3
DRAIN_SECONDS = 8.0  # ends the drain before Docker kills the process, 10 s after SIGTERM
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

MAX_PATIENCE = 60.0
MAX_LIFETIME = 100 * 366 * 86400

EXCLUSIONS = map_of(NODE, KIND_LIST, "{gpu-7: all, gpu-8: [games]}")
_RATES = map_of(TEXT, RATE.then(float), "{vast-*: 50 MB/s}")
_COPIES = whole(0, 1000, "copies")


def provider_of(node: str) -> str:
    """Return the provider implied by a node's name: the prefix before the first `-`."""
    return node.partition("-")[0]


def _proxy(value: Any) -> Proxy:
    return value if isinstance(value, Proxy) else Proxy.parse(TEXT.parse(value))


def _ssh_word(word: str) -> str:
    if word.startswith("-") or any(map(str.isspace, word)):
        raise ValueError(f"{word!r} is not a valid name for ssh")
    return word


def _host_name(word: str) -> str:
    if not re.fullmatch(r"[\w.-]{1,253}", word):
        raise ValueError(f"{word!r} is not a host name: omit scheme and port, as in gpu-1.example")
    return word


def _plain_http(url: str) -> str:
    # Cloud providers serve termination notices from the machine's own host, without TLS.
    if not url.startswith("http://"):
        raise ValueError(f"{url!r} must start with http://")
    return url


MAX_SIDECARS = 16
SIDECAR_SUFFIX = r"\.[A-Za-z0-9._-]{0,30}[A-Za-z0-9]"


def _sidecar_suffix(text: str) -> str:
    if not re.fullmatch(SIDECAR_SUFFIX, text):
        raise ValueError(f"{text!r} is not a suffix such as .sha256: a dot, then up to 31 of a-z 0-9 . _ -")
    return text


class _DefaultSettle(float):
    """The type of a singleton, by which the default differs from an explicit `settle_seconds: 5`."""

    def __reduce__(self) -> str:
        return "_DEFAULT_SETTLE"  # Configurations are pickled for other processes.


_DEFAULT_SETTLE = _DefaultSettle(5)


@section
class ShareFolder:
    """A folder whose finished files are published."""

    kind: str = key(KIND, f"{', '.join(KINDS)}, or a name of your own")
    folder: Path = key(PATH, "where the files appear")
    match: Globs = key(GLOBS, "globs, one of which a file's path below the folder must match", default="*")
    # The default is an estimate: longer than a writer pauses on a slow disk, yet barely noticeable.
    settle_seconds: float = key(
        seconds(0, DAY), "a file not renamed into place must stay still this long", default=_DEFAULT_SETTLE
    )
    metadata: Mapping[str, str | int | float | bool] = key(
        METADATA, "published with every file: board_type, num_players, quality, ...", default={}, hash=False
    )
    fetch: str = key(
        TEXT, "HOST:FOLDER of a machine without a peer, from where rsync brings the files", default=""
    )

    folders: bool | Globs | None = key(
        SWITCH_OR_GLOBS, "globs of subfolders that are one version each; true: all that match", default=None
    )
    as_: str = key(TEXT, "publish each match as the next version of this one name", default="")
    exclude: tuple[str, ...] = key(
        list_of(TEXT, split=False), "globs of files and folders that are not published", default=()
    )
    sidecars: tuple[str, ...] = key(
        list_of(TEXT.then(_sidecar_suffix), MAX_SIDECARS).then(unique),
        "suffixes of small files that travel with the file whose name they extend",
        default=(),
    )
    after: str = key(TEXT, "for pointer files: glob of their targets, which arrive first", default="")
    hold: bool = key(
        SWITCH, "keep a connection to each live database, so that no WAL is missed", default=False
    )
    mirror: bool = key(SWITCH, "a name that is deleted here expires once it has a successor", default=False)
    complete: str = key(TEXT, "the file without which a folder is unfinished", default="")
    commits: bool = key(SWITCH, "in a mirror: only `ringgossip commit` sends or ends anything", default=False)
    dedupe: bool = key(SWITCH, "do not publish a file that is a copy of another node's", default=False)
    outbox: bool = key(SWITCH, "send each file to the inboxes, and delete it once it is taken", default=False)

    @property
    def use(self) -> str:
        """The name of the flag that makes such an entry."""
        if self.outbox:
            return "outbox"
        return "mirror" if self.mirror else "share"

    @property
    def dedupes_games(self) -> bool:
        """Whether files are compared under any name. Programs load the other kinds by their names."""
        return self.dedupe and KINDS[self.kind].has_games

    @property
    def has_folders(self) -> bool:
        """Whether any subfolders are one version each. In a mirror of models, checkpoints are by default."""
        return self.mirrors_models if self.folders is None else bool(self.folders)

    @property
    def mirrors_models(self) -> bool:
        """Whether checkpoint folders and checksum files are recognised without any setting."""
        return self.mirror and self.kind == "models" and not (self.as_ or self.after)

    @property
    def sends_saves(self) -> bool:
        """Whether the files that a program changes together are published together."""
        return self.mirror and not (self.as_ or self.after)

    @property
    def sends_renamed_folders(self) -> bool:
        """Whether, outside a mirror, the files of a folder that is renamed into place are one save."""
        return not (self.mirror or self.as_ or self.after or self.dedupe or KINDS[self.kind].has_games)

    @property
    def sends_links(self) -> bool:
        """Whether symlinks and empty folders travel as what they are."""
        return is_named_kind(self.kind) and not (self.after or self.commits)

    @property
    def has_tree(self) -> bool:
        """Whether its small files travel together, as one tree."""
        return self.mirror and self.sends_links

    @property
    def keeps_order(self) -> bool:
        """Whether finished files are signed in the order in which they were finished."""
        return is_named_kind(self.kind) and not (self.mirror or self.as_)

    @property
    def finishes_early(self) -> bool:
        """Whether a complete save, or a whole zip or safetensors file, may skip the settle time."""
        if self.settle_seconds is not _DEFAULT_SETTLE:
            return False  # The user knows how long the writer pauses.
        if self.sidecars or self.after or self.folders is True:
            return False  # Other files say when a save is finished.
        return self.kind in ("models", "npz")  # Only these kinds verify such files.

    def selects_folder(self, path: str) -> bool:
        """Return whether `folders:` names a subfolder as one version."""
        if self.folders is True:
            return fits(path, self.match)
        return any(fits(name, self.folders) for name in (path, path.rpartition("/")[2]) if self.folders)

    def name_of(self, path: str) -> str:
        """Return the artifact name for a matching file or folder. `path` is relative to the shared folder."""
        return self.as_.removesuffix("/") + "/" * self.has_folders if self.as_ else path

    def __post_init__(self) -> None:
        if self.folders is None and not self.mirror:
            object.__setattr__(self, "folders", False)
        if self.outbox and not is_named_kind(self.kind):
            raise UsageError(f"outbox: it needs a name of your own, such as rollouts, and not {self.kind}")
        for other in ("mirror", "folders", "as_", "after", "fetch") if self.outbox else ():
            if getattr(self, other):
                raise UsageError(f"outbox: each of its files is sent once: remove `{other.rstrip('_')}`")
        if self.folders and self.has_tree:
            raise UsageError(
                f"folders: a mirror of {self.kind} sends all its small files as one tree: remove it"
            )
        if self.folders and KINDS[self.kind].live and not is_named_kind(self.kind):
            raise UsageError(f"folders: {self.kind} are published one by one, not as a folder")
        if self.as_ and self.folders and self.folders is not True:
            raise UsageError("as: one name cannot be both files and folders: use `match` and `folders: true`")
        if self.complete and not self.has_folders:
            raise UsageError("complete: it applies only to whole folders: add `folders`")
        if self.complete and {"", ".", ".."} & set(self.complete.split("/")):
            raise UsageError(f"complete: {self.complete!r} is not the path of a file inside a folder")
        if self.hold and not KINDS[self.kind].has_games:
            raise UsageError(f"hold: it is for databases of games, not for {self.kind}")
        if self.dedupe and not self.dedupes_games and self.kind not in ("models", "npz"):
            raise UsageError(f"dedupe: it is for games, models and npz, not for {self.kind}")
        for other in ("mirror", "folders", "as_", "after") if self.dedupe and not self.dedupes_games else ():
            if getattr(self, other):
                raise UsageError(
                    f"dedupe: it judges each file on its own: remove it, or `{other.rstrip('_')}`"
                )
        if self.mirror and KINDS[self.kind].has_games:
            raise UsageError(f"mirror: newer {self.kind} do not replace deleted ones: share them instead")
        if self.commits and not self.mirror:
            raise UsageError("commits: only a mirror has commits: add `mirror: true`")
        for other in ("as_", "after", "sidecars", "complete", "fetch") if self.commits else ():
            if getattr(self, other):
                raise UsageError(f"commits: a commit sends the folder as it is: remove `{other.rstrip('_')}`")
        if self.as_ and KINDS[self.kind].live:
            raise UsageError(f"as: each file of {self.kind} needs a name of its own")
        if self.sidecars and (self.folders is True or KINDS[self.kind].live):
            why = "put these files into the folder" if self.folders else f"{self.kind} change all the time"
            raise UsageError(f"sidecars: only finished single files have sidecars; {why}")
        if self.after and (self.folders or KINDS[self.kind].has_games):
            raise UsageError("after: a pointer is a single finished file, and neither a folder nor games")
        if self.as_.endswith("/") and not self.folders:
            raise UsageError(f"as: {self.as_!r} names a folder: add `folders: true`, or remove the slash")
        host, colon, folder = self.fetch.partition(":")
        if self.fetch and not (colon and folder and host and not host.startswith("-")):
            raise UsageError(f"fetch: {self.fetch!r} is not written as HOST:FOLDER")
        if self.fetch and KINDS[self.kind].live:
            raise UsageError(
                f"fetch: {self.kind} are written to while rsync reads them: run a peer on {host} instead"
            )


@section
class DeliverRule:
    """Artifacts that are put into a folder, where programs look for them."""

    kind: str = key(KIND, f"{', '.join(KINDS)}, or a name of your own")
    folder: Path = key(PATH, "where the files are put; made if missing")
    match: Globs = key(GLOBS, "globs, one of which an artifact's name must match", default="*")
    link: bool | None = key(SWITCH, "symlinks to replicas, not copies; none: only for games", default=None)
    replace: bool = key(SWITCH, "rename a file of yours that is in the way to a backup", default=False)
    run: tuple[str, ...] = key(
        list_of(TEXT, split=False), "program and arguments to start after each delivery", default=()
    )
    run_timeout_seconds: float = key(seconds(high=DAY), "how long that program may take", default=60.0)
    by_node: bool | None = key(
        SWITCH, "true: FOLDER/NODE/NAME; false: FOLDER/NAME; none: by node only for games", default=None
    )
    once: bool = key(SWITCH, "do not deliver again what a program moved, changed or deleted", default=False)
    dedupe: bool = key(
        SWITCH,
        "deliver no games that the node has; let trainers take turns with other kinds",
        default=False,
    )
    exclude: tuple[str, ...] = key(
        list_of(TEXT, split=False),
        "globs of names, and of files in folders, that this rule leaves out",
        default=(),
    )
    second_paths: bool = key(SWITCH, "has no effect", default=True)

    @property
    def dedupes_games(self) -> bool:
        """Whether files are compared under any name. Programs load the other kinds by their names."""
        return self.dedupe and KINDS[self.kind].has_games

    @property
    def keeps_until_taken(self) -> bool:
        """Whether this is an inbox that gets and keeps the files that a rotation ends."""
        return self.once and not self.replace

    @property
    def links(self) -> bool:
        """Whether this rule delivers symlinks."""
        return KINDS[self.kind].has_games if self.link is None else self.link

    @property
    def is_by_node(self) -> bool:
        """Whether each author has a subfolder."""
        return KINDS[self.kind].has_games if self.by_node is None else self.by_node

    @property
    def separates_workers(self) -> bool:
        """Whether a worker's file goes to its subfolder if another worker's has its path."""
        return self.by_node is None and not self.dedupe and (self.kind == "npz" or is_named_kind(self.kind))

    def matches(self, kind: str, name: str) -> bool:
        """Return whether this rule applies to an artifact. A folder's trailing `/` does not matter."""
        if folder := marked_folder(name):
            if self.once:
                return False  # An inbox's program may take a folder for a finished item.
            name = folder
        name = source_name(name) if kind == "games" else name
        return kind == self.kind and fits(name, self.match) and not is_excluded(name, self.exclude)

    def excludes(self, kind: str, name: str) -> bool:
        """Return whether only `exclude` keeps this rule from applying to an artifact."""
        return kind == self.kind and is_excluded(name, self.exclude) and fits(name, self.match)

    def excluded_inside(self, folder: str) -> InnerExclusions:
        """Return what this rule leaves out of a folder that is one artifact."""
        return InnerExclusions(self.exclude, (folder.removesuffix("/"),))

    def may_match_inside(self, kind: str, name: str) -> bool:
        """Return whether this rule also applies to a folder of this name, if that has a matching file."""
        is_scored = kind == self.kind == "models" and may_fit_inside(name, self.match)
        return is_scored and not is_excluded(name, self.exclude)

    def __post_init__(self) -> None:
        object.__setattr__(self, "folder", self.folder.absolute())
        if self.dedupe and not self.dedupes_games and self.kind not in ("models", "npz"):
            raise UsageError(f"dedupe: it is for games, models and npz, not for {self.kind}")
        if self.dedupes_games and self.once:
            raise UsageError("dedupe: it needs the files that programs take from an inbox: remove `once`")
        if self.run and " " in self.run[0].partition("/")[0]:
            raise UsageError(
                f"run: no shell splits {self.run[0]!r}: write a list, as in [systemctl, reload, x]"
            )


@section
class SshHost:
    """The SSH login for another node, used when no other route reaches its peer."""

    node: str = key(NODE, "its name in the cluster")
    host: str = key(TEXT.then(_ssh_word), "host name or alias of ssh; none: the node's name", default="")
    port: int | None = key(whole(1, 65535), "port of ssh there", default=None)
    user: str = key(TEXT.then(_ssh_word), "user there", default="")
    data: Path | None = key(REMOTE_PATH, "the peer's data folder there; none: as here", default=None)
    command: str = key(TEXT, "shell command that runs ringgossip there", default="ringgossip")
    key: Path | None = key(PATH, "private key", default=None)  # last, because it hides the function `key`


@section
class Bandwidth:
    """Bandwidth limits for this node in total and per peer. None means no limit."""

    send_bytes_per_second: float | None = key(RATE, "total sent", default=None)
    receive_bytes_per_second: float | None = key(RATE, "total received", default=None)
    hosts: Rates = key(_RATES, "with one node, each direction", default=())
    globs: Rates = key(_RATES, "with nodes whose name matches; the first match counts", default=())
    providers: Rates = key(_RATES, "with nodes of a provider, each direction", default=())
    peer_bytes_per_second: float | None = key(RATE, "with any other node, each direction", default=None)


@section
class Budget:
    """Egress budgets, for nodes that pay for outbound traffic. None means no budget."""

    send_bytes_per_day: int | None = key(size(), "sent in one UTC day", default=None)
    send_bytes_per_month: int | None = key(size(), "sent in one UTC month", default=None)


@section
class Quota:
    """How much other nodes can make this node store. A quota delays downloads, and never evicts."""

    bytes_per_origin: int | None = key(
        size(0), "stored of one node; by default half the disk, and only for token nodes", default=None
    )
    bytes_per_token: int | None = key(size(0), "stored of all nodes of one token", default=None)


@section
class Forward:
    """Limits on relaying between two nodes that cannot reach each other."""

    enabled: bool = key(SWITCH, "relay links and messages between other nodes", default=True)
    bytes_per_second: float | None = key(RATE, "max relayed", default=None)
    # The default is an estimate: ten times the largest database seen so far.
    bytes_per_day: int = key(size(), "max relayed in one UTC day", default=10**12)


@section
class Streams:
    """The TCP connections that carry chunks."""

    per_peer: int = key(whole(1, MAX_STREAMS_PER_PEER, "connections"), "to one node at most", default=16)
    total: int = key(whole(1, 10_000, "connections"), "to all nodes together at most", default=128)
    congestion: str = key(
        one_of(CONGESTION_CONTROLS), "congestion control on links that are not local", default="bbr"
    )


@section
class Memory:
    """Memory limits of the peer's process."""

    # At least two 1 MiB chunks, so that one can be in flight while another is being stored.
    in_flight_bytes: int = key(
        size(2 * 2**20), "chunks requested or held in memory", default=64 * 1024 * 1024
    )


@section
class DiskRules:
    """When a node stops receiving because its disk is filling up.

    Receiving stops only if the disk is above `stop_percent` and also has less than `min_free_bytes` free. A
    percentage alone once blocked a cluster for five days with 228 GB free.
    """

    stop_percent: float = key(PERCENT, "stop games and npz above this, if below min_free_bytes", default=70.0)
    resume_percent: float = key(PERCENT, "resume receiving at this usage", default=60.0)
    # The default is an estimate, just above the largest database seen so far (89 GB).
    min_free_bytes: int = key(
        size(0), "stop_percent applies only with less free space than this", default=100 * 10**9
    )
    floor_percent: float = key(PERCENT, "always stop games and npz below this free share", default=0.0)
    floor_bytes: int = key(size(0), "receive nothing below this free space", default=2 * 2**30)
    history_bytes: int | None = key(
        size(0),
        "room for the history of shared folders; none: a tenth of the disk, up to 20 GB",
        default=None,
    )
    size_bytes: int | None = key(
        size(1),
        "the room that this peer's folders may take on a disk; none: what it reports",
        default=None,
    )
    private: bool = key(SWITCH, "on a volume: no other machine uses this peer's folders", default=False)

    def __post_init__(self) -> None:
        if not 0 < self.resume_percent <= self.stop_percent <= 100:
            raise UsageError(
                f"resume_percent {self.resume_percent:g} must be above 0 and at most stop_percent "
                f"{self.stop_percent:g}, and that at most 100"
            )
        if self.floor_percent == 100:
            raise UsageError("floor_percent must be below 100")


@section
class Keep:
    """Limits on the replicas of one kind in the store. Source files never count. None means no limit."""

    kind: str = key(KIND, f"{', '.join(KINDS)}, or a name of your own")
    newest: int | None = key(whole(1, 10**9, "artifacts"), "artifacts kept, the newest", default=None)
    seconds: float | None = key(seconds(high=MAX_LIFETIME), "age at which to evict a copy", default=None)
    bytes: int | None = key(size(), "size of all copies together", default=None)


@section
class RetentionRule:
    """How long this node's own artifacts stay available in the whole cluster. None: no limit."""

    kind: str = key(KIND, f"{', '.join(KINDS)}, or a name of your own")
    match: Globs = key(GLOBS, "globs, one of which the artifact's name must match", default="*")
    versions: int | None = key(whole(1, MAX_VERSIONS, "versions"), "versions that holders keep", default=None)
    newest: int | None = key(whole(1, 10**9, "artifacts"), "matching names that stay", default=None)
    seconds: int | None = key(
        duration(whole(1, MAX_LIFETIME)), "lifetime after the last version", default=None
    )
    authors: str = key(one_of(("own", "all")), "whose names `newest` counts and expires", default="own")

    def __post_init__(self) -> None:
        if self.authors == "all" and self.newest is None:
            raise UsageError("`authors: all` says whose names `newest` counts: add `newest`, or remove it")
        if self.authors == "all" and KINDS[self.kind].live:
            raise UsageError(
                f"`authors: all` is for checkpoints: a node's {self.kind} never replace another's; "
                "use `seconds`"
            )
        if self.versions is None and self.newest is None and self.seconds is None:
            raise UsageError("a retention rule needs `versions`, `newest` or `seconds`")


def check_terms(versions: int | None, lifetime: float | None) -> None:
    """Raise `UsageError` if the number of versions to keep or the lifetime (seconds) is out of range."""
    if versions is not None and (type(versions) is not int or not 1 <= versions <= MAX_VERSIONS):
        raise UsageError(f"the number of versions to keep must be from 1 to {MAX_VERSIONS}, not {versions!r}")
    if lifetime is not None and not 1 <= lifetime <= MAX_LIFETIME:
        raise UsageError(f"the time until expiry must be from 1 second to 100 years, not {lifetime!r} s")


@section
class Scrub:
    """Background re-verification of stored copies, which detects silent disk corruption."""

    # The default is an estimate. It verifies 700 GB per day and uses less than 1 % of a core.
    bytes_per_second: int = key(
        size(0, unit="bytes/second"), "max read rate, lower during transfers; 0: off", default=8 * 1024 * 1024
    )
    rest_seconds: float = key(seconds(), "pause between passes", default=6 * 3600.0)


@section
class CollectTable:
    """A table whose rows are collected like games, together with all rows that refer to them."""

    root: str = key(TEXT, "the table to which the others refer")
    by: tuple[str, ...] = key(
        list_of(TEXT, 8),
        "columns whose values each get a separate database; by default all rows share one",
        default=(),
    )


@section
class Collect:
    """Settings for merging all games that this node receives into one database."""

    enabled: bool = key(SWITCH, "merge the games of all databases", default=False)
    min_free_bytes: int = key(size(0), "pause and warn below this free space", default=2 * 2**30)
    # The default is an estimate: about 6 MB of small games. A program that also writes to the database
    # then waits a few tenths of a second for one transaction.
    games_at_once: int = key(whole(1, 10_000, "games"), "max per transaction", default=250)
    tables: tuple[CollectTable, ...] = key(
        list_of(block(CollectTable), 100), "what is collected beside games", default=()
    )
    max_game_bytes: int = key(size(10**6, 10**9), "a larger game is skipped", default=64 * 2**20)
    max_databases: int = key(
        whole(1, 10_000, "databases"), "max for games, and for each of `tables`", default=64
    )


@section
class Termination:
    """Where to poll for the provider's termination notice, which starts a drain."""

    file: Path | None = key(PATH, "a file that appears", default=None)
    url: str | None = key(TEXT.then(_plain_http), "an http URL that answers 200", default=None)
    provider: str | None = key(
        one_of(CLOUDS), "aws, gcp or azure: ask its metadata service for spot interruptions", default=None
    )
    endpoint: str | None = key(
        TEXT.then(_plain_http), "where that service is, if not at its documented address", default=None
    )
    every_seconds: float = key(seconds(0.1, 3600), "polling interval", default=5.0)

    def __post_init__(self) -> None:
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


@section
class Policy:
    """The keys that the protocol core reads, as `Rules.settings`. All of them are reloaded."""

    state: str = key(
        one_of(STATES), "ready takes part; any other word receives nothing", default="ready", reload=True
    )
    strategy: str = key(one_of(strategy_words), ", ".join(strategy_words()), default="auto", reload=True)
    # The constructor moves the filters of `want` to `want_filters`, so that only kinds remain.
    want: tuple[str, ...] | None = key(
        WANTS, "kinds or filters this node pulls; none: as its role says", default=None, reload=True
    )
    want_filters: tuple[Filter, ...] = key(
        FILTERS, "parts of kinds that it pulls as well", default=(), reload=True
    )
    receive: tuple[str, ...] | None = key(
        KIND_LIST, "kinds this node may be given; none: as the rules say", default=None, reload=True
    )
    copies: int = key(_COPIES, "copies wanted beside the origin's own", default=DEFAULT_COPIES, reload=True)
    copies_per_kind: tuple[tuple[str, int], ...] = key(
        map_of(KIND, _COPIES, "{models: 5}"), "copies wanted of one kind", default=(), reload=True
    )
    repair_after_seconds: float = key(
        seconds(0),
        "how long repair waits for an absent holder of safe data",
        default=900.0,
        reload=True,
    )
    exclude: tuple[tuple[str, tuple[str, ...]], ...] = key(
        EXCLUSIONS, "nodes that receive nothing, or none of these kinds", default=(), reload=True
    )
    priority_nodes: tuple[str, ...] = key(
        list_of(NODE).then(unique),
        "nodes that get a higher weight and count as training nodes",
        default=(),
        reload=True,
    )
    quota: Quota = key(block(Quota), "max bytes stored of one node or token", default=Quota(), reload=True)
    disk: DiskRules = key(
        block(DiskRules), "when a filling disk stops receiving", default=DiskRules(), reload=True
    )
    keep: tuple[Keep, ...] = key(
        list_of(block(Keep), 100), "how much of a kind stays; none: everything", default=(), reload=True
    )
    retention: tuple[RetentionRule, ...] = key(
        list_of(block(RetentionRule), 100),
        "how long our artifacts stay in the cluster; none: for ever",
        default=(),
        reload=True,
    )
    bandwidth: Bandwidth = key(block(Bandwidth), "limits; none: no limit", default=Bandwidth(), reload=True)
    budget: Budget = key(block(Budget), "egress budgets; none: no budget", default=Budget(), reload=True)
    forward: Forward = key(
        block(Forward), "limits on relaying for other nodes", default=Forward(), reload=True
    )

    def __post_init__(self) -> None:
        if self.want is not None:
            kinds, filters = split_wants(self.want)
            object.__setattr__(self, "want", kinds)
            object.__setattr__(self, "want_filters", FILTERS.parse((*filters, *self.want_filters)))

    def copies_of(self, kind: str) -> int:
        """Return how many copies of this kind are wanted, the origin's own not counted."""
        return dict(self.copies_per_kind).get(kind, self.copies)

    def excluded(self, name: str) -> tuple[str, ...]:
        """Return the kinds that a node is excluded from."""
        return tuple(kind for node, kinds in self.exclude if node == name for kind in kinds)


def check_zone(name: str) -> str:
    """Return `name` if it is the name of a zone. Raise `ValueError` otherwise."""
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._:/-]{0,63}", name):
        raise ValueError("must be up to 64 letters, digits and . _ : / -, such as aws-eu-west-1")
    return name


@section
class PeerConfig(Policy):
    """The complete configuration of one peer. Construct it directly or with `load_config`.

    Accepts what node.yaml accepts, and raises `UsageError` for the values that node.yaml refuses.
    """

    # --- identity ---------------------------------------------------------------------------------
    cluster: str = key(TEXT.then(check_cluster_name), "name of the cluster, as given to `init`")
    node: str = key(NODE, "name of this node, as given to `enroll`")
    role: str = key(one_of(ROLES), f"one of {', '.join(ROLES)}", default="selfplay", reload=True)
    ephemeral: bool = key(SWITCH, "may vanish at any time; SIGTERM drains", default=False, reload=True)
    provider: str = key(TEXT, "hosting provider; else the name's prefix before '-'", default="", reload=True)
    zone: str = key(
        TEXT.then(check_zone), "where this node is; a zone fetches each chunk once", default="", reload=True
    )
    storage_group: str | None = key(
        TEXT, "peers with the same value share a disk (NFS)", default=None, reload=True
    )

    shared_folder: Path | None = key(
        PATH, "where that disk is mounted; none: the mount that holds `data`", default=None
    )

    # --- folders ----------------------------------------------------------------------------------
    data: Path = key(PATH, "folder of replicas, partial files and the index; made if missing")
    credentials: Path = key(PATH, "folder that `enroll` wrote")

    # --- network ----------------------------------------------------------------------------------
    listen: Address = key(
        address(listens=True),
        "address of TCP and UDP; port 0: any free one",
        default=Address("::", DEFAULT_PORT),
    )
    advertise: tuple[Address, ...] = key(
        list_of(address(), 16), "addresses advertised to peers, if ports are mapped", default=(), reload=True
    )
    seeds: tuple[Address, ...] = key(
        list_of(address()), "peers to contact at startup", default=(), reload=True
    )
    proxy: Proxy | None = key(
        plain(_proxy), "SOCKS5 proxy, the only way into a Tailscale that runs in user space", default=None
    )
    ssh: tuple[SshHost, ...] = key(
        list_of(block(SshHost)), "nodes that may be reached by ssh, when nothing else works", default=()
    )
    patience: float = key(
        seconds(high=MAX_PATIENCE),
        "how long an embedded peer may stall before it is declared dead; at most 60",
        default=15.0,
        reload=True,
    )

    # --- replication ------------------------------------------------------------------------------
    share: tuple[ShareFolder, ...] = key(list_of(block(ShareFolder)), "folders to publish from", default=())
    deliver: tuple[DeliverRule, ...] = key(
        list_of(block(DeliverRule)), "folders to put artifacts into", default=(), reload=True
    )
    min_games_to_sync: int = key(
        whole(0, 10**9, "games"),
        "a database with fewer games is not pushed, only offered",
        default=10,
        reload=True,
    )

    # --- intervals and limits ---------------------------------------------------------------------
    # While the intervals below keep their defaults, each replication strategy uses its own interval.
    interval_seconds: float = key(
        seconds(), "retry interval for missing copies", default=PLANS["hybrid"].interval, reload=True
    )
    ephemeral_interval_seconds: float = key(
        seconds(),
        "the same for an ephemeral node's artifacts",
        default=PLANS["ephemeral"].interval,
        reload=True,
    )
    min_interval_seconds: float = key(
        seconds(0, DAY), "shortest time between two publications of a shared file", default=2.0
    )
    gossip_interval_seconds: float = key(
        seconds(), "longest time between two comparisons of catalogs", default=15.0
    )
    sync_timeout_seconds: float = key(
        seconds(), "how long a `sync` tries before it reports", default=300.0, reload=True
    )
    # The default comes from the older sync daemon, whose hosts file explicitly sets 12 (its environment
    # variable has 6).
    max_concurrent_syncs: int = key(
        whole(1, 1000, "artifacts"), "concurrent downloads; more urgent ones may exceed this", default=12
    )
    batch_size: int | None = key(
        whole(1, 4096, "chunks"), "chunks one request asks for; none: about a MiB", default=None
    )
    parallel: int = key(whole(1, 1000, "holders"), "holders dialed at once for one download", default=4)
    drain_seconds: float = key(
        seconds(0), "how long a stop waits; if set, it drains", default=DRAIN_SECONDS, reload=True
    )
    streams: Streams = key(block(Streams), "connections that carry chunks", default=Streams())
    memory: Memory = key(block(Memory), "memory limits", default=Memory())

    scrub: Scrub = key(block(Scrub), "background verification of stored copies", default=Scrub())

    collect: Collect = key(block(Collect), "one database of all games", default=Collect())

    bucket: Bucket | None = key(block(Bucket), "an object store that keeps a copy; none: off", default=None)

    # --- termination ------------------------------------------------------------------------------
    termination: Termination = key(
        block(Termination), "where to poll for a termination notice", default=Termination()
    )

    # --- HTTP endpoints ---------------------------------------------------------------------------
    status: Address | None = key(
        address(8790, listens=True), "HTTP status, health and metrics; none: off", default=None
    )
    status_names: tuple[str, ...] = key(
        list_of(TEXT.then(_host_name)).then(unique),
        "host names under which other machines get all pages of `status`",
        default=(),
    )
    chunks: Address | None = key(
        address(8770, listens=True),
        "HTTPS for files, and for peers that cannot use `listen`; none: off",
        default=None,
        name="https",
    )

    # --- results of loading, which are no keys -----------------------------------------------------
    # key -> `node.yaml:12`, `environment NAME` or `default`
    origins: Mapping[str, str] = field(default_factory=dict, compare=False)
    notices: tuple[str, ...] = field(default=(), compare=False)  # about keys and variables that are ignored

    def __post_init__(self) -> None:
        if not self.provider:
            object.__setattr__(self, "provider", provider_of(self.node))
        self._add_named_kinds_to_all()
        for share in (one for one in self.share if one.after):
            if not any(one != share and one.folder == share.folder for one in self.share):
                raise UsageError(
                    f"share: `after: {share.after}` needs an entry for the targets in {share.folder}"
                )
        for outbox in (share for share in self.share if share.outbox):
            self._check_outbox(outbox)
        for rule in self.deliver:  # Other nodes choose the names below a delivery folder.
            data = self.data.absolute()
            if rule.folder.is_relative_to(data) or data.is_relative_to(rule.folder):
                raise UsageError(f"deliver: {rule.folder} overlaps with `data:`; choose another folder")
            if self.credentials.absolute().is_relative_to(rule.folder):
                raise UsageError(f"deliver: {rule.folder} contains the credentials; choose another folder")

    def _check_outbox(self, outbox: ShareFolder) -> None:
        """The peer deletes the files of an outbox, so no other entry may rely on them."""
        others = [share for share in self.share if share is not outbox]
        if any(share.outbox and share.kind == outbox.kind for share in others):
            raise UsageError(f"share: {outbox.kind} has two outboxes: make them subfolders of one")
        top = outbox.folder.absolute()
        folders = [share.folder.absolute() for share in others] + [rule.folder for rule in self.deliver]
        for folder in folders:
            if folder.is_relative_to(top) or top.is_relative_to(folder):
                raise UsageError(f"share: the outbox {top} overlaps with {folder}: give it its own folder")

    @property
    def named_kinds(self) -> tuple[str, ...]:
        """The kinds of `share` and `deliver` that the user has named, such as `rollouts`."""
        kinds = [share.kind for share in self.share] + [rule.kind for rule in self.deliver]
        return unique(filter(is_named_kind, kinds))

    def _add_named_kinds_to_all(self) -> None:
        """Extend each list of kinds for which the user has written `all`."""
        named = self.named_kinds
        if not named:
            return

        def extended(kinds: tuple[str, ...] | None) -> tuple[str, ...] | None:
            return AllKinds(unique((*kinds, *named))) if isinstance(kinds, AllKinds) else kinds

        object.__setattr__(self, "want", extended(self.want))
        object.__setattr__(self, "receive", extended(self.receive))
        object.__setattr__(self, "exclude", tuple((node, extended(kinds)) for node, kinds in self.exclude))
        if self.bucket is not None:
            object.__setattr__(self, "bucket", replace(self.bucket, kinds=extended(self.bucket.kinds)))

    @property
    def may_not_return(self) -> bool:
        """Whether any stop may be this machine's last."""
        # A shutdown may come before the next poll finds its notice, so watching for one is enough.
        watches = self.termination.file or self.termination.url or self.termination.provider
        return self.ephemeral or bool(watches)

    @property
    def drains_on_stop(self) -> bool:
        """Whether a stop is a full drain: the machine may not return, or `drain_seconds` is set."""
        if not self.drain_seconds:
            return False
        if self.may_not_return or self.drain_seconds != DRAIN_SECONDS:
            return True
        return self.origins.get("drain_seconds", "default") != "default"

    @property
    def folders(self) -> list[Path]:
        """The shared and the delivered folders, each once."""
        shared = [share.folder for share in self.share]
        return list(dict.fromkeys(shared + [rule.folder for rule in self.deliver]))

    @property
    def names_folders(self) -> bool:
        """Whether there is any folder, or `share: []` says that none is wanted."""
        return bool(self.folders) or self.declares_shares

    @property
    def declares_shares(self) -> bool:
        """Whether node.yaml or a variable has `share:`. Unlike a flag, that is not forgotten by accident."""
        return self.origins.get("share", "default") not in ("default", "the command line")

    def origin(self, key: str) -> str:
        """Return the source of `key`, which is dotted for blocks: `bandwidth.send_bytes_per_second`."""
        if key == "want_filters" and self.want_filters and self.origins.get(key) == "default":
            key = "want"
        return self.origins.get(key, "default" if self.origins else "the program")


@dataclass(frozen=True, slots=True)
class KeyDescription:
    """One key of node.yaml as `ringgossip config` shows it."""

    key: str  # the dotted attribute of `PeerConfig`, and the key in JSON
    unit: str
    meaning: str
    required: bool
    default: Any
    name: str = ""  # as written in node.yaml: `https` for `chunks`
    reload: bool = False  # whether SIGHUP applies it


def key_descriptions() -> Iterator[KeyDescription]:
    """Yield every key of node.yaml; keys of blocks are dotted."""
    for path in leaves(PeerConfig):
        last = path[-1]
        yield KeyDescription(
            ".".join(each.attribute for each in path),
            last.type.unit,
            last.meaning,
            last.default is MISSING,
            None if last.default is MISSING else last.default,
            ".".join(each.name for each in path),
            path[0].reload,
        )
