"""The schema of a collected database: the union of its sources' schemas, whatever their order.

Where two sources disagree, the collected table gets the form that holds both exactly. Each of these forms
is final, which makes the result independent of the order:

- different type affinities: no type, so that SQLite converts no value;
- different defaults: no default, so that a game whose source lacks the column has NULL;
- different primary keys: none, and an index for each;
- different names for the game's id: all of them, as virtual columns.

Nothing is NOT NULL: older games lack what newer ones have.
"""

import json
import re
import sqlite3
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final

from ringgossip.games.collecting.games import OURS, Column, Table, primary_key, quoted, read_columns, same

MARK: Final = "excluded_from_training"  # Readers filter by this column, and add it if it is missing.
_TOKEN: Final = re.compile(r"""'[^']*'|"[^"]*"|`[^`]*`|\[[^]]*]|--[^\n]*|/\*.*?\*/|[(),]""", re.DOTALL)
_KEY_CONSTRAINT: Final = re.compile(r"\s*(CONSTRAINT\s+\S+\s+)?PRIMARY\s+KEY", re.IGNORECASE)

# The (table, column) pairs that a game has values for, in lower case. Column "" stands for the table itself.
Layout = frozenset[tuple[str, str]]


@dataclass(frozen=True, slots=True)
class CollectedTable:
    """One table as the collected database has it."""

    name: str
    link: str  # the column that stores the game's id
    columns: dict[str, Column]  # by lower-case name
    generated: frozenset[str]
    key: tuple[str, ...]

    @property
    def numbered(self) -> str:
        """The column that is an alias of the rowid, if there is one."""
        is_rowid = len(self.key) == 1 and same(self.columns[self.key[0].lower()].type, "INTEGER")
        return self.key[0] if is_rowid and not same(self.key[0], self.link) else ""

    def name_of(self, column: str) -> str:
        """Return the stored name of a source's column, which differs if the game's id uses that name here."""
        return _displaced(column) if same(column, self.link) or column.lower() in self.generated else column


def read_stored(
    database: sqlite3.Connection, name: str, root: Table, link: str = ""
) -> CollectedTable | None:
    """Return the description of a table in the collected database, or None if it does not exist.

    `link` is taken as the column with the game's id if no key of the table identifies one.
    """
    columns = {column.name.lower(): column for column in read_columns(database, "main", name)}
    if not columns:
        return None
    key = tuple(primary_key(database, "main", name))
    if same(name, root.name):
        links = list(key)
    else:
        keys = database.execute(f"PRAGMA main.foreign_key_list({quoted(name)})")
        links = [row[3] for row in keys if same(row[2], root.name)]
    rows = database.execute(f"PRAGMA main.table_xinfo({quoted(name)})")
    generated = frozenset(row[1].lower() for row in rows if row[6])
    if links and link.lower() not in map(str.lower, links):
        link = links[0]
    return CollectedTable(name, link or root.link, columns, generated, key)


class Layouts:
    """Which columns each game has values for; the others hold a default, and a copy may fill them in.

    Games refer to their layout by number. Those with None count as complete.
    Valid for one transaction.
    """

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database
        self._layouts: dict[int | None, Layout] = {
            number: frozenset(map(tuple, json.loads(columns)))
            for number, columns in database.execute("SELECT layout, columns FROM collected_layouts")
        }

    def columns(self, number: int | None) -> Layout:
        """Return the columns that a layout is known to have."""
        return self._layouts.get(number, frozenset())

    def missing(self, number: int | None, offered: Layout) -> Layout:
        """Return those of the `offered` columns that a layout lacks."""
        return frozenset() if number is None else offered - self.columns(number)

    def lacking(self, table: str, column: str) -> list[int | None]:
        """Return the layouts without this column."""
        return [number for number, held in self._layouts.items() if (table, column) not in held]

    def number(self, layout: Layout) -> int | None:
        """Return the number of a layout, which is stored if it is new."""
        for number, held in self._layouts.items():
            if held == layout:
                return number
        insert = "INSERT INTO collected_layouts(columns) VALUES(?)"
        number = self._database.execute(insert, (json.dumps(sorted(layout)),)).lastrowid
        self._layouts[number] = layout
        return number


def extend(database: sqlite3.Connection, table: Table, root: Table) -> CollectedTable:
    """Create or alter a table so that it can hold the rows of a source's `table`; return it."""

    def read() -> CollectedTable:
        found = read_stored(database, table.name, root, table.link)
        assert found is not None
        return found

    has_mark = table is root and same(root.name, "games")
    columns = [
        replace(column, default="0") if has_mark and same(column.name, MARK) else column
        for column in table.held()
    ]
    if read_stored(database, table.name, root) is None:
        database.execute(_create(table, columns, root))
    _alias(database, read(), table.link)
    stored, changed = read(), {}
    if has_mark and MARK not in (*stored.columns, *(column.name.lower() for column in columns)):
        columns.append(Column(MARK, "INTEGER", "0"))
    for column in columns:
        name = stored.link if same(column.name, table.link) else stored.name_of(column.name)
        ours = stored.columns.get(name.lower())
        if ours is None:
            added = _definition(replace(column, name=name))
            database.execute(f"ALTER TABLE main.{quoted(table.name)} ADD COLUMN {added}")
            continue
        common = ours if _affinity(ours.type) in ("", _affinity(column.type)) else replace(ours, type="")
        if ours.default not in ("", column.default) and not (has_mark and same(name, MARK)):
            if _is_not_null(database, stored, ours):  # The user has added it.
                _rebuild(database, read(), {name.lower(): ours}, keeps_key=True)
            _clear_default(database, stored, ours)
            common = replace(common, default="")
        if common != ours:
            changed[name.lower()] = common
    key = tuple(stored.link if same(name, table.link) else stored.name_of(name) for name in table.key)
    keeps_key = not stored.key or (
        set(map(str.lower, key)) == set(map(str.lower, stored.key)) and same(table.numbered, stored.numbered)
    )
    if changed or not keeps_key:
        _rebuild(database, read(), changed, keeps_key)
    stored = read()
    _index(database, table, stored, key)
    return stored


def _affinity(type_: str) -> str:
    """Return how SQLite converts what is stored in a column of this type (Datatypes In SQLite, 3.1)."""
    type_ = type_.upper()
    if "INT" in type_:
        return "NUMERIC"  # INTEGER and NUMERIC affinity store values the same way.
    if any(word in type_ for word in ("CHAR", "CLOB", "TEXT")):
        return "TEXT"
    if "BLOB" in type_ or not type_:
        return ""
    return "REAL" if any(word in type_ for word in ("REAL", "FLOA", "DOUB")) else "NUMERIC"


def _definition(column: Column) -> str:
    return f"{quoted(column.name)} {column.type}" + (f" DEFAULT {column.default}" if column.default else "")


def _displaced(column: str) -> str:
    return f"{OURS}source_{column}"


def _listed(names: Iterable[str]) -> str:
    return ", ".join(map(quoted, names))


def _create(table: Table, columns: list[Column], root: Table) -> str:
    parts = []
    for column in columns:
        if same(column.name, table.numbered):
            parts.append(f"{quoted(column.name)} INTEGER PRIMARY KEY")
        elif same(column.name, table.link) and same(column.type, "INTEGER"):
            # INTEGER would make the key an alias of the rowid, which cannot hold a text such as `1~node`.
            parts.append(_definition(replace(column, type="INT")))
        else:
            parts.append(_definition(column))
    if table.key and not table.numbered:
        parts.append(f"PRIMARY KEY({_listed(table.key)})")
    if table is not root:
        parts.append(f"FOREIGN KEY({quoted(table.link)}) REFERENCES {quoted(root.name)} ON DELETE CASCADE")
    return f"CREATE TABLE main.{quoted(table.name)}({', '.join(parts)})"


def _alias(database: sqlite3.Connection, stored: CollectedTable, name: str) -> None:
    """Make the game's id readable under `name` too."""
    if same(name, stored.link) or name.lower() in stored.generated:
        return
    table, link = f"main.{quoted(stored.name)}", quoted(stored.link)
    if name.lower() in stored.columns:
        # Some rows may have their id only in this column, so copy it to `link`.
        database.execute(f"UPDATE {table} SET {link} = {quoted(name)} WHERE {link} IS NULL")
        database.execute(f"ALTER TABLE {table} RENAME {quoted(name)} TO {quoted(_displaced(name))}")
    database.execute(f"ALTER TABLE {table} ADD COLUMN {quoted(name)} AS ({link})")


def _is_not_null(database: sqlite3.Connection, stored: CollectedTable, column: Column) -> bool:
    rows = database.execute(f"PRAGMA main.table_info({quoted(stored.name)})").fetchall()
    return any(row[3] for row in rows if same(row[1], column.name))


def _clear_default(database: sqlite3.Connection, stored: CollectedTable, column: Column) -> None:
    """Set a column to NULL in the games that only had its default because their source lacks it."""
    layouts = Layouts(database).lacking(stored.name.lower(), column.name.lower())
    name = quoted(column.name)
    database.execute(
        f"UPDATE main.{quoted(stored.name)} SET {name} = NULL WHERE {name} IS {column.default} AND "
        f"{quoted(stored.link)} IN "
        f"(SELECT game_id FROM collected_games WHERE layout IN ({', '.join(map(str, layouts))}))"
    )


def _rebuild(
    database: sqlite3.Connection, stored: CollectedTable, changed: dict[str, Column], keeps_key: bool
) -> None:
    """Rewrite a table with other column definitions, as SQLite's page on ALTER TABLE prescribes.

    All other definitions keep their text: users may have added them.
    """
    ask, table, new = database.execute, quoted(stored.name), quoted(f"{OURS}rebuilt")
    query = "SELECT sql FROM main.sqlite_master WHERE type = ? AND tbl_name = ? COLLATE NOCASE AND sql != ''"
    parts = _parts(ask(query, ("table", stored.name)).fetchone()[0])
    indices = ask(query, ("index", stored.name)).fetchall()
    keyed = {name.lower(): stored.columns[name.lower()] for name in stored.key}
    for at, name in enumerate(stored.columns):
        if column := (keyed | changed).get(name):
            parts[at] = _definition(column)
    parts = [part for part in parts if not _KEY_CONSTRAINT.match(part)]
    if stored.key and keeps_key:
        parts.append(f"PRIMARY KEY({_listed(stored.key)})")
    names = _listed(name for name in stored.columns if name not in stored.generated)
    ask(f"CREATE TABLE main.{new}({', '.join(parts)})")
    ask(f"INSERT INTO main.{new}({names}) SELECT {names} FROM main.{table}")
    ask(f"DROP TABLE main.{table}")
    ask("PRAGMA legacy_alter_table = ON")  # Otherwise a user's view of the dropped table is an error.
    try:
        ask(f"ALTER TABLE main.{new} RENAME TO {table}")
    finally:
        ask("PRAGMA legacy_alter_table = OFF")
    for (index,) in indices:
        ask(index)
    if not keeps_key:
        _create_index(database, stored, stored.key)


def _parts(create: str) -> list[str]:
    """Return the column definitions and then the table constraints of a CREATE TABLE statement."""
    parts, depth, start = [], 0, 0
    for token in _TOKEN.finditer(create):
        if depth == 1 and token[0] in ",)":
            parts.append(create[start : token.start()])
        depth += (token[0] == "(") - (token[0] == ")")
        if depth == 1 and token[0] in "(,":
            start = token.end()
    return parts


def _index(database: sqlite3.Connection, table: Table, stored: CollectedTable, key: tuple[str, ...]) -> None:
    """Create the source's indices, and those that replacing a game needs."""
    for name, columns in table.indices:
        with suppress(sqlite3.OperationalError):  # The index's name may clash with one of our tables.
            database.execute(
                f"CREATE INDEX IF NOT EXISTS main.{quoted(name)} ON {quoted(table.name)}({_listed(columns)})"
            )
    if key and not stored.key:
        _create_index(database, stored, key)
    for link in (stored.link, table.link):
        if not (stored.key and same(stored.key[0], link)):
            _create_index(database, stored, (link,))
    if table.renamed and not same(table.renamed, stored.numbered):
        _create_index(database, stored, (stored.name_of(table.renamed),))


def _create_index(database: sqlite3.Connection, stored: CollectedTable, columns: tuple[str, ...]) -> None:
    name = quoted(f"{OURS}{stored.name}_{'_'.join(columns)}")
    database.execute(f"CREATE INDEX IF NOT EXISTS main.{name} ON {quoted(stored.name)}({_listed(columns)})")
