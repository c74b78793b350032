"""What a publication needs for a file that is still being written. `live/sources.py` provides it."""

from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NamedTuple

from ringgossip.kinds import Kind
from ringgossip.storage.files.stored_files import StoredFile
from ringgossip.storage.published.prepared import ProgressCallback, SourceRead
from ringgossip.storage.published.reading import Reading

# Takes a snapshot. Its arguments are those of `Publishing.prepare`: the kind, `path`, `name`, `progress`,
# `inside`, `recycle` and `reading`.
ReadLive = Callable[[Kind, Path, str, ProgressCallback | None, Path | None, bool, Reading], SourceRead]


class LiveSources(NamedTuple):
    """The readers of databases and growing files, and the care of their snapshots."""

    read_database: ReadLive
    read_growing: ReadLive
    is_lines: Callable[[Path], bool]  # whether a file of games is JSON Lines
    sync: Callable[[Iterable[StoredFile]], None]  # makes the snapshots of a batch durable
    settled: Callable[[StoredFile], None]  # ends the hold of a published delta on its base
