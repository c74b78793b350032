"""The stored side of the catalog's archive (`content/archive.py`).

An archived record stays in the table `records`, where every release finds it. Its row in `archive` only
spares the next start from decoding it, so a crash can lose such rows without harm.
"""

import sqlite3
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import starmap
from typing import Final

from ringgossip.content.archive import ArchiveEntry
from ringgossip.content.record import Record, unpack_record
from ringgossip.errors import PeerMisbehaved, StoreError
from ringgossip.storage.index import tables
from ringgossip.storage.index.connection import Index

_PAGE: Final = 4096


class StoredArchive:
    """Reads and writes archived records. Thread-safe."""

    def __init__(self, index: Index, on_problem: Callable[[str], None]) -> None:
        self._index = index
        self._on_problem = on_problem

    def entries(self) -> Iterator[tuple[bytes, bytes, bytes]]:
        """Yield every entry, in the order of the key hashes. Raises `StoreError`."""
        after = b""
        while page := self._index.read(partial(_page, after=after)):
            yield from page
            after = page[-1][0]

    def record(self, record_hash: bytes) -> Record | None:
        """Return a stored record; None if it is missing or damaged."""
        return next(iter(self.read_all([record_hash])), None)

    def read_all(self, record_hashes: Sequence[bytes]) -> list[Record]:
        """Return those of the records that are stored and intact."""
        query = f"SELECT hash, packed FROM records WHERE hash IN ({','.join('?' * len(record_hashes))})"
        try:
            rows = self._index.read(lambda it: it.execute(query, record_hashes).fetchall(), stale=True)
        except StoreError as problem:
            self._on_problem(f"ended records cannot be read: {problem}")
            return []
        found = [record for record in starmap(_intact, rows) if record is not None]
        if len(found) < len(rows):
            self._on_problem("an ended record in the index is damaged; other members still have it")
        return found

    def write(self, entries: Sequence[tuple[Record, ArchiveEntry]]) -> list[Record]:
        """Archive records in one transaction; return those that the index has as their artifact's newest."""
        return self._index.ask(lambda database: [one for one, entry in entries if _put(database, one, entry)])


def _intact(record_hash: bytes, packed: bytes) -> Record | None:
    try:
        record = unpack_record(packed)
    except PeerMisbehaved:
        return None
    return record if record.hash == record_hash else None


def _page(database: sqlite3.Connection, after: bytes) -> list[tuple[bytes, bytes, bytes]]:
    query = "SELECT key, record, summary FROM archive WHERE key > ? ORDER BY key LIMIT ?"
    return database.execute(query, (after, _PAGE)).fetchall()


def _put(database: sqlite3.Connection, record: Record, entry: ArchiveEntry) -> bool:
    tables.put_record(database, record)  # Its own write may have failed, or may still be waiting.
    query = "SELECT hash FROM records WHERE kind = ? AND origin = ? AND name = ? AND sequence >= ?"
    if database.execute(query, (*record.key, record.sequence)).fetchall() != [(record.hash,)]:
        return False
    database.execute("INSERT OR REPLACE INTO archive VALUES(?, ?, ?)", entry)
    return True
