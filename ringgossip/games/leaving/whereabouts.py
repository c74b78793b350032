"""Find a held file that has left its folder, and the WAL that has to be read with it. All of this blocks."""

import os
from pathlib import Path
from typing import NamedTuple

from ringgossip.games.leaving.followed_files import GameFile
from ringgossip.games.leaving.open_handles import inode_at
from ringgossip.games.leaving.stray_wals import can_be_read_with, has_lost_wal
from ringgossip.games.leaving.unsent_rows import UnsentFile
from ringgossip.storage.published.reading import Reading


class Whereabouts(NamedTuple):
    """How to read a held file now."""

    moved_to: Path | None  # None if it was deleted
    reading: Reading | None = None
    obstacle: str = ""  # if it cannot be read safely
    wal: Path | None = None  # if that has stayed behind


def whereabouts(file: GameFile) -> Whereabouts:
    """Return where a file is now, and how to read it."""
    main, wal = file.main, file.wal
    if main is None or not main.is_usable:
        return Whereabouts(None, obstacle="this disk or system cannot follow a file")
    moved_to = main.location()
    reading = Reading(moved_to=str(moved_to or main.path))
    if wal is None or not has_lost_wal(main, wal):
        return Whereabouts(moved_to, reading)
    if can_be_read_with(main, wal, file.signature):
        return Whereabouts(moved_to, reading._replace(stray_wal=str(wal.path)), wal=wal.location())
    return Whereabouts(moved_to, obstacle="it was separated from its -wal file", wal=wal.location())


def with_their_wals(entries: list[UnsentFile]) -> list[UnsentFile]:
    """Leave out the databases whose WALs are still elsewhere, with their last games."""
    return [
        entry
        for entry in entries
        if entry.wal in (b"", entry.path + b"-wal") or inode_at(os.fsdecode(entry.wal)) is None
    ]
