"""Find what a database has gained since its ledger last saw it, without a pass over its tables.

New rows usually go to the end of a table, so the ledger keeps a *bookmark* for it: the position of its last
row, and that row's game. A bookmark whose row is no longer there is void, as after a `VACUUM` that renumbered
the rows, and the table is read from its start.

The version is open as `main`, and the ledger is attached as `ledger`.
"""

import sqlite3
from typing import Final

from ringgossip.collecting.games import Shape, Table, extend_index, index_of, quoted

# Rowids beyond this were chosen by the program, perhaps at random, so new rows may be anywhere.
_MAX_COUNTED_ROWID: Final = 2**31
SCHEMA: Final = "CREATE TABLE IF NOT EXISTS ledger.bookmarks(name PRIMARY KEY, position, link);"


def _position(database: sqlite3.Connection, table: Table) -> str:
    """Return the column by which a table is stored."""
    try:
        database.execute(f"SELECT _rowid_ FROM main.{quoted(table.name)} LIMIT 0")
    except sqlite3.OperationalError:
        return quoted(table.link)  # WITHOUT ROWID
    return "_rowid_"


def _link(table: Table) -> str:
    return quoted(table.joins[0][0] if table.joins else table.link)


def added_rows(database: sqlite3.Connection, table: Table) -> str | None:
    """Return a condition that selects the rows after a table's bookmark; None without a valid one."""
    position = _position(database, table)
    bookmark = database.execute(
        f"SELECT mark.rowid FROM ledger.bookmarks AS mark CROSS JOIN main.{quoted(table.name)} AS theirs "
        f"ON theirs.{position} = mark.position AND theirs.{_link(table)} IS mark.link WHERE mark.name = ?",
        (table.name,),
    ).fetchone()
    if bookmark is None:
        return None
    return (
        f"{position} > (SELECT mark.position FROM ledger.bookmarks AS mark WHERE mark.rowid = {bookmark[0]})"
    )


def move_bookmarks(database: sqlite3.Connection, shape: Shape) -> None:
    """Note that the root and the tables without an index have been read to their ends."""
    database.execute("DELETE FROM ledger.bookmarks")
    for table in shape.tables():
        if table is shape.root or table.scanned:
            position = _position(database, table)
            database.execute(
                f"INSERT INTO ledger.bookmarks SELECT ?, {position}, {_link(table)} "
                f"FROM main.{quoted(table.name)} ORDER BY {position} DESC LIMIT 1",
                (table.name,),
            )
        if table.scanned:
            database.execute(
                "DELETE FROM ledger.bookmarks WHERE name = ? AND position > ?",
                (table.name, _MAX_COUNTED_ROWID),
            )


def discard_indices(database: sqlite3.Connection, shape: Shape) -> None:
    """Have the indices built again, so that deleted rows do not pile up in them."""
    scanned = [(table.name,) for table in shape.tables() if table.scanned]
    database.executemany("DELETE FROM ledger.bookmarks WHERE name = ?", scanned)


def index_added_rows(database: sqlite3.Connection, shape: Shape) -> None:
    """Like `index_rows`, but keep the indices in the ledger, and read only the rows that they lack."""
    for table in shape.tables():
        if table.scanned:
            name = index_of(table)
            added = added_rows(database, table)
            if added is None:
                database.execute(f"DROP TABLE IF EXISTS ledger.{name}")
            extend_index(database, "main", table, f"ledger.{name}", added or "true")
            database.execute(f"CREATE TEMP VIEW {name} AS SELECT link, row FROM ledger.{name}")
