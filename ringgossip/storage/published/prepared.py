"""The results of reading a source for its publication."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from ringgossip.content.descent import NO_DELETION, Deletion
from ringgossip.content.record import Scalar
from ringgossip.storage.files.stored_files import StoredFile
from ringgossip.storage.index.tables import SourceRow
from ringgossip.storage.published.reading import Evidence

ProgressCallback = Callable[[str, int, int], None]  # phase, done, total


@dataclass(frozen=True, slots=True)
class Prepared:
    """A source that is ready to be signed; its bytes are retained until then. Sizes are in bytes."""

    kind: str
    name: str
    size: int
    chunk_size: int
    root: bytes
    metadata: Mapping[str, Scalar]
    warnings: tuple[str, ...] = ()
    read: bool = True  # False if the source was known to be unchanged and was not read.
    snapshot_seconds: float = 0.0
    snapshot_cost: float = 0.0  # see `SnapshotTaken.cost`
    full_pass: bool = False  # Its snapshot took more than the followed pages of a database.
    modified_ns: int = 0  # mtime of the source; 0: unknown
    # An SQLite database that does not continue the one that this data folder last published under this name.
    recreated: bool = False
    begins_anew: bool = False  # see `Draft.begins_anew`
    files: tuple[tuple[int, int], ...] = ()  # see `Draft.files`
    parts: bytes = b""  # see `VersionAttributes.parts`; the publisher adds them
    file_names: bytes = b""  # likewise
    evidence: Evidence = Evidence.HASHES
    deletion: Deletion = NO_DELETION


class SourceRead(NamedTuple):
    """The result of reading a source. The fields from `writer_stall` on are those of `SnapshotTaken`."""

    stored: StoredFile
    row: SourceRow
    evidence: Evidence = Evidence.HASHES
    known: bool = False  # It was unchanged, and so was not read.
    overwritten: bool = False  # It was saved in place.
    writer_stall: float = 0.0
    seconds: float = 0.0
    cost: float = 0.0
    full_pass: bool = False
    sample: bytes = b""
    recreated: bool = False
    begins_anew: bool = False
    deletion: Deletion = NO_DELETION


def report_hashed(progress: ProgressCallback | None, total: int, done: int) -> None:
    """Pass the progress of hashing on, if the caller has asked for it."""
    if progress is not None:
        progress("hash", done, total)
