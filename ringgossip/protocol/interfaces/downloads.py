"""What downloads need from the rules for checkpoints. `checkpoints/rules/copies/turns.py` describes it."""

from collections.abc import Callable
from typing import Protocol

from ringgossip.content.catalog import Catalog
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.protocol.replicas.assignment.local_demand import LocalDemand


class TurnRules(Protocol):
    """Holds back the wanted versions that have to wait for others."""

    def __init__(
        self,
        *,
        catalog: Catalog,
        wall: Callable[[float], float],
        demand: LocalDemand,
        is_active: Callable[[Record], bool],
        is_requested: Callable[[Record], bool],
        pulled: Callable[[ArtifactKey], Record | None],
    ) -> None: ...
    def __contains__(self, key: ArtifactKey) -> bool: ...
    def defers(self, record: Record, now: float) -> bool: ...
    def hurry(self, record: Record) -> None: ...
    def remove(self, key: ArtifactKey) -> None: ...
    def check(self, record: Record) -> None: ...
    def take_due(self, now: float) -> list[Record]: ...
    def next_wakeup(self) -> float: ...
