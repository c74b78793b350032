"""What an outbox and an inbox remember: an SQLite file each, in `queues/` of the data folder.

    KIND.outbox.db   the items that are not done, or whose files are still in the outbox
    KIND.db          the items that an inbox has delivered, while they could come again

Neither is the only record of anything, so a damaged one is started afresh. An outbox then reads its batches,
and an inbox its signed statements. Methods block, and raise `StoreError`.
"""

import json
import sqlite3
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from threading import Lock
from typing import Any, Final

import msgpack

from ringgossip._base.durable import SQLITE_FULL_SYNC
from ringgossip._base.log import log
from ringgossip._base.migrations import Migration, migrate, statements
from ringgossip.errors import StoreError
from ringgossip.queues.rules.first_format import delivered_items
from ringgossip.queues.rules.items import decoded, encoded
from ringgossip.queues.rules.numbers import Block, block_of, pack_bit_sets, unpack_bit_sets
from ringgossip.queues.rules.received import Entry, Lines, Source, State
from ringgossip.queues.rules.sent import FileState, Sent, is_needed
from ringgossip.storage.files.disk import remove

QUEUES: Final = "queues"
_FACTS: Final = "CREATE TABLE facts (name TEXT PRIMARY KEY, value INTEGER)"


class _Ledger[T]:
    """An open ledger. `stored` has what it held at that time."""

    def __init__(
        self, file: Path, migrations: Sequence[Migration], load: Callable[[sqlite3.Connection], list[T]]
    ) -> None:
        self.file = file
        self._lock = Lock()  # `close` may come from another thread.
        with self._translated():
            file.parent.mkdir(mode=0o700, exist_ok=True)
            try:
                self.stored = load(self._open(migrations))
            except sqlite3.OperationalError:
                raise  # a full or failing disk
            except (sqlite3.DatabaseError, TypeError, ValueError, LookupError) as error:
                log.warning("%s is damaged (%s): it is rebuilt", file, error)
                self._database.close()
                file.replace(file.with_suffix(".damaged"))
                remove(Path(f"{file}-wal"))
                self.stored = load(self._open(migrations))

    def _open(self, migrations: Sequence[Migration]) -> sqlite3.Connection:
        self._database = sqlite3.connect(self.file, isolation_level=None, check_same_thread=False)
        self._database.execute(SQLITE_FULL_SYNC)
        # With exclusive locking, WAL mode needs no shared memory and so works on file servers.
        self._database.executescript("PRAGMA locking_mode=EXCLUSIVE; PRAGMA journal_mode=WAL")
        migrate(self._database, self.file, migrations)
        self._facts: dict[str, Any] = dict(self._database.execute("SELECT name, value FROM facts"))
        return self._database

    @contextmanager
    def _translated(self) -> Iterator[None]:
        try:
            with self._lock:
                yield
        except (OSError, sqlite3.Error) as error:
            raise StoreError(f"{self.file} cannot be written: {error}") from None

    @contextmanager
    def _transaction(self, *, durable: bool) -> Iterator[sqlite3.Connection]:
        """Unless `durable`, changes survive a killed process but maybe not a power failure."""
        with self._translated():
            self._database.execute(f"PRAGMA synchronous={'FULL' if durable else 'NORMAL'}")
            with self._database:
                self._database.execute("BEGIN")
                yield self._database

    def fact[V: (int, bytes)](self, name: str, default: V) -> V:
        """Return a stored value. If there is none, store `default`."""
        if name not in self._facts:
            self.set_fact(name, default)
        value = self._facts[name]
        return value if isinstance(value, type(default)) else default

    def set_fact(self, name: str, value: int | bytes) -> None:
        if self._facts.get(name) != value:
            with self._transaction(durable=True) as database:
                database.execute("REPLACE INTO facts VALUES (?, ?)", (name, value))
            self._facts[name] = value

    def close(self) -> None:
        with self._lock:
            self._database.close()


# --- the outbox -----------------------------------------------------------------------------------

_OUTBOX: Final = (
    Migration(
        "creating the tables",
        statements(
            "CREATE TABLE items (stream BLOB, number INTEGER, item BLOB, PRIMARY KEY (stream, number))"
            " WITHOUT ROWID",
            _FACTS,
        ),
    ),
)


class OutboxLedger(_Ledger[Sent]):
    """The stored state of one kind's outbox. After a power failure, the inboxes skip what is sent again."""

    def __init__(self, data: Path, kind: str, author: str) -> None:
        def load(database: sqlite3.Connection) -> list[Sent]:
            rows = database.execute("SELECT stream, item FROM items")
            return sorted((_sent(author, *row) for row in rows), key=lambda sent: sent.turn)

        super().__init__(data / QUEUES / f"{kind}.outbox.db", _OUTBOX, load)

    def closed(self) -> dict[Block, int]:
        """Return the numbers that are done, although a batch may still have them."""
        return unpack_bit_sets(self.fact("closed", b""))

    def write(self, changed: Iterable[Sent], closed: Mapping[Block, int]) -> None:
        needed, ended = [], []
        for sent in changed:
            key = sent.block.stream, sent.item.number
            if is_needed(sent):
                needed.append((*key, _packed(sent)))
            else:
                ended.append(key)
        with self._transaction(durable=False) as database:
            database.executemany("REPLACE INTO items VALUES (?, ?, ?)", needed)
            database.executemany("DELETE FROM items WHERE stream = ? AND number = ?", ended)
            database.execute("REPLACE INTO facts VALUES ('closed', ?)", (pack_bit_sets(closed),))


def _packed(sent: Sent) -> bytes:
    source = sent.source.encode(errors="surrogateescape")
    flags = sent.is_renamed, sent.is_snapshot, sent.was_packed, sent.is_done
    packed: bytes = msgpack.packb((encoded(sent.item), sent.turn, source, sent.state, sent.read_at, *flags))
    return packed


def _sent(author: str, stream: bytes, packed: bytes) -> Sent:
    row, turn, source, state, *rest = msgpack.unpackb(packed)
    item = decoded(row)
    path = bytes.decode(source, errors="surrogateescape")
    block = block_of(author, stream, item.number)
    return Sent(block, item, int(turn), path, state and FileState(*state), *rest)


# --- the inbox ------------------------------------------------------------------------------------


def _number_items(database: sqlite3.Connection) -> None:
    database.execute(
        "CREATE TABLE items (author TEXT, stream BLOB, number INTEGER, is_taken INTEGER, changed_at REAL,"
        " entry TEXT, UNIQUE (author, stream, number))"
    )
    for batch_id, text in database.execute("SELECT id, batch FROM batches ORDER BY rowid").fetchall():
        for author, number, is_taken, details in delivered_items(batch_id, text):
            row = author, batch_id, number, is_taken, json.dumps(details)
            database.execute("INSERT INTO items VALUES (?, ?, ?, ?, strftime('%s', 'now'), ?)", row)
    database.execute("DROP TABLE batches")
    # An inbox that has begun inherits nothing from others: see `rules/inheritance.py`.
    database.execute("UPDATE facts SET name = 'is new', value = 0 WHERE name = 'began'")


_INBOX: Final = (
    Migration("creating the tables", statements("CREATE TABLE batches (id BLOB UNIQUE, batch TEXT)", _FACTS)),
    Migration("numbering the items", _number_items),
)
_KEY: Final = "author = ? AND stream = ? AND number = ?"


class InboxLedger(_Ledger[Entry]):
    """The stored state of one kind's inbox."""

    def __init__(self, data: Path, kind: str) -> None:
        def load(database: sqlite3.Connection) -> list[Entry]:
            sources: dict[Source, Source] = {}
            return [_entry(sources, *row) for row in database.execute("SELECT * FROM items ORDER BY rowid")]

        super().__init__(data / QUEUES / f"{kind}.db", _INBOX, load)

    def put(self, entries: Iterable[Entry], *, durable: bool) -> None:
        """Store entries that are taken, or about to be placed."""
        rows = [
            (*_key(entry), entry.state is State.TAKEN, entry.changed_at, _text(entry)) for entry in entries
        ]
        with self._transaction(durable=durable) as database:
            database.executemany("REPLACE INTO items VALUES (?, ?, ?, ?, ?, ?)", rows)

    def mark_taken(self, entries: Iterable[Entry], wall: float) -> None:
        with self._transaction(durable=False) as database:
            update = f"UPDATE items SET is_taken = 1, changed_at = ? WHERE {_KEY}"
            database.executemany(update, [(wall, *_key(entry)) for entry in entries])

    def delete(self, entries: Iterable[Entry], *, durable: bool) -> None:
        with self._transaction(durable=durable) as database:
            database.executemany(f"DELETE FROM items WHERE {_KEY}", list(map(_key, entries)))


def _key(entry: Entry) -> tuple[str, bytes, int]:
    return entry.block.author, entry.block.stream, entry.number


def _text(entry: Entry) -> str:
    source = entry.source
    details = {
        "id": entry.id.hex(),
        "batch": [source.name, source.root.hex(), source.store.hex()],
        "folder": entry.folder,
        "path": entry.path,
        "lane": entry.lane,
        "staged_from": entry.staged_from,
        "renamed": entry.renamed_folder,
        "modified_ns": entry.modified_ns,
        "inode": entry.inode,
        "lines": entry.lines,
    }
    return json.dumps({name: value for name, value in details.items() if value not in ("", None)})


def _entry(
    sources: dict[Source, Source],
    author: str,
    stream: bytes,
    number: int,
    is_taken: int,
    changed_at: float,
    text: str,
) -> Entry:
    details = json.loads(text)
    name, root, store = details["batch"]
    source = Source(author, name, bytes.fromhex(root), bytes.fromhex(store))
    return Entry(
        block_of(author, stream, number),
        number,
        bytes.fromhex(details["id"]),
        sources.setdefault(source, source),
        folder=details.get("folder", ""),
        path=details.get("path", ""),
        state=State.TAKEN if is_taken else State.WAITING,
        changed_at=float(changed_at),
        modified_ns=details.get("modified_ns", 0),
        inode=details.get("inode", 0),
        renamed_folder=details.get("renamed", ""),
        lines=Lines(*details["lines"]) if "lines" in details else None,
        lane=details["lane"],
        staged_from=details.get("staged_from", ""),
    )
