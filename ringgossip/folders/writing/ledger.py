"""The ledger of one delivery folder: which of its paths ringgossip put there, and with what content.

It also notes since when each rule applies. It is an SQLite file in the data folder, mirrored in memory. One
thread writes it; any thread may read `entries`.
"""

import json
import sqlite3
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from threading import Lock
from typing import Final

from ringgossip._base.durable import SQLITE_FULL_SYNC
from ringgossip._base.log import log
from ringgossip._base.migrations import migrate
from ringgossip.errors import StoreError
from ringgossip.folders.writing.entries import entry_from_json, entry_to_json
from ringgossip.folders.writing.migrations import MIGRATIONS, entry_of_any_format
from ringgossip.protocol.catalog.delivered import DeliveredPath, Entries
from ringgossip.storage.files.disk import remove

# With exclusive locking, WAL mode needs no shared memory and so works on file servers.
_EXCLUSIVE: Final = "PRAGMA locking_mode=EXCLUSIVE"
_ALL: Final = "SELECT path, entry FROM delivered"
_READING: Final = Lock()  # Each folder has its own thread, and a second reader would find a ledger in use.


class Ledger:
    """The entries of one folder, by relative path. Methods block, and raise `StoreError`."""

    def __init__(self, file: Path) -> None:
        """Open or create the ledger. A damaged one is started afresh."""
        self._file = file
        try:
            file.parent.mkdir(mode=0o700, exist_ok=True)
            try:
                self._open()
            except sqlite3.OperationalError:
                raise  # a full or failing disk
            except (sqlite3.DatabaseError, TypeError, ValueError) as error:
                log.warning("%s is damaged (%s): it is rebuilt from the delivered files", file, error)
                file.replace(file.with_suffix(".damaged"))
                remove(Path(f"{file}-wal"))
                self._open()
        except (OSError, sqlite3.Error) as error:
            raise StoreError(f"{file} cannot be opened: {error}") from None

    def _open(self) -> None:
        self.entries = Entries()
        self._connect()
        try:
            for path, text in self._database.execute(_ALL):
                self.entries.put(path, entry_from_json(json.loads(text)))
        except BaseException:
            self._database.close()
            raise

    def _connect(self) -> None:
        self._database = sqlite3.connect(self._file, isolation_level=None, check_same_thread=False)
        try:
            self._database.execute(SQLITE_FULL_SYNC)
            self._database.executescript(f"{_EXCLUSIVE}; PRAGMA journal_mode=WAL")
            migrate(self._database, self._file, MIGRATIONS)
        except BaseException:
            self._database.close()
            raise
        self._has_failed = False

    @contextmanager
    def _writing(self) -> Iterator[None]:
        """MooseFS repeats a write error until the file is closed, even after its quota was raised."""
        try:
            if self._has_failed:
                self._database.close()
                self._connect()
            yield
        except sqlite3.Error as error:
            self._has_failed |= isinstance(error, sqlite3.OperationalError)
            raise StoreError(f"{self._file} cannot be written: {error}") from None

    def put(self, path: str, entry: DeliveredPath, *, durable: bool = False) -> None:
        """Store an entry. Unless `durable`, it survives a killed process but maybe not a power failure."""
        self.put_all({path: entry}, durable=durable)

    def put_all(self, entries: Mapping[str, DeliveredPath], *, durable: bool = False) -> None:
        """Like `put`, for several entries in one transaction."""
        changed = {path: entry for path, entry in entries.items() if self.entries.get(path) != entry}
        if changed:
            rows = [(path, json.dumps(entry_to_json(entry))) for path, entry in changed.items()]
            self._write("REPLACE INTO delivered VALUES (?, ?)", rows, durable)
        for path, entry in changed.items():
            self.entries.put(path, entry)

    def forget(self, path: str) -> None:
        """Remove an entry, if there is one."""
        if path in self.entries:
            self._write("DELETE FROM delivered WHERE path = ?", [(path,)], False)
            self.entries.forget(path)

    def apply_rules(self, rules: Iterable[str], now: float) -> dict[str, float]:
        """Store the rules in effect; return the Unix time since which each has applied without a break."""
        with self._writing():
            stored = dict(self._database.execute("SELECT rule, since FROM rules"))
        since = {rule: stored.get(rule, now) for rule in rules}
        if since != stored:
            self._write("DELETE FROM rules WHERE rule = ?", [(one,) for one in stored.keys() - since], True)
            self._write("REPLACE INTO rules VALUES (?, ?)", list(since.items()), True)
        return since

    def _write(self, statement: str, rows: Sequence[tuple[object, ...]], durable: bool) -> None:
        with self._writing():
            self._database.execute(f"PRAGMA synchronous={'FULL' if durable else 'NORMAL'}")
            with self._database:  # commits, or rolls back after an error
                self._database.execute("BEGIN")
                self._database.executemany(statement, rows)

    def close(self) -> None:
        self._has_failed = False  # No late write may open it again.
        self._database.close()


def read_entries(file: Path) -> dict[str, DeliveredPath]:
    """Return the entries of another ledger; none if it is in use, missing or damaged."""
    uri = f"{file.absolute().as_uri()}?mode=rw"
    try:
        with _READING, closing(sqlite3.connect(uri, timeout=0, uri=True)) as database:
            rows = database.execute(_EXCLUSIVE).execute(_ALL)
            return {path: entry_of_any_format(json.loads(text)) for path, text in rows}
    except sqlite3.Error, TypeError, ValueError:
        return {}
