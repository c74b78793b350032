"""What the two sides of a tree store, each in an SQLite file below `trees/` in the data folder.

Neither keeps its rows in memory. Methods block, are thread-safe, and raise `StoreError`.
"""

import json
import os
import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from threading import Lock
from typing import Any, Final

from ringgossip._base.durable import SQLITE_FULL_SYNC
from ringgossip._base.log import log
from ringgossip._base.migrations import Migration, migrate
from ringgossip.content.chunks import hash_bytes
from ringgossip.errors import StoreError
from ringgossip.storage.files.disk import remove
from ringgossip.trees.rules.changes import GONE
from ringgossip.trees.rules.format import FOLDER
from ringgossip.trees.rules.verdicts import Row

TREES: Final = "trees"
_FACTS: Final = "CREATE TABLE facts (name TEXT PRIMARY KEY, value TEXT NOT NULL)"


class _Ledger:
    """One file. A damaged one is started afresh, because both sides can compare the folder's bytes."""

    _TABLE: str

    def __init__(self, file: Path) -> None:
        self.file = file
        self._lock = Lock()
        try:
            file.parent.mkdir(mode=0o700, exist_ok=True)
            try:
                self._open()
            except sqlite3.OperationalError:
                raise  # a full or failing disk
            except sqlite3.DatabaseError as error:
                log.warning("%s is damaged (%s): it is rebuilt from its folder", file, error)
                self._set_aside()
                self._open()
        except (OSError, sqlite3.Error) as error:
            raise StoreError(f"{file} cannot be opened: {error}") from None

    def _open(self) -> None:
        def create(database: sqlite3.Connection) -> None:
            database.execute(_FACTS)
            database.execute(self._TABLE)

        self._database = sqlite3.connect(self.file, isolation_level=None, check_same_thread=False)
        try:
            self._database.execute(SQLITE_FULL_SYNC)
            # With exclusive locking, WAL mode needs no shared memory and so works on file servers.
            self._database.executescript(
                "PRAGMA locking_mode=EXCLUSIVE; PRAGMA journal_mode=WAL; PRAGMA journal_size_limit=4194304"
            )
            migrate(self._database, self.file, [Migration("the first tables", create)])
        except BaseException:
            self._database.close()
            raise

    def _set_aside(self) -> None:
        self._database.close()
        self.file.replace(self.file.with_suffix(".damaged"))
        remove(Path(f"{self.file}-wal"))

    @contextmanager
    def _using(self) -> Iterator[sqlite3.Connection]:
        with self._lock:
            try:
                yield self._database
            except sqlite3.Error as error:
                if getattr(error, "sqlite_errorcode", 0) & 0xFF == sqlite3.SQLITE_CORRUPT:
                    self._set_aside()
                    self._open()
                raise StoreError(f"{self.file} cannot be used: {error}") from None

    def _read(self, query: str, *values: object) -> list[Any]:
        with self._using() as database:
            return database.execute(query, values).fetchall()

    def _write(self, *changes: tuple[str, Iterable[Sequence[object]]], durable: bool = False) -> None:
        with self._using() as database:
            database.execute(f"PRAGMA synchronous={'FULL' if durable else 'NORMAL'}")
            with database:  # commits, or rolls back after an error
                database.execute("BEGIN")
                for statement, rows in changes:
                    database.executemany(statement, rows)

    def fact(self, name: str, default: Any) -> Any:
        rows = self._read("SELECT value FROM facts WHERE name = ?", name)
        return json.loads(rows[0][0]) if rows else default

    def set_fact(self, name: str, value: object, *, durable: bool = False) -> None:
        self._write(_fact(name, value), durable=durable)

    def close(self) -> None:
        with self._lock:
            self._database.close()


def _fact(name: str, value: object) -> tuple[str, list[tuple[str, str]]]:
    return "REPLACE INTO facts VALUES (?, ?)", [(name, json.dumps(value))]


class MirrorLedger(_Ledger):
    """The state in which an author last handled each path. An outdated row only has its file read again.

    Its facts: the `folder`, and the `roots` of the indexes, for which the rows are right. Whether it `is
    complete`, with a row for each entry. The generation whose rows are still `unstored`. The
    `left singles`, whose files were missing in doubt.
    """

    _TABLE = (
        "CREATE TABLE states (folder TEXT, name TEXT, state BLOB, PRIMARY KEY (folder, name)) WITHOUT ROWID"
    )

    def __init__(self, data: Path, kind: str, number: int) -> None:
        super().__init__(data / TREES / f"mirror-{kind}-{number}.db")

    def states_in(self, folder: str) -> dict[str, bytes]:
        return dict(self._read("SELECT name, state FROM states WHERE folder = ?", folder))

    def state(self, path: str) -> bytes:
        rows = self._read("SELECT state FROM states WHERE folder = ? AND name = ?", *_split(path))
        return rows[0][0] if rows else GONE

    def put(self, states: Sequence[tuple[str, bytes]]) -> None:
        gone = (_split(path) for path, state in states if state == GONE)
        there = ((*_split(path), state) for path, state in states if state != GONE)
        self._write(
            ("DELETE FROM states WHERE folder = ? AND name = ?", gone),
            ("REPLACE INTO states VALUES (?, ?, ?)", there),
        )

    def clear(self) -> None:
        """Forget all paths, so that no entry counts as deleted."""
        self._write(("DELETE FROM states", [()]), _fact("is complete", False), _fact("unstored", 0))


def _split(path: str) -> tuple[str, str]:
    folder, _, name = path.rpartition("/")
    return folder, name


class DeliveryLedger(_Ledger):
    """The paths that the trees of one kind have put into one folder."""

    _TABLE = f"CREATE TABLE paths ({', '.join(Row._fields)}, PRIMARY KEY (name, subfolder)) WITHOUT ROWID"

    @staticmethod
    def file_of(data: Path, kind: str, folder: Path) -> Path:
        return data / TREES / f"delivery-{kind}-{hash_bytes(os.fsencode(folder))[:8].hex()}.db"

    def _rows(self, condition: str, *values: object) -> list[Row]:
        return list(map(Row._make, self._read(f"SELECT * FROM paths WHERE {condition}", *values)))

    def named(self, names: Sequence[str]) -> list[Row]:
        return self._rows(f"name IN ({','.join('?' * len(names))})", *names)

    def at(self, path: str) -> Row | None:
        subfolder, _, name = path.partition("/")
        condition = "(name = ? AND subfolder = '') OR (name = ? AND subfolder = ?)"
        return next(iter(self._rows(condition, path, name, subfolder)), None)

    def following(self, last: Row | None, count: int) -> list[Row]:
        """Return the next rows, in the order of their names."""
        start = ("", "") if last is None else (last.name, last.subfolder)
        return self._rows("(name, subfolder) > (?, ?) ORDER BY name, subfolder LIMIT ?", *start, count)

    def of_round(self, number: int) -> list[Row]:
        return self._rows("round = ?", number)

    def with_run_due(self) -> list[Row]:
        return self._rows("run_due")

    def names_after(self, last: str, count: int) -> list[str]:
        rows = self._read("SELECT name FROM paths WHERE name > ? ORDER BY name LIMIT ?", last, count)
        return [name for (name,) in rows]

    def count(self) -> int:
        """Return how many paths have been delivered, other than folders."""
        return int(self._read("SELECT count(*) FROM paths WHERE type != ?", FOLDER)[0][0])

    def change(
        self, put: Iterable[Row], delete: Iterable[Row] = (), *, open_round: int | None = None
    ) -> None:
        """Store and delete rows. With `open_round`, durably: its rows are about to be placed."""
        self._write(
            ("DELETE FROM paths WHERE name = ? AND subfolder = ?", (row[:2] for row in delete)),
            (f"REPLACE INTO paths VALUES ({','.join('?' * len(Row._fields))})", put),
            *([] if open_round is None else [_fact("open round", open_round)]),
            durable=bool(open_round),
        )

    def command_ran(self, row: Row) -> None:
        statement = "UPDATE paths SET run_due = 0 WHERE name = ? AND subfolder = ? AND round = ?"
        self._write((statement, [(row.name, row.subfolder, row.round)]))
