"""What a game is in any schema: which tables belong to it, when it is whole, and which two are the same."""

import json
import re
import sqlite3
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from typing import Any, Final

from ringgossip.collecting.faults import TooLarge
from ringgossip.content.chunks import hash_bytes

# --- the tables of a game ---------------------------------------------------------------------
#
# Which tables belong to a game, and what is needed to have the same ones elsewhere.
#
# A schema is found, never assumed: the root table, whatever refers to it by a foreign key or has a column
# named like its key, and whatever refers to those by foreign keys. Names, types and defaults come from other
# machines: only what is a plain one is taken over.

OURS = "collected_"  # Begins the names of our own tables.
_NOT_GAMES = frozenset({"orphaned_games"})  # A list of ids that were put aside, not part of any game.
_TYPE = re.compile(r"[A-Za-z][A-Za-z0-9_ ]{0,40}(\( ?[0-9]+ ?(, ?[0-9]+ ?)?\))?\Z")
_DEFAULT = re.compile(r"[+-]?[0-9]+([.][0-9]+)?|'([^'\ud800-\udfff]|'')*'")


@dataclass(frozen=True, slots=True)
class Column:
    """One column as its table declares it."""

    name: str
    type: str
    default: str  # SQL of a constant, or nothing


@dataclass(frozen=True, slots=True)
class Table:
    """One table with what belongs to a game.

    `link` names the column with the game's id. A table that refers to the rows of another
    one may have none: where it is collected it gets one of our own, and `parent` tells how
    to find a game's rows in the source.
    """

    name: str
    link: str
    columns: tuple[Column, ...]
    key: tuple[str, ...]
    numbered: str = ""  # a column that only numbers the rows of one file, and is numbered anew
    indices: tuple[tuple[str, tuple[str, ...]], ...] = ()
    parent: str = ""  # the table whose rows these belong to, if not to the root's
    joins: tuple[tuple[str, str], ...] = ()  # a column here, and the parent's that has the same value
    # Columns that hold another table's `renamed` one, with the name of that table.
    refers: tuple[tuple[str, str], ...] = ()
    renamed: str = ""  # the key to which rows refer, and which may become another one here
    scanned: bool = False  # no index of the source finds the rows of a game

    def carried(self) -> list[str]:
        """Return the columns whose values are copied as they are."""
        return [column.name for column in self.columns if column.name not in (self.link, self.numbered)]

    def held(self) -> tuple[Column, ...]:
        """Return the columns that this table has where it is collected."""
        return (*self.columns, Column(self.link, "", "")) if self.parent else self.columns


@dataclass(frozen=True, slots=True)
class Shape:
    """The root table of a database, and those that hang on it."""

    root: Table
    children: tuple[Table, ...]

    def tables(self) -> tuple[Table, ...]:
        """Return what hangs on the root first: a trigger may want to see a game's rows before the game."""
        return (*self.children, self.root)

    def rows(self, table: Table, schema: str) -> str:
        """Return SQL for rows of `table`, as `theirs`, that belong to what `temp.plan` has as `source_id`.

        Where a table has no index for it, `index_rows` must have made one.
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
                text += f" CROSS JOIN temp.{_index_of(each)} AS found{depth}"
                text += f" ON found{depth}.link = {above}.{quoted(pairs[0][1])}"
                on = f"{here}.rowid = found{depth}.row AND {on}"
            text += f" CROSS JOIN {schema}.{quoted(each.name)} AS {here} ON {on}"
            above = here
        return text


def index_rows(database: sqlite3.Connection, schema: str, shape: Shape) -> None:
    """Let `Shape.rows` find the rows of tables without an index: by one scan of each, into temporary tables.

    Else SQLite would scan them for each batch of games.
    """
    for table in shape.tables():
        if table.scanned:
            column = table.joins[0][0] if table.joins else table.link
            type_ = next(each.type for each in table.columns if same(each.name, column))
            name = _index_of(table)
            database.execute(f"DROP TABLE IF EXISTS temp.{name}")
            database.execute(
                f"CREATE TABLE temp.{name}(link {type_}, row INTEGER, PRIMARY KEY(link, row)) WITHOUT ROWID"
            )
            database.execute(
                f"INSERT INTO temp.{name} SELECT {quoted(column)}, rowid FROM {schema}.{quoted(table.name)} "
                f"WHERE {quoted(column)} IS NOT NULL ORDER BY 1, 2"
            )


def _index_of(table: Table) -> str:
    return quoted(f"rows of {table.name}")


def quoted(name: str) -> str:
    """Return `name` as SQL takes it."""
    return '"' + name.replace('"', '""') + '"'


def same(left: str, right: str) -> bool:
    """Tell whether SQLite takes two names for one."""
    return left.lower() == right.lower()


def read_shape(database: sqlite3.Connection, root: str, schema: str = "main") -> Shape | str:
    """Return the shape of what belongs to the table `root`, or why there is none."""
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
        # One level after the other: the shortest way to a game counts.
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
    # `id` and the like name something else in every table.
    return next((each for each in columns if same(each, key) and "_" in key), "")


def _foreign_keys(
    database: sqlite3.Connection, schema: str, name: str, found: dict[str, Table]
) -> list[tuple[Table, tuple[tuple[str, str], ...]]]:
    """Return to which of the tables in `found` a table refers: its columns, each with the other's."""
    keys: dict[int, list[tuple[int, str, str, str | None]]] = {}
    for number, place, table, own, other, *_ in database.execute(
        f"PRAGMA {schema}.foreign_key_list({quoted(name)})"
    ):
        keys.setdefault(number, []).append((place, str(table), str(own), other))
    read = []
    for _, parts in sorted(keys.items(), reverse=True):  # as they were declared
        table = found.get(parts[0][1].lower())
        if table is None:
            continue
        primary = primary_key(database, schema, table.name)
        if any(other is None for *_, other in parts) and len(primary) != len(parts):
            continue  # It refers to nothing.
        pairs = [(own, primary[place] if other is None else str(other)) for place, _, own, other in parts]
        read.append((table, tuple(pairs)))
    return read


def _read_below(
    database: sqlite3.Connection, schema: str, name: str, found: dict[str, Table]
) -> Table | None:
    """Return the table if its rows belong to rows of one in `found`."""
    for parent, pairs in _foreign_keys(database, schema, name, found):
        for own, other in pairs:
            if not parent.parent and same(other, parent.link):
                return _read_table(database, schema, name, own)
        link = f"{OURS}{next(iter(found.values())).link}"  # The root comes first.
        return replace(_read_table(database, schema, name, link), parent=parent.name, joins=pairs)
    return None


def _referred(database: sqlite3.Connection, schema: str, found: dict[str, Table]) -> dict[str, Table]:
    """Return the tables with what they refer to among themselves, as far as its name may change here."""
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
    """Tell whether no index finds rows by the column that says whose they are."""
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
        return False  # It is itself an index, by another column.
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
        # ANY keeps values as they are in a STRICT table only; a column without a type does so everywhere.
        replace(column, type="") if same(column.type, "ANY") else column
        for column in read_columns(database, schema, name)
        if _is_computable(database, schema, name, column.name)
    )
    key, numbered = tuple(primary_key(database, schema, name)), ""
    if not any(same(column, link) for column in key):
        if len(key) == 1 and any(each.name == key[0] and same(each.type, "INTEGER") for each in columns):
            numbered = key[0]
        else:
            key = ()  # Two games may have the same ones.
    return Table(name, link, columns, key, numbered, tuple(_indices(database, schema, name)))


def _is_computable(database: sqlite3.Connection, schema: str, name: str, column: str) -> bool:
    """Return False for a virtual column that calls a function which only its own program defines."""
    try:
        database.execute(f"SELECT {quoted(column)} FROM {schema}.{quoted(name)} LIMIT 0")
    except sqlite3.OperationalError as error:
        if "function" not in str(error):
            raise
        return False
    return True


def _indices(database: sqlite3.Connection, schema: str, name: str) -> list[tuple[str, tuple[str, ...]]]:
    """Return the indices that somebody made for reading, as far as they are plain ones."""
    found = []
    for _, index, _, origin, partial in database.execute(f"PRAGMA {schema}.index_list({quoted(name)})"):
        columns = [row[2] for row in database.execute(f"PRAGMA {schema}.index_info({quoted(index)})")]
        if origin == "c" and not partial and all(column is not None for column in columns):
            found.append((str(index), tuple(map(str, columns))))
    return found


# --- whole games ------------------------------------------------------------------------------
#
# A game is whole when it is finished and has as many moves as it says; the others wait for a later version of
# their database. Two copies are the same game when board, players and moves agree: ids, times and think times
# do not count, since whoever imports a game again gives it new ones.

FINISHED: Final = frozenset({"completed", "finished", "complete", "victory"})
LEAST_MOVES: Final = 5

UNFINISHED: Final = "unfinished"
CUT_OFF: Final = "cut off at the move limit"
SHORT: Final = f"fewer than {LEAST_MOVES} moves"
LACKS_MOVES: Final = "other than as many moves as it says"
NO_GROUP: Final = "no board or number of players that is known"
CHANGED: Final = "changed since they were collected"
# What is looked at again with each new version, the most promising first. Few of those that were cut off
# are ever finished, and none is forgotten.
WAITING: Final = (CHANGED, LACKS_MOVES, UNFINISHED, CUT_OFF)

# Of a move, what differs between copies of one game.
_PASSING: Final = frozenset(
    {"id", "timestamp", "thinkTime", "think_time", "think_time_ms", "moveNumber", "move_number"}
)
_SAMPLES: Final = 3
_encode: Final = json.JSONEncoder(sort_keys=True, separators=(",", ":")).encode
MAX_GAME_BYTES: Final = 64 * 2**20


@dataclass(frozen=True, slots=True)
class Rules:
    """What is collected: rows of `root` with all that hangs on them, a database for each value of `by`."""

    root: str = "games"
    by: tuple[str, ...] = ("board_type", "num_players")
    max_game_bytes: int = MAX_GAME_BYTES  # of any one row, and of all that is compared of one game

    @property
    def are_games(self) -> bool:
        """Whether these are the games whose rules stand above; other rows are whole as they are."""
        return self.root == "games"

    def refusal(self, shape: Shape) -> str:
        """Return why nothing can be collected of a database with this shape, or nothing."""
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
class Copy:
    """One whole game as a source has it.

    Few games are ever compared as a whole: only those whose `sketch` is the same.
    """

    id: Any
    row: bytes  # differs when the root's row does
    group: str
    moves: Sequence[Any]
    quick: bytes  # differs when anything of the moves does, also what passes
    size: int  # roughly the bytes that were read
    _sketch: int | None = None
    _fingerprint: bytes | None = None

    def forget_moves(self) -> None:
        """Compute all that depends on the moves now, and free their memory."""
        self.sketch()
        self.fingerprint()
        self.moves = ()

    def fingerprint(self) -> bytes:
        """Return 16 bytes that all copies of this game have, and no other game."""
        if self._fingerprint is None:
            self._fingerprint = fingerprint(self.group, self.moves, self.quick)
        return self._fingerprint

    def sketch(self) -> int:
        """Return a number that all copies of this game have, and few others: from some of its moves only."""
        if self._sketch is not None:
            return self._sketch
        moves = self.moves
        # Many games begin alike.
        few = [moves[(len(moves) - 1) * at // _SAMPLES] for at in range(1, _SAMPLES + 1)] if moves else []
        digest = fingerprint(f"{self.group} {len(moves)}", few, self.quick if not moves else b"")
        digest = digest or _digest(repr(few))  # They are not JSON.
        self._sketch = int.from_bytes(digest[:8], "big", signed=True)
        return self._sketch


def fingerprint(group: str, moves: Sequence[Any], quick: bytes) -> bytes:
    """Return 16 bytes that are the same for all copies of one game; `quick` where moves are no JSON."""
    if not moves:
        return quick
    try:
        return _digest(_canonical([group, *json.loads(f"[{','.join(moves)}]")]))
    except (TypeError, ValueError, RecursionError):
        return quick


def moves_of(shape: Shape) -> Table | None:
    """Return the table of moves, if it has their JSON."""
    for table in shape.children:
        names = {column.name.lower() for column in table.columns}
        if same(table.name, "game_moves") and {"move_json", "move_number"} <= names:
            return table
    return None


def left_out(status: object, total: object) -> str:
    """Return why a game with this row is not collected, or nothing."""
    moves = total if isinstance(total, int) else 0
    if str(status).lower() not in FINISHED:
        return CUT_OFF if moves > 0 and str(status).lower() == "active" else UNFINISHED
    return SHORT if moves < LEAST_MOVES else ""


def row_mark(row: tuple[Any, ...]) -> bytes:
    """Return 8 bytes that differ when a row does."""
    return hash_bytes(repr(row).encode("utf-8", "surrogatepass"))[:8]


@dataclass(frozen=True, slots=True)
class Wanted:
    """A game that is to be read: its id, its row's mark, where it goes, and how many moves it says."""

    id: Any
    row: bytes
    group: str
    moves: int | None


def reader(
    database: sqlite3.Connection, rules: Rules, shape: Shape
) -> Callable[[Sequence[Wanted]], Iterator[Copy | str]]:
    """Return a function that reads some games: it yields the copy of each, or why it is left out.

    That function raises `TooLarge` as soon as it has read more than `rules.max_game_bytes`.
    """
    moves = moves_of(shape) if rules.are_games else None
    database.execute("CREATE TEMP TABLE plan(at INTEGER PRIMARY KEY, source_id)")
    is_indexed = False

    def plan(games: Sequence[Wanted]) -> None:
        nonlocal is_indexed
        if not is_indexed:
            index_rows(database, "main", shape)
            is_indexed = True
        database.execute("DELETE FROM temp.plan")
        database.executemany("INSERT INTO temp.plan VALUES(?, ?)", enumerate([game.id for game in games]))

    if moves is None:
        held = _row_reader(database, shape, rules.max_game_bytes)

        def read_rows(games: Sequence[Wanted]) -> Iterator[Copy | str]:
            plan(games)
            for game, rows in zip(games, held(len(games)), strict=True):
                content = repr((game.group, game.id, rows if any(rows) else game.row))
                yield Copy(game.id, game.row, game.group, [], _digest(content), len(content))

        return read_rows

    read = (
        f"SELECT plan.at, theirs.move_json FROM {shape.rows(moves, 'main')} "
        "ORDER BY plan.at, theirs.move_number"
    )

    def read_games(games: Sequence[Wanted]) -> Iterator[Copy | str]:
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
            yield Copy(game.id, game.row, game.group, moves, _digest(text), len(text))

    return read_games


def _size(value: object) -> int:
    return len(value) if isinstance(value, (str, bytes)) else 8


def _row_reader(
    database: sqlite3.Connection, shape: Shape, max_bytes: int
) -> Callable[[int], list[list[list[str]]]]:
    """Return a function that gives what hangs on each of the rows in `temp.plan`, a list for each table.

    Of other tables than games, rows are the same if they have the same id and the same rows hang on them.
    """
    # Numbers mean something in their file only: which of a row's rows they name is what counts.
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
        places = [(place, of) for place, of in enumerate(counted, 1) if of in numbered]
        reads.append((f"SELECT plan.at, {columns} FROM {shape.rows(table, 'main')}", places))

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
        for child, (query, places) in enumerate(reads):
            with closing(database.execute(query)) as cursor:
                for row in cursor:
                    at, values = row[0], list(row)
                    left -= sum(map(_size, values))
                    if left < 0:
                        raise TooLarge
                    for place, of in places:
                        found = ranks.get((of, at, values[place]))
                        values[place] = None if found is None else found - firsts[of, at]
                    held[at][child].append(repr(tuple(values[1:])))
        for tables in held:
            for rows in tables:
                rows.sort()
        return held

    return read


def _digest(text: str) -> bytes:
    return hash_bytes(text.encode("utf-8", "surrogatepass"))[:16]


def _canonical(content: list[Any]) -> str:
    """Return the same text for the same moves, however they were written."""
    kept = [
        {key: value for key, value in part.items() if value is not None and key not in _PASSING}
        if isinstance(part, dict)
        else part
        for part in content
    ]
    return _encode(kept)
