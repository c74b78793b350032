"""The requests of users and their answers, as data."""

from dataclasses import dataclass
from typing import NamedTuple

from ringgossip.content.record import ArtifactKey, Record
from ringgossip.filters import Conditions, Value
from ringgossip.identity import PeerId

MOVED = "moved"
PRESENT = "already_present"
REFUSED = "refused"
NO_HOLDER = "no_holder"
TIMED_OUT = "timed_out"
FAILED = "failed"

# Outcomes after which the target has the artifact.
GOOD = (MOVED, PRESENT)


def config_key(board_type: object, num_players: object) -> str:
    """Return a key such as `hex8_2p`, as used in events; empty if either argument is None."""
    return "" if board_type is None or num_players is None else f"{board_type}_{num_players}p"


@dataclass(frozen=True, slots=True, kw_only=True)
class SyncRequest:
    """A request to copy artifacts to nodes. A filter that is None matches everything.

    `targets` of None or ("all",) means every node that may receive the kind, including this one. With
    `source_node`, this node is the only target, and it pulls what that node holds. `bandwidth_limit` applies
    to each target, in bytes per second.
    """

    data_type: str = "all"
    targets: tuple[str, ...] | None = None
    board_type: str | None = None
    num_players: int | None = None
    metadata: Conditions = ()  # further metadata that must be equal
    priority: str = "normal"
    timeout: float = 300.0
    bandwidth_limit: float | None = None
    exclude_nodes: tuple[str, ...] = ()
    prefer_ephemeral: bool = False  # ephemeral origins and ephemeral targets go first
    # Also contact targets that are already recorded as holders, so that they check again.
    require_confirmation: bool = False
    source_node: str | None = None
    # Only hurry what this node's rules download anyway. This node must be the only target.
    only_wanted: bool = False
    reason: str = ""
    sync_type: str = "manual"

    @property
    def config_key(self) -> str:
        """The board and player-count filters as a key such as `hex8_2p`; empty unless both are set."""
        return config_key(self.board_type, self.num_players)

    @property
    def conditions(self) -> dict[str, Value]:
        """All filters on metadata, as key -> value."""
        named = (("board_type", self.board_type), ("num_players", self.num_players))
        return {key: value for key, value in (*named, *self.metadata) if value is not None}

    @property
    def everywhere(self) -> bool:
        """Whether the request targets all eligible nodes rather than named ones."""
        return self.targets is None or "all" in self.targets


@dataclass(frozen=True, slots=True)
class SyncRow:
    """The outcome for one artifact at one target. `detail` is a rule or reason; `size` is in bytes."""

    artifact: str
    sequence: int
    target: str
    outcome: str
    detail: str
    size: int

    @property
    def text(self) -> str:
        """The outcome as text, such as `moved`, `refused: disk` or `failed: <reason>`."""
        return f"{self.outcome}: {self.detail}" if self.outcome in (REFUSED, FAILED) else self.outcome

    @property
    def good(self) -> bool:
        """Whether the target has the artifact."""
        return self.outcome in GOOD


@dataclass(frozen=True, slots=True)
class SyncReport:
    """The result of a sync: a row per artifact and target, and `errors` of the request as a whole."""

    rows: tuple[SyncRow, ...]
    errors: tuple[str, ...]
    duration: float

    @property
    def success(self) -> bool:
        """Whether there were no errors and every target has its artifacts."""
        return not self.errors and all(row.good for row in self.rows)

    @property
    def moved(self) -> tuple[SyncRow, ...]:
        """The rows for artifacts that were copied."""
        return tuple(row for row in self.rows if row.outcome == MOVED)

    @property
    def nodes(self) -> tuple[str, ...]:
        """The targets that have all their artifacts."""
        bad = {row.target: None for row in self.rows if not row.good}
        return tuple(dict.fromkeys(row.target for row in self.rows if row.target not in bad))


@dataclass(frozen=True, slots=True)
class SyncProgress:
    """Progress of a sync: transferred and total bytes."""

    bytes_done: int
    bytes_total: int


@dataclass(frozen=True, slots=True)
class UnderReplicated:
    """An under-replicated artifact of ours. `copies` counts other peers; `age` is in seconds."""

    artifact: str
    sequence: int
    copies: int
    wanted: int
    quality: float | None
    age: float


@dataclass(frozen=True, slots=True)
class DrainReport:
    """The result of a drain: how many artifacts reached their copy target, and which did not."""

    copied: int
    below: tuple[UnderReplicated, ...]
    duration: float
    not_covered: tuple[str, ...] = ()  # versions that need no copies, and that no staying member holds


# --- the requests of `PeerCore.request` -----------------------------------------------------------
# A name may lack a folder's trailing slash. An `origin` of None means any author. Timeouts are in seconds.


class WaitRequest(NamedTuple):
    """Wait until a version is here. The answer is `Arrived`."""

    kind: str
    name: str
    origin: str | None = None
    newer_than: int | None = None
    version: int | None = None
    timeout: float = 60.0
    is_whole: bool = False  # A folder must also have the files that `deliver:` skips.


class Arrived(NamedTuple):
    """A version that can be read here. `why` is a warning: why `newer` is not here, if that is known."""

    record: Record
    newer: Record | None = None
    why: str = ""


class VersionsRequest(NamedTuple):
    """List a name's history. The answer has each version with its living holders, the latest first."""

    kind: str
    name: str
    origin: str | None = None


class HistoryRequest(NamedTuple):
    """Like `VersionsRequest`, for people: with the trash, and without a name for a whole kind.

    The answer is a list of `KeptVersion`.
    """

    kind: str
    name: str = ""
    origin: str | None = None


class KeptVersion(NamedTuple):
    """One row of `versions`. The times are Unix milliseconds; `ended_at` is 0 if it is current or unknown."""

    key: ArtifactKey
    sequence: int
    size: int
    published_at: int
    ended_at: int
    holders: list[PeerId]


class RollbackRequest(NamedTuple):
    """Publish the content of version `to` again. The answer is `RolledBack`."""

    kind: str
    name: str
    to: int
    origin: str | None = None
    timeout: float = 60.0
    save: bool = False  # also the rest of its folder or series, as of that save
    overrides_file: bool = True  # False if ours is gone, so that the same bytes would be a new save


class RolledBack(NamedTuple):
    """The version that counts after a rollback."""

    record: Record
    unchanged: bool
    warnings: tuple[str, ...] = ()
    restored: tuple[Record, ...] = ()  # all versions that it has published, except of sidecars
    checkpoint: str = ""  # the name of `record`, or of the folder above it from which a trainer resumes


class ArrivalRequest(NamedTuple):
    """Wait for the content of a rollback that we published. The answer is a tuple of warnings."""

    record: Record
    timeout: float = 60.0


class GcRequest(NamedTuple):
    """Remove the copies of what has ended. The answer is a list of `GcRow`."""

    dry_run: bool = False
    force: bool = False
    users_files: frozenset[Record] = frozenset()  # our versions whose copy is the user's own file


class GcRow(NamedTuple):
    """One copy that `gc` removed or, with an `obstacle`, kept. `ended` says how its artifact has ended."""

    record: Record
    is_newest: bool
    ended: str
    obstacle: str = ""


class OffloadRequest(NamedTuple):
    """Have our newest version verified elsewhere. The answer names the holders, and lets its file go."""

    record: Record
    root: bytes  # of the file that is to be deleted
    copies: int = 2
    force: bool = False
    timeout: float = 3600.0


Request = (
    WaitRequest
    | VersionsRequest
    | HistoryRequest
    | RollbackRequest
    | ArrivalRequest
    | GcRequest
    | OffloadRequest
)
