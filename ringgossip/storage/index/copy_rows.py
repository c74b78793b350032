"""The table `copies`: the user's files that were found to equal another author's version."""

import os
import time
from contextlib import suppress
from pathlib import Path

from ringgossip._base.signature import Signature
from ringgossip.content.detected_copies import DetectedCopy
from ringgossip.content.record import Record, unpack_record
from ringgossip.storage.files.sqlite_files import journal_state
from ringgossip.storage.index.connection import Index


def content_state(path: str) -> bytes:
    """Return a packed signature that any later write to a file will change; empty if there is none yet.

    A program that only reads a database creates an empty WAL, so that does not count. Blocks.
    """
    with suppress(OSError):
        now = time.time_ns()
        main, journal = Signature.of(Path(path).stat()), journal_state(path)
        if journal is None or not journal.size:
            return main.pack() if main.is_settled(now) else b""
        if main.is_settled(now) and journal.is_settled(now):
            return main.with_wal(journal).pack()
    return b""


class CopyRows:
    """Reads and writes the table, by absolute path. Thread-safe; methods block, and raise `StoreError`."""

    def __init__(self, index: Index) -> None:
        self._index = index

    def below(self, folder: Path) -> dict[str, DetectedCopy]:
        """Return the copies in a folder, by their relative paths."""
        top = os.fsencode(f"{folder}/")
        query = "SELECT path, state, record FROM copies WHERE path > ? AND path < ?"
        rows = self._index.read(lambda database: database.execute(query, (top, top + b"\xff")).fetchall())
        return {
            os.fsdecode(path[len(top) :]): DetectedCopy.of(state, unpack_record(record))
            for path, state, record in rows
        }

    def original(self, path: str, state: bytes | None = None) -> Record | None:
        """Return the version that a file was equal to; with `state`, only if it had that state then."""
        query = "SELECT state, record FROM copies WHERE path = ?"
        row = self._index.read(lambda database: database.execute(query, (os.fsencode(path),)).fetchone())
        return unpack_record(row[1]) if row and state in (None, row[0]) else None

    def put(self, path: str, state: bytes, original: Record | None) -> None:
        """Queue a row. Without an `original`, the file still equals the version that its row names."""
        if original is None:
            self._queue("UPDATE copies SET state = ? WHERE path = ?", state, os.fsencode(path))
        else:
            row = os.fsencode(path), state, original.root, original.packed
            self._queue("INSERT OR REPLACE INTO copies VALUES(?, ?, ?, ?)", *row)

    def forget(self, path: str) -> None:
        """Queue the removal of a row."""
        self._queue("DELETE FROM copies WHERE path = ?", os.fsencode(path))

    def _queue(self, statement: str, *values: bytes) -> None:
        self._index.call(lambda database: database.execute(statement, values).close())
