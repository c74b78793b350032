"""The requests, responses and enumerations of the older sync daemon."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from typing import Any

from ringgossip.results import Artifact, SyncResult


class SyncStrategy(StrEnum):
    """How this node distributes what it publishes."""

    HYBRID = "hybrid"
    EPHEMERAL = "ephemeral"
    BROADCAST = "broadcast"
    AUTO = "auto"


class DaemonStatus(StrEnum):
    """The daemon's state. A degraded daemon still works."""

    RUNNING = "running"
    DEGRADED = "degraded"
    ERROR = "error"
    STOPPED = "stopped"

    @classmethod
    def of(cls, health: Mapping[str, Any] | None) -> DaemonStatus:
        """Return the state for a peer's health or status; STOPPED without one."""
        if not health:
            return cls.STOPPED
        if not health["healthy"]:
            return cls.ERROR
        return cls.RUNNING if health["status"] == "healthy" else cls.DEGRADED


class SyncBackend(StrEnum):
    """What carried out a sync. The older daemon had several backends."""

    RINGGOSSIP = "ringgossip"


@dataclass
class SyncRequest:
    """The arguments of `SyncFacade.sync`, as one object."""

    data_type: str = "all"
    targets: Iterable[str] | None = None
    board_type: str | None = None
    num_players: int | None = None
    priority: str = "normal"
    timeout_seconds: float | None = None
    bandwidth_limit_mbps: float | None = None
    exclude_nodes: Iterable[str] | None = None
    prefer_ephemeral: bool = False
    require_confirmation: bool = False


def _as_count(name: str) -> Any:
    """Return an operator of `Nodes` that acts on its length if the other operand is a number."""

    def operator(self: Nodes, other: object) -> Any:
        if isinstance(other, int | float):
            return getattr(float(len(self)) if isinstance(other, float) else len(self), name)(other)
        return getattr(tuple(self), name, lambda other: NotImplemented)(other)

    return operator


class Nodes(tuple[str, ...]):
    """Names of nodes. With a number it acts as their count, as the daemon's did."""

    __slots__ = ()
    __eq__, __ne__ = _as_count("__eq__"), _as_count("__ne__")
    __lt__, __le__ = _as_count("__lt__"), _as_count("__le__")
    __gt__, __ge__ = _as_count("__gt__"), _as_count("__ge__")
    __add__, __radd__ = _as_count("__add__"), _as_count("__radd__")
    __hash__ = tuple.__hash__

    def __int__(self) -> int:
        return len(self)

    def __format__(self, spec: str) -> str:
        return format(len(self), spec) if spec else str(self)


@dataclass(frozen=True, slots=True)
class SyncResponse:
    """The result of a sync. `details["items"]` has one row per (artifact, target)."""

    success: bool
    backend_used: SyncBackend
    nodes_synced: Nodes
    bytes_transferred: int
    duration_seconds: float
    errors: tuple[str, ...]
    details: Mapping[str, Any]

    @classmethod
    def of(cls, results: Sequence[SyncResult]) -> SyncResponse:
        """Combine the results of the syncs that served one request."""
        # A kind without a matching artifact is a failure only if no other kind has one.
        results = [result for result in results if result.details["items"]] or results
        details = [result.details for result in results]
        return cls(
            all(result.success for result in results),
            SyncBackend.RINGGOSSIP,
            Nodes(dict.fromkeys(node for result in results for node in result.nodes_synced)),
            sum(result.bytes_transferred for result in results),
            sum(result.duration_seconds for result in results),
            tuple(error for result in results for error in result.errors),
            {
                "message": "; ".join(each["message"] for each in details),
                "counts": dict(sum((Counter(each["counts"]) for each in details), Counter[str]())),
                "items": [item for each in details for item in each["items"]],
            },
        )

    def get(self, key: str, default: Any = None) -> Any:
        """Return a field, for programs that take the response for a dict. `error` joins all errors."""
        return ("; ".join(self.errors) or default) if key == "error" else getattr(self, key, default)


@dataclass(frozen=True, slots=True)
class HealthCheckResult:
    """The result of a health check. `timestamp` is in Unix seconds."""

    healthy: bool
    status: DaemonStatus
    message: str
    timestamp: float = 0.0
    details: Mapping[str, Any] = field(default_factory=dict)

    def to_dict(self) -> dict[str, Any]:
        """Return the result as JSON-compatible data."""
        return asdict(self)


def games_in(artifact: Artifact | None) -> int:
    """Return the number of games that an artifact's author has stated; 0 if that is not a number."""
    total = artifact and artifact.metadata.get("games_total")
    return total if isinstance(total, int) else 0
