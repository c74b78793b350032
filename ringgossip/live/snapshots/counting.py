"""Count the games of a large database at the cost of its changes.

The interior pages of the table's b-tree show which leaves hold which rowids. SQLite counts the games in each
run of leaves, and the result is kept until one of those leaves changes. Overflow pages are not considered: an
edit that keeps a row's length and changes only its overflow is counted with the next change of that run.

Source: SQLite, "Database File Format", section 1.6.
"""

import sqlite3
import struct
from array import array
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from ringgossip.content.kinds.games import GameCounts, Queryable, add_counts, count_games
from ringgossip.content.sqlite_pages import (
    MAX_DEPTH,
    TABLE_INTERIOR,
    TABLE_LEAF,
    cell_count,
    cells_of,
    children_of,
    separator,
)
from ringgossip.live.snapshots.roster import Run, read_run, read_runs

_RUN: Final = 32  # leaves

ReadPage = Callable[[int, int], bytes]  # (page number, maximum length) -> the start of that page
_Range = tuple[int, int, int]  # page number, first rowid, last rowid


class Counted(NamedTuple):
    """The games of a table, or of a part of it."""

    counts: GameCounts
    runs: list[Run] | None  # see `roster.py`; None if the ids cannot be read


def count_whole(database: Queryable) -> Counted:
    """Read all games. Raises `sqlite3.Error` if the database is damaged."""
    return Counted(count_games(database), read_runs(database))


def _combined(parts: list[Counted]) -> Counted:
    runs = [run for part in parts for run in part.runs or ()]
    is_complete = all(part.runs is not None for part in parts)
    return Counted(add_counts([part.counts for part in parts]), runs if is_complete else None)


class GameCounter:
    """Keeps the counts of one database from snapshot to snapshot."""

    def __init__(self) -> None:
        self._table: object = None
        self._counted: dict[_Range, tuple[Sequence[int], Counted]] = {}  # with the pages that it covers

    def invalidate(self, changed: set[int] | None) -> None:
        """Forget the counts that depend on these pages; with None, all."""
        if changed is None:
            self._counted = {}
            return
        self._counted = {
            node: (pages, counts)
            for node, (pages, counts) in self._counted.items()
            if changed.isdisjoint(pages)
        }

    def count(self, database: Queryable, read: ReadPage) -> Counted:
        """Like `count_whole`. A concurrent write can falsify the result, but not what is kept."""
        table = database.execute("SELECT rootpage, sql FROM sqlite_master WHERE name = 'games'").fetchone()
        if table != self._table:
            self._table = table
            self._counted = {}
        if table and table[0] and "_rowid_" not in table[1].lower():
            try:
                return _combined(list(self._walk(database, read, (table[0], -(2**63), 2**63 - 1), 0)))
            except ValueError, IndexError, struct.error:
                pass  # A single page, a table WITHOUT ROWID, or damage, which SQLite will report.
        return count_whole(database)

    def _walk(self, database: Queryable, read: ReadPage, node: _Range, depth: int) -> Iterator[Counted]:
        if node in self._counted:
            yield self._counted[node][1]
            return
        number, first, last = node
        page = read(number, 1 << 16)
        if page[:1] != TABLE_INTERIOR or depth > MAX_DEPTH or first > last:
            raise ValueError("not an interior page of a table")
        cells = cells_of(page)
        children = array("I", children_of(page, cells))
        has_leaves = read(children[0], 1) == TABLE_LEAF
        step = _RUN if has_leaves else 1
        runs = []
        for at in range(0, len(children), step):
            end = separator(page, cells[at + step - 1]) if at + step < len(children) else last
            child = (children[at], first, end)
            first = end + 1
            if has_leaves:
                runs.append(child)
                yield self._count_run(database, read, child, children[at : at + step])
            else:
                yield from self._walk(database, read, child, depth + 1)
        if runs and all(run in self._counted for run in runs):
            self._counted[node] = (
                array("I", [number]) + children,
                _combined([self._counted[run][1] for run in runs]),
            )

    def _count_run(self, database: Queryable, read: ReadPage, run: _Range, leaves: Sequence[int]) -> Counted:
        known, counted = self._counted.pop(run, ((), None))
        if counted is None or known != leaves:
            counts = count_games(database, run[1:])
            try:
                counted = Counted(counts, [read_run(database, *run[1:])])
            except sqlite3.OperationalError:
                counted = Counted(counts, None)  # The id needs a function of the program that wrote it.
            # If interior pages were written meanwhile, SQLite may have read other leaves than these.
            if counts.total != sum(cell_count(read(leaf, 5)) for leaf in leaves):
                return counted
        self._counted[run] = leaves, counted
        return counted
