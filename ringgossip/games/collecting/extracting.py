"""Write an extract: a database with the rows of one version that a later version lacks.

- Every row of every table is afterwards in the later version or in the extract, with the same values and
  types, and as often as before. So an edited row counts as lacking.
- A game that has lost its id or a move is copied with all its rows, so that the collector can read it.
- The tables have their original definitions and rowids. Indices, views and triggers are left out. Of a
  virtual table, the extract has the ordinary tables that store its data.

The earlier version is open as `main`, the later one as `later`, and the new file as `extract`.
"""

import sqlite3
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

from ringgossip._base.sqlite_errors import sqlite_code
from ringgossip._base.text import bytes_text
from ringgossip.content.chunks import hash_bytes
from ringgossip.content.kinds.games import uri_of
from ringgossip.errors import OperationFailed
from ringgossip.games.collecting.games import Shape, index_rows, moves_of, primary_key, quoted, read_shape
from ringgossip.games.collecting.source import connect

_MAX_ROW_BYTES: Final = 2**31 - 1
_MAX_SHARED_ROWS: Final = 1000  # A table with no more, and without games, is taken for settings.
_ROWID_NAMES: Final = ("_rowid_", "rowid", "oid")
_SCHEMA_VERSION: Final = "schema_metadata"  # Programs, and the collector, read this table before any game.


class Unextractable(OperationFailed):
    """These versions give no useful extract, so another attempt would fail too."""


class _Table(NamedTuple):
    name: str
    definition: str
    columns: list[str]  # without the generated ones
    key: list[str]  # the declared primary key
    rowid: str  # empty for a table WITHOUT ROWID

    @property
    def address(self) -> list[str]:
        """The columns that find exactly one row within a file."""
        return [self.rowid] if self.rowid else self.key

    @property
    def selection(self) -> str:
        """The temporary table with the addresses of the rows to copy."""
        return f"temp.{quoted(f'selected of {self.name}')}"

    @property
    def selected(self) -> str:
        """A FROM clause for the rows to copy, as `old`."""
        pairs = (f"old.{quoted(name)} = chosen.part{index}" for index, name in enumerate(self.address))
        return f"{self.selection} AS chosen CROSS JOIN main.{quoted(self.name)} AS old ON {_all(list(pairs))}"


@contextmanager
def open_versions(earlier: Path, later: Path, stop: Callable[[], bool]) -> Iterator[sqlite3.Connection]:
    """Open two versions for `write_extract`, which is interrupted once `stop` returns True."""
    with closing(connect(_read_only(earlier), _MAX_ROW_BYTES)) as database:
        database.set_progress_handler(stop, 100_000)
        database.create_function("digest", 1, lambda row: hash_bytes(row)[:16], deterministic=True)
        _count(database, "main.sqlite_master")  # ATTACH needs to know the text encoding.
        database.execute("ATTACH ? AS later", (_read_only(later),))
        yield database


def write_extract(database: sqlite3.Connection, target: Path, *, max_bytes: int, room: int) -> int:
    """Write and verify the new file `target`; return the number of lacking rows. With none, write nothing.

    The caller syncs the file, or removes it after an error. Raises `Unextractable` if it would exceed
    `max_bytes`, `OperationFailed` if it would exceed `room`, and `sqlite3.Error`.
    """
    by_name = _read_tables(database, "main")
    successors = _read_tables(database, "later")
    for name, table in by_name.items():
        _select_lacking(database, table, successors.get(name))
    tables = list(by_name.values())
    lacking = sum(_count(database, table.selection) for table in tables)
    if not lacking:
        return 0
    _select_context(database, by_name, successors)

    needed = sum(_selected_bytes(database, table) for table in tables)
    require_small(needed, max_bytes)
    if needed > room:
        raise OperationFailed(f"the disk has no room for {bytes_text(needed)} of its rows")
    _create(database, tables, target)
    _copy(database, tables, target, room)
    require_small(target.stat().st_size, max_bytes)
    _verify(database, tables, target)
    return lacking


def write_games(database: sqlite3.Connection, target: Path, *, room: int) -> None:
    """Write a database for programs with the games in `temp.plan`, and with the indices and views.

    Of the tables that belong to no game, it gets the small ones whole, and the lacking rows of the others.
    """
    shape = read_shape(database, "games")
    assert not isinstance(shape, str)
    by_name = _read_tables(database, "main")
    successors = _read_tables(database, "later")
    parts = {_folded(part.name): part for part in shape.tables()}
    for name, table in by_name.items():
        if name in parts:
            _create_selection(database, table)
            _select(database, table, shape.rows(parts[name], "main"), "theirs")
        else:
            is_small = _count(database, f"main.{quoted(table.name)}") <= _MAX_SHARED_ROWS
            _select_lacking(database, table, None if is_small else successors.get(name))
    tables = list(by_name.values())
    _create(database, tables, target)
    _copy(database, tables, target, room)
    query = "SELECT sql FROM main.sqlite_master WHERE type IN ('index', 'view') AND sql IS NOT NULL"
    with closing(connect(f"{uri_of(target)}?mode=rw", _MAX_ROW_BYTES)) as remainder:
        _skip_journal(remainder, "main")
        for (definition,) in database.execute(query).fetchall():
            with suppress(sqlite3.OperationalError):  # It may need a program's own function.
                remainder.execute(definition)
    _verify(database, tables, target)


def require_small(size: int, max_bytes: int) -> None:
    """Raise `Unextractable` if an extract of this size would save too little."""
    if size > max_bytes:
        raise Unextractable(f"the next version lacks too much of it ({bytes_text(size)})")


def _read_tables(database: sqlite3.Connection, schema: str) -> dict[bytes, _Table]:
    """Return the tables that store the user's rows, by `_folded` name."""
    query = f"SELECT name, sql FROM {schema}.sqlite_master WHERE type = 'table' AND rootpage > 0"
    tables = {}
    for name, definition in database.execute(query).fetchall():
        if not _folded(name).startswith(b"sqlite_"):
            columns = [row[1] for row in database.execute(f"PRAGMA {schema}.table_info({quoted(name)})")]
            key = primary_key(database, schema, name)
            tables[_folded(name)] = _Table(name, definition, columns, key, _rowid(database, schema, name))
    return tables


def _rowid(database: sqlite3.Connection, schema: str, table: str) -> str:
    taken = {row[1].lower() for row in database.execute(f"PRAGMA {schema}.table_xinfo({quoted(table)})")}
    name = next((name for name in _ROWID_NAMES if name not in taken), None)
    if name is None:
        raise Unextractable(f"the columns of its table {table!r} hide the rowid")
    try:
        database.execute(f"SELECT {name} FROM {schema}.{quoted(table)} LIMIT 0")
    except sqlite3.OperationalError as error:
        if sqlite_code(error) != "SQLITE_ERROR":
            raise
        return ""
    return name


# --- selecting rows -------------------------------------------------------------------------------


def _create_selection(database: sqlite3.Connection, table: _Table) -> None:
    parts = ", ".join(f"part{index}" for index in range(len(table.address)))
    database.execute(f"CREATE TABLE {table.selection}({parts}, PRIMARY KEY({parts})) WITHOUT ROWID")


def _select_lacking(database: sqlite3.Connection, table: _Table, successor: _Table | None) -> None:
    """Select the rows that have no equal row of their own in the later version."""
    _create_selection(database, table)
    rows = f"main.{quoted(table.name)} AS old"
    if successor is None or not _has_columns(successor, table.columns):
        _select(database, table, rows)
    elif table.key and table.key == successor.key:
        _select(database, table, f"{rows} WHERE NOT {_has_equal('later', table, table.key)}")
    elif table.rowid and table.rowid == successor.rowid:
        _select(database, table, f"{rows} WHERE NOT {_has_equal('later', table, [table.rowid])}")
        _deselect_renumbered(database, table)
    else:
        _select(database, table, rows)


def _deselect_renumbered(database: sqlite3.Connection, table: _Table) -> None:
    """Pair the selected rows with the later version's unpaired ones by content: VACUUM changes rowids."""
    if not _count(database, table.selection):
        return
    is_paired = _has_equal("main", table, [table.rowid])
    sides = {"lost": table.selected, "gained": f"later.{quoted(table.name)} AS old WHERE NOT {is_paired}"}
    for side, rows in sides.items():
        database.execute(f"DROP TABLE IF EXISTS temp.{side}")
        database.execute(f"CREATE TEMP TABLE {side}(hash, copy, row, PRIMARY KEY(hash, copy)) WITHOUT ROWID")
        database.execute(
            f"INSERT INTO temp.{side} SELECT hash, row_number() OVER (PARTITION BY hash ORDER BY row), row "
            f"FROM (SELECT {_digest(table)} AS hash, old.{table.rowid} AS row FROM {rows})"
        )
    paired = "SELECT lost.row FROM temp.lost JOIN temp.gained USING(hash, copy)"
    database.execute(f"DELETE FROM {table.selection} WHERE part0 IN ({paired})")


def _select_context(
    database: sqlite3.Connection, tables: dict[bytes, _Table], successors: dict[bytes, _Table]
) -> None:
    """Add the rows that a reader of the selected ones needs."""
    if (version := tables.get(_folded(_SCHEMA_VERSION))) is not None:
        _select(database, version, f"main.{quoted(version.name)} AS old")
    shape = read_shape(database, "games")
    if isinstance(shape, str):
        return
    _plan_lost_games(database, shape, tables, successors.get(b"games"))
    index_rows(database, "main", shape)
    for part in shape.tables():
        _select(database, tables[_folded(part.name)], shape.rows(part, "main"), "theirs")


def _plan_lost_games(
    database: sqlite3.Connection, shape: Shape, tables: dict[bytes, _Table], later_games: _Table | None
) -> None:
    """Put the ids of the games that have lost their id or a move into `temp.plan`."""
    database.execute("CREATE TEMP TABLE plan(source_id UNIQUE)")
    link = quoted(shape.root.link)
    ids = f"SELECT old.{link} FROM {tables[b'games'].selected}"
    if later_games is not None and _has_columns(later_games, [shape.root.link]):
        ids += f" WHERE (old.{link} IN (SELECT new.{link} FROM later.games AS new)) IS NOT TRUE"
    database.execute(f"INSERT OR IGNORE INTO temp.plan {ids}")
    moves = moves_of(shape)
    for part in shape.children if moves is None else [moves]:
        if not part.parent:
            rows = tables[_folded(part.name)].selected
            database.execute(f"INSERT OR IGNORE INTO temp.plan SELECT old.{quoted(part.link)} FROM {rows}")


def _select(database: sqlite3.Connection, table: _Table, rows: str, alias: str = "old") -> None:
    address = ", ".join(f"{alias}.{quoted(name)}" for name in table.address)
    database.execute(f"INSERT OR IGNORE INTO {table.selection} SELECT {address} FROM {rows}")


def _selected_bytes(database: sqlite3.Connection, table: _Table) -> int:
    sums = ", ".join(f"total(length(old.{quoted(name)}))" for name in table.columns)
    return int(sum(database.execute(f"SELECT {sums} FROM {table.selected}").fetchone()))


# --- writing --------------------------------------------------------------------------------------


def _create(database: sqlite3.Connection, tables: list[_Table], target: Path) -> None:
    with closing(connect(f"{uri_of(target)}?mode=rwc", _MAX_ROW_BYTES)) as extract:
        _skip_journal(extract, "main")
        for pragma in ("encoding", "user_version", "application_id"):
            [value] = database.execute(f"PRAGMA main.{pragma}").fetchone()
            extract.execute(f"PRAGMA {pragma} = {value!r}")
        for table in tables:
            # SQLite has loaded this as a definition, so it runs no query. This connection sees no other file.
            extract.execute(table.definition)


def _copy(database: sqlite3.Connection, tables: list[_Table], target: Path, room: int) -> None:
    run = database.execute
    run("ATTACH ? AS extract", (f"{uri_of(target)}?mode=rw",))
    _skip_journal(database, "extract")
    [page_bytes] = run("PRAGMA extract.page_size").fetchone()
    run(f"PRAGMA extract.max_page_count = {min(max(1, room // page_bytes), 2**30)}")
    run("PRAGMA foreign_keys = OFF")
    run("PRAGMA ignore_check_constraints = ON")
    for table in tables:
        names = [quoted(name) for name in dict.fromkeys((*table.address, *table.columns))]
        into = f"extract.{quoted(table.name)}({', '.join(names)})"
        values = ", ".join(f"old.{name}" for name in names)
        run(f"INSERT INTO {into} SELECT {values} FROM {table.selected}")
    run("DETACH extract")


def _skip_journal(database: sqlite3.Connection, schema: str) -> None:
    """An unfinished extract is never used, so it needs no protection from a crash."""
    database.execute(f"PRAGMA {schema}.journal_mode = OFF")
    database.execute(f"PRAGMA {schema}.synchronous = OFF")


def _verify(database: sqlite3.Connection, tables: list[_Table], target: Path) -> None:
    """Open the file again, and find each selected row in it."""
    database.execute("ATTACH ? AS extract", (_read_only(target),))
    [verdict] = database.execute("PRAGMA extract.integrity_check(1)").fetchone()
    if verdict != "ok":
        raise OperationFailed(f"the copy of its rows is damaged: {verdict}")
    for table in tables:
        copied = f"{table.selected} WHERE {_has_equal('extract', table, table.address)}"
        if _count(database, copied) != _count(database, table.selection):
            raise OperationFailed(f"the copy of its table {table.name!r} lacks rows")


# --- SQL ------------------------------------------------------------------------------------------


def _has_equal(schema: str, table: _Table, found_by: Sequence[str]) -> str:
    """Return a condition for whether the table in `schema` has the row `old`."""
    terms = [f"new.{name} = old.{name}" for name in map(quoted, found_by)]
    # SQLite would call 1 and 1.0 equal, and compare text by the column's collation.
    terms += [
        f"(+new.{name} IS +old.{name} COLLATE BINARY AND typeof(new.{name}) = typeof(old.{name}))"
        for name in map(quoted, table.columns)
    ]
    return f"EXISTS (SELECT 1 FROM {schema}.{quoted(table.name)} AS new WHERE {_all(terms)})"


def _digest(table: _Table) -> str:
    """Return an expression for a hash of the row `old`. `quote` would cut text at a zero byte."""
    values = (
        f"CASE typeof(old.{name}) WHEN 'text' THEN 't' || hex(old.{name}) ELSE quote(old.{name}) END"
        for name in map(quoted, table.columns)
    )
    row = " || ',' || ".join(values)
    return f"digest(CAST({row} AS BLOB))"


def _all(terms: list[str]) -> str:
    return " AND ".join(terms)


def _count(database: sqlite3.Connection, rows: str) -> int:
    return int(database.execute(f"SELECT count(*) FROM {rows}").fetchone()[0])


def _has_columns(table: _Table, names: Sequence[str]) -> bool:
    return set(map(_folded, names)) <= set(map(_folded, table.columns))


def _folded(name: str) -> bytes:
    """Return a name as SQLite compares it, which ignores the case of ASCII letters only."""
    return name.encode().lower()


def _read_only(path: Path) -> str:
    return f"{uri_of(path)}?mode=ro&immutable=1"
