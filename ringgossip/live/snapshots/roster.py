"""Find the finished games that were deleted since the last published version, however many were added.

A game is known by the CRC-32 of its id, so an edit, `INSERT OR REPLACE` or `VACUUM` deletes nothing. Ids come
in *runs*, which `counting.py` keeps while their pages are unchanged. Only runs that differ are compared, so
a deleted game is missed only if another in those runs has the same checksum.

The roster is in memory, at 12 bytes a game. Each version's `FinishedGames` is stored. After a restart, a
database whose games do not begin with the summarised ones counts as having lost a game of that very version.
"""

import sqlite3
from array import array
from collections.abc import Iterable
from itertools import repeat
from typing import Final, NamedTuple
from zlib import crc32

from ringgossip.content.chunks import hash_bytes
from ringgossip.content.descent import NO_DELETION, Deletion
from ringgossip.content.kinds.games import Queryable

_RUN_GAMES: Final = 4096  # if the table is read without regard to its pages
_MAX_ROWID: Final = 2**63 - 1
IN_PROGRESS: Final = frozenset(
    {
        "none",
        "active",
        "in_progress",
        "ongoing",
        "paused",
        "pending",
        "playing",
        "running",
        "started",
        "waiting",
    }
)
# Programs have many words for a finished game, so any other status counts as one.
_UNFINISHED: Final = (
    *sorted(IN_PROGRESS),
    "abandoned",
    "aborted",
    "canceled",
    "cancelled",
    "error",
    "failed",
)

Run = bytes  # the packed checksums of some finished games, in the order of the table


class FinishedGames(NamedTuple):
    """The finished games of one version."""

    games: int
    digest: bytes


def summarise(runs: list[Run], limit: int | None = None) -> FinishedGames:
    """Return the summary of all games, or of the first `limit`."""
    ids = _ids(b"".join(runs))[:limit]
    return FinishedGames(len(ids), hash_bytes(ids.cast("B"))[:16])


class Roster:
    """The finished games of one database, each with the first version that is known to have it."""

    def __init__(self) -> None:
        self._name = ""
        self._published: FinishedGames | None = None
        self._since: dict[Run, array[int]] = {}  # for each game of `_published`, a sequence
        self._last_snapshot: tuple[FinishedGames, list[Run]] | None = None

    def published(self, name: str, sequence: int, summary: FinishedGames | None) -> None:
        """Set the version to compare with. The last snapshot may never have been published."""
        if name != self._name:
            self._name = name
            self._published = None
            self._since = {}  # Each name has its own sequences.
        if summary == self._published:
            return
        self._published = summary
        if self._last_snapshot is None or self._last_snapshot[0] != summary:
            self._since = {}
            return
        runs = self._last_snapshot[1]
        moved = self._outside(runs)
        self._since = {
            run: self._since.get(run) or array("Q", map(moved.get, _ids(run), repeat(sequence)))
            for run in runs
        }

    def compare(self, runs: list[Run], summary: FinishedGames, sequence: int, emptied: Run = b"") -> Deletion:
        """Return what a finished snapshot lacks of the published version, whose sequence is given.

        The `emptied` games count as deleted, although their ids are still there.
        """
        self._last_snapshot = summary, runs
        if self._published is None:
            return NO_DELETION
        if not self._since:
            before = self._published
            self._published = None  # So the next `published` fills the roster.
            has_all = summarise(runs, before.games) == before and not emptied
            return NO_DELETION if has_all else Deletion(1, sequence)
        moved = self._outside(runs)
        present = _ids(b"".join(run for run in runs if run not in self._since))
        missing = {game: moved[game] for game in set(moved).difference(present)}
        for game in _ids(emptied):
            missing[game] = self._first_version(game) or sequence
        return Deletion(len(missing), max(missing.values(), default=0))

    def _first_version(self, game: int) -> int | None:
        for run, sequences in self._since.items():
            if game in _ids(run):
                return sequences[_ids(run).tolist().index(game)]
        return None

    def _outside(self, runs: Iterable[Run]) -> dict[int, int]:
        """Return the games of the published runs that are not among `runs`, each with its sequence."""
        unchanged = set(runs)
        games: dict[int, int] = {}
        for run, sequences in self._since.items():
            if run not in unchanged:
                games.update(zip(_ids(run), sequences, strict=True))
        return games


def _ids(run: Run) -> memoryview:
    return memoryview(run).cast("I")


# --- reading ids ----------------------------------------------------------------------------------


def read_run(database: Queryable, first: int, last: int) -> Run:
    """Return the finished games in a range of rowids. Raises `sqlite3.Error`."""
    return _read(database, f"_rowid_ BETWEEN {first} AND {last}")


def read_game(database: Queryable, column: str, value: object) -> Run:
    """Return the finished game with this primary key, if there is one. Raises `sqlite3.Error`."""
    return _read(database, f"{_column(column)} = ?", (value,), hint="")


def read_runs(database: Queryable) -> list[Run] | None:
    """Return all finished games; None if they have no ids that can be read."""
    try:
        parts = [f"_rowid_ BETWEEN {first} AND {last}" for first, last in _ranges(database)]
        return [_read(database, part) for part in parts or ["1"]]
    except sqlite3.Error:
        return None


def _ranges(database: Queryable) -> list[tuple[int, int]]:
    """Split the rowids, which bounds the memory of a query. Return nothing if the games have no rowids."""
    query = f"SELECT _rowid_ FROM games WHERE _rowid_ >= ? ORDER BY 1 LIMIT 1 OFFSET {_RUN_GAMES}"
    try:
        first = database.execute("SELECT min(_rowid_) FROM games").fetchone()[0]
    except sqlite3.OperationalError:
        return []
    ranges = []
    while isinstance(first, int):
        row = database.execute(query, (first,)).fetchone()
        following = row[0] if row and isinstance(row[0], int) and row[0] > first else None
        ranges.append((first, _MAX_ROWID if following is None else following - 1))
        first = following
    return ranges


def _column(name: str) -> str:
    return f"games.{quoted(name)}"


def quoted(name: str) -> str:
    """Return a name as an SQL identifier."""
    return '"' + name.replace('"', '""') + '"'


def _read(
    database: Queryable, condition: str, values: tuple[object, ...] = (), *, hint: str = "NOT INDEXED"
) -> Run:
    columns = {row[1]: row[5] for row in database.execute("PRAGMA table_info(games)")}
    primary_key = [name for name, position in columns.items() if position]
    key = [name for name in columns if name.lower() == "game_id"] or primary_key or ["_rowid_"]
    game = " || '-' || ".join(f"hex({_column(name)})" for name in key)
    if "game_status" in columns:
        condition += f" AND lower(game_status) NOT IN {_UNFINISHED}"
    # One row for all ids: `LibraryConnection` is slow for each row.
    query = f"SELECT group_concat({game}) FROM games {hint} WHERE {condition}"
    [ids] = database.execute(query, values).fetchone()
    return array("I", map(crc32, ids.encode().split(b","))).tobytes() if ids else b""
