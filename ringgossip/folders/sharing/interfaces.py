"""What a shared folder needs from the parts above this package, which `node/` passes in."""

from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path
from typing import Protocol

import trio

from ringgossip._base.signature import Signature
from ringgossip.content.pointers import Target
from ringgossip.folders.rules.sharing.settling import Seen, Settling
from ringgossip.folders.sharing.folder_events import FolderEvents
from ringgossip.net.thread_pools import Workers
from ringgossip.problems import Problem
from ringgossip.storage.published.prepared import Prepared


class DeliveredFiles(Protocol):
    """The files that `deliver:` has put into this node's folders. `node/deliveries.py` has them."""

    def __bool__(self) -> bool: ...
    def content_at(self, real: Path) -> Target | None: ...
    def is_as_delivered(self, real: Path, signature: Signature) -> bool: ...
    def knows(self, real: Path) -> bool: ...
    async def owns(self, real: Path) -> bool: ...
    def lacks_skipped(self, real: Path, files: Collection[str]) -> bool: ...


class CopyFinder(Protocol):
    """Finds the files that are only copies of another author's. `games/dedupe/shared.py` does that."""

    node: str
    rejected: set[str]

    def problems(self, settling: Settling) -> list[Problem]: ...
    async def first_scan(self, settling: Settling, found: Mapping[str, Signature], now: float) -> None: ...
    def scanned(self, settling: Settling, found: Mapping[str, Signature], gone: Iterable[str]) -> None: ...
    async def watch_losses(self, settling: Settling, scan: Callable[[], None]) -> None: ...
    async def confirm(
        self, settling: Settling, names: Iterable[str], scan: Callable[[], None]
    ) -> list[str]: ...
    async def states(self, files: Mapping[str, Seen], workers: Workers) -> dict[str, bytes]: ...
    def unchanged_root(self, name: str, state: bytes) -> bytes | None: ...
    def take_as_copy(self, state: bytes, prepared: Prepared) -> bool: ...
    def note_copy(self, name: str, root: bytes) -> None: ...
    def note_delivered(self, name: str) -> None: ...
    def note_failure(self, name: str, size: int) -> None: ...
    def note_published(self, name: str, root: bytes) -> None: ...
    def must_wait(self, name: str, seen: Seen) -> bool: ...
    async def take_turn(self, settling: Settling, begin: Callable[[], None]) -> None: ...


class HeldFile(Protocol):
    """A file that stays reachable at `path` after it was renamed or deleted."""

    @property
    def path(self) -> Path: ...
    @property
    def inode(self) -> int: ...


class Follower:
    """Follows an entry's files out of their folder. This base class does nothing: see `games/`."""

    def listen_to(self, events: FolderEvents) -> None:
        """Use the events of a folder that reports all writes."""

    async def restore(self) -> None:
        """Load what the last run has stored, before the first scan."""

    def begin_scan(self) -> None:
        """Note that a scan begins."""

    def to_examine(self) -> list[str]:
        """Return the names that a partial scan has to cover, although no event has reported them."""
        return []

    def listed(
        self, found: dict[str, Signature], examined: Collection[str] | None, has_events: Callable[[str], bool]
    ) -> None:
        """See the files of a scan in its thread, and amend their signatures. Blocks."""

    async def scanned(self, examined: Iterable[str], nursery: trio.Nursery) -> None:
        """Begin to publish the files that a scan has shown to have left."""

    async def before_settling(self, found: Mapping[str, Signature], gone: Collection[str]) -> None:
        """Process a scan while `Settling` still has the one before."""

    async def flush(self) -> None:
        """Wait until the files that have left by now are published or given up."""

    def close(self) -> None:
        """Release all files."""
