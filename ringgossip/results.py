"""The result types that a peer returns to programs. They are immutable copies, never live state.

Client programs import this module too, so keep its imports cheap.
"""

from collections.abc import Mapping
from dataclasses import asdict, dataclass, make_dataclass
from typing import TYPE_CHECKING, Any

from ringgossip import artifacts
from ringgossip.identity import Address, PeerId

if TYPE_CHECKING:
    from ringgossip.artifacts import Artifact as Artifact
    from ringgossip.artifacts import Receipt as Receipt
    from ringgossip.artifacts import Version as Version
else:

    def _dataclass_of(named_tuple):
        """Make a named tuple a dataclass too, because programs call `asdict` and `replace` on results."""
        declared = next(base for base in named_tuple.__mro__ if "_fields" in vars(base))
        fields = declared.__annotations__.items()
        namespace = {"__slots__": (), "__module__": __name__, "__doc__": named_tuple.__doc__}
        return make_dataclass(
            named_tuple.__name__,
            fields,
            bases=(named_tuple,),
            namespace=namespace,
            init=False,
            repr=False,
            eq=False,
        )

    Artifact = _dataclass_of(artifacts.Artifact)
    Receipt = _dataclass_of(artifacts.Receipt)
    Version = _dataclass_of(artifacts.Version)


@dataclass(frozen=True, slots=True)
class TransferView:
    """A transfer in progress. Sizes are in bytes; `seconds` runs from its start to its last progress.

    `received` counts the bytes sent over the network, and `spared` the bytes saved by compression.
    `seconds_left` is None while the transfer is stalled.
    """

    artifact: str
    sequence: int
    phase: str
    sources: tuple[str, ...]
    done: int
    total: int
    bytes_per_second: float
    seconds: float
    received: int = 0
    spared: int = 0
    seconds_left: float | None = None


@dataclass(frozen=True, slots=True)
class WaitingView:
    """A wanted artifact that is not downloading, and why. `seconds` until the next retry, if one is set."""

    artifact: str
    sequence: int
    size: int
    reason: str
    seconds: float | None


@dataclass(frozen=True, slots=True)
class UploadView:
    """The artifacts being uploaded to one node, and their combined rate."""

    to: str
    artifacts: tuple[str, ...]
    bytes_per_second: float


@dataclass(frozen=True, slots=True)
class Explanation:
    """Why a node does or does not get an artifact: `code` for scripts, `sentence` for people.

    Codes if it is wanted: `role`, `holder`, `asked`, `origin`. Codes if it is not: `coordinator`, `excluded`,
    `status`, `kind`, `disk`, `storage_group`, `not_wanted`, `withdrawn`, `retired`, `not_permitted`, and
    `evicted`, which only the node itself can report.
    """

    artifact: str
    node: str
    code: str
    wanted: bool
    held: bool
    holders: tuple[str, ...]
    copies_wanted: int
    plan: str  # the distribution strategy, if this node is the origin
    weight: float  # the node's weight as a sync partner and as a requester
    urgency: float | None  # weight in the download queue; None if the node has it or does not need it
    limit: float | None  # bandwidth limit between us and that node, in bytes per second
    # What blocks the transfer, or empty. `breaker`: the circuit breakers of all holders are open; `absent`:
    # all holders are gone; `budget`: our send budget is used up.
    hindrance: str
    sentence: str


@dataclass(frozen=True, slots=True)
class MemberFacts:
    """A member's node metadata. Any field may change while the member runs."""

    addresses: tuple[Address, ...]  # where to reach it, advertised first; may be empty behind NAT
    role: str = "selfplay"
    ephemeral: bool = False
    provider: str | None = None
    storage_group: str | None = None
    disk_used: float | None = None  # The used fraction of the member's disk, from 0 to 1.
    training: bool = False
    patience: float = 0.0  # seconds that the member may stall before peers may declare it dead
    software: str = ""
    state: str = "ready"
    refuses: tuple[tuple[str, str], ...] = ()  # (kind, reason code) for each kind that it does not receive
    wants: tuple[str, ...] | None = None  # kinds that it pulls automatically; None: its role's default
    disk_free: int | None = None  # Free bytes on the member's disk.
    # Flags for the optional protocol features that the member supports.
    abilities: frozenset[str] = frozenset()
    host: str = ""  # a token node's host name


@dataclass(frozen=True, slots=True)
class Member:
    """A snapshot of one member's state."""

    peer: PeerId
    name: str
    state: str  # alive, suspect, dead, left
    boot: int
    incarnation: int
    facts: MemberFacts


@dataclass(frozen=True, slots=True)
class BreakerShape:
    """A route's circuit breaker: closed (with failures), open or half_open. `seconds` until the retry."""

    peer: str
    route: str
    state: str
    failures: int
    seconds: float
    reason: str


@dataclass(frozen=True, slots=True)
class Health:
    """The result of a health check. A degraded peer is still healthy. `timestamp` is in Unix seconds."""

    healthy: bool
    status: str
    message: str
    timestamp: float
    details: Mapping[str, Any]

    def as_dict(self) -> dict[str, Any]:
        """Return the result as JSON-compatible data."""
        return {
            "healthy": self.healthy,
            "status": self.status,
            "message": self.message,
            "timestamp": self.timestamp,
            "details": dict(self.details),
        }


@dataclass(frozen=True, slots=True)
class SyncResult:
    """The result of a sync. `details` has `items`, one per (artifact, target), and a summary `message`."""

    success: bool
    backend_used: str
    nodes_synced: tuple[str, ...]
    bytes_transferred: int
    duration_seconds: float
    errors: tuple[str, ...]
    details: dict[str, Any]

    def as_dict(self) -> dict[str, Any]:
        """Return the result as JSON-compatible data."""
        return {**asdict(self), "nodes_synced": list(self.nodes_synced), "errors": list(self.errors)}


@dataclass(frozen=True, slots=True)
class DrainResult:
    """The result of a drain. `below` lists under-replicated artifacts, those most at risk first."""

    complete: bool
    copied: int
    below: tuple[dict[str, Any], ...]
    duration_seconds: float

    def as_dict(self) -> dict[str, Any]:
        """Return the result as JSON-compatible data."""
        return {**asdict(self), "below": list(self.below)}
