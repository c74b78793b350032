"""The tables with which a peer remembers, across restarts, which files of games may have unsent writes.

`active_games` has the files that programs were writing. One that is gone after a crash may have got more
games meanwhile. `unsent_games` has the files that have left their folders, and were not published afterwards.
"""

import os
import sqlite3
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

import msgspec

from ringgossip._base.signature import Signature
from ringgossip.storage.index.connection import Index


class UnsentFile(msgspec.Struct, array_like=True, frozen=True):
    """A file that has left its shared folder. This is a stored format: append new fields, with defaults."""

    path: bytes  # where it was
    state: bytes  # its last known `Signature`, with its real inode
    obstacle: str  # why it is not published
    moved_to: bytes = b""  # empty if it was deleted, or that is unknown
    wal: bytes = b""  # where its WAL is, if that was separated from it
    is_in_doubt: bool = False  # All that the peer has seen of it was published.
    version: bytes = b""  # the packed record of its last version, if it had one

    @property
    def key(self) -> tuple[bytes, bytes]:
        return self.path, self.state


class UnsentRows:
    """Reads and writes both tables. Thread-safe; methods block, and raise `StoreError`."""

    def __init__(self, index: Index) -> None:
        self._index = index

    def unsent(self) -> list[UnsentFile]:
        """Return the files that have left."""
        query = "SELECT entry FROM unsent_games"
        rows = self._index.read(lambda database: database.execute(query).fetchall())
        return [msgspec.msgpack.decode(entry, type=UnsentFile) for (entry,) in rows]

    def put_unsent(self, file: UnsentFile) -> None:
        """Queue a row."""
        row = *file.key, msgspec.msgpack.encode(file)
        self._queue("REPLACE INTO unsent_games VALUES(?, ?, ?)", [row])

    def forget_unsent(self, files: Iterable[UnsentFile]) -> None:
        """Queue the removal of these rows."""
        self._queue("DELETE FROM unsent_games WHERE path = ? AND state = ?", [file.key for file in files])

    def active_below(self, folder: Path) -> dict[str, Signature]:
        """Return the files in a folder that were being written, by their relative paths."""
        top = os.fsencode(f"{folder}/")
        query = "SELECT path, state FROM active_games WHERE path > ? AND path < ?"
        rows = self._index.read(lambda database: database.execute(query, (top, top + b"\xff")).fetchall())
        return {os.fsdecode(path[len(top) :]): Signature.unpack(state) for path, state in rows}

    def change_active(self, folder: Path, states: Mapping[str, Signature | None]) -> None:
        """Queue a row for each name, or its removal for None."""
        paths = {os.fsencode(f"{folder}/{name}"): state for name, state in states.items()}
        active = [(path, state.pack()) for path, state in paths.items() if state is not None]
        self._queue("REPLACE INTO active_games VALUES(?, ?)", active)
        idle = [(path,) for path, state in paths.items() if state is None]
        self._queue("DELETE FROM active_games WHERE path = ?", idle)

    def commit(self) -> None:
        """Wait until all queued changes are on disk."""
        self._index.ask(lambda _: None)

    def _queue(self, statement: str, rows: Sequence[tuple[bytes, ...]]) -> None:
        def write(database: sqlite3.Connection) -> None:
            database.executemany(statement, rows).close()

        if rows:
            self._index.call(write)
