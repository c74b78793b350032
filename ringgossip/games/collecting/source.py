"""One version of a source database, open for reading."""

import re
import sqlite3
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from ringgossip.content.kinds.games import uri_of
from ringgossip.errors import OperationFailed
from ringgossip.games.collecting.faults import SKIPPED, describe, is_transient, isolate, printable
from ringgossip.games.collecting.games import (
    NO_GROUP,
    GameCopy,
    GameToRead,
    Rules,
    Shape,
    index_rows,
    left_out,
    quoted,
    read_shape,
    reader,
    row_mark,
)
from ringgossip.games.collecting.reading import database_name

BATCH_BYTES: Final = 16 * 2**20  # Target size in bytes of the moves that one batch holds in memory.

Anchors = list[tuple[int, str]]  # (rowid, `repr` of the game's id)


@dataclass(frozen=True, slots=True)
class Source:
    """One version of a games artifact and its file. A kept older version is named `NAME@N`."""

    origin: str
    artifact: str
    version: int
    path: Path
    # The (size, mtime) that the file had when the peer verified it; empty while it is being verified again.
    verified: tuple[int, ...] | None = None
    # Changes when the origin begins a new database under this name; the same id is then another game.
    epoch: str = ""

    @property
    def key(self) -> str:
        """The identity of the source across versions."""
        return f"{self.origin}/{self.artifact}"


def is_kept(artifact: str) -> bool:
    """Return whether this is the name of a kept version."""
    return re.search(r"@[0-9]+\Z", artifact) is not None


class SourceReplaced(OperationFailed):
    """The file was replaced or modified while it was read."""


class GameRow(NamedTuple):
    """One row of the root table: the game to read, or why it is left out."""

    position: Any
    id: Any
    game: GameToRead | str


def connect(uri: str, max_bytes: int, timeout: float = 5.0) -> sqlite3.Connection:
    """Open a database for one thread at a time; text may be invalid UTF-8, no row may exceed `max_bytes`."""
    database = sqlite3.connect(uri, uri=True, timeout=timeout, isolation_level=None, check_same_thread=False)
    database.text_factory = partial(str, encoding="utf-8", errors="surrogateescape")
    database.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, min(max_bytes, 2**31 - 1))  # It takes a C int.
    return database


def read_version(database: sqlite3.Connection, schema: str) -> tuple[int, dict[Any, Any]]:
    """Return a database's `user_version`, and its table `schema_metadata` if it has one."""
    columns = {row[1] for row in database.execute(f"PRAGMA {schema}.table_info(schema_metadata)")}
    query = f"SELECT key, value FROM {schema}.schema_metadata"
    rows = database.execute(query).fetchall() if {"key", "value"} <= columns else []
    version = int(database.execute(f"PRAGMA {schema}.user_version").fetchone()[0])
    return version, {key: value for key, value in rows if _is_valid(key) and _is_valid(value)}


def _is_valid(value: object) -> bool:
    """Return whether a value can be a parameter of a statement: invalid UTF-8 cannot."""
    return not isinstance(value, str) or value.isascii() or not re.search("[\ud800-\udfff]", value)


class Reading:
    """Reads the games of one source. If `refusal` is set it has none, and can only be closed."""

    def __init__(self, source: Source, rules: Rules) -> None:
        self.source = source
        self.bytes_per_game = BATCH_BYTES // 16
        self._rules = rules
        self._uri = f"{uri_of(source.path)}?mode=ro&immutable=1"
        self._stamp = self._stat()
        if source.verified not in (None, self._stamp[2:]):
            raise SourceReplaced(f"{source.path} was replaced or modified since it was verified")
        self._database = connect(self._uri, rules.max_game_bytes)
        self._transcoding: sqlite3.Connection | None = None
        try:
            self._prepare()
        except BaseException:
            self.close()
            raise

    def _prepare(self) -> None:
        ask, rules = self._database.execute, self._rules
        shape = read_shape(self._database, rules.root)
        self.refusal = shape if isinstance(shape, str) else rules.refusal(shape)
        if isinstance(shape, str) or self.refusal:
            return
        self._shape: Shape = shape
        self.schema_version = read_version(self._database, "main")
        self._is_utf8 = ask("PRAGMA encoding").fetchone()[0] == "UTF-8"
        self._column_index = {column.name.lower(): at for at, column in enumerate(shape.root.columns, 1)}
        self._read = reader(self._database, rules, shape)
        self._root, self._id = quoted(shape.root.name), quoted(shape.root.link)
        self._columns = ", ".join(quoted(column.name) for column in shape.root.columns)
        try:
            last = ask(f"SELECT max(rowid) FROM {self._root}").fetchone()[0]
            # Until games have been read, estimate their size as file size / rows.
            self.bytes_per_game = max(1, self._stamp[2] // max(1, last if isinstance(last, int) else 1))
            self.has_rowids = "rowid" not in self._column_index
        except sqlite3.OperationalError:
            self.has_rowids = False
        self._position = "rowid" if self.has_rowids else self._id
        ask(f"SELECT {self._columns} FROM {self._root} LIMIT 0")

    def close(self) -> None:
        """Close the file."""
        self._database.close()
        if self._transcoding is not None:
            self._transcoding.close()

    def _stat(self) -> tuple[int, int, int, int]:
        found = self.source.path.stat()
        return found.st_dev, found.st_ino, found.st_size, found.st_mtime_ns

    def verify(self) -> None:
        """Raise `SourceReplaced` unless the path still has the file that was opened, unmodified."""
        if self._stat() != self._stamp:
            raise SourceReplaced(f"{self.source.path} was replaced or modified while it was read")

    # --- rows of the root table ---------------------------------------------------------------

    def start(self, anchors: Anchors) -> Any:
        """Return the rowid of the newest anchor that is still valid; None if all rows must be read."""
        for rowid, known in anchors if self.has_rowids else ():
            if [repr(row.id) for row in self._rows("WHERE rowid = ?", rowid)] == [known]:
                return rowid
        return None

    def after(self, start: Any, limit: int) -> list[GameRow]:
        """Return the rows that follow the position `start`; None is the beginning."""
        order = f"ORDER BY {self._position} LIMIT {limit}"
        if start is None:
            return self._rows(order)
        parameter, value = _parameter(start)
        return self._rows(f"WHERE {self._position} > {parameter} {order}", value)

    def with_ids(self, ids: Iterable[Any]) -> list[GameRow]:
        """Return the rows of those games that still exist."""
        return [row for id_ in ids for row in self._rows(f"WHERE {self._id} = ?", id_)]

    def _rows(self, clauses: str, *given: Any) -> list[GameRow]:
        ask, select = self._database.execute, f"SELECT {self._position}, {self._columns} FROM {self._root}"
        try:
            return [self._row(values) for values in ask(f"{select} {clauses}", given)]
        except sqlite3.Error as error:
            if is_transient(error):
                raise
        rows: list[GameRow] = []
        keys = ask(f"SELECT {self._position}, {self._id} FROM {self._root} {clauses}", given)
        for position, id_ in keys.fetchall():
            parameter, value = _parameter(position)
            try:
                rows += map(self._row, ask(f"{select} WHERE {self._position} = {parameter}", (value,)))
            except sqlite3.Error as error:
                if is_transient(error):
                    raise
                rows.append(_unusable(position, id_) or GameRow(position, id_, SKIPPED + describe(error)))
        return rows

    def _row(self, values: tuple[Any, ...]) -> GameRow:
        rules, index_of = self._rules, self._column_index
        position, id_ = values[0], values[index_of[self._shape.root.link.lower()]]
        reason, total = "", None
        if rules.are_games:
            total = values[index_of["total_moves"]]
            reason = left_out(values[index_of["game_status"]], total)
        name = database_name(rules.root, [values[index_of[column.lower()]] for column in rules.by])
        game = reason or (GameToRead(id_, row_mark(values[1:]), name, total) if name else NO_GROUP)
        return _unusable(position, id_) or GameRow(position, id_, game)

    # --- complete games ---------------------------------------------------------------------------

    def read(self, games: Sequence[GameToRead]) -> list[tuple[Any, GameCopy | str]]:
        """Return the id of each game with its copy, or with the reason why it is left out."""
        found: list[tuple[Any, GameCopy | str]] = []
        size = 0

        def read(some: Sequence[GameToRead]) -> None:
            nonlocal size
            for game, copy in list(zip(some, self._read(some), strict=True)):
                found.append((game.id, copy))
                if isinstance(copy, GameCopy):
                    size += copy.size
                    if size > 2 * BATCH_BYTES:  # The batch is larger than estimated, so free the moves.
                        copy.forget_moves()

        if games:
            found += [(game.id, reason) for game, reason in isolate(read, games)]
            self.bytes_per_game = max(1, size // len(games))
        return found

    def attach(self, database: sqlite3.Connection) -> None:
        """Attach this source to another connection, as the schema `source`."""
        # SQLite cannot attach a file with another text encoding: `stage` fills a temporary one instead.
        database.execute("ATTACH ? AS source", (self._uri if self._is_utf8 else "",))
        try:
            if self._is_utf8:
                index_rows(database, "source", self._shape)
            elif self._transcoding is None:
                self._transcoding = connect(self._uri, self._rules.max_game_bytes)
                self._transcoding.execute("CREATE TEMP TABLE plan(source_id)")
                index_rows(self._transcoding, "main", self._shape)
        except BaseException:
            database.execute("DETACH source")
            raise

    def stage(self, database: sqlite3.Connection, ids: Iterable[Any]) -> Shape:
        """Make sure that the attached schema has these games; return its shape."""
        theirs, shape = self._transcoding, self._shape
        if theirs is None:
            return shape
        theirs.execute("DELETE FROM temp.plan")
        theirs.executemany("INSERT INTO temp.plan VALUES(?)", [(id_,) for id_ in ids])
        for number, table in enumerate(shape.tables()):
            name, link = quoted(table.name), quoted(table.joins[0][0] if table.joins else table.link)
            columns = ", ".join(f"{quoted(column.name)} {column.type}" for column in table.columns)
            values = ", ".join(f"theirs.{quoted(column.name)}" for column in table.columns)
            database.execute(f"DROP TABLE IF EXISTS source.{name}")
            database.execute(f"CREATE TABLE source.{name}({columns})")
            database.execute(f"CREATE INDEX source.collected_{number} ON {name}({link})")
            database.executemany(
                f"INSERT INTO source.{name} VALUES({', '.join('?' * len(table.columns))})",
                theirs.execute(f"SELECT {values} FROM {shape.rows(table, 'main')}"),
            )
        *children, root = (replace(table, scanned=False) for table in shape.tables())
        return Shape(root, tuple(children))


def _parameter(value: Any) -> tuple[str, Any]:
    """Return the SQL and the parameter for a value, which may be text that is not UTF-8."""
    return ("?", value) if _is_valid(value) else ("CAST(? AS TEXT)", value.encode("utf-8", "surrogateescape"))


def _unusable(position: Any, id_: Any) -> GameRow | None:
    """Return a skipped `GameRow` if the id is NULL or invalid UTF-8, so unusable for lookups; else None."""
    if id_ is None:
        return GameRow(position, f"rowid {position}", f"{SKIPPED}its id is NULL")
    if not _is_valid(id_):
        return GameRow(position, printable(id_), f"{SKIPPED}its id is not valid UTF-8")
    return None
