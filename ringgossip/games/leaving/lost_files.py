"""The table `lost_files`: our listed versions of games whose files are gone, and what has become of them.

At a start, a name without a file and without a row has lost that file while the peer was off.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from ringgossip.content.record import Record
from ringgossip.storage.index.connection import Index


class LostFile(NamedTuple):
    root: bytes
    successor: str  # the name of a verified copy; empty if the file was deleted
    inode: int | None  # of that copy, or else of the deleted file


class LostFiles:
    """Reads and writes the table. Thread-safe; methods block, and raise `StoreError`."""

    def __init__(self, index: Index) -> None:
        self._index = index

    def of_kind(self, kind: str) -> dict[str, LostFile]:
        """Return the rows by name."""
        query = "SELECT name, root, successor, inode FROM lost_files WHERE kind = ?"
        rows = self._index.read(lambda database: database.execute(query, (kind,)).fetchall())
        return {
            name: LostFile(root, successor, None if inode == str(None) else int(inode))
            for name, root, successor, inode in rows
        }

    def earlier_names(self, inodes: Mapping[Record, int | None]) -> list[str]:
        """Return the names that have lost a file with the content and the inode of one of these versions."""
        query = """SELECT name FROM lost_files
            WHERE inode = ? AND root = ? AND +kind = ? AND successor = '' LIMIT 8"""
        files = [(str(inode), record.root, record.kind) for record, inode in inodes.items()]
        return self._index.read(
            lambda database: [name for file in files for (name,) in database.execute(query, file)], stale=True
        )

    def put(self, inodes: Mapping[Record, int | None], successor: str = "") -> None:
        """Queue a row for each version, with the inode of its successor, or else that of its own file."""
        rows = [
            (record.kind, record.name, record.root, str(inode), successor) for record, inode in inodes.items()
        ]
        statement = "INSERT OR REPLACE INTO lost_files VALUES(?, ?, ?, ?, ?)"
        self._index.call(lambda database: database.executemany(statement, rows).close())

    def forget(self, kind: str, names: Iterable[str]) -> None:
        """Queue the removal of these rows."""
        rows = [(kind, name) for name in names]
        statement = "DELETE FROM lost_files WHERE kind = ? AND name = ?"
        self._index.call(lambda database: database.executemany(statement, rows).close())
