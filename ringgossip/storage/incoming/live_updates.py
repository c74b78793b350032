"""What a download needs in order to change the replica of a live file. `live/updates/` provides it."""

from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple, Protocol

from ringgossip.content.manifest import Manifest
from ringgossip.content.record import Record
from ringgossip.errors import StoreError
from ringgossip.storage.files.stored_files import StoredFile
from ringgossip.storage.incoming.partial import ChunkDonor, Partial

NEEDED: Final = "its version is kept, or another node relies on it; free some space"


class NotInPlace(StoreError):
    """The replica is untouched, and the version needs a file of its own. The message is "cause; remedy"."""


class KeptOpen(NotInPlace):
    """A reader has the replica open."""


class DatabaseUpdates(Protocol):
    """Writes the changed pages of a database into its replica."""

    def replica(self, record: Record) -> StoredFile: ...
    def borrow(self, record: Record, manifest: Manifest, reserve: Callable[[int], None]) -> ChunkDonor: ...
    def update(self, partial: Partial) -> StoredFile: ...


class ChangedFiles(Protocol):
    """Keeps a replica that a reader has written to, if its replacement lacks games."""

    def keep_if_needed(self, slot: Path, changed: Record, successor: Record) -> None: ...
    def mark_for_reporting(self, moved: Path, changed: Record, replacement: Record) -> None: ...


class LiveUpdates(NamedTuple):
    """The two ways of updating a replica."""

    databases: DatabaseUpdates
    find_prefix: Callable[[Record, Manifest], ChunkDonor | None]  # opens the replica that a log continues
    extend: Callable[[Record, Partial], StoredFile | None]  # appends a complete download to that replica
    recover: Callable[[], None]  # finishes or undoes the updates that a crash has interrupted
