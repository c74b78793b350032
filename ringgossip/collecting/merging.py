"""Bring new and changed games of many databases into the collected ones. SQLite only, no network.

A source is read from where the last reading ended. Rowids tell what is new, and some
rows that we remember tell whether rowids still mean the same: if not, all rows are
compared. What changed in older rows is found by `compare`, when there is time.
"""

import json
import sqlite3
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

from ringgossip.collecting.games import (
    CHANGED,
    NO_GROUP,
    WAITING,
    Copy,
    Rules,
    Shape,
    Wanted,
    left_out,
    quoted,
    read_shape,
    reader,
    row_mark,
)
from ringgossip.collecting.reading import database_name
from ringgossip.collecting.target import Source, Target
from ringgossip.content.kinds.games import uri_of
from ringgossip.errors import OperationFailed

# --- progress ---------------------------------------------------------------------------------
#
# How far each source was read, and what was left out of it, in a small database of our own.
#
# It only saves work. Whatever is lost or older than the collected databases makes us read rows again, which
# are then found to be known.

MOST_WAITING: Final = 2000  # looked at again with each new version; the rest when there is time

_SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS sources(
    source TEXT PRIMARY KEY, version INTEGER, checked INTEGER, anchors TEXT, refused TEXT) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS left_out(
    source TEXT, id, reason TEXT, waits INTEGER, PRIMARY KEY(source, id)) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS reasons ON left_out(source, reason);
CREATE INDEX IF NOT EXISTS waiting ON left_out(source, waits) WHERE waits > 0;
CREATE TABLE IF NOT EXISTS targets(name TEXT, source TEXT, PRIMARY KEY(name, source)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS written(name TEXT PRIMARY KEY, identity TEXT, commits INTEGER) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS numbers(name TEXT PRIMARY KEY, sequence INTEGER) WITHOUT ROWID;
"""

Anchors = list[tuple[int, str]]  # rowid, and the game's id as `repr` shows it


class Progress:
    """The database of what was read; a damaged one is made anew."""

    def __init__(self, path: Path) -> None:
        path.parent.mkdir(exist_ok=True)
        try:
            self._database = self._open(path)
        except sqlite3.DatabaseError:
            for suffix in ("", "-wal", "-shm"):
                Path(f"{path}{suffix}").unlink(missing_ok=True)
            self._database = self._open(path)
        self._ask = self._database.execute

    @staticmethod
    def _open(path: Path) -> sqlite3.Connection:
        database = sqlite3.connect(path, isolation_level=None)
        try:
            database.execute("PRAGMA journal_mode = WAL")
            database.execute("PRAGMA synchronous = NORMAL")
            database.executescript(_SCHEMA)
        except BaseException:
            database.close()
            raise
        return database

    def close(self) -> None:
        """Close the file."""
        self._database.close()

    # --- sources ----------------------------------------------------------------------------

    def versions(self, source: str) -> tuple[int, int]:
        """Return up to which version the source was read, and up to which its old rows were compared."""
        found = self._ask("SELECT version, checked FROM sources WHERE source = ?", (source,)).fetchone()
        return (-1, -1) if found is None else (int(found[0]), int(found[1]))

    def anchors(self, source: str) -> Anchors:
        """Return some rows up to the last one that was read, as (rowid, id), the last one first."""
        found = self._ask("SELECT anchors FROM sources WHERE source = ?", (source,)).fetchone()
        return [] if found is None else [(int(row), str(id_)) for row, id_ in json.loads(found[0])]

    def read(self, source: str, version: int, checked: int, anchors: Anchors, refused: str = "") -> None:
        """Note that all rows up to the anchors were read."""
        self._ask(
            "INSERT OR REPLACE INTO sources VALUES(?, ?, ?, ?, ?)",
            (source, version, checked, json.dumps(anchors), refused),
        )

    def begin(self) -> None:
        """Let what follows be written together, by `commit`."""
        if not self._database.in_transaction:
            self._ask("BEGIN")

    def commit(self) -> None:
        """Write what was noted since `begin`."""
        if self._database.in_transaction:
            self._ask("COMMIT")

    # --- games that are left out ----------------------------------------------------------------

    def leave_out(self, source: str, id_: Any, reason: str) -> None:
        """Note why a game is not collected."""
        waits = WAITING.index(reason) + 1 if reason in WAITING else 0
        self._ask(
            "INSERT INTO left_out VALUES(?, ?, ?, ?) ON CONFLICT DO UPDATE SET reason = excluded.reason, "
            "waits = excluded.waits WHERE reason != excluded.reason",
            (source, id_, reason, waits),
        )

    def not_left_out(self, source: str, ids: Iterable[Any]) -> None:
        """Note that games were collected after all."""
        self._database.executemany(
            "DELETE FROM left_out WHERE source = ? AND id = ?", [(source, id_) for id_ in ids]
        )

    def waiting(self, source: str) -> list[Any]:
        """Return ids of games that were not finished when we saw them."""
        rows = self._ask(
            "SELECT id FROM left_out WHERE source = ? AND waits > 0 ORDER BY waits LIMIT ?",
            (source, MOST_WAITING),
        )
        return [row[0] for row in rows]

    def reasons(self) -> dict[str, int]:
        """Return how many games are left out, by reason."""
        return dict(
            self._ask("SELECT reason, count(*) FROM left_out GROUP BY reason ORDER BY 2 DESC").fetchall()
        )

    def refused(self) -> dict[str, str]:
        """Return the sources of which nothing can be collected, each with its reason."""
        return dict(self._ask("SELECT source, refused FROM sources WHERE refused != ''").fetchall())

    def forget(self, source: str) -> None:
        """Have a source read from its first row on again."""
        self._ask("DELETE FROM sources WHERE source = ?", (source,))

    # --- collected databases -------------------------------------------------------------------

    def goes_to(self, name: str, source: str) -> None:
        """Note that a source has games for a collected database."""
        self._ask("INSERT OR IGNORE INTO targets VALUES(?, ?)", (name, source))

    def targets(self) -> list[str]:
        """Return the names of all collected databases."""
        return [row[0] for row in self._ask("SELECT DISTINCT name FROM targets ORDER BY name")]

    def wrote(self, name: str, identity: str, commits: int) -> None:
        """Note how many transactions a collected database has had."""
        self._ask("INSERT OR REPLACE INTO written VALUES(?, ?, ?)", (name, identity, commits))

    def numbered(self, name: str, sequence: int) -> None:
        """Note the last number that a game got in a collected database."""
        self._ask("INSERT OR REPLACE INTO numbers VALUES(?, ?)", (name, sequence))

    def last_number(self, name: str) -> int:
        """Return the last number that a game got under this name, in whatever file."""
        found = self._ask("SELECT sequence FROM numbers WHERE name = ?", (name,)).fetchone()
        return 0 if found is None else int(found[0])

    def compare(self, name: str, identity: str, commits: int) -> None:
        """Have what goes to a collected database read again if it is another one, or lost commits."""
        found = self._ask("SELECT identity, commits FROM written WHERE name = ?", (name,)).fetchone()
        if found is None or found[0] != identity or found[1] > commits:
            self._ask(
                "DELETE FROM sources WHERE source IN (SELECT source FROM targets WHERE name = ?)", (name,)
            )
            self.wrote(name, identity, commits)


# --- merging ----------------------------------------------------------------------------------

BATCH: Final = 250  # games in one transaction: readers that set marks wait for it
_BATCH_BYTES: Final = 16 * 2**20  # of moves
_ANCHORS: Final = 8


class SourceReplaced(OperationFailed):
    """Another version lies where this one was: read that."""


class Merger:
    """Fills the collected databases in one folder, by one set of rules. For one thread.

    `newest` gives the present version of a source. An older one is closed soon: while it is open, the peer
    cannot write the next version into its file, and must write a whole new one.
    """

    def __init__(
        self,
        folder: Path,
        rules: Rules = Rules(),  # noqa: B008
        batch: int = BATCH,
        newest: Callable[[Source], Source] = lambda source: source,
    ) -> None:
        self._newest = newest
        self._folder = folder
        self._rules = rules
        self._batch = batch
        folder.mkdir(parents=True, exist_ok=True)
        self.progress = Progress(folder / f".{quote(rules.root, safe='')}.progress")
        self._targets: dict[str, Target] = {}
        self._reader = ThreadPoolExecutor(1, "ringgossip games")
        self._begun: _Pass | None = None  # the source that follows

    def close(self) -> None:
        """Close all files."""
        self.let_go()
        self._reader.shutdown()
        for target in self._targets.values():
            target.close()
        self._targets.clear()
        self.progress.close()

    def __enter__(self) -> "Merger":
        return self

    def __exit__(self, problem: object, *_: object) -> None:
        if problem is None:
            self.settle()
        self.close()

    def settle(self, after: float = 0.0) -> None:
        """Let readers see new databases that are at least so many seconds old; between transactions only."""
        for name, target in self._targets.items():
            target.settle(after)
            self.progress.compare(name, target.identity, target.commits)

    def look_after_files(self) -> None:
        """Have databases built again that were deleted by hand, are damaged, or lost their last commits."""
        for name in self.progress.targets():
            target = self._targets.get(name)
            if target is not None and not target.is_there():
                target.close()
                del self._targets[name]
            self._target(name)

    def is_due(self, source: Source) -> bool:
        """Tell whether this version may have something new."""
        return self.progress.versions(source.key)[0] != source.version

    def is_unchecked(self, source: Source) -> bool:
        """Tell whether older games of this version may have changed."""
        return self.progress.versions(source.key)[1] != source.version

    # --- reading a source ---------------------------------------------------------------------

    def merge(self, source: Source, following: Source | None = None) -> Iterator[int]:
        """Take what is new in a source; yields after each transaction how many games it looked at.

        It ends early if a newer version comes, which goes on from there.
        `following` is merged after it: it is read already while the last games of this one are written.
        """
        begun, self._begun = self._begun, None
        if begun is None or begun.reading.source != source:
            self._end(begun)
            begun = self._begin(source)
        try:
            if not begun.reading.refusal:
                yield from self._merge(begun, following)
            else:
                self.progress.read(source.key, source.version, source.version, [], begun.reading.refusal)
        finally:
            for target in self._targets.values():
                target.detach()
            self._end(begun)

    def let_go(self) -> None:
        """Close the source that was to follow, if it is not merged now."""
        begun, self._begun = self._begun, None
        self._end(begun)

    def _begin(self, source: Source) -> "_Pass":
        reading, progress = _Reading(source, self._rules), self.progress
        begun = _Pass(reading, *progress.versions(source.key))
        try:
            if not reading.refusal:
                begun.anchors = progress.anchors(source.key)
                begun.start = reading.start(begun.anchors)
                if begun.start is None:
                    begun.anchors, begun.checked = [], source.version  # All rows are compared now.
                begun.ahead = self._batches(begun)
                self._read_on(begun)
        except BaseException:
            self._end(begun)
            raise
        return begun

    def _end(self, begun: "_Pass | None") -> None:
        if begun is not None:
            if begun.reads is not None:
                wait([begun.reads])
            begun.reading.close()

    def _read_on(self, begun: "_Pass") -> None:
        """Have the next batch of a source read, if there is one."""
        begun.batch = next(begun.ahead, None)
        begun.reads = None if begun.batch is None else self._reader.submit(begun.reading.fill, begun.batch)

    def _batches(self, begun: "_Pass") -> "Iterator[_Batch]":
        reading = begun.reading
        waiting = self.progress.waiting(reading.source.key)
        while waiting:
            size = self._size(reading)
            ids, waiting = waiting[:size], waiting[size:]
            rows = reading.with_ids(ids)
            batch = self._sort(reading, rows)
            batch.taken += set(ids) - {reading.id_of(row) for row in rows}  # They are gone.
            yield batch
        while rows := reading.after(begun.start, self._size(reading)):
            begun.start = rows[-1][0]
            begun.anchors = _thinned([(begun.start, repr(reading.id_of(rows[-1]))), *begun.anchors])
            yield self._sort(reading, rows, begun.anchors)

    def _merge(self, begun: "_Pass", following: Source | None) -> Iterator[int]:
        reading, source = begun.reading, begun.reading.source
        while begun.batch is not None and begun.reads is not None:
            batch = begun.batch
            begun.reads.result()
            # While one batch is written, the next one is read.
            self._read_on(begun)
            if begun.batch is None and following is not None:
                with suppress(sqlite3.Error, OSError, OperationFailed):  # Its own turn tells what is wrong.
                    self._begun = self._begin(following)
            self._take(reading, batch, begun.was_read, begun.checked)
            yield batch.size
            # Only after a batch with games, so that quick versions cannot keep all games out.
            if batch.copies and begun.batch is not None and self._newest(source) != source:
                return
        anchors = begun.anchors if reading.has_rowids else []
        self.progress.read(source.key, source.version, begun.checked, anchors)

    def _size(self, reading: "_Reading") -> int:
        """Return how many games may be in memory: some have megabytes."""
        return max(1, min(self._batch, _BATCH_BYTES // reading.bytes_per_game))

    def compare(self, source: Source) -> Iterator[int]:
        """Look for changes in older rows of a source; what changed is due again. Yields as `merge` does."""
        reading = _Reading(source, self._rules)
        try:
            start, changed = None, False
            while not reading.refusal and (rows := reading.after(start, self._batch)):
                start = rows[-1][0]
                for game in self._sort(reading, rows).games:
                    self.progress.leave_out(source.key, game.id, CHANGED)
                    changed = True
                yield len(rows)
                if (newest := self._newest(source)) != reading.source:
                    reading.close()
                    reading = _Reading(newest, self._rules)
            was_read, _ = self.progress.versions(source.key)
            anchors = self.progress.anchors(source.key)
            self.progress.read(
                source.key, -1 if changed else was_read, source.version, anchors, reading.refusal
            )
        finally:
            reading.close()

    # --- what is in it ------------------------------------------------------------------------

    def _sort(
        self, reading: "_Reading", rows: list[tuple[Any, ...]], anchors: Anchors | None = None
    ) -> "_Batch":
        """Tell what is to be read of these rows, what is known, and what is left out."""
        source, batch = reading.source, _Batch(len(rows), anchors)
        status, moves = (reading.place_of(name) for name in ("game_status", "total_moves"))
        by = [reading.place_of(name) for name in self._rules.by]
        found: dict[str, list[Wanted]] = {}
        for row in rows:
            id_, reason, total = reading.id_of(row), "", None
            if self._rules.are_games:
                total = row[moves]
                reason = left_out(row[status], total)
            name = database_name(self._rules.root, [row[place] for place in by])
            if reason or not name:
                batch.left_out[id_] = reason or NO_GROUP
                continue
            found.setdefault(name, []).append(Wanted(id_, row_mark(row[1:]), name, total))
        for name, games in found.items():
            batch.names.add(name)
            known = self._target(name).known(source, [game.id for game in games])
            for game in games:
                if known.get(game.id) == game.row:
                    batch.taken.append(game.id)
                else:
                    batch.games.append(game)
        return batch

    def _take(self, reading: "_Reading", batch: "_Batch", was_read: int, checked: int) -> None:
        """Take what was read of a batch, and note how far we are."""
        source, progress = reading.source, self.progress
        for name, copies in batch.copies.items():
            target = self._target(name)
            reading.attach_to(target)
            refused = target.take(source, reading.shape, copies)
            batch.left_out |= refused
            batch.taken += [copy.id for copy in copies if copy.id not in refused]
        progress.begin()
        try:
            for name in sorted(batch.names):
                progress.goes_to(name, source.key)
                progress.wrote(name, self._targets[name].identity, self._targets[name].commits)
                progress.numbered(name, self._targets[name].sequence)
            for id_, reason in batch.left_out.items():
                progress.leave_out(source.key, id_, reason)
            progress.not_left_out(source.key, batch.taken)
            if batch.anchors is not None:
                progress.read(source.key, was_read, checked, batch.anchors)
        finally:
            progress.commit()

    def _target(self, name: str) -> Target:
        target = self._targets.get(name)
        if target is None:
            constants = {"board_type": name.rpartition("_")[0]} if self._rules.are_games else {}
            path = self._folder / f"{name}.db"
            try:
                target = Target(path, constants)
            except sqlite3.DatabaseError as problem:
                if problem.sqlite_errorcode & 0xFF not in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB):
                    raise
                _set_aside(path)
                target = Target(path, constants)
            self._targets[name] = target
            self.progress.compare(name, target.identity, target.commits)
            target.number_after(self.progress.last_number(name))
        return target


@dataclass(slots=True)
class _Batch:
    """Some rows of a source, and what becomes of them."""

    size: int
    anchors: Anchors | None
    names: set[str] = field(default_factory=set)
    games: list[Wanted] = field(default_factory=list)
    copies: dict[str, list[Copy]] = field(default_factory=dict)
    left_out: dict[Any, str] = field(default_factory=dict)
    taken: list[Any] = field(default_factory=list)


@dataclass(slots=True)
class _Pass:
    """A source that is being read, and the batch that comes next."""

    reading: "_Reading"
    was_read: int
    checked: int
    start: Any = None
    anchors: Anchors = field(default_factory=list)
    ahead: Iterator[_Batch] = field(default_factory=lambda: iter(()))
    batch: _Batch | None = None
    reads: "Future[None] | None" = None


def _set_aside(path: Path) -> None:
    """Make room for a new database; whoever made marks in the damaged one may want to look at it."""
    for suffix in ("", "-wal", "-shm"):
        beside = Path(f"{path}{suffix}")
        if beside.exists():
            beside.replace(f"{path}.damaged{suffix}")


def _thinned(anchors: Anchors) -> Anchors:
    """Keep few anchors, the further back the fewer: rows at the end of a database come and go."""
    kept = anchors[:1]
    for anchor in anchors[1:]:
        if anchors[0][0] - anchor[0] >= 4 * (anchors[0][0] - kept[-1][0]):
            kept.append(anchor)
    return kept[:_ANCHORS]


class _Reading:
    """One version of a source, open for reading."""

    def __init__(self, source: Source, rules: Rules) -> None:
        self.source = source
        self._uri = f"{uri_of(source.path)}?mode=ro&immutable=1"
        self._file = self._found()
        self.bytes_per_game = _BATCH_BYTES // 16
        # Used by one thread at a time.
        self._database = sqlite3.connect(self._uri, uri=True, isolation_level=None, check_same_thread=False)
        try:
            self._prepare(rules)
        except BaseException:
            self._database.close()
            raise

    def _prepare(self, rules: Rules) -> None:
        shape = read_shape(self._database, rules.root)
        self.refusal = shape if isinstance(shape, str) else rules.refusal(shape)
        if isinstance(shape, str) or self.refusal:
            return
        self.shape: Shape = shape
        self._places = {column.name.lower(): at for at, column in enumerate(shape.root.columns, 1)}
        self._id = self._places[shape.root.link.lower()]
        self._read = reader(self._database, rules, shape)
        self.has_rowids = True
        try:
            self._database.execute(f"SELECT rowid FROM {quoted(shape.root.name)} LIMIT 1").fetchone()
        except sqlite3.OperationalError:
            self.has_rowids = False
        if self.has_rowids:
            # Until some were read, a game counts as much as its share of the file.
            last = self._database.execute(f"SELECT max(rowid) FROM {quoted(shape.root.name)}").fetchone()[0]
            self.bytes_per_game = max(1, self.source.path.stat().st_size // max(1, last or 1))
        position = "rowid" if self.has_rowids else quoted(shape.root.link)
        columns = ", ".join(quoted(column.name) for column in shape.root.columns)
        self._select = f"SELECT {position}, {columns} FROM {quoted(shape.root.name)}"
        self._position = position

    def close(self) -> None:
        self._database.close()

    def _found(self) -> tuple[int, int]:
        found = self.source.path.stat()
        return found.st_dev, found.st_ino

    def attach_to(self, target: Target) -> None:
        """Give a target the very file that we read."""
        target.attach(self._uri)
        if self._found() != self._file:
            target.detach()
            raise SourceReplaced(f"{self.source.path} was replaced meanwhile")

    def fill(self, batch: _Batch) -> None:
        """Read the games of a batch."""
        size = 0
        for game, copy in zip(batch.games, self._read(batch.games), strict=True):
            if isinstance(copy, str):
                batch.left_out[game.id] = copy
            else:
                batch.copies.setdefault(game.group, []).append(copy)
                size += copy.size()
        if batch.games:
            self.bytes_per_game = max(1, size // len(batch.games))

    def id_of(self, row: tuple[Any, ...]) -> Any:
        return row[self._id]

    def place_of(self, column: str) -> int:
        """Return where a row has the value of a column; 0 if the root table has no such column."""
        return self._places.get(column.lower(), 0)

    def start(self, anchors: Anchors) -> Any:
        """Return the last of the rows that we read before, None if all have to be looked at."""
        if self.has_rowids:
            id_ = quoted(self.shape.root.link)
            for rowid, known in anchors:
                found = self._database.execute(
                    f"SELECT {id_} FROM {quoted(self.shape.root.name)} WHERE rowid = ?", (rowid,)
                ).fetchone()
                if found is not None and repr(found[0]) == known:
                    return rowid
        return None

    def after(self, start: Any, limit: int) -> list[tuple[Any, ...]]:
        """Return the next rows of the root table, each with its position before it."""
        where = "" if start is None else f" WHERE {self._position} > ?"
        query = f"{self._select}{where} ORDER BY {self._position} LIMIT {limit}"
        return self._database.execute(query, () if start is None else (start,)).fetchall()

    def with_ids(self, ids: Iterable[Any]) -> list[tuple[Any, ...]]:
        """Return those rows that still are there."""
        query = f"{self._select} WHERE {quoted(self.shape.root.link)} = ?"
        return [row for id_ in ids for row in self._database.execute(query, (id_,))]
