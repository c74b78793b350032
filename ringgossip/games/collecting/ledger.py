"""A fingerprint of every game that the uploaded versions of a database have had, for a bucket.

The previous version is gone when the next one is uploaded, so the two cannot be compared. Instead each
upload adds its new games to a ledger, and a new base is checked against the whole ledger. An upload reads
the new and the unfinished games, and a small sample; `growth.py` finds the new and the deleted ones.

When a finished game is lost, the version before is kept, unless a version that is kept already has that game.
This is the greedy cover of the games' lifetimes by versions, so no smaller set of versions has them all.

A game survives as in `containment.py`: with its id and all the moves that it had, or, if it is finished
without any move or the schema has no moves table, with the same rows.
"""

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Final

from ringgossip._base.log import log
from ringgossip.content.chunks import hash_bytes
from ringgossip.content.kinds.games import uri_of
from ringgossip.content.manifest import Manifest
from ringgossip.content.record import Record
from ringgossip.errors import OperationFailed
from ringgossip.games.collecting import growth
from ringgossip.games.collecting.btree import PageFile, UnknownPage
from ringgossip.games.collecting.games import (
    FINISHED,
    Shape,
    Table,
    index_rows,
    moves_of,
    quoted,
    read_shape,
    same,
)
from ringgossip.games.collecting.source import connect

_BUSY_SECONDS: Final = 120.0  # The check of a base and the upload of a patch share the ledger.
_MAX_VERSIONS: Final = 30_000  # three times the longest chain
_QUICK: Final = 64 * 2**20  # bytes of a database whose games are all read even while a drain waits
_SAMPLE: Final = 8  # finished games that each upload reads again: those with the highest ids
_BY_MOVES, _BY_ROWS, _BY_ID = range(3)  # what a fingerprint covers; a game gets the first that applies
# Without moves, only its id identifies an unfinished game. So there a game with any other status is finished.
_RUNNING: Final = ("active", "in_progress", "pending", "playing", "running", "started")
_ERRORS: Final = (sqlite3.Error, OSError, OperationFailed, UnicodeError)
# `top` is the highest move number that `digest` covers, and `seen` the sequence that it was taken from.
# `mapped` has the version that the maps of `growth.py` describe.
_SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS ledger.games(
    id PRIMARY KEY, method, top, digest, is_open, seen, is_lost DEFAULT 0) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS ledger.versions(sequence, root, PRIMARY KEY(sequence, root));
CREATE TABLE IF NOT EXISTS ledger.kept(sequence PRIMARY KEY);
CREATE TABLE IF NOT EXISTS ledger.mapped(sequence);
CREATE INDEX IF NOT EXISTS ledger.open ON games(id) WHERE is_open;
CREATE INDEX IF NOT EXISTS ledger.lost ON games(id) WHERE is_lost;
CREATE TEMP TABLE plan(source_id PRIMARY KEY, top) WITHOUT ROWID;
CREATE TEMP TABLE found(id, method, top, digest, PRIMARY KEY(id, method)) WITHOUT ROWID;
"""
_SURVIVES: Final = (
    "EXISTS (SELECT 1 FROM temp.found WHERE (found.id, found.method, found.digest) "
    "= (known.id, known.method, known.digest))"
)
_PLANNED: Final = "known.id IN (SELECT source_id FROM temp.plan)"


class GameLedger:
    """The ledgers of one writer, a file per database. No method raises: an error leaves a version unseen."""

    def __init__(
        self,
        folder: Path,
        path_of: Callable[[Record], Path | None],
        manifest_of: Callable[[Record], Manifest | None],
    ) -> None:
        """`path_of` returns the file of a version that is held, if it has one."""
        self._folder = folder
        self._path_of = path_of
        self._manifest_of = manifest_of

    def _file(self, record: Record) -> Path:
        return self._folder / f"{record.key.hash.hex()}.games"

    def forget(self, record: Record) -> None:
        """Forget the versions of this artifact."""
        with suppress(OSError):
            self._file(record).unlink()

    def add(self, record: Record, stored: int, is_urgent: bool) -> int:
        """Remember the games of a version that follows the sequence `stored` in the bucket.

        Return the sequence of the latest version that must be kept for its games, or 0. It is returned again
        by later calls, so a failed upload loses nothing. An urgent upload begins no large ledger.
        """
        if is_urgent and record.size > _QUICK and not self._file(record).exists():
            return 0
        with suppress(*_ERRORS), self._opened(record) as (database, shape, file):
            run = database.execute
            run("BEGIN IMMEDIATE")
            is_followed = self._follow(database, shape, file, record)
            added = _compare_ids(database, shape, is_followed=is_followed)
            _find_changed(database, shape)
            kept = _keep(database, stored)
            # Unfinished games are added again with their new moves, and so are the ids that were reused.
            run("CREATE TEMP TABLE again AS SELECT id FROM ledger.games WHERE is_lost")
            if run("DELETE FROM ledger.games WHERE is_lost").rowcount:
                run("DELETE FROM ledger.versions")  # No later base covers them.
            run("INSERT INTO temp.again SELECT id FROM ledger.games WHERE is_open")
            run("DELETE FROM ledger.games WHERE is_open")
            _add(database, shape, record.sequence, f"{added} UNION SELECT id FROM temp.again")
            run("INSERT OR IGNORE INTO ledger.versions VALUES(?, ?)", (record.sequence, record.root))
            run("COMMIT")
            return kept
        return 0

    def _follow(self, database: sqlite3.Connection, shape: Shape, file: PageFile, record: Record) -> bool:
        """Call `Growth.follow`. If that fails, index all rows, and return False."""
        run = database.execute
        if (manifest := self._manifest_of(record)) is None:
            raise OperationFailed("it is no longer stored")
        is_current = "sequence = (SELECT max(sequence) FROM ledger.versions)"
        if not run(f"SELECT 1 FROM ledger.mapped WHERE {is_current}").fetchone():
            growth.forget_maps(database)
        run("DELETE FROM ledger.mapped")
        run("SAVEPOINT unmapped")
        try:
            is_followed = growth.Growth(database, file, manifest).follow(shape)
        except UnknownPage as error:
            log.info("an upload reads all ids of %s: %s", record.key.text, error)
            run("ROLLBACK TO unmapped")
            index_rows(database, "main", shape)
            return False
        run("INSERT INTO ledger.mapped VALUES(?)", (record.sequence,))
        return is_followed

    def covered(self, record: Record) -> set[bytes]:
        """Check all games against a version that is to be a base. Return the roots whose games survive.

        After a loss the ledger restarts with this version, so that only one chain has to stay.
        """
        with suppress(*_ERRORS), self._opened(record) as (database, shape, _):
            run, sequence = database.execute, record.sequence
            index_rows(database, "main", shape)
            _check(database, shape, f"seen < {sequence} AND NOT is_lost")
            run("BEGIN IMMEDIATE")
            if run("SELECT 1 FROM ledger.games WHERE is_lost").fetchone():
                # If there is a later version, it may be the one that lost the game, or have reused its id.
                is_last = not run("SELECT 1 FROM ledger.versions WHERE sequence > ?", (sequence,)).fetchone()
                run("DELETE FROM ledger.versions WHERE sequence < ? OR NOT ?", (sequence, is_last))
                run("DELETE FROM ledger.games WHERE is_lost")
                growth.forget_maps(database)
                _add(database, shape, sequence, _unknown(_all_ids(shape)))
            if any(table.scanned for table in shape.tables()):
                growth.forget_maps(database)  # Otherwise deleted rows would pile up in the indices.
            latest = f"SELECT sequence FROM ledger.versions ORDER BY 1 DESC LIMIT {_MAX_VERSIONS}"
            run(f"DELETE FROM ledger.versions WHERE sequence NOT IN ({latest})")
            run("COMMIT")
            return {root for (root,) in run("SELECT root FROM ledger.versions")}
        return set()

    @contextmanager
    def _opened(self, record: Record) -> Iterator[tuple[sqlite3.Connection, Shape, PageFile]]:
        """Open a version as `main`, with its ledger attached."""
        if (path := self._path_of(record)) is None:
            raise OperationFailed("it is stored as a delta")
        self._folder.mkdir(exist_ok=True)
        uri = f"{uri_of(path)}?mode=ro&immutable=1"
        with path.open("rb") as file, closing(connect(uri, 2**31 - 1, _BUSY_SECONDS)) as database:
            shape = read_shape(database, "games")
            if isinstance(shape, str) or self._path_of(record) != path:
                raise OperationFailed("it has no games, or a newer version has taken its path")
            database.create_function("digest", 1, _digest, deterministic=True)
            try:
                database.execute("ATTACH ? AS ledger", (f"{uri_of(self._file(record))}?mode=rwc",))
                database.executescript(_SCHEMA + growth.SCHEMA)
                yield database, shape, PageFile(file.fileno())
            except sqlite3.DatabaseError as error:
                if type(error) is sqlite3.DatabaseError:  # A file is damaged; it may be the ledger.
                    self.forget(record)
                raise


def _compare_ids(database: sqlite3.Connection, shape: Shape, *, is_followed: bool) -> str:
    """Mark the games whose ids a version lacks. Return a query for the ids of its new games."""
    if is_followed:
        _check(database, shape, "id IN (SELECT id FROM temp.lost)")
        return _unknown("SELECT id FROM temp.gained")
    database.execute(
        f"UPDATE ledger.games SET is_lost = 1 WHERE NOT is_lost AND id NOT IN ({_all_ids(shape)})"
    )
    return _unknown(_all_ids(shape))


def _all_ids(shape: Shape) -> str:
    return f"SELECT +{quoted(shape.root.link)} AS id FROM main.games"  # The sign removes the affinity.


def _unknown(ids: str) -> str:
    """Return a query for those of another query's ids that the ledger lacks."""
    is_known = "EXISTS (SELECT 1 FROM ledger.games AS known WHERE known.id = theirs.id)"
    return f"SELECT id FROM ({ids}) AS theirs WHERE NOT {is_known}"


def _find_changed(database: sqlite3.Connection, shape: Shape) -> None:
    """Mark the games that have lost moves, as far as that shows without reading all of them."""
    run = database.execute
    _check(database, shape, "is_open AND NOT is_lost")
    if moves_of(shape) is None:
        return
    # SQLite gives the highest row ids out again after their rows were deleted.
    finished = f"method = {_BY_MOVES} AND NOT is_open AND NOT is_lost"
    _check(
        database,
        shape,
        f"id IN (SELECT id FROM ledger.games WHERE {finished} ORDER BY id DESC LIMIT {_SAMPLE})",
    )
    if run(f"SELECT 1 FROM ledger.games AS known WHERE is_lost AND NOT is_open AND {_PLANNED}").fetchone():
        _check(database, shape, finished)


def _keep(database: sqlite3.Connection, stored: int) -> int:
    """Keep the last stored version that was seen, if it has a lost game that no kept one has; see `add`."""
    run = database.execute
    kept: int = run("SELECT coalesce(max(sequence), 0) FROM ledger.kept").fetchone()[0]
    last: int = run(
        "SELECT coalesce(max(sequence), ?) FROM ledger.versions WHERE sequence <= ?", (stored, stored)
    ).fetchone()[0]
    lost = "SELECT 1 FROM ledger.games WHERE is_lost AND NOT is_open AND seen > ? AND seen <= ?"
    if not run(lost, (kept, last)).fetchone():
        return kept
    run("INSERT INTO ledger.kept VALUES(?)", (last,))
    return last


def _check(database: sqlite3.Connection, shape: Shape, which: str) -> None:
    """Mark those of the selected games as lost that the version does not have."""
    _fingerprint(database, shape, f"SELECT id, top FROM ledger.games WHERE {which}")
    database.execute(
        f"UPDATE ledger.games AS known SET is_lost = 1 WHERE {which} AND {_PLANNED} AND NOT {_SURVIVES}"
    )


def _is_open(shape: Shape) -> str:
    """Return a condition for the unfinished games among the root's rows, `theirs`."""
    if not any(same(column.name, "game_status") for column in shape.root.columns):
        return "0"
    if moves_of(shape) is None:
        return f"coalesce(lower(theirs.game_status) IN {_RUNNING}, 0)"
    return f"coalesce(lower(theirs.game_status) NOT IN {tuple(sorted(FINISHED))}, 1)"


def _add(database: sqlite3.Connection, shape: Shape, sequence: int, ids: str) -> None:
    """Add the games whose ids a query gives. A game without an id raises `sqlite3.IntegrityError`."""
    _fingerprint(database, shape, f"SELECT DISTINCT id, NULL FROM ({ids})")
    is_open = _is_open(shape)
    database.execute(
        "INSERT OR IGNORE INTO ledger.games(id, method, top, digest, is_open, seen) "
        f"SELECT found.id, found.method, found.top, found.digest, {is_open}, ? "
        f"FROM {shape.rows(shape.root, 'main')} CROSS JOIN temp.found ON found.id = plan.source_id "
        f"WHERE NOT ({is_open} AND found.method = {_BY_ROWS}) ORDER BY found.method",
        (sequence,),
    )


def _fingerprint(database: sqlite3.Connection, shape: Shape, games: str) -> None:
    """Fill `temp.found` with each kind of fingerprint of the games that a query gives as (id, top)."""
    run, moves = database.execute, moves_of(shape)
    run("DELETE FROM temp.plan")
    run("DELETE FROM temp.found")
    run(f"INSERT INTO temp.plan {games}")
    root = shape.rows(shape.root, "main")
    run(f"INSERT INTO temp.found SELECT DISTINCT plan.source_id, {_BY_ID}, NULL, '' FROM {root}")
    if moves is not None:
        run(
            f"INSERT INTO temp.found SELECT plan.source_id, {_BY_MOVES}, max(theirs.move_number), "
            f"{_digest_of(['move_number', 'move_json'])} FROM {shape.rows(moves, 'main')} "
            "WHERE coalesce(theirs.move_number <= plan.top, 1) GROUP BY plan.source_id"
        )
    tables = shape.tables() if moves is None else (shape.root,)
    run(
        f"INSERT INTO temp.found SELECT id, {_BY_ROWS}, NULL, "
        "digest(CAST(group_concat(part, char(30)) AS BLOB)) "
        f"FROM ({' UNION ALL '.join(_rows_of(shape, table) for table in tables)}) GROUP BY id"
    )
    # A deleted game may leave its moves behind.
    run(f"DELETE FROM temp.found WHERE id NOT IN (SELECT id FROM temp.found WHERE method = {_BY_ID})")


def _rows_of(shape: Shape, table: Table) -> str:
    """Return a query for (id, part): a digest of each planned game's rows in one table."""
    part = f"hex({_digest_of(table.carried())})"
    return f"SELECT plan.source_id AS id, {part} AS part FROM {shape.rows(table, 'main')} GROUP BY 1"


def _digest_of(columns: list[str]) -> str:
    row = " || ',' || ".join(["''", *(f"quote(theirs.{quoted(name)})" for name in columns)])
    return f"digest(CAST(group_concat({row}, char(30)) AS BLOB))"


def _digest(rows: bytes) -> bytes:
    """Hash concatenated rows, whose order SQLite does not define."""
    return hash_bytes(b"\x1e".join(sorted(rows.split(b"\x1e"))))[:16]
