"""Find the rows that a database has gained and lost since its ledger last saw it, from its changed chunks.

Keys may be random, so a new row may be anywhere. The ledger therefore has a map of the b-tree of the games,
and of each table that lacks an index by game. A subtree with no page in a changed chunk is the same as
before, and is not read. For the games it also has the ids on each page, so a freed page tells what is lost.

The version is open as `main`, and the ledger is attached as `ledger`.
"""

import sqlite3
from collections.abc import Iterator
from typing import Final

from ringgossip.content.chunks import HASH_BYTES, hash_bytes
from ringgossip.content.manifest import Manifest
from ringgossip.games.collecting.btree import Node, PageFile, UnknownPage
from ringgossip.games.collecting.games import Shape, Table, extend_index, index_of, quoted, same

_BLOCK: Final = 500  # chunk hashes in one row
_MAX_CHANGED_PAGES: Final = 2**18  # With more, drawing the maps again takes less memory.
_NO_PAGE: Final = 0  # the parent of a root
# A map is valid for one `layout`. `rewritten` and `keys` have the rows on one table's changed pages.
SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS ledger.chunks(first INTEGER PRIMARY KEY, hashes);
CREATE TABLE IF NOT EXISTS ledger.trees(tree INTEGER PRIMARY KEY, layout UNIQUE);
CREATE TABLE IF NOT EXISTS ledger.pages(tree, page, parent, digest, PRIMARY KEY(tree, page)) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS ledger.children ON pages(tree, parent);
CREATE TABLE IF NOT EXISTS ledger.ids(page, id, PRIMARY KEY(page, id)) WITHOUT ROWID;
CREATE TEMP TABLE rewritten(page PRIMARY KEY, first, last) WITHOUT ROWID;
CREATE TEMP TABLE keys(page, id);
CREATE TEMP TABLE gained(id);
CREATE TEMP TABLE lost(id);
"""


class Growth:
    """Brings the maps of a ledger up to one version, within the caller's transaction."""

    def __init__(self, database: sqlite3.Connection, file: PageFile, manifest: Manifest) -> None:
        self._database = database
        self._run = database.execute
        self._file = file
        self._manifest = manifest

    def follow(self, shape: Shape) -> bool:
        """Index the new rows as `index_rows` would, and fill `temp.gained` and `temp.lost` with ids of games.

        Returns False if there was no map of the games, so that the losses are unknown. Raises `UnknownPage`.
        """
        changed = list(self._changed_pages())
        layouts = {
            table: self._layout(table) for table in shape.tables() if table is shape.root or table.scanned
        }
        is_few = sum(map(len, changed)) <= _MAX_CHANGED_PAGES
        mapped = self._keep_maps(list(layouts.values()) if is_few else [])
        for table, layout in layouts.items():
            self._run("INSERT OR IGNORE INTO ledger.trees(layout) VALUES(?)", (layout,))
            [tree] = self._run("SELECT tree FROM ledger.trees WHERE layout = ?", (layout,)).fetchone()
            [root] = self._run(_about("rootpage"), (table.name,)).fetchone()
            _Walk(self._database, self._file, tree).run(root, changed if layout in mapped else [])
            if table.scanned:
                self._index(table, is_new=layout not in mapped)
            if table is shape.root:
                self._compare_ids(table, is_new=layout not in mapped)
        return layouts[shape.root] in mapped

    def _changed_pages(self) -> Iterator[range]:
        """Store the version's chunk hashes; yield the pages of each chunk that differs, or was cut off."""
        chunk_bytes, page_bytes = self._manifest.chunk_size, self._file.page_bytes
        blocks = dict(self._run("SELECT first, hashes FROM ledger.chunks"))
        for first in sorted({*blocks, *range(0, self._manifest.chunk_count, _BLOCK)}):
            old = blocks.get(first, b"")
            new = bytes(self._manifest.hashes[first * HASH_BYTES : (first + _BLOCK) * HASH_BYTES])
            if old == new:
                continue
            self._run("REPLACE INTO ledger.chunks VALUES(?, ?)", (first, new))
            for chunk, at in enumerate(range(0, len(old), HASH_BYTES), first):
                if old[at : at + HASH_BYTES] != new[at : at + HASH_BYTES]:
                    end = -(-(chunk + 1) * chunk_bytes // page_bytes)
                    yield range(chunk * chunk_bytes // page_bytes + 1, end + 1)

    def _layout(self, table: Table) -> str:
        [definition] = self._run(_about("sql"), (table.name,)).fetchone()
        sizes = self._file.page_bytes, self._manifest.chunk_size
        return ascii((definition, table.link, table.joins, table.scanned, sizes))

    def _keep_maps(self, layouts: list[str]) -> set[str]:
        """Delete all other maps, which this version would leave outdated; return those that exist."""
        known = dict(self._run("SELECT layout, tree FROM ledger.trees"))
        for layout in known.keys() - set(layouts):
            for name in ("trees", "pages"):
                self._run(f"DELETE FROM ledger.{name} WHERE tree = ?", (known[layout],))
        return known.keys() & set(layouts)

    def _index(self, table: Table, *, is_new: bool) -> None:
        """Extend the index by game. Its entries for deleted rows do no harm, and go with the map."""
        name = index_of(table)
        if is_new:
            self._run(f"DROP TABLE IF EXISTS ledger.{name}")
        rows = "true" if is_new else f"rowid IN (SELECT theirs._rowid_ FROM {_rewritten_rows(table)})"
        extend_index(self._database, "main", table, f"ledger.{name}", rows)
        self._run(f"CREATE TEMP VIEW {name} AS SELECT link, row FROM ledger.{name}")

    def _compare_ids(self, games: Table, *, is_new: bool) -> None:
        run = self._run
        if is_new:
            run("DELETE FROM ledger.ids")
        if run("SELECT 1 FROM temp.rewritten WHERE first IS NOT NULL").fetchone():
            link = quoted(games.link)
            run(f"INSERT INTO temp.keys SELECT leaf.page, theirs.{link} FROM {_rewritten_rows(games)}")
        before = "FROM ledger.ids WHERE page IN (SELECT page FROM temp.rewritten)"
        run(f"INSERT INTO temp.lost SELECT id {before} EXCEPT SELECT id FROM temp.keys")
        run(f"INSERT INTO temp.gained SELECT id FROM temp.keys EXCEPT SELECT id {before}")
        run(f"DELETE {before}")
        run("INSERT OR IGNORE INTO ledger.ids SELECT page, id FROM temp.keys")


def forget_maps(database: sqlite3.Connection) -> None:
    """Have the next version read all ids, and build the indices again."""
    for name in ("trees", "pages"):
        database.execute(f"DELETE FROM ledger.{name}")


def _about(column: str) -> str:
    return f"SELECT {column} FROM main.sqlite_master WHERE type = 'table' AND name = ?"


def _rewritten_rows(table: Table) -> str:
    if any(same(column.name, "_rowid_") for column in table.columns):
        raise UnknownPage("a column hides the rowid")
    return (
        f"temp.rewritten AS leaf CROSS JOIN main.{quoted(table.name)} AS theirs "
        "ON theirs._rowid_ BETWEEN leaf.first AND leaf.last"
    )


class _Walk:
    """Updates the map of one b-tree, and lists its changed, new and freed pages in `temp.rewritten`."""

    def __init__(self, database: sqlite3.Connection, file: PageFile, tree: int) -> None:
        self._database = database
        self._run = database.execute
        self._file = file
        self._tree = tree
        self._where = f"WHERE tree = {tree} AND"
        self._suspects: set[int] = set()  # the mapped pages in changed chunks, and their ancestors
        self._suspects_below: dict[int, list[int]] = {}  # by their former parent
        self._is_reached = bytearray(file.pages + 1)
        self._detached: list[int] = []  # Each is either freed, or has another parent now.

    def run(self, root: int, changed: list[range]) -> None:
        self._run("DELETE FROM temp.rewritten")
        self._run("DELETE FROM temp.keys")
        self._find_suspects(changed)
        due = self._set_children(_NO_PAGE, [root])
        while due:
            due += self._visit(*due.pop())
        self._remove_freed()

    def _find_suspects(self, changed: list[range]) -> None:
        query = f"SELECT page, parent FROM ledger.pages {self._where} page BETWEEN ? AND ?"
        due = [row for pages in changed for row in self._run(query, (pages[0], pages[-1]))]
        while due:
            page, parent = due.pop()
            if page not in self._suspects:
                self._suspects.add(page)
                self._suspects_below.setdefault(parent, []).append(page)
                due += self._run(query, (parent, parent))

    def _visit(self, page: int, parent: int) -> list[tuple[int, int]]:
        """Map one page; return those of its children that need a visit, each with its parent."""
        if not 1 < page <= self._file.pages or self._is_reached[page]:
            raise UnknownPage(f"page {page} is referred to wrongly")
        self._is_reached[page] = True
        known = self._run(f"SELECT digest FROM ledger.pages {self._where} page = ?", (page,)).fetchone()
        if known is not None:
            self._run(
                f"UPDATE ledger.pages SET parent = ? {self._where} page = ? AND parent != ?",
                (parent, page, parent),
            )
            if page not in self._suspects:
                return []
        data = self._file.read(page)
        digest = hash_bytes(data)[:8]
        if known == (digest,):
            return [(child, page) for child in self._suspects_below.get(page, ())]
        self._run("REPLACE INTO ledger.pages VALUES(?, ?, ?, ?)", (self._tree, page, parent, digest))
        node = self._file.parse(data)
        self._note_rows(page, node)
        return self._set_children(page, node.children)

    def _set_children(self, page: int, children: list[int]) -> list[tuple[int, int]]:
        before = self._children(page)
        self._detached += before.difference(children)
        return [
            (child, page) for child in reversed(children) if child not in before or child in self._suspects
        ]

    def _children(self, page: int) -> set[int]:
        query = f"SELECT page FROM ledger.pages INDEXED BY children {self._where} parent = ?"
        return {child for (child,) in self._run(query, (page,))}

    def _note_rows(self, page: int, node: Node) -> None:
        self._run("REPLACE INTO temp.rewritten VALUES(?, ?, ?)", (page, *(node.rowids or (None, None))))
        self._database.executemany("INSERT INTO temp.keys VALUES(?, ?)", [(page, key) for key in node.keys])

    def _remove_freed(self) -> None:
        while self._detached:
            page = self._detached.pop()
            if page > self._file.pages or not self._is_reached[page]:
                self._run(f"DELETE FROM ledger.pages {self._where} page = ?", (page,))
                self._detached += self._children(page)
                self._note_rows(page, Node([], None, []))
