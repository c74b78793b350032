"""Copy the rows of games from the attached source into a collected database, all inside SQLite.

Many nodes write games into SQLite databases of their own. The collector merges these sources into one
database, whose schema is the union of theirs (`tables.py`). On our connection, `main` is that collected
database, and one source is attached as `source`.

A game is one row of the *root table*, such as `games`, plus its rows in the child tables, such as
`game_moves`. A `Shape` (`games.py`) describes these tables as a source has them, each as a `Table`:

- `link`: the column with the game's id. A game may have another id here than in its source.
- `numbered`: an INTEGER primary key other than the game's id. Every source counts from 1, so the rows get new
  numbers here.
- `carried()`: all columns except those two.
- `renamed`: a primary key that foreign keys point to. Its values, not its name, may change in the copy.
- `refers`: the foreign keys to such a column, as (column, target table). They must get the new values too.

`Stored` (`tables.py`) describes the same table in the collected database. A `Layout` is the set of (table,
column) pairs that a game's sources have supplied; the column "" stands for the table itself. `MARK` is the
column `excluded_from_training`, which users may set in the collected database.

The statements work on a batch of games, through two temporary tables that `target.py` creates:

    temp.plan(source_id, game_id, is_new)   each game: its id in the source, its id here, whether it is new
    temp.renamed(name, old, new)            each `renamed` key: its table, its value in the source and here

In the SQL, `plan` is a row of `temp.plan`, `theirs` a row of the source, and `ours` a collected row.
`Shape.rows` returns the FROM clause that joins the first two.
"""

import sqlite3
from collections.abc import Iterable, Sequence
from typing import Any

from ringgossip.games.collecting.games import Shape, Table, moves_of, quoted, same
from ringgossip.games.collecting.tables import MARK, Layout, extend, read_stored


class Copier:
    """Writes games from sources that share one schema. Valid until the collected schema changes."""

    def __init__(self, database: sqlite3.Connection, shape: Shape, constants: dict[str, Any]) -> None:
        """Extend the collected schema to hold `shape`.

        `constants` maps columns of the root table to values that are written instead of the source's, such as
        the canonical spelling of `board_type`.
        """
        self.shape = shape
        self._database = database
        self._constants = constants
        self._stored = {
            table.name: extend(database, table, shape.root) for table in (shape.root, *shape.children)
        }
        self.layout: Layout = frozenset(
            (table.name.lower(), name.lower())
            for table in shape.tables()
            for name in ("", *map(self._stored[table.name].name_of, table.carried()))
            if not (table is shape.root and same(name, MARK))
        )

    def write(self, games: Sequence[tuple[Any, Any, bool]]) -> None:
        """Insert or replace games, each given as (id in the source, id here, whether it is new).

        Where rows can be matched by key, columns that the source lacks keep their values.
        """
        self._plan(games)
        if not all(is_new for *_, is_new in games):
            for table in self.shape.children:
                self._delete_replaced(table)
        self._rename(self.shape.children)
        for table in self.shape.tables():
            self._insert(table)

    def fill(self, source_id: Any, game: Any, missing: Layout) -> bool:
        """Copy only the `missing` columns and tables of a game; return whether anything changed.

        A game was collected from a source with an older schema. Another source has the same game, with more
        columns or tables.
        """
        self._plan([(source_id, game, False)])
        absent = [table for table in self.shape.children if (table.name.lower(), "") in missing]
        # Rows that reference renumbered rows can only be copied together with those rows.
        while dependent := [
            table for table in absent if {name for _, name in table.refers} - {each.name for each in absent}
        ]:
            absent = [table for table in absent if table not in dependent]
        self._rename(absent)
        before = self._database.total_changes
        for table in self.shape.tables():
            if table in absent:
                self._insert(table)
            elif (table.name.lower(), "") not in missing:
                self._fill_columns(table, missing)
        return self._database.total_changes != before

    def delete(self, game: Any, layout: Layout, *, root: bool) -> None:
        """Delete a game's child rows, also in the other tables of its `layout`, and optionally its row."""
        for name in {name for name, _ in self.layout | layout}:
            link = next((table.link for table in self.shape.tables() if same(table.name, name)), "")
            stored = read_stored(self._database, name, self.shape.root, link)
            if stored is not None and (root or not same(name, self.shape.root.name)):
                self._database.execute(
                    f"DELETE FROM main.{quoted(name)} WHERE {quoted(stored.link)} = ?", (game,)
                )

    def _plan(self, games: Iterable[tuple[Any, Any, bool]]) -> None:
        """Make `games` the batch that the following statements work on."""
        self._database.execute("DELETE FROM temp.plan")
        self._database.executemany("INSERT INTO temp.plan VALUES(?, ?, ?)", games)

    def _match(self, table: Table) -> str:
        """Return the SQL condition that matches row `ours` to row `theirs`; empty without a usable key."""
        stored = self._stored[table.name]
        # A move is identified by its game and `move_number`, whatever key its table declares. Other tables
        # match by primary key, unless its values change in the copy: a row number, or a column in `refers`.
        key = ("move_number",) if table is moves_of(self.shape) else () if table.numbered else table.key
        if not key or {name for name, _ in table.refers} & set(key):
            return ""
        others = [name for name in key if not same(name, table.link)]
        pairs = [f"ours.{quoted(stored.name_of(name))} = theirs.{quoted(name)}" for name in others]
        return " AND ".join((f"ours.{quoted(stored.link)} = plan.game_id", *pairs))

    def _is_upserted(self, table: Table) -> bool:
        """Return whether a replaced game's rows are updated in place, instead of deleted and inserted."""
        return bool(self._stored[table.name].key and not table.numbered and self._match(table))

    def _delete_replaced(self, table: Table) -> None:
        """Delete the child rows of the batch's replaced games, except those that `_insert` will update."""
        stored = self._stored[table.name]
        name = f"main.{quoted(table.name)}"
        where = f"{quoted(stored.link)} IN (SELECT game_id FROM temp.plan WHERE NOT is_new)"
        if self._is_upserted(table):
            key, ours = (", ".join(of + quoted(column) for column in stored.key) for of in ("", "ours."))
            rows = f"{self.shape.rows(table, 'source')} CROSS JOIN {name} AS ours ON {self._match(table)}"
            where += f" AND (({key}) IN (SELECT {ours} FROM {rows})) IS NOT 1"
        self._database.execute(f"DELETE FROM {name} WHERE {where}")

    def _insert(self, table: Table) -> None:
        stored = self._stored[table.name]
        values, given = self._values(table)
        updates = ", ".join(f"{quoted(name)} = {_merged(name, table)}" for name in values)
        if table is self.shape.root and MARK in stored.columns and MARK not in map(str.lower, values):
            # Set the column explicitly: its default may not be 0.
            values[MARK] = "0"
        insert = (
            f"INSERT INTO main.{quoted(table.name)}({', '.join(map(quoted, (stored.link, *values)))}) "
            f"SELECT {', '.join(('plan.game_id', *values.values()))} "
            f"FROM {self.shape.rows(table, 'source')} WHERE true"
        )
        if table.numbered:
            # Insert in the source's order, because the old row numbers may be the only record of that order.
            insert += f" ORDER BY theirs.{quoted(table.numbered)}"
        elif self._is_upserted(table):
            action = f"UPDATE SET {updates}" if updates else "NOTHING"
            insert += f" ON CONFLICT({', '.join(map(quoted, stored.key))}) DO {action}"
        self._database.execute(insert, given)

    def _fill_columns(self, table: Table, missing: Layout) -> None:
        stored, match = self._stored[table.name], self._match(table)
        for name in table.carried() if match else ():
            column = stored.columns[stored.name_of(name).lower()]
            if (table.name.lower(), column.name.lower()) not in missing or name in dict(table.refers):
                continue
            ours, theirs = f"ours.{quoted(column.name)}", f"theirs.{quoted(name)}"
            # Overwrite only default values; any other value was written by a user.
            self._database.execute(
                f"UPDATE main.{quoted(table.name)} AS ours SET {quoted(column.name)} = {theirs} "
                f"FROM {self.shape.rows(table, 'source')} WHERE {match} "
                f"AND ours.{quoted(stored.link)} IN (SELECT game_id FROM temp.plan) "
                f"AND {ours} IS {column.default or 'NULL'} AND {ours} IS NOT {theirs}"
            )

    def _next_numbers(self, table: Table) -> str:
        """Return SQL that numbers the rows of `table` after those that are stored."""
        ours = quoted(self._stored[table.name].name_of(table.numbered))
        # `< 1e19` excludes text values, which another source may have put into this column.
        last = f"SELECT ifnull(max({ours}), 0) FROM main.{quoted(table.name)} WHERE {ours} < 1e19"
        return f"({last}) + row_number() OVER (ORDER BY theirs.{quoted(table.numbered)})"

    def _rename(self, tables: Iterable[Table]) -> None:
        """Assign new keys to rows that other rows reference, since keys from two files may collide.

        This only fills `temp.renamed`; `_values` applies it to the keys and to their foreign keys. A row
        number continues after the highest one here. Any other key keeps its value, unless that is taken: then
        it becomes `<key>~<game id>`.
        """
        run = self._database.execute
        run("DELETE FROM temp.renamed")
        for table in tables:
            if not table.renamed:
                continue
            key, ours = quoted(table.renamed), quoted(self._stored[table.name].name_of(table.renamed))
            if table.numbered:
                new = self._next_numbers(table)
            else:
                new = (
                    f"CASE WHEN EXISTS(SELECT 1 FROM main.{quoted(table.name)} AS ours "
                    f"WHERE ours.{ours} = theirs.{key}) "
                    f"THEN theirs.{key} || '~' || plan.game_id ELSE theirs.{key} END"
                )
            run(
                f"INSERT OR IGNORE INTO temp.renamed SELECT ?, theirs.{key}, {new} "
                f"FROM {self.shape.rows(table, 'source')} WHERE theirs.{key} IS NOT NULL",
                (table.name,),
            )

    def _values(self, table: Table) -> tuple[dict[str, str], list[Any]]:
        """Return SQL for the value of each stored column, and its parameters."""
        stored, refers = self._stored[table.name], dict(table.refers)
        if table.renamed:
            refers[table.renamed] = table.name
        values, given = {}, []
        for name in dict.fromkeys((*table.carried(), *refers)):
            value = f"theirs.{quoted(name)}"
            if table is self.shape.root and name.lower() in self._constants:
                value = "?"
                given.append(self._constants[name.lower()])
            elif name in refers:
                value = f"(SELECT new FROM temp.renamed WHERE name = ? AND old = {value})"
                given.append(refers[name])
            values[stored.name_of(name)] = value
        if table.numbered and not stored.numbered:
            values.setdefault(stored.name_of(table.numbered), self._next_numbers(table))
        return values, given


def _merged(name: str, table: Table) -> str:
    """Return SQL for a column of a replaced game: the new value, except that a set `MARK` stays set."""
    new = f"excluded.{quoted(name)}"
    if not same(name, MARK):
        return new
    return f"max(ifnull({new}, 0), ifnull({quoted(table.name)}.{quoted(name)}, 0))"
