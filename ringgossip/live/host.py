"""What the tasks of this package need from the peer that runs them. `runtime/engine.py` implements it."""

from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

from ringgossip.config import PeerConfig
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.live.snapshots.overlays import Overlays
from ringgossip.net.thread_pools import ThreadPools
from ringgossip.protocol.core import Effect
from ringgossip.protocol.peer import PeerCore


class Store(Protocol):
    """The part of a peer's store that these tasks use."""

    overlays: Overlays

    @property
    def take_closed(self) -> Callable[[Iterable[Record]], list[ArtifactKey]]: ...
    def is_kept_open(self, record: Record) -> bool: ...
    def source_of(self, kind: str, name: str) -> str | None: ...


class Host(Protocol):
    """A running peer."""

    config: PeerConfig
    core: PeerCore
    pools: ThreadPools

    @property
    def store(self) -> Store: ...
    def perform(self, effects: Sequence[Effect]) -> None: ...
