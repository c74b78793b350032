"""One collected database: stores complete games, each once, in short transactions.

The collector keeps its own tables next to the game tables:

- `collected_games`: each game's source, and a sequence number for each addition or change.
- `collected_copies`: every copy seen so far, so that none is read twice.
- `collected_contents`: finds a game by its moves, including moves that its origin has since changed.
- `collected_layouts`: the columns that a game's sources had.

They are written in the same transaction as the games, so a crash leaves both or neither.

A new database is first filled under a temporary name without an on-disk journal, which halves the writes.
`settle` renames it; a crash before that only loses the work.
"""

import sqlite3
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

from ringgossip._base.durable import SQLITE_FULL_SYNC
from ringgossip._base.migrations import migrate
from ringgossip._base.paths import exists
from ringgossip.content.kinds.games import uri_of
from ringgossip.errors import OperationFailed
from ringgossip.filters import BOARD_ALIASES
from ringgossip.games.collecting.deduplication import Merge, among
from ringgossip.games.collecting.faults import is_corruption, isolate
from ringgossip.games.collecting.games import GameCopy, Rules, Shape, quoted, same
from ringgossip.games.collecting.migrations import COLLECTED_FORMAT, COLLECTED_MIGRATIONS
from ringgossip.games.collecting.progress import Sequences, inodes, remove, sync
from ringgossip.games.collecting.rows import Copier
from ringgossip.games.collecting.source import Reading, Source, connect, read_version

BUSY_SECONDS: Final = 5.0
_CACHE_KIB: Final = 32 * 1024
# Inserts touch index pages at random; infrequent checkpoints write each page once for many transactions.
_CHECKPOINT_PAGES: Final = 8192

_SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS collected_games(
    sequence INTEGER PRIMARY KEY AUTOINCREMENT, game_id UNIQUE, revision INTEGER,
    origin TEXT, artifact TEXT, version INTEGER, content BLOB, sketch INTEGER, layout INTEGER);
CREATE TABLE IF NOT EXISTS collected_layouts(layout INTEGER PRIMARY KEY, columns TEXT);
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


class CollectedDatabase:
    """One collected database. Only the collector adds games; users read it, and may add columns and flags."""

    def __init__(self, path: Path, rules: Rules, sequences: Sequences) -> None:
        self.path = path
        self.is_damaged = False
        self._rules = rules
        self._sequences = sequences
        # Normalise `board_type`: a source may use an alias.
        board = path.stem.rpartition("_")[0]
        self._constants = {"board_type": board} if rules.are_games and board in BOARD_ALIASES.values() else {}
        path.parent.mkdir(exist_ok=True)
        self._open()

    def _open(self) -> None:
        self._inodes: list[int | None] = []
        self._made_at = None if exists(self.path) else time.monotonic()
        self._open_path = self.path
        if self._made_at is not None:
            self._open_path = self.path.with_name(f".{self.path.name}.new")
            remove(self._open_path)
        self._attached: Reading | None = None
        self._is_checked = False
        self._copiers: dict[Shape, Copier] = {}
        self._schema_version = -1  # The SQLite schema version for which the cached copiers are valid.
        self._numbers: dict[str, tuple[int, str]] = {}  # by source: its number and its epoch
        self._database = connect(uri_of(self._open_path), self._rules.max_game_bytes, BUSY_SECONDS)
        try:
            self._prepare()
            self._continue_numbering()
        except BaseException:
            self._database.close()
            raise
        self._inodes = inodes(self._open_path)

    def settle(self, after: float = 0.0) -> None:
        """Rename a new database into place, making it visible to readers, once it is `after` seconds old."""
        if self._made_at is None or time.monotonic() < self._made_at + after:
            return
        self._sequences.advance(self.path.stem, self.sequence)
        self._inodes = []
        self._database.close()
        if exists(self.path):
            remove(self._open_path)  # Another program created the file meanwhile: fill that one instead.
        else:
            remove(self.path)  # Remove any journals that a deleted database left at this path.
            sync(self._open_path)
            self._open_path.rename(self.path)
        self._open()

    def _prepare(self) -> None:
        ask = self._database.execute
        ask(f"PRAGMA journal_mode = {'WAL' if self._made_at is None else 'MEMORY'}")
        # A power cut must not undo commits that a reader saw, or their sequence numbers would be reused. If a
        # user restores an older file, `commits` reveals it and the sources are read again.
        ask(f"PRAGMA synchronous = {'FULL' if self._made_at is None else 'OFF'}")
        ask(SQLITE_FULL_SYNC)
        ask(f"PRAGMA main.locking_mode = {'NORMAL' if self._made_at is None else 'EXCLUSIVE'}")
        ask(f"PRAGMA cache_size = -{_CACHE_KIB}")
        ask(f"PRAGMA wal_autocheckpoint = {_CHECKPOINT_PAGES}")
        ask("PRAGMA foreign_keys = OFF")
        self._database.executescript(f"BEGIN IMMEDIATE;{_SCHEMA}COMMIT;")
        found = 0 if self._made_at is None else len(COLLECTED_MIGRATIONS)
        ask("INSERT OR IGNORE INTO collected_state VALUES('format', ?)", (found,))
        migrate(self._database, self.path, COLLECTED_MIGRATIONS, COLLECTED_FORMAT)
        ask("CREATE TEMP TABLE plan(source_id, game_id, is_new)")
        ask("CREATE TEMP TABLE renamed(name, old, new, PRIMARY KEY(name, old)) WITHOUT ROWID")
        self.identity, self.commits = (
            ask("SELECT value FROM collected_state WHERE key = ?", (key,)).fetchone()[0]
            for key in ("identity", "commits")
        )

    @property
    def sequence(self) -> int:
        """The last sequence number assigned in this database."""
        found = self._database.execute("SELECT seq FROM sqlite_sequence WHERE name = 'collected_games'")
        return int((found.fetchone() or (0,))[0])

    def _continue_numbering(self) -> None:
        """Give new games higher numbers than any earlier file of this name did, so `since` skips none."""
        last = self._sequences.last(self.path.stem)
        if self.sequence < last:
            # Do not count this transaction in `commits`: a low count must still reveal that commits were
            # lost.
            self._database.executescript(
                "BEGIN IMMEDIATE; DELETE FROM sqlite_sequence WHERE name = 'collected_games';"
                f"INSERT INTO sqlite_sequence(name, seq) VALUES('collected_games', {last}); COMMIT"
            )
        self._sequences.advance(self.path.stem, self.sequence)

    def is_intact(self) -> bool:
        """Return whether the file and its journals are still those that we write, with no damage found."""
        return not self.is_damaged and inodes(self._open_path) == self._inodes

    def close(self) -> None:
        """Close the file."""
        if self._inodes and inodes(self._open_path)[0] == self._inodes[0] and not self.is_intact():
            # If the -wal was deleted, only this connection still has its last commits, so checkpoint them.
            with suppress(sqlite3.Error):
                self._database.execute("PRAGMA main.wal_checkpoint(TRUNCATE)")
        self._database.close()

    @contextmanager
    def _detecting_damage(self) -> Iterator[None]:
        """Distinguish damage of this file from damage of the source: SQLite reports both alike."""
        try:
            yield
        except sqlite3.DatabaseError as error:
            if is_corruption(error) and not self._is_checked:
                self._is_checked = True
                try:
                    found = self._database.execute("PRAGMA main.quick_check(1)").fetchone()[0]
                    self.is_damaged = found != "ok"
                except sqlite3.DatabaseError as second:
                    self.is_damaged = is_corruption(second)
            if self.is_damaged:
                raise OperationFailed(f"{self.path} is damaged and will be rebuilt: {error}") from None
            raise

    # --- reading ----------------------------------------------------------------------------

    def number_of(self, source: Source) -> int:
        """Return the integer id of a source in `collected_origins`, assigning one if needed."""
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
        """Return, by id, the row hashes that these games had when they were last seen in `source`."""
        with self._detecting_damage():
            number, epoch = self._numbers.get(source.key, (0, None))
            if epoch != source.epoch:
                number = self.number_of(source)
                self._enter_epoch(number, source.epoch)
                self._numbers[source.key] = number, source.epoch
            query = f"SELECT source_id, row FROM collected_copies WHERE source = {number} AND source_id"
            return dict(among(self._database, query, ids))

    def _enter_epoch(self, number: int, epoch: str) -> None:
        """Forget the ids that a source had in another epoch, so that new games replace no old ones."""
        ask, key = self._database.execute, f"epoch of {number}"
        found = ask("SELECT value FROM collected_state WHERE key = ?", (key,)).fetchone()
        if (found or ("",))[0] != epoch:
            with self._transaction():
                ask("DELETE FROM collected_copies WHERE source = ?", (number,))
                ask("INSERT OR REPLACE INTO collected_state VALUES(?, ?)", (key, epoch))

    # --- writing ----------------------------------------------------------------------------------

    def detach(self) -> None:
        """Close the source that `take` attached."""
        if self._attached is not None and self._inodes:
            self._database.execute("DETACH source")
        self._attached, self._is_checked = None, False

    def take(self, reading: Reading, copies: Sequence[GameCopy]) -> dict[Any, str]:
        """Store complete games, in one transaction unless some fail; return the failure reasons by id."""
        if self._attached is not reading:
            self.detach()
            reading.attach(self._database)
            self._attached = reading
        failed = isolate(partial(self._take, reading), copies)
        if failed:
            reading.verify()
        return {copy.id: reason for copy, reason in failed}

    def _take(self, reading: Reading, copies: Sequence[GameCopy]) -> None:
        with self._detecting_damage(), self._transaction():
            self._take_version(*reading.schema_version)
            copier = self._copier(reading.stage(self._database, [copy.id for copy in copies]))
            source = reading.source
            Merge(self._database, source, self.number_of(source), copier, self.path.stem).run(copies)
            reading.verify()
            if self._made_at is None:
                self._sequences.advance(self.path.stem, self.sequence)

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        ask = self._database.execute
        ask("BEGIN IMMEDIATE")
        try:
            yield
            ask("UPDATE collected_state SET value = value + 1 WHERE key = 'commits'")
            ask("COMMIT")
        except BaseException:
            if self._database.in_transaction:
                ask("ROLLBACK")
            self._copiers.clear()
            raise
        self.commits += 1

    def _copier(self, shape: Shape) -> Copier:
        """Return the copier for a shape, after extending our schema if need be."""
        ask = self._database.execute
        if ask("PRAGMA main.schema_version").fetchone()[0] != self._schema_version:
            self._copiers.clear()
        if shape not in self._copiers:
            triggers = ask("SELECT name, tbl_name FROM main.sqlite_master WHERE type = 'trigger'")
            for name, table in triggers.fetchall():
                # A reader that migrates this file to its own schema adds a trigger that rejects finished
                # games.
                if any(same(table, each.name) for each in shape.tables()):
                    ask(f"DROP TRIGGER main.{quoted(name)}")
            copier = Copier(self._database, shape, self._constants)
            version = ask("PRAGMA main.schema_version").fetchone()[0]
            if version != self._schema_version:
                self._copiers.clear()
            self._copiers[shape], self._schema_version = copier, version
        return self._copiers[shape]

    def _take_version(self, user_version: int, metadata: dict[Any, Any]) -> None:
        """Adopt the schema version of a source if it is the newest: readers expect that one."""
        ask = self._database.execute
        if _schema_number(user_version, metadata) > _schema_number(*read_version(self._database, "main")):
            ask(f"PRAGMA main.user_version = {user_version}")
            if metadata:
                ask("CREATE TABLE IF NOT EXISTS main.schema_metadata(key TEXT PRIMARY KEY, value TEXT)")
                insert = "INSERT OR REPLACE INTO main.schema_metadata(key, value) VALUES(?, ?)"
                self._database.executemany(insert, metadata.items())


def _schema_number(user_version: int, metadata: dict[Any, Any]) -> int:
    stated = str(metadata.get("schema_version"))
    return max(user_version, int(stated) if stated.isdecimal() and len(stated) < 20 else 0)
