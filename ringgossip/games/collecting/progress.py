"""Collector state outside the collected databases: read positions, and the sequence numbers assigned.

`ProgressStore` only saves work: if it is lost, or older than the collected databases, rows are read again and
recognised as duplicates. `Sequences` must outlive the databases, so it is stored outside their folder.
"""

import json
import os
import sqlite3
from collections import Counter
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Any, Final

from ringgossip._base.descriptors import open_fd
from ringgossip._base.durable import SQLITE_FULL_SYNC, sync_file
from ringgossip._base.migrations import migrate
from ringgossip._base.paths import exists
from ringgossip._base.replacing import replacing
from ringgossip.games.collecting.faults import SKIPPED, is_corruption, printable
from ringgossip.games.collecting.games import CHANGED, WAITING
from ringgossip.games.collecting.migrations import PROGRESS_MIGRATIONS
from ringgossip.games.collecting.source import Anchors

# Maximum number of left-out games to recheck per new version of a source. The scan that runs when the
# collector is idle covers the rest.
MAX_WAITING: Final = 2000
_IS_SKIPPED: Final = f"reason GLOB '{SKIPPED}*'"


class ProgressStore:
    """An SQLite database of how far each source has been read; it is recreated if damaged."""

    def __init__(self, path: Path) -> None:
        self._path = path
        # Counts how often progress was discarded. A pass that began before a reset must not record its
        # progress.
        self.resets = 0
        self._connect()

    def _connect(self) -> None:
        self._path.parent.mkdir(parents=True, exist_ok=True)
        if not exists(self._path):
            remove(self._path)
        try:
            self._database = self._open(self._path)
        except sqlite3.DatabaseError as error:
            if isinstance(error, sqlite3.OperationalError) and not is_corruption(error):
                raise
            remove(self._path)
            self._database = self._open(self._path)
        self._sql = self._database.execute
        self._inodes = inodes(self._path)

    def reopen_if_deleted(self) -> None:
        """Reopen the database if its files were deleted or replaced."""
        if inodes(self._path) != self._inodes:
            self._inodes = []
            self._database.close()
            self.resets += 1
            self._connect()

    @staticmethod
    def _open(path: Path) -> sqlite3.Connection:
        database = sqlite3.connect(path, isolation_level=None)
        try:
            database.execute("PRAGMA journal_mode = WAL")
            database.execute("PRAGMA synchronous = NORMAL")
            database.execute(SQLITE_FULL_SYNC)
            if database.execute("PRAGMA quick_check(1)").fetchone()[0] != "ok":
                raise sqlite3.DatabaseError(f"{path} is damaged")
            migrate(database, path, PROGRESS_MIGRATIONS)
        except BaseException:
            database.close()
            raise
        return database

    def close(self) -> None:
        """Close the file."""
        self._database.close()

    # --- sources ----------------------------------------------------------------------------

    def enter_epoch(self, source: str, epoch: str) -> None:
        """Forget how far a source was read if that was in another epoch, which is another database."""
        found = self._sql("SELECT epoch FROM epochs WHERE source = ?", (source,)).fetchone()
        if (found or ("",))[0] != epoch:
            for table in ("sources", "left_out"):
                self._sql(f"DELETE FROM {table} WHERE source = ?", (source,))
            self._sql("INSERT OR REPLACE INTO epochs VALUES(?, ?)", (source, epoch))

    def versions(self, source: str) -> tuple[int, int]:
        """Return (last version read, last version scanned for changed rows); -1 for none."""
        found = self._sql("SELECT version, checked FROM sources WHERE source = ?", (source,)).fetchone()
        return (-1, -1) if found is None else (int(found[0]), int(found[1]))

    def anchors(self, source: str) -> Anchors:
        """Return the source's anchors: (rowid, id) of the last row read and of a few earlier rows."""
        found = self._sql("SELECT anchors FROM sources WHERE source = ?", (source,)).fetchone()
        return [] if found is None else [(int(row), str(id_)) for row, id_ in json.loads(found[0])]

    def read(self, source: str, version: int, checked: int, anchors: Anchors, refused: str = "") -> None:
        """Record that all rows up to the first anchor were read."""
        self._sql(
            "INSERT OR REPLACE INTO sources VALUES(?, ?, ?, ?, ?)",
            (source, version, checked, json.dumps(anchors), refused),
        )

    def begin(self) -> None:
        """Begin a transaction, unless one is open."""
        if not self._database.in_transaction:
            self._sql("BEGIN")

    def commit(self) -> None:
        """Commit the open transaction, if any."""
        if self._database.in_transaction:
            self._sql("COMMIT")

    # --- games that are left out ----------------------------------------------------------------

    def leave_out(self, source: str, id_: Any, reason: str) -> None:
        """Record why a game is not collected."""
        waits = WAITING.index(reason) + 1 if reason in WAITING else 0
        self._sql(
            "INSERT INTO left_out VALUES(?, ?, ?, ?) ON CONFLICT DO UPDATE SET reason = excluded.reason, "
            "waits = excluded.waits WHERE reason != excluded.reason OR waits != excluded.waits",
            (source, id_, reason, waits),
        )

    def changed(self, source: str, id_: Any) -> None:
        """Queue a game for the next pass. A game that is left out keeps its reason until then."""
        self._sql(
            "INSERT INTO left_out VALUES(?, ?, ?, 1) ON CONFLICT DO UPDATE SET waits = 1",
            (source, id_, CHANGED),
        )

    def not_left_out(self, source: str, ids: Iterable[Any]) -> None:
        """Remove games from the left-out list."""
        self._database.executemany(
            "DELETE FROM left_out WHERE source = ? AND id = ?", [(source, id_) for id_ in ids]
        )

    def waiting(self, source: str) -> list[Any]:
        """Return the ids of the games to recheck (changed or incomplete), in the order of `WAITING`."""
        rows = self._sql(
            "SELECT id FROM left_out WHERE source = ? AND waits > 0 ORDER BY waits LIMIT ?",
            (source, MAX_WAITING),
        )
        return [row[0] for row in rows]

    def reasons(self, sources: Collection[str] | None = None) -> dict[str, int]:
        """Return how many games of these sources, or of all, are left out, by reason."""
        counts: Counter[str] = Counter()
        for source, reason, count in self._sql("SELECT source, reason, count(*) FROM left_out GROUP BY 1, 2"):
            if sources is None or source in sources:
                counts[reason] += count
        return dict(counts.most_common())

    def skipped(self, source: str, limit: int) -> list[tuple[str, str]]:
        """Return the id and the reason of games that could not be collected."""
        query = f"SELECT id, reason FROM left_out WHERE source = ? AND {_IS_SKIPPED} LIMIT ?"
        rows = self._sql(query, (source, limit))
        return [(printable(id_)[:100], reason.removeprefix(SKIPPED)) for id_, reason in rows]

    def retry_skipped(self) -> None:
        """Queue skipped games for another attempt: the limits or the software may have changed."""
        self._sql(f"DELETE FROM sources WHERE source IN (SELECT source FROM left_out WHERE {_IS_SKIPPED})")
        self._sql(f"DELETE FROM left_out WHERE {_IS_SKIPPED}")

    def refused(self) -> dict[str, str]:
        """Return the sources that cannot be collected at all, each with its reason."""
        return dict(self._sql("SELECT source, refused FROM sources WHERE refused != ''").fetchall())

    # --- collected databases -------------------------------------------------------------------

    def goes_to(self, name: str, source: str) -> None:
        """Record that a source has games for the collected database `name`."""
        self._sql("INSERT OR IGNORE INTO targets VALUES(?, ?)", (name, source))

    def targets(self) -> list[str]:
        """Return the names of all collected databases."""
        return [row[0] for row in self._sql("SELECT DISTINCT name FROM targets ORDER BY name")]

    def wrote(self, name: str, identity: str, commits: int) -> None:
        """Record a collected database's identity and commit count."""
        self._sql("INSERT OR REPLACE INTO written VALUES(?, ?, ?)", (name, identity, commits))

    def numbered(self, name: str, sequence: int) -> None:
        """Record the last sequence number assigned in a collected database."""
        self._sql("INSERT OR REPLACE INTO numbers VALUES(?, ?)", (name, sequence))

    def last_number(self, name: str) -> int:
        """Return the last sequence number assigned under this database name, also in earlier files."""
        found = self._sql("SELECT sequence FROM numbers WHERE name = ?", (name,)).fetchone()
        return 0 if found is None else int(found[0])

    def compare(self, name: str, identity: str, commits: int) -> None:
        """Reset the progress of a collected database's sources if it was replaced or has lost commits."""
        found = self._sql("SELECT identity, commits FROM written WHERE name = ?", (name,)).fetchone()
        if found is None or found[0] != identity or found[1] > commits:
            self._rewind(name)
            self.resets += found is not None
            self.wrote(name, identity, commits)

    def forget(self, name: str) -> None:
        """Forget a deleted database, except for its last number. Its sources are read again."""
        self._rewind(name)
        self.retry_skipped()  # Games may have been waiting for room under `max_databases`.
        self._sql("DELETE FROM written WHERE name = ?", (name,))
        self._sql("DELETE FROM targets WHERE name = ?", (name,))
        self.resets += 1

    def _rewind(self, name: str) -> None:
        self._sql("DELETE FROM sources WHERE source IN (SELECT source FROM targets WHERE name = ?)", (name,))


class Sequences:
    """The highest sequence number that readers of each collected database may have seen."""

    def __init__(self, folder: Path) -> None:
        self._path = folder.with_name(f"{folder.name}.sequences")

    def _read(self) -> dict[str, int]:
        try:
            return {name: int(number) for name, number in json.loads(self._path.read_bytes()).items()}
        except FileNotFoundError, ValueError, TypeError, AttributeError:
            return {}  # The loss is tolerable: the databases and `ProgressStore` also have the numbers.

    def last(self, name: str) -> int:
        """Return the highest number of this database; 0 if there was none."""
        return self._read().get(name, 0)

    def advance(self, name: str, sequence: int) -> None:
        """Record a number durably. Call this before any reader can see it."""
        numbers = self._read()
        if sequence > numbers.get(name, 0):
            with replacing(self._path) as new:
                new.write_text(json.dumps(numbers | {name: sequence}))
            sync(self._path.parent)


def sync(path: Path) -> None:
    """Flush a file or folder to disk."""
    with open_fd(path, os.O_RDONLY) as descriptor:
        sync_file(descriptor)


def inodes(path: Path) -> list[int | None]:
    """Return the inodes of a database and its journals; None for each that is missing."""
    found: list[int | None] = []
    for suffix in ("", "-wal", "-shm"):
        try:
            found.append(Path(f"{path}{suffix}").stat().st_ino)
        except FileNotFoundError:
            found.append(None)
    return found


def remove(path: Path) -> None:
    """Delete a database and its journals, those first: SQLite would apply them to the next file there."""
    for suffix in ("-journal", "-wal", "-shm", ""):
        Path(f"{path}{suffix}").unlink(missing_ok=True)
