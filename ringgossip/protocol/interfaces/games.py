"""What the core needs from the rules for deleted games. `games/rules/` implements and describes it."""

from collections.abc import Callable
from typing import NamedTuple, Protocol

from ringgossip.content.record import ArtifactKey, Record, VersionAttributes
from ringgossip.problems import Problem
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import Finalise, GameId, Machine, Out
from ringgossip.protocol.policy.quotas import Quotas
from ringgossip.protocol.replicas.holdings.unsent_versions import UnsentVersions
from ringgossip.protocol.replicas.removal.guard import Guard


class ExtractJob(NamedTuple):
    """Copy the rows of `predecessor` that `successor` lacks, if they take at most `max_bytes`."""

    predecessor: Record
    successor: Record
    max_bytes: int


class WhyKept(NamedTuple):
    """Why a predecessor was not removed."""

    reason: str  # for people; empty if `witness` is the reason
    witness: GameId = ()  # a game that no other version has; empty if none is known
    checked: frozenset[bytes] = frozenset()  # the roots of the versions known to lack that game
    retry_at: float = 0.0


class ExtractionRules(Protocol):
    """The state machine that chooses predecessors to extract, one at a time, and ends our extracts."""

    def __init__(
        self,
        context: Context,
        *,
        guard: Guard,
        may_publish: Callable[[str, str], bool],
        end_artifact: Callable[[Record, VersionAttributes, float], Out],
        caught_up: Callable[[], bool],
    ) -> None: ...
    def begin(self, has_file: Callable[[Record], bool], reserved: int, now: float) -> ExtractJob | None: ...
    def end_outdated_extracts(self, now: float) -> Out: ...
    def on_job_failed(self, job: ExtractJob, reason: str, now: float, *, is_final: bool) -> None: ...
    def on_job_succeeded(self, job: ExtractJob, extract: Record | None, now: float) -> Out: ...
    def needs_successor(self, key: ArtifactKey) -> bool: ...
    def candidates(self) -> list[Record]: ...
    def problems(self) -> list[Problem]: ...
    def could_extract(self, record: Record) -> bool: ...
    def wasted_copies(self, later: Record) -> float: ...


class HiddenDeletionRules(Protocol):
    """The state machine that decides which versions stay for the games of hidden clean-ups."""

    def __init__(
        self,
        context: Context,
        *,
        extraction: ExtractionRules,
        quotas: Quotas,
        unsent_versions: UnsentVersions,
        hand_over: Callable[[Record], Out],
    ) -> None: ...
    def on_download_rejected(self, record: Record) -> None: ...
    def finalise_download(self, record: Record) -> Finalise: ...
    def persist_own_version(self, record: Record) -> Out: ...
    def on_copy_damaged(self, record: Record) -> None: ...
    def consider_offer(self, offered: Record, newest: Record) -> str: ...
    def problems(self) -> list[Problem]: ...


class PredecessorRules(Machine, Protocol):
    """The state machine that compares kept predecessors, one at a time, and proposes their removal."""

    def __init__(self, context: Context, guard: Guard) -> None: ...
    def on_games_compared(self, missing: GameId | None, problem: str, now: float) -> Out: ...
    def kept_with_reasons(self) -> list[tuple[Record, WhyKept]]: ...
