"""Count the rows of any table up to a rowid, at the cost of the changed pages.

New rows get higher rowids, so a count up to an earlier version's last rowid falls with each deleted row.
Each leaf of a table's b-tree states its number of rows. The sums are kept for each interior page, until a
page below it changes. That takes about 12 bytes of memory a page.

Source: SQLite, "Database File Format", section 1.6.
"""

import struct
from array import array
from bisect import bisect_right
from contextlib import suppress
from itertools import accumulate
from typing import Final

from ringgossip.content.kinds.games import Queryable
from ringgossip.content.sqlite_pages import (
    MAX_DEPTH,
    TABLE_INTERIOR,
    TABLE_LEAF,
    cell_count,
    cells_of,
    children_of,
    separator,
)
from ringgossip.live.snapshots.counting import ReadPage
from ringgossip.live.snapshots.roster import quoted

_WHOLE_PAGE: Final = 1 << 16


def count_up_to(database: Queryable, table: str, rowid: int) -> int:
    """Count with SQL alone, which is fast for a whole table and for its last rows."""
    count = f"SELECT count(*) FROM {quoted(table)}"
    return int(database.execute(f"SELECT ({count}) - ({count} WHERE _rowid_ > ?)", (rowid,)).fetchone()[0])


class RowCounter:
    """Keeps the sums of one database from snapshot to snapshot."""

    def __init__(self) -> None:
        self._sums: dict[int, array[int]] = {}  # by interior page: the rows before each child, and of all
        self._parents = array("I")  # by page; 0 if unknown

    def invalidate(self, changed: set[int] | None) -> None:
        """Forget the sums that depend on these pages; with None, all."""
        if changed is None or not self._sums:
            self._sums = {}
            self._parents = array("I")
            return
        for page in changed:
            self._forget(page)

    def count_up_to(self, database: Queryable, read: ReadPage, table: str, rowid: int) -> int:
        """Like the function. A concurrent write can falsify the result, until its pages are invalidated."""
        query = "SELECT rootpage FROM sqlite_master WHERE type = 'table' AND lower(name) = ?"
        [root] = database.execute(query, (table,)).fetchone()
        with suppress(ValueError, IndexError, struct.error):  # SQLite will report any damage.
            before_leaf, first = self._find_leaf(read, root, rowid)
            query = f"SELECT count(*) FROM {quoted(table)} WHERE _rowid_ BETWEEN ? AND ?"
            return before_leaf + int(database.execute(query, (first, rowid)).fetchone()[0])
        return count_up_to(database, table, rowid)

    def _find_leaf(self, read: ReadPage, number: int, rowid: int) -> tuple[int, int]:
        """Return the rows before the leaf for this rowid, and that leaf's lowest possible rowid."""
        rows, first = 0, -(2**63)
        for depth in range(MAX_DEPTH):
            page = read(number, _WHOLE_PAGE)
            if page[:1] == TABLE_LEAF:
                return rows, first
            cells = cells_of(page)
            children = children_of(page, cells)
            index = bisect_right(cells, rowid - 1, key=lambda cell: separator(page, cell))
            rows += self._sums_of(read, number, depth)[index]
            if index:
                first = separator(page, cells[index - 1]) + 1
            number = children[index]
        raise ValueError("the b-tree has a cycle")

    def _sums_of(self, read: ReadPage, number: int, depth: int) -> array[int]:
        if number in self._sums:
            return self._sums[number]
        page = read(number, _WHOLE_PAGE)
        if page[:1] != TABLE_INTERIOR or depth > MAX_DEPTH:
            raise ValueError("not an interior page of a table")
        children = array("I", children_of(page, cells_of(page)))
        rows = [self._rows(read, child, depth + 1) for child in children]
        self._parents.frombytes(bytes(4 * max(0, max(children) + 1 - len(self._parents))))
        for child in children:
            if self._parents[child] not in (0, number):
                self._forget(self._parents[child])  # That page would no longer hear of this child's changes.
            self._parents[child] = number
        self._sums[number] = array("Q", accumulate(rows, initial=0))
        return self._sums[number]

    def _rows(self, read: ReadPage, number: int, depth: int) -> int:
        if number not in self._sums and (header := read(number, 5))[:1] == TABLE_LEAF:
            return cell_count(header)
        return self._sums_of(read, number, depth)[-1]

    def _forget(self, page: int) -> None:
        for _ in range(MAX_DEPTH + 2):
            self._sums.pop(page, None)
            page = self._parents[page] if page < len(self._parents) else 0
            if not page:
                return
