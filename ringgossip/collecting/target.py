"""One collected database: takes whole games, each once, in short transactions.

Beside the users' tables stand ours. `collected_games` says of each game where its
content came from, and numbers what came or changed; `collected_copies` knows every
copy that was seen, so that nothing is read twice; `collected_contents` finds the game
that has certain moves, or had them before its origin changed them. All of it is
written in the transaction that brings the games: a crash leaves both or neither.

A new database is filled under another name first, without a journal, which takes half the
writing. `settle` gives it its name; a crash before that only costs the work.
"""

import os
import sqlite3
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from ringgossip.collecting.games import (
    Copy,
    Shape,
    Table,
    extend,
    fingerprint,
    index_rows,
    moves_of,
    quoted,
    same,
)
from ringgossip.content.kinds.games import uri_of

BUSY_SECONDS: Final = 5.0
MARK: Final = "excluded_from_training"  # Readers filter by it, and add it where it is missing.
_AT_ONCE: Final = 500  # values in one statement: SQLite may be built with a limit of 999
_CACHE_KIB: Final = 32 * 1024
# Games land all over the indices, whose pages are brought into the database once for many transactions.
_CHECKPOINT_PAGES: Final = 8192

_SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS collected_games(
    sequence INTEGER PRIMARY KEY AUTOINCREMENT, game_id UNIQUE, revision INTEGER,
    origin TEXT, artifact TEXT, version INTEGER, content BLOB, sketch INTEGER,
    weight INTEGER);
CREATE TABLE IF NOT EXISTS collected_copies(
    source INTEGER, source_id, game_id, row BLOB, PRIMARY KEY(source, source_id)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS collected_contents(
    sketch INTEGER, game_id, fingerprint BLOB, past INTEGER,
    PRIMARY KEY(sketch, game_id, past)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS collected_origins(
    source INTEGER PRIMARY KEY, origin TEXT, artifact TEXT, games INTEGER, copies INTEGER, renamed INTEGER,
    UNIQUE(origin, artifact));
CREATE TABLE IF NOT EXISTS collected_state(key TEXT PRIMARY KEY, value);
INSERT OR IGNORE INTO collected_state VALUES('identity', hex(randomblob(8))), ('commits', 0);
"""


_SEEN: Final = "INSERT OR REPLACE INTO collected_copies VALUES(?, ?, ?, ?)"


@dataclass(frozen=True, slots=True)
class Source:
    """One version of an artifact that holds games, and its file, which nobody writes."""

    origin: str
    artifact: str
    version: int
    path: Path

    @property
    def key(self) -> str:
        """What stays when a new version comes."""
        return f"{self.origin}/{self.artifact}"


@dataclass(slots=True)
class _Owner:
    """Whose content a game has."""

    origin: str
    artifact: str
    weight: int
    revision: int
    content: bytes
    sketch: int


class Target:
    """One collected database, open for writing by us alone; users read it, and may add columns and marks."""

    def __init__(self, path: Path, constants: dict[str, Any]) -> None:
        """`constants`: values of columns that all games here share, whatever their source calls them."""
        self.path = path
        self._constants = {name.lower(): value for name, value in constants.items()}
        path.parent.mkdir(exist_ok=True)
        self._shapes: dict[str, Shape] = {}  # of each source, as last adopted
        self._layout = -1
        self._numbers: dict[str, int] = {}
        self._open()

    def _open(self) -> None:
        self._made_at = None if self.path.exists() else time.monotonic()
        self._place = self.path
        if self._made_at is not None:
            self._place = self.path.with_name(f".{self.path.name}.new")
            _remove(self._place)
        self._attached = ""
        self._is_indexed = False
        # An URI, so that sources can be attached by theirs.
        self._database = sqlite3.connect(
            uri_of(self._place), uri=True, timeout=BUSY_SECONDS, isolation_level=None
        )
        try:
            self._prepare()
        except BaseException:
            self._database.close()
            raise
        found = self._place.stat()
        self._file = (found.st_dev, found.st_ino)

    def settle(self, after: float = 0.0) -> None:
        """Let readers see a new database that is at least so many seconds old."""
        if self._made_at is None or time.monotonic() < self._made_at + after:
            return
        self._database.close()
        if self.path.exists():
            _remove(self._place)  # Somebody put one here meanwhile: that one is filled.
        else:
            with self._place.open("rb") as file:
                os.fsync(file.fileno())
            self._place.rename(self.path)
        self._open()

    def _prepare(self) -> None:
        ask = self._database.execute
        ask(f"PRAGMA journal_mode = {'WAL' if self._made_at is None else 'MEMORY'}")
        # What a reader saw must not be undone by a power cut: it would give the numbers of those games to
        # others. Who puts an older file here does so: `commits` tells, and they are read again.
        ask(f"PRAGMA synchronous = {'FULL' if self._made_at is None else 'OFF'}")
        ask(f"PRAGMA main.locking_mode = {'NORMAL' if self._made_at is None else 'EXCLUSIVE'}")
        ask(f"PRAGMA cache_size = -{_CACHE_KIB}")
        ask(f"PRAGMA wal_autocheckpoint = {_CHECKPOINT_PAGES}")
        ask("PRAGMA foreign_keys = OFF")
        self._database.executescript(f"BEGIN IMMEDIATE;{_SCHEMA}COMMIT;")
        ask("CREATE TEMP TABLE plan(source_id, game_id, is_new)")
        ask("CREATE TEMP TABLE renamed(name, old, new, PRIMARY KEY(name, old)) WITHOUT ROWID")
        self.identity, self.commits = (
            ask("SELECT value FROM collected_state WHERE key = ?", (key,)).fetchone()[0]
            for key in ("identity", "commits")
        )

    @property
    def sequence(self) -> int:
        """The last number that a game got here."""
        found = self._database.execute("SELECT seq FROM sqlite_sequence WHERE name = 'collected_games'")
        return int((found.fetchone() or (0,))[0])

    def number_after(self, sequence: int) -> None:
        """Give new games higher numbers than this, so that nobody who remembers it misses one."""
        if self.sequence < sequence:
            with self._transaction():
                ask = self._database.execute
                ask("DELETE FROM sqlite_sequence WHERE name = 'collected_games'")
                ask("INSERT INTO sqlite_sequence(name, seq) VALUES('collected_games', ?)", (sequence,))

    def is_there(self) -> bool:
        """Tell whether the file is still the one that we write."""
        try:
            found = self._place.stat()
        except OSError:
            return False
        return (found.st_dev, found.st_ino) == self._file

    def close(self) -> None:
        """Close the file."""
        self._database.close()

    # --- reading ----------------------------------------------------------------------------

    def number_of(self, source: Source) -> int:
        """Return our short number of an artifact."""
        key = (source.origin, source.artifact)
        ask = self._database.execute
        found = ask("SELECT source FROM collected_origins WHERE origin = ? AND artifact = ?", key).fetchone()
        if found is None:
            ask(
                "INSERT INTO collected_origins(origin, artifact, games, copies, renamed) "
                "VALUES(?, ?, 0, 0, 0)",
                key,
            )
            return self.number_of(source)
        return int(found[0])

    def known(self, source: Source, ids: Sequence[Any]) -> dict[Any, bytes]:
        """Return the marks that the rows of these games had when we saw them last in a source, by id."""
        number = self._numbers.get(source.key)
        if number is None:
            number = self._numbers[source.key] = self.number_of(source)
        query = f"SELECT source_id, row FROM collected_copies WHERE source = {number} AND source_id"
        return dict(_among(self._database, query, ids))

    # --- taking -----------------------------------------------------------------------------

    def attach(self, uri: str) -> None:
        """Have the source at `uri` at hand for `take`."""
        if uri != self._attached:
            self.detach()
            self._database.execute("ATTACH ? AS source", (uri,))
            self._attached = uri
            self._is_indexed = False

    def detach(self) -> None:
        """Let go of the attached source."""
        if self._attached:
            self._database.execute("DETACH source")
            self._attached = ""

    def take(self, source: Source, shape: Shape, copies: Sequence[Copy]) -> dict[Any, str]:
        """Take whole games of the attached source, in one transaction; return why any were refused, by id."""
        if not self._is_indexed:
            index_rows(self._database, "source", shape)
            self._is_indexed = True
        try:
            with self._transaction():
                self._adopt(source, shape)
                merge = _Merge(self._database, source, self.number_of(source), shape, self.path.stem)
                for copy in merge.decide_plain(copies):
                    merge.decide(copy)
                self._bring(shape, merge)
                merge.count()
            return {}
        except sqlite3.IntegrityError as problem:
            # A file that was made otherwise than the rest: its other games come along.
            if len(copies) == 1:
                return {copies[0].id: f"its rows do not fit: {problem}"}
            refused: dict[Any, str] = {}
            for copy in copies:
                refused |= self.take(source, shape, [copy])
            return refused

    @contextmanager
    def _transaction(self) -> Any:
        ask = self._database.execute
        ask("BEGIN IMMEDIATE")
        try:
            yield
            ask("UPDATE collected_state SET value = value + 1 WHERE key = 'commits'")
            ask("COMMIT")
        except BaseException:
            if self._database.in_transaction:
                ask("ROLLBACK")
            self._shapes.clear()
            raise
        self.commits += 1

    def _adopt(self, source: Source, shape: Shape) -> None:
        """Have every table and column of the source; the newest schema's version is what readers expect."""
        ask = self._database.execute
        layout = ask("PRAGMA main.schema_version").fetchone()[0]
        if layout == self._layout and self._shapes.get(source.key) == shape:
            return
        if layout != self._layout or shape not in self._shapes.values():
            extend(self._database, shape)
        for name, table in ask(
            "SELECT name, tbl_name FROM main.sqlite_master WHERE type = 'trigger'"
        ).fetchall():
            # Readers that bring our file up to their schema make one that refuses finished games.
            if any(same(table, each.name) for each in shape.tables()):
                ask(f"DROP TRIGGER main.{quoted(name)}")
        columns = {row[1] for row in ask(f"PRAGMA main.table_info({quoted(shape.root.name)})")}
        if same(shape.root.name, "games") and MARK not in columns:
            ask(f"ALTER TABLE main.games ADD COLUMN {MARK} INTEGER DEFAULT 0")
        self._take_version()
        self._layout = ask("PRAGMA main.schema_version").fetchone()[0]
        self._shapes[source.key] = shape

    def _take_version(self) -> None:
        ask = self._database.execute
        theirs, ours = (_version(self._database, schema) for schema in ("source", "main"))
        if theirs > ours:
            ask(f"PRAGMA main.user_version = {ask('PRAGMA source.user_version').fetchone()[0]}")
            if _has_metadata(self._database, "source"):
                ask("CREATE TABLE IF NOT EXISTS main.schema_metadata(key TEXT PRIMARY KEY, value TEXT)")
                ask(
                    "INSERT OR REPLACE INTO main.schema_metadata(key, value) "
                    "SELECT key, value FROM source.schema_metadata"
                )

    def _bring(self, shape: Shape, merge: "_Merge") -> None:
        """Copy the rows of all games that are new or replaced."""
        if not merge.plan:
            return
        ask = self._database.execute
        ask("DELETE FROM temp.plan")
        self._database.executemany(
            "INSERT INTO temp.plan VALUES(?, ?, ?)",
            [(theirs, ours, is_new) for ours, (theirs, is_new) in merge.plan.items()],
        )
        if any(not is_new for _, is_new in merge.plan.values()):
            for table in shape.children:
                ask(
                    f"DELETE FROM main.{quoted(table.name)} WHERE {quoted(table.link)} IN "
                    "(SELECT game_id FROM temp.plan WHERE NOT is_new)"
                )
        self._rename(shape)
        for table in shape.tables():
            values, given = self._values(table, shape)
            names = ", ".join(map(quoted, (table.link, *values)))
            copy = (
                f"INSERT INTO main.{quoted(table.name)}({names}) "
                f"SELECT {', '.join(('plan.game_id', *values.values()))} "
                f"FROM {shape.rows(table, 'source')} WHERE true"
            )
            if table.numbered:
                copy += f" ORDER BY theirs.{quoted(table.numbered)}"  # It may be all that tells their order.
            if table is shape.root and values:
                # What only our file has, marks of its readers among it, stays as it is.
                changed = ", ".join(f"{quoted(name)} = {_merged(name, table)}" for name in values)
                copy += f" ON CONFLICT({quoted(table.link)}) DO UPDATE SET {changed}"
            ask(copy, given)

    def _rename(self, shape: Shape) -> None:
        """Choose new keys for rows to which others refer: those of two files may be the same."""
        ask = self._database.execute
        renamed = [table for table in shape.children if table.renamed]
        if renamed:
            ask("DELETE FROM temp.renamed")
        for table in renamed:
            key = quoted(table.renamed)
            if table.numbered:
                new = (
                    f"(SELECT ifnull(max({key}), 0) FROM main.{quoted(table.name)}) "
                    f"+ row_number() OVER (ORDER BY theirs.{key})"
                )
            else:
                new = (
                    f"CASE WHEN EXISTS(SELECT 1 FROM main.{quoted(table.name)} AS ours "
                    f"WHERE ours.{key} = theirs.{key}) "
                    f"THEN theirs.{key} || '~' || plan.game_id ELSE theirs.{key} END"
                )
            ask(
                f"INSERT OR IGNORE INTO temp.renamed SELECT ?, theirs.{key}, {new} "
                f"FROM {shape.rows(table, 'source')} WHERE theirs.{key} IS NOT NULL",
                (table.name,),
            )

    def _values(self, table: Table, shape: Shape) -> tuple[dict[str, str], list[Any]]:
        """Return SQL for the value of each column, and what its question marks stand for."""
        refers = dict(table.refers)
        if table.renamed:
            refers[table.renamed] = table.name
        values, given = {}, []
        for name in dict.fromkeys((*table.carried(), *refers)):
            if table is shape.root and name.lower() in self._constants:
                values[name] = "?"
                given.append(self._constants[name.lower()])
            elif name in refers:
                values[name] = (
                    f"(SELECT new FROM temp.renamed WHERE name = ? AND old = theirs.{quoted(name)})"
                )
                given.append(refers[name])
            else:
                values[name] = f"theirs.{quoted(name)}"
        return values, given


def _among(database: sqlite3.Connection, query: str, values: Sequence[Any]) -> Iterator[Any]:
    """Yield the rows of a query that ends with a column, for those that have one of `values` there."""
    for start in range(0, len(values), _AT_ONCE):
        some = values[start : start + _AT_ONCE]
        yield from database.execute(f"{query} IN ({', '.join('?' * len(some))})", some)


class _Merge:
    """Decides within one transaction what each copy is: a new game, one we have, a better or newer one."""

    def __init__(
        self, database: sqlite3.Connection, source: Source, number: int, shape: Shape, group: str
    ) -> None:
        self._database = database
        self._ask = database.execute
        self._shape = shape
        self._source = source
        self._number = number
        self._group = group
        self._games: Counter[tuple[str, str]] = Counter()
        self._copies = 0
        self._renamed = 0
        self._seen: dict[Any, tuple[int, Any, Any, bytes]] = {}
        self.plan: dict[Any, tuple[Any, bool]] = {}  # by id here: id there, and whether it is new here
        self._texts: dict[Any, Copy] = {}  # of the games in the plan: they are not in our tables yet

    def decide_plain(self, copies: Sequence[Copy]) -> list[Copy]:
        """Decide about new games, and about copies that say what we have, all at once; return the others."""
        ids = [copy.id for copy in copies]
        query = f"SELECT source_id FROM collected_copies WHERE source = {self._number} AND source_id"
        seen = {row[0] for row in _among(self._database, query, ids)}
        query = "SELECT game_id, content, weight FROM collected_games WHERE game_id"
        owners = {row[0]: row[1:] for row in _among(self._database, query, ids)}
        others, new = [], []
        for copy in copies:
            owner = owners.get(copy.id)
            if copy.id in seen or (owner is not None and (owner[0] != copy.quick or owner[1] < copy.weight)):
                others.append(copy)
                continue
            seen.add(copy.id)
            if owner is None:
                new.append(copy)
            else:
                self._copies += 1
                self._seen[copy.id] = (self._number, copy.id, copy.id, copy.row)
        query = "SELECT sketch FROM collected_contents WHERE sketch"
        held = {row[0] for row in _among(self._database, query, [copy.sketch() for copy in new])}
        plain = []
        for copy in new:
            if copy.sketch() in held:
                others.append(copy)
            else:
                held.add(copy.sketch())
                plain.append(copy)
                self._copies += 1
                self._seen[copy.id] = (self._number, copy.id, copy.id, copy.row)
        self._store([(copy, copy.id, 1) for copy in plain], True)
        return others

    def decide(self, copy: Copy) -> None:
        """Note what is to be done about a copy, and that we have seen it."""
        found = self._ask(
            "SELECT game_id, row FROM collected_copies WHERE source = ? AND source_id = ?",
            (self._number, copy.id),
        ).fetchone()
        if found is not None and found[1] == copy.row:
            return
        before = None if found is None else found[0]
        owner = None if before is None else self._owner(before)
        if owner is not None and owner.origin == self._source.origin:
            self._renew(copy, before, owner)
            game = before
        else:
            game, is_past = self._find(copy)
            if game is None:
                game = self._free_id(copy.id)
                self._renamed += game != copy.id
                self._store([(copy, game, 1)], True)
            elif not is_past:
                owner = self._owner(game)
                if owner is not None and copy.weight > owner.weight:
                    self._replace(copy, game, owner)
        self._copies += found is None
        self._seen[copy.id] = (self._number, copy.id, game, copy.row)

    def count(self) -> None:
        """Write which copies were seen, and the counts of all origins."""
        self._database.executemany(_SEEN, self._seen.values())
        for (origin, artifact), games in self._games.items():
            self._ask(
                "UPDATE collected_origins SET games = games + ? WHERE origin = ? AND artifact = ?",
                (games, origin, artifact),
            )
        self._ask(
            "UPDATE collected_origins SET copies = copies + ?, renamed = renamed + ? WHERE source = ?",
            (self._copies, self._renamed, self._number),
        )

    # --- which game it is -----------------------------------------------------------------------

    def _find(self, copy: Copy) -> tuple[Any, bool]:
        """Return the game with the moves of this copy, and whether it only had them once; or None."""
        owner = self._owner(copy.id)
        if owner is not None and owner.content == copy.quick:
            return copy.id, False
        past = None
        rows = self._ask(
            "SELECT game_id, fingerprint, past FROM collected_contents WHERE sketch = ?", (copy.sketch(),)
        ).fetchall()
        for game, theirs, is_past in rows:
            if (theirs or self._fingerprint(game)) == copy.fingerprint():
                if not is_past:
                    return game, False
                past = game
        return past, past is not None

    def _fingerprint(self, game: Any) -> bytes:
        """Return what tells a game of ours from all others, and keep it."""
        made = self._texts.get(game)
        if made is not None:
            found = made.fingerprint()
        else:
            owner = self._owner(game)
            assert owner is not None
            moves = moves_of(self._shape)
            held: list[Any] = []
            if same(self._shape.root.name, "games") and moves is not None:
                rows = self._ask(
                    f"SELECT move_json FROM main.{quoted(moves.name)} WHERE {quoted(moves.link)} = ? "
                    "ORDER BY move_number",
                    (game,),
                )
                held = [row[0] for row in rows]
            found = fingerprint(self._group, held, owner.content)
        self._ask(
            "UPDATE collected_contents SET fingerprint = ? WHERE game_id = ? AND NOT past AND sketch = "
            "(SELECT sketch FROM collected_games WHERE game_id = ?)",
            (found, game, game),
        )
        return found

    def _owner(self, game: Any) -> _Owner | None:
        found = self._ask(
            "SELECT origin, artifact, weight, revision, content, sketch FROM collected_games "
            "WHERE game_id = ?",
            (game,),
        ).fetchone()
        return None if found is None else _Owner(*found)

    def _free_id(self, id_: Any) -> Any:
        free, number = id_, 1
        while self._owner(free) is not None:
            free = f"{id_}~{self._source.origin}" + (f"~{number}" if number > 1 else "")
            number += 1
        return free

    # --- what becomes of it -----------------------------------------------------------------

    def _store(self, games: Sequence[tuple[Copy, Any, int]], are_new: bool) -> None:
        """Note that copies are to be brought here, each with its id here and its revision."""
        source = self._source
        self._games[source.origin, source.artifact] += len(games)
        self._database.executemany(
            "INSERT INTO collected_games(game_id, revision, origin, artifact, version, content, sketch, "
            "weight) VALUES(?, ?, ?, ?, ?, ?, ?, ?)",
            [
                (
                    game,
                    revision,
                    source.origin,
                    source.artifact,
                    source.version,
                    copy.quick,
                    copy.sketch(),
                    copy.weight,
                )
                for copy, game, revision in games
            ],
        )
        self._database.executemany(
            "INSERT OR REPLACE INTO collected_contents VALUES(?, ?, NULL, 0)",
            [(copy.sketch(), game) for copy, game, _ in games],
        )
        for copy, game, _ in games:
            # A source may hold a game twice: the last of its copies counts.
            self.plan[game] = copy.id, are_new
            self._texts[game] = copy

    def _replace(self, copy: Copy, game: Any, owner: _Owner) -> None:
        """Let a copy with the same moves stand in place of what we have."""
        self._ask("DELETE FROM collected_games WHERE game_id = ?", (game,))
        self._games[owner.origin, owner.artifact] -= 1
        self._store([(copy, game, owner.revision + 1)], False)

    def _renew(self, copy: Copy, game: Any, owner: _Owner) -> None:
        """Take over what its own origin changed of a game; copies of what it was stay copies of it."""
        if copy.quick != owner.content and self._fingerprint(game) != copy.fingerprint():
            other, is_past = self._find(copy)
            if other is not None and other != game and not is_past:
                self._absorb(other, game)
            self._ask(
                "UPDATE OR REPLACE collected_contents SET past = 1 WHERE sketch = ? AND game_id = ?",
                (owner.sketch, game),
            )
        self._replace(copy, game, owner)

    def _absorb(self, other: Any, game: Any) -> None:
        """Let `game`, which its origin made the same as `other`, stand for both."""
        self._database.executemany(_SEEN, self._seen.values())
        self._seen.clear()
        owner = self._owner(other)
        if owner is not None:
            self._games[owner.origin, owner.artifact] -= 1
        for table in self._shape.tables():
            self._ask(f"DELETE FROM main.{quoted(table.name)} WHERE {quoted(table.link)} = ?", (other,))
        self._ask("DELETE FROM collected_games WHERE game_id = ?", (other,))
        self._ask("DELETE FROM collected_contents WHERE game_id = ? AND NOT past", (other,))
        for name in ("collected_contents", "collected_copies"):
            self._ask(f"UPDATE OR REPLACE {name} SET game_id = ? WHERE game_id = ?", (game, other))
        self.plan.pop(other, None)


def _merged(name: str, table: Table) -> str:
    """Return what a column of a replaced game becomes: its new value, but what was excluded stays so."""
    new = f"excluded.{quoted(name)}"
    if not same(name, MARK):
        return new
    return f"max(ifnull({new}, 0), ifnull({quoted(table.name)}.{quoted(name)}, 0))"


def _version(database: sqlite3.Connection, schema: str) -> int:
    found = int(database.execute(f"PRAGMA {schema}.user_version").fetchone()[0])
    if _has_metadata(database, schema):
        for (value,) in database.execute(
            f"SELECT value FROM {schema}.schema_metadata WHERE key = 'schema_version'"
        ):
            if str(value).isdecimal():
                found = max(found, int(value))
    return found


def _has_metadata(database: sqlite3.Connection, schema: str) -> bool:
    columns = {row[1] for row in database.execute(f"PRAGMA {schema}.table_info(schema_metadata)")}
    return {"key", "value"} <= columns


def _remove(path: Path) -> None:
    for suffix in ("", "-journal", "-wal", "-shm"):
        Path(f"{path}{suffix}").unlink(missing_ok=True)
