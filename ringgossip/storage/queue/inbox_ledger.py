"""What an inbox remembers of a queue: an SQLite file in `queues/` of the data folder.

It has the state of each item (`folders/queue/inbox.py`), when the inbox began, and the inodes of its folders.
Methods block, and raise `StoreError`.
"""

import json
import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from threading import Lock
from typing import Final

from ringgossip._base.durable import SQLITE_FULL_SYNC
from ringgossip._base.log import log
from ringgossip._base.migrations import Migration, migrate
from ringgossip.content.record import ArtifactKey
from ringgossip.errors import StoreError
from ringgossip.folders.queue.inbox import Entry, Opened, State
from ringgossip.storage.files.disk import remove

QUEUES: Final = "queues"


def _create(database: sqlite3.Connection) -> None:
    database.execute("CREATE TABLE batches (id BLOB UNIQUE, batch TEXT)")
    database.execute("CREATE TABLE facts (name TEXT PRIMARY KEY, value INTEGER)")


_MIGRATIONS: Final = (Migration("creating the tables", _create),)


class InboxLedger:
    """The stored state of one kind's inbox."""

    def __init__(self, data: Path, kind: str) -> None:
        """Open or create the ledger. A damaged one is started afresh: our signed receipts still count."""
        self.file = data / QUEUES / f"{kind}.db"
        self._lock = Lock()  # `close` may come from another thread.
        with self._translated():
            self.file.parent.mkdir(mode=0o700, exist_ok=True)
            try:
                self.stored = self._open()
            except sqlite3.OperationalError:
                raise  # a full or failing disk
            except (sqlite3.DatabaseError, TypeError, ValueError) as error:
                log.warning("%s is damaged (%s): it is rebuilt from the receipts", self.file, error)
                self._database.close()
                self.file.replace(self.file.with_suffix(".damaged"))
                remove(Path(f"{self.file}-wal"))
                self.stored = self._open()

    def _open(self) -> list[Opened]:
        self._database = sqlite3.connect(self.file, isolation_level=None, check_same_thread=False)
        self._database.execute(SQLITE_FULL_SYNC)
        # With exclusive locking, WAL mode needs no shared memory and so works on file servers.
        self._database.executescript("PRAGMA locking_mode=EXCLUSIVE; PRAGMA journal_mode=WAL")
        migrate(self._database, self.file, _MIGRATIONS)
        return [_read(*row) for row in self._database.execute("SELECT id, batch FROM batches ORDER BY rowid")]

    @contextmanager
    def _translated(self) -> Iterator[None]:
        try:
            with self._lock:
                yield
        except (OSError, sqlite3.Error) as error:
            raise StoreError(f"{self.file} cannot be written: {error}") from None

    def fact(self, name: str, default: int) -> int:
        """Return a stored number. If there is none, store `default`."""
        with self._translated():
            row = self._database.execute("SELECT value FROM facts WHERE name = ?", (name,)).fetchone()
        if row is None:
            self.set_fact(name, default)
        return default if row is None else int(row[0])

    def set_fact(self, name: str, value: int) -> None:
        with self._translated():
            self._database.execute("PRAGMA synchronous=FULL")
            self._database.execute("REPLACE INTO facts VALUES (?, ?)", (name, value))

    def write(self, changed: Iterable[Opened], forgotten: Iterable[Opened] = (), *, durable: bool) -> None:
        """Store changes. Unless `durable`, they survive a killed process but maybe not a power failure."""
        upsert = "INSERT INTO batches VALUES (?, ?) ON CONFLICT (id) DO UPDATE SET batch = excluded.batch"
        with self._translated():
            self._database.execute(f"PRAGMA synchronous={'FULL' if durable else 'NORMAL'}")
            with self._database:
                self._database.execute("BEGIN")
                self._database.executemany(upsert, [(batch.id, _text(batch)) for batch in changed])
                self._database.executemany(
                    "DELETE FROM batches WHERE id = ?", [(old.id,) for old in forgotten]
                )

    def close(self) -> None:
        with self._lock:
            self._database.close()


def _text(batch: Opened) -> str:
    entries = [(entry.id.hex(), entry.folder, entry.path, entry.state.value) for entry in batch.entries]
    return json.dumps([batch.key, batch.store.hex(), batch.ended_at, entries])


def _read(id_: bytes, text: str) -> Opened:
    key, store, ended_at, rows = json.loads(text)
    entries = [Entry(bytes.fromhex(item), folder, path, State(state)) for item, folder, path, state in rows]
    return Opened(id_, ArtifactKey(*key), bytes.fromhex(store), entries, ended_at)
