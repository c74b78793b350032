"""Games in any schema: which tables belong to a game, when it is complete, and when two are equal."""

import json
import re
import sqlite3
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from typing import Any, Final

from ringgossip.content.chunks import hash_bytes
from ringgossip.games.collecting.faults import TooLarge

# --- the tables of a game ---------------------------------------------------------------------
# The schema is discovered, never assumed. A game consists of its row in the root table, the tables that
# reference the root by a foreign key or have a column named like its key, and the tables that reference those
# by foreign keys. Schemas come from other machines, so only simple types and constant defaults are copied.

OURS = "collected_"  # Prefix of the collector's own tables.
_NOT_GAMES = frozenset({"orphaned_games"})  # Lists quarantined ids; not part of any game.
_TYPE = re.compile(r"[A-Za-z][A-Za-z0-9_ ]{0,40}(\( ?[0-9]+ ?(, ?[0-9]+ ?)?\))?\Z")
_DEFAULT = re.compile(r"[+-]?[0-9]+([.][0-9]+)?|'([^'\ud800-\udfff]|'')*'")


@dataclass(frozen=True, slots=True)
class Column:
    """One column as its table declares it."""

    name: str
    type: str
    default: str  # an SQL constant, or empty


@dataclass(frozen=True, slots=True)
class Table:
    """One table that holds part of a game.

    `link` is the column with the game's id. A table that references another child table may have no such
    column: the collected table then gets an extra one, and `parent` and `joins` locate a game's rows in the
    source.
    """

    name: str
    link: str
    columns: tuple[Column, ...]
    key: tuple[str, ...]
    numbered: str = ""  # an INTEGER primary key, unique only within one file, so it is renumbered
    indices: tuple[tuple[str, tuple[str, ...]], ...] = ()
    parent: str = ""  # the parent table, unless that is the root
    joins: tuple[tuple[str, str], ...] = ()  # pairs of (column here, column of the parent)
    # (column, table) for each foreign key to another table's `renamed` column.
    refers: tuple[tuple[str, str], ...] = ()
    # A key column that other tables reference. Its values may be reassigned to avoid collisions between
    # sources.
    renamed: str = ""
    scanned: bool = False  # the source has no index for finding a game's rows

    def carried(self) -> list[str]:
        """Return the columns whose values are copied unchanged."""
        return [column.name for column in self.columns if column.name not in (self.link, self.numbered)]

    def held(self) -> tuple[Column, ...]:
        """Return the columns of this table in the collected database."""
        return (*self.columns, Column(self.link, "", "")) if self.parent else self.columns


@dataclass(frozen=True, slots=True)
class Shape:
    """The schema of a game: the root table and its child tables."""

    root: Table
    children: tuple[Table, ...]

    def tables(self) -> tuple[Table, ...]:
        """Return the child tables, then the root: a trigger may require a game's rows before the game."""
        return (*self.children, self.root)

    def rows(self, table: Table, schema: str) -> str:
        """Return a FROM clause for the rows of `table` (alias `theirs`) of the games in `temp.plan`.

        If a table is `scanned`, call `index_rows` first.
        """
        chain = [table]
        while chain[0].parent:
            chain.insert(0, next(each for each in self.children if each.name == chain[0].parent))
        text, above = "temp.plan", "plan"
        for depth, each in enumerate(chain, 1):
            here = "theirs" if each is table else f"above{depth}"
            pairs = each.joins or ((each.link, "source_id"),)
            on = " AND ".join(f"{here}.{quoted(own)} = {above}.{quoted(other)}" for own, other in pairs)
            if each.scanned:
                text += f" CROSS JOIN temp.{index_of(each)} AS found{depth}"
                text += f" ON found{depth}.link = {above}.{quoted(pairs[0][1])}"
                on = f"{here}.rowid = found{depth}.row AND {on}"
            text += f" CROSS JOIN {schema}.{quoted(each.name)} AS {here} ON {on}"
            above = here
        return text


def index_rows(database: sqlite3.Connection, schema: str, shape: Shape) -> None:
    """Build a temporary index table for each `scanned` table, for use by `Shape.rows`.

    This takes one scan per table; otherwise SQLite would scan the table for every batch of games.
    """
    for table in shape.tables():
        if table.scanned:
            name = index_of(table)
            database.execute(f"DROP TABLE IF EXISTS temp.{name}")
            extend_index(database, schema, table, f"temp.{name}", "true")


def extend_index(database: sqlite3.Connection, schema: str, table: Table, index: str, where: str) -> None:
    """Add the selected rows of a `scanned` table to the table `index`, which is created if necessary."""
    column = table.joins[0][0] if table.joins else table.link
    type_ = next(each.type for each in table.columns if same(each.name, column))
    database.execute(
        f"CREATE TABLE IF NOT EXISTS {index}(link {type_}, row INTEGER, PRIMARY KEY(link, row)) WITHOUT ROWID"
    )
    database.execute(
        f"INSERT OR IGNORE INTO {index} SELECT {quoted(column)}, rowid FROM {schema}.{quoted(table.name)} "
        f"WHERE {quoted(column)} IS NOT NULL AND {where} ORDER BY 1, 2"
    )


def index_of(table: Table) -> str:
    """Return the quoted name of a `scanned` table's index in `temp`, whose columns are `link` and `row`."""
    return quoted(f"rows of {table.name}")


def quoted(name: str) -> str:
    """Quote an SQL identifier."""
    return '"' + name.replace('"', '""') + '"'


def same(left: str, right: str) -> bool:
    """Return whether two SQL identifiers are equal, ignoring case."""
    return left.lower() == right.lower()


def read_shape(database: sqlite3.Connection, root: str, schema: str = "main") -> Shape | str:
    """Discover the tables that belong to the table `root`; return the reason as a string if that fails."""
    listed = database.execute(
        f"SELECT name, type, rootpage FROM {schema}.sqlite_master WHERE type IN ('table', 'view')"
    ).fetchall()
    names = {name.lower(): name for name, kind, page in listed if kind == "table" and page}
    if root.lower() not in names:
        return f"it has no table {root!r}"
    if f"{OURS}games" in names:
        return "it is a collected database itself"
    root = names[root.lower()]
    rows = database.execute(f"PRAGMA {schema}.table_info({quoted(root)})").fetchall()
    keys = [str(row[1]) for row in rows if row[5]] or [str(row[1]) for row in rows if same(row[1], "game_id")]
    if len(keys) != 1:
        return f"its table {root!r} has no primary key of one column"
    top = replace(_read_table(database, schema, root, keys[0]), key=(keys[0],), numbered="")
    left = [
        name
        for name in sorted(names.values())
        if name != root and not name.lower().startswith((OURS, "sqlite_")) and name.lower() not in _NOT_GAMES
    ]
    found = {root.lower(): top}
    for name in left:
        link = _link(database, schema, name, root, keys[0])
        if link:
            found[name.lower()] = _read_table(database, schema, name, link)
    while True:
        # Breadth first, so that each table is joined to its game by the shortest path.
        below = {
            name.lower(): table
            for name in left
            if name.lower() not in found and (table := _read_below(database, schema, name, found)) is not None
        }
        if not below:
            break
        found |= below
    tables = {
        name: replace(table, scanned=_is_scanned(database, schema, table))
        for name, table in _referred(database, schema, found).items()
    }
    return Shape(tables.pop(root.lower()), tuple(sorted(tables.values(), key=lambda table: table.name)))


def _link(database: sqlite3.Connection, schema: str, name: str, root: str, key: str) -> str:
    for row in database.execute(f"PRAGMA {schema}.foreign_key_list({quoted(name)})"):
        if same(row[2], root) and (row[4] is None or same(row[4], key)):
            return str(row[3])
    columns = [str(row[1]) for row in database.execute(f"PRAGMA {schema}.table_info({quoted(name)})")]
    # Require an underscore: a generic name such as `id` means something different in each table.
    return next((each for each in columns if same(each, key) and "_" in key), "")


def _foreign_keys(
    database: sqlite3.Connection, schema: str, name: str, found: dict[str, Table]
) -> list[tuple[Table, tuple[tuple[str, str], ...]]]:
    """Return the foreign keys from table `name` to tables in `found`, as (table, column pairs)."""
    keys: dict[int, list[tuple[int, str, str, str | None]]] = {}
    for number, position, table, own, other, *_ in database.execute(
        f"PRAGMA {schema}.foreign_key_list({quoted(name)})"
    ):
        keys.setdefault(number, []).append((position, str(table), str(own), other))
    read = []
    for _, parts in sorted(keys.items(), reverse=True):  # in declaration order
        table = found.get(parts[0][1].lower())
        if table is None:
            continue
        primary = primary_key(database, schema, table.name)
        if any(other is None for *_, other in parts) and len(primary) != len(parts):
            continue  # The foreign key does not match the parent's primary key.
        pairs = [
            (own, primary[position] if other is None else str(other)) for position, _, own, other in parts
        ]
        read.append((table, tuple(pairs)))
    return read


def _read_below(
    database: sqlite3.Connection, schema: str, name: str, found: dict[str, Table]
) -> Table | None:
    """Return table `name` if it has a foreign key to a table in `found`, else None."""
    for parent, pairs in _foreign_keys(database, schema, name, found):
        for own, other in pairs:
            if not parent.parent and same(other, parent.link):
                return _read_table(database, schema, name, own)
        link = f"{OURS}{next(iter(found.values())).link}"  # The first table in `found` is the root.
        return replace(_read_table(database, schema, name, link), parent=parent.name, joins=pairs)
    return None


def _referred(database: sqlite3.Connection, schema: str, found: dict[str, Table]) -> dict[str, Table]:
    """Return the tables with `renamed` and `refers` set, from the foreign keys between them."""
    renamed: dict[str, str] = {}
    refers: dict[str, list[tuple[str, str]]] = {}
    for name, table in found.items():
        for other, pairs in _foreign_keys(database, schema, table.name, found):
            primary = primary_key(database, schema, other.name)
            if len(pairs) == len(primary) == 1 and same(pairs[0][1], primary[0]):
                if same(primary[0], other.link):
                    continue
                renamed[other.name.lower()] = primary[0]
                refers.setdefault(name, []).append((pairs[0][0], other.name))
    return {
        name: replace(table, renamed=renamed.get(name, ""), refers=tuple(refers.get(name, ())))
        for name, table in found.items()
    }


def _is_scanned(database: sqlite3.Connection, schema: str, table: Table) -> bool:
    """Return whether finding a game's rows in this table needs a full scan."""
    column = table.joins[0][0] if table.joins else table.link
    if same(column, table.numbered) or any(same(each.name, "rowid") for each in table.columns):
        return False
    for _, index, _, _, partial in database.execute(f"PRAGMA {schema}.index_list({quoted(table.name)})"):
        first = database.execute(f"PRAGMA {schema}.index_info({quoted(index)})").fetchone()
        if not partial and first is not None and first[2] is not None and same(first[2], column):
            return False
    try:
        database.execute(f"SELECT rowid FROM {schema}.{quoted(table.name)} LIMIT 0")
    except sqlite3.OperationalError:
        return False  # A WITHOUT ROWID table: `index_rows` cannot index it.
    keys = primary_key(database, schema, table.name)
    return not (len(keys) == 1 and same(keys[0], column))


def primary_key(database: sqlite3.Connection, schema: str, name: str) -> list[str]:
    """Return the columns of a table's primary key, in order."""
    rows = database.execute(f"PRAGMA {schema}.table_info({quoted(name)})").fetchall()
    return [str(row[1]) for row in sorted((row for row in rows if row[5]), key=lambda row: int(row[5]))]


def read_columns(database: sqlite3.Connection, schema: str, name: str) -> Iterator[Column]:
    """Yield all columns of a table, generated ones included."""
    for _, column, type_, _, default, *_ in database.execute(f"PRAGMA {schema}.table_xinfo({quoted(name)})"):
        is_plain = _TYPE.match(type_)
        yield Column(column, type_ if is_plain else "", default if _DEFAULT.fullmatch(default or "") else "")


def _read_table(database: sqlite3.Connection, schema: str, name: str, link: str) -> Table:
    columns = tuple(
        # Replace type ANY by no type: ANY prevents value conversion only in STRICT tables, no type in all.
        replace(column, type="") if same(column.type, "ANY") else column
        for column in read_columns(database, schema, name)
        if _is_computable(database, schema, name, column.name)
    )
    key, numbered = tuple(primary_key(database, schema, name)), ""
    if not any(same(column, link) for column in key):
        if len(key) == 1 and any(each.name == key[0] and same(each.type, "INTEGER") for each in columns):
            numbered = key[0]
        else:
            key = ()  # Without the game's id, the key is not unique across games.
    return Table(name, link, columns, key, numbered, tuple(_indices(database, schema, name)))


def _is_computable(database: sqlite3.Connection, schema: str, name: str, column: str) -> bool:
    """Return False for a virtual column that calls an application-defined function."""
    try:
        database.execute(f"SELECT {quoted(column)} FROM {schema}.{quoted(name)} LIMIT 0")
    except sqlite3.OperationalError as error:
        if "function" not in str(error):
            raise
        return False
    return True


def _indices(database: sqlite3.Connection, schema: str, name: str) -> list[tuple[str, tuple[str, ...]]]:
    """Return the table's explicitly created indices, except partial and expression indices."""
    found = []
    for _, index, _, origin, partial in database.execute(f"PRAGMA {schema}.index_list({quoted(name)})"):
        columns = [row[2] for row in database.execute(f"PRAGMA {schema}.index_info({quoted(index)})")]
        if origin == "c" and not partial and all(column is not None for column in columns):
            found.append((str(index), tuple(map(str, columns))))
    return found


# --- complete games -------------------------------------------------------------------------------
# A game is complete when it is finished and has `total_moves` moves; other games wait for a later version of
# their database. Two copies are the same game when board, player count and moves match. Ids, timestamps and
# think times are ignored, because importing a game again assigns new ones.

FINISHED: Final = frozenset({"completed", "finished", "complete", "victory"})
MIN_MOVES: Final = 5

UNFINISHED: Final = "unfinished"
CUT_OFF: Final = "cut off at the move limit"
SHORT: Final = f"fewer than {MIN_MOVES} moves"
LACKS_MOVES: Final = "other than as many moves as it says"
NO_GROUP: Final = "no valid board or number of players"
CHANGED: Final = "changed since they were collected"
# Games left out for these reasons are rechecked with each new version, in this order. Games cut off at the
# move limit come last because few of them ever finish.
WAITING: Final = (CHANGED, LACKS_MOVES, UNFINISHED, CUT_OFF)

# Fields of a move that may differ between copies of the same game.
_VOLATILE_FIELDS: Final = frozenset(
    {"id", "timestamp", "thinkTime", "think_time", "think_time_ms", "moveNumber", "move_number"}
)
_SAMPLES: Final = 3
_encode: Final = json.JSONEncoder(sort_keys=True, separators=(",", ":")).encode
MAX_GAME_BYTES: Final = 64 * 2**20
MAX_DATABASES: Final = 64


@dataclass(frozen=True, slots=True)
class Rules:
    """What to collect: the rows of `root` with their child rows, into one database per value of `by`."""

    root: str = "games"
    by: tuple[str, ...] = ("board_type", "num_players")
    # Maximum bytes in one row, and in all the data that is read to compare one game.
    max_game_bytes: int = MAX_GAME_BYTES
    # Other nodes choose the values of `by`, and each database takes open files and a page cache.
    max_databases: int = MAX_DATABASES

    @property
    def are_games(self) -> bool:
        """Whether the completeness rules for games apply; rows of other root tables are always complete."""
        return self.root == "games"

    def refusal(self, shape: Shape) -> str:
        """Return why a database with this schema cannot be collected, or an empty string."""
        columns = {column.name.lower() for column in shape.root.columns}
        missing = [name for name in self.by if name.lower() not in columns]
        if self.are_games:
            missing += [name for name in ("game_status", "total_moves") if name not in columns]
        if missing:
            return f"its table {self.root!r} has no {' and no '.join(missing)}"
        if self.are_games and moves_of(shape) is None:
            return "it has no table 'game_moves' with move_json"
        return ""


@dataclass(slots=True)
class GameCopy:
    """One complete game as read from one source.

    The expensive `fingerprint` is only compared between games with the same cheap `sketch`.
    """

    id: Any
    row: bytes  # hash of the game's row in the root table
    group: str
    moves: Sequence[Any]
    quick: bytes  # hash of the raw moves, including ids and timestamps
    size: int  # roughly the bytes that were read
    _sketch: int | None = None
    _fingerprint: bytes | None = None

    def forget_moves(self) -> None:
        """Compute the sketch and the fingerprint now, and free the moves."""
        self.sketch()
        self.fingerprint()
        self.moves = ()

    def fingerprint(self) -> bytes:
        """Return a 16-byte hash that identifies this game across all its copies."""
        if self._fingerprint is None:
            self._fingerprint = fingerprint(self.group, self.moves, self.quick)
        return self._fingerprint

    def sketch(self) -> int:
        """Return a cheap hash of sampled moves: equal for all copies of this game, and for few others."""
        if self._sketch is not None:
            return self._sketch
        moves = self.moves
        # Do not sample the opening: many games share it.
        few = [moves[(len(moves) - 1) * at // _SAMPLES] for at in range(1, _SAMPLES + 1)] if moves else []
        digest = fingerprint(f"{self.group} {len(moves)}", few, self.quick if not moves else b"")
        digest = digest or _digest(repr(few))  # The moves are not JSON.
        self._sketch = int.from_bytes(digest[:8], "big", signed=True)
        return self._sketch


def fingerprint(group: str, moves: Sequence[Any], quick: bytes) -> bytes:
    """Return a 16-byte hash of the normalised moves; `quick` if there are no moves or they are not JSON."""
    if not moves:
        return quick
    try:
        return _digest(_canonical([group, *json.loads(f"[{','.join(moves)}]")]))
    except TypeError, ValueError, RecursionError:
        return quick


def moves_of(shape: Shape) -> Table | None:
    """Return the `game_moves` table if it has `move_json` and `move_number`, else None."""
    for table in shape.children:
        names = {column.name.lower() for column in table.columns}
        if same(table.name, "game_moves") and {"move_json", "move_number"} <= names:
            return table
    return None


def left_out(status: object, total: object) -> str:
    """Return why a game with this status and move count is not collected, or an empty string."""
    moves = total if isinstance(total, int) else 0
    if str(status).lower() not in FINISHED:
        return CUT_OFF if moves > 0 and str(status).lower() == "active" else UNFINISHED
    return SHORT if moves < MIN_MOVES else ""


def row_mark(row: tuple[Any, ...]) -> bytes:
    """Return an 8-byte hash of a row, for change detection."""
    return hash_bytes(repr(row).encode("utf-8", "surrogatepass"))[:8]


@dataclass(frozen=True, slots=True)
class GameToRead:
    """A game to read: its id, its row hash, its target database, and its declared number of moves."""

    id: Any
    row: bytes
    group: str
    moves: int | None


def reader(
    database: sqlite3.Connection, rules: Rules, shape: Shape
) -> Callable[[Sequence[GameToRead]], Iterator[GameCopy | str]]:
    """Return a function that reads a batch of games and yields each game's copy, or why it is left out.

    That function raises `TooLarge` as soon as it has read more than `rules.max_game_bytes`.
    """
    moves = moves_of(shape) if rules.are_games else None
    database.execute("CREATE TEMP TABLE plan(at INTEGER PRIMARY KEY, source_id)")
    is_indexed = False

    def plan(games: Sequence[GameToRead]) -> None:
        nonlocal is_indexed
        if not is_indexed:
            index_rows(database, "main", shape)
            is_indexed = True
        database.execute("DELETE FROM temp.plan")
        database.executemany("INSERT INTO temp.plan VALUES(?, ?)", enumerate([game.id for game in games]))

    if moves is None:
        held = _row_reader(database, shape, rules.max_game_bytes)

        def read_rows(games: Sequence[GameToRead]) -> Iterator[GameCopy | str]:
            plan(games)
            for game, rows in zip(games, held(len(games)), strict=True):
                content = repr((game.group, game.id, rows if any(rows) else game.row))
                yield GameCopy(game.id, game.row, game.group, [], _digest(content), len(content))

        return read_rows

    read = (
        f"SELECT plan.at, theirs.move_json FROM {shape.rows(moves, 'main')} "
        "ORDER BY plan.at, theirs.move_number"
    )

    def read_games(games: Sequence[GameToRead]) -> Iterator[GameCopy | str]:
        plan(games)
        found: list[list[Any]] = [[] for _ in games]
        left = rules.max_game_bytes
        with closing(database.execute(read)) as rows:
            for at, move in rows:
                found[at].append(move)
                left -= _size(move)
                if left < 0:
                    raise TooLarge
        for game, moves in zip(games, found, strict=True):
            if len(moves) != game.moves:
                yield LACKS_MOVES
                continue
            try:
                text = ",".join(moves)
            except TypeError:
                text = repr(moves)
            yield GameCopy(game.id, game.row, game.group, moves, _digest(text), len(text))

    return read_games


def _size(value: object) -> int:
    return len(value) if isinstance(value, (str, bytes)) else 8


def _row_reader(
    database: sqlite3.Connection, shape: Shape, max_bytes: int
) -> Callable[[int], list[list[list[str]]]]:
    """Return a function that reads the child rows of each root row in `temp.plan`, as one list per table.

    Used for root tables other than games, where two rows are equal if their ids and child rows are equal.
    """
    # Row numbers are local to a file, so compare each by its rank among the rows of the same root row.
    numbered = {table.name: table.numbered for table in shape.children if table.numbered and table.renamed}
    order = {
        name: f"SELECT plan.at, theirs.{quoted(key)} FROM {shape.rows(table, 'main')} ORDER BY 1, 2"
        for table in shape.children
        if (key := numbered.get(name := table.name))
    }
    reads = []
    for table in shape.children:
        names = sorted(table.carried())
        counted = [dict(table.refers).get(name, "") for name in names]
        if table.name in numbered:
            names.append(table.numbered)
            counted.append(table.name)
        columns = ", ".join(f"theirs.{quoted(name)}" for name in names) or "NULL"
        positions = [(position, of) for position, of in enumerate(counted, 1) if of in numbered]
        reads.append((f"SELECT plan.at, {columns} FROM {shape.rows(table, 'main')}", positions))

    def read(games: int) -> list[list[list[str]]]:
        ranks: dict[tuple[str, int, Any], int] = {}
        for name, query in order.items():
            for rank, (at, number) in enumerate(database.execute(query)):
                ranks[name, at, number] = rank
        firsts: dict[tuple[str, int], int] = {}
        for (name, at, _), rank in ranks.items():
            firsts.setdefault((name, at), rank)
        held: list[list[list[str]]] = [[[] for _ in reads] for _ in range(games)]
        left = max_bytes
        for child, (query, positions) in enumerate(reads):
            with closing(database.execute(query)) as cursor:
                for row in cursor:
                    at, values = row[0], list(row)
                    left -= sum(map(_size, values))
                    if left < 0:
                        raise TooLarge
                    for position, of in positions:
                        found = ranks.get((of, at, values[position]))
                        values[position] = None if found is None else found - firsts[of, at]
                    held[at][child].append(repr(tuple(values[1:])))
        for tables in held:
            for rows in tables:
                rows.sort()
        return held

    return read


def _digest(text: str) -> bytes:
    return hash_bytes(text.encode("utf-8", "surrogatepass"))[:16]


def _canonical(content: list[Any]) -> str:
    """Serialise moves canonically: sorted keys, no null values, no `_VOLATILE_FIELDS`."""
    kept = [
        {key: value for key, value in part.items() if value is not None and key not in _VOLATILE_FIELDS}
        if isinstance(part, dict)
        else part
        for part in content
    ]
    return _encode(kept)
