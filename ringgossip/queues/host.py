"""What a queue needs from the peer that runs it. `runtime/` and `node/` implement these."""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Protocol

from ringgossip.config import PeerConfig
from ringgossip.content.record import Record, Scalar
from ringgossip.net.thread_pools import ThreadPools
from ringgossip.protocol.core import Effect
from ringgossip.protocol.peer import PeerCore
from ringgossip.queues.rules.catalog import QueueCatalog

# Takes over a temporary file, and signs it with this name and metadata. Raises `OperationFailed`.
Publish = Callable[[Path, str, Mapping[str, Scalar]], Awaitable[Record]]


class Store(Protocol):
    """The part of a peer's store that queues use. Its methods block."""

    data: Path
    room: Callable[[], int]
    temporary_path: Callable[[], Path]

    def path_of(self, record: Record) -> Path | None: ...

    def rehash(self, record: Record, start: int, budget: int) -> int | None: ...


class Host(Protocol):
    """A running peer."""

    config: PeerConfig
    core: PeerCore
    pools: ThreadPools
    queues: QueueCatalog

    @property
    def store(self) -> Store: ...

    def perform(self, effects: Sequence[Effect]) -> None: ...

    def together(self) -> AbstractContextManager[None]: ...

    def expire(self, records: Iterable[Record]) -> None: ...

    def is_gossip_key(self, line: str) -> bool: ...


class FolderWatch(Protocol):
    """Reports what changes in an outbox. Paths are relative to that folder."""

    @property
    def is_listed(self) -> bool:
        """Whether each file has been reported at least once."""

    @property
    def is_sweeping(self) -> bool:
        """Whether a sweep that was demanded is still under way."""

    def listen(self, mask: int, listener: Callable[[str, int], None]) -> None:
        """Pass each event of inotify(7) to `listener`, in order. Lost events show as `OVERFLOW`."""

    def read_events(self) -> None:
        """Pass on the events that the kernel has queued."""

    def begin_scan(self) -> Callable[[], Iterable[str]]:
        """Return a blocking call that finds the changed paths. It raises `OSError` or `RuntimeError`."""

    def demand_sweep(self) -> None:
        """Have the next scans check every path afresh."""

    def selects(self, path: str) -> bool:
        """Return whether `match:` and `exclude:` let this file be sent."""

    def report(self, reasons: Mapping[str, str]) -> None:
        """Replace the paths that `status` names as not sent. "" is the folder itself."""

    def why_unreadable(self, error: OSError | RuntimeError) -> str:
        """Return the reason to report for the folder itself."""
