"""What a peer hands out to programs: frozen copies, never live objects.

Programs that only talk to a peer make these too, so this module loads nothing
heavy.
Source of the fields that scripts rely on: design, section 9.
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
        """Return the type as a dataclass too: programs call `asdict` and `replace` on what a peer returns."""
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
    """One transfer under way; sizes in bytes, rate in bytes a second, `seconds` until the last progress.

    `received` bytes have travelled for it, and `spared` need not since chunks came compressed.
    `seconds_left` is None while nothing moves.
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
    """What is wanted and does not come, and why; `seconds` until the next try, None where no time is set."""

    artifact: str
    sequence: int
    size: int
    reason: str
    seconds: float | None


@dataclass(frozen=True, slots=True)
class UploadView:
    """What one node is being sent: artifacts, and bytes a second for all of them together."""

    to: str
    artifacts: tuple[str, ...]
    bytes_per_second: float


@dataclass(frozen=True, slots=True)
class Explanation:
    """The answer for one artifact and one node. `code` is a word for scripts, `sentence` a paragraph.

    Codes: why it is wanted (`role holder asked origin`), or why it is not (`coordinator
    excluded status kind disk storage_group not_wanted withdrawn retired
    not_permitted`, and `evicted`, which only the node itself knows).
    """

    artifact: str
    node: str
    code: str
    wanted: bool
    held: bool
    holders: tuple[str, ...]
    copies_wanted: int
    plan: str  # how its origin spreads it, if that is us
    weight: float  # of the node as a partner, and as one who asks
    urgency: float | None  # its weight among what waits to be pulled; None: that node has it, or need not
    limit: float | None  # of our exchange with that node, bytes a second
    # `breaker`: nobody who has it may be asked now; `absent`: all who have it are gone;
    # `budget`: we give none now; else empty.
    hindrance: str
    sentence: str


@dataclass(frozen=True, slots=True)
class MemberFacts:
    """What a member tells about itself; all of it may change while it runs."""

    addresses: tuple[Address, ...]  # where to reach it, advertised first; may be empty behind NAT
    role: str = "selfplay"
    ephemeral: bool = False
    provider: str | None = None
    storage_group: str | None = None
    disk_used: float | None = None  # share, 0 to 1
    training: bool = False
    patience: float = 0.0  # seconds for which it may stall; nobody declares it dead earlier
    software: str = ""
    state: str = "ready"
    refuses: tuple[tuple[str, str], ...] = ()  # kind and code, what it does not receive
    wants: tuple[str, ...] | None = None  # kinds it pulls by itself; None: what its role's row says
    disk_free: int | None = None  # bytes
    abilities: frozenset[str] = frozenset()  # what not every version can do, in short words
    host: str = ""  # what the machine calls itself, of a node that joined by a token


@dataclass(frozen=True, slots=True)
class Member:
    """What is known of one member, at one moment."""

    peer: PeerId
    name: str
    state: str  # alive, suspect, dead, left
    boot: int
    incarnation: int
    facts: MemberFacts


@dataclass(frozen=True, slots=True)
class BreakerShape:
    """How a route to a peer is: closed (with failures), open or half_open; `seconds` until the next trial."""

    peer: str
    route: str
    state: str
    failures: int
    seconds: float
    reason: str


@dataclass(frozen=True, slots=True)
class Health:
    """Whether this peer does its work; degraded is still healthy. `timestamp` in Unix seconds."""

    healthy: bool
    status: str
    message: str
    timestamp: float
    details: Mapping[str, Any]

    def as_dict(self) -> dict[str, Any]:
        """Return it as plain data."""
        return {
            "healthy": self.healthy,
            "status": self.status,
            "message": self.message,
            "timestamp": self.timestamp,
            "details": dict(self.details),
        }


@dataclass(frozen=True, slots=True)
class SyncResult:
    """`details["items"]` has a row for each (artifact, target), `details["message"]` a sentence."""

    success: bool
    backend_used: str
    nodes_synced: tuple[str, ...]
    bytes_transferred: int
    duration_seconds: float
    errors: tuple[str, ...]
    details: dict[str, Any]

    def as_dict(self) -> dict[str, Any]:
        """Return it as plain data."""
        return {**asdict(self), "nodes_synced": list(self.nodes_synced), "errors": list(self.errors)}


@dataclass(frozen=True, slots=True)
class DrainResult:
    """`below` are artifacts with fewer copies elsewhere than wanted, the most endangered first."""

    complete: bool
    copied: int
    below: tuple[dict[str, Any], ...]
    duration_seconds: float

    def as_dict(self) -> dict[str, Any]:
        """Return it as plain data."""
        return {**asdict(self), "below": list(self.below)}
