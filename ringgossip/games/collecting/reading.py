"""The API for reading a collected database: game counts, and the games added since a sequence number.

Every call reads the file in one short transaction, so it does not block the collector. The file is an
ordinary SQLite database, which programs may also open directly.
"""

import hashlib
import re
import sqlite3
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import quote

from ringgossip.content.kinds.games import uri_of
from ringgossip.content.user_metadata import check_board_type, check_num_players
from ringgossip.errors import OperationFailed, UsageError
from ringgossip.filters import BOARD_ALIASES

_PLAIN_BOARD: Final = re.compile(r"[a-z0-9][a-z0-9_.-]*")
_WHOLE_NUMBER: Final = re.compile(r"([0-9]{1,9})(?:\.0)?")
_PAGE: Final = 1000


class CollectedGame(NamedTuple):
    """A game that was added or changed; `revision` is 1 for a new game."""

    sequence: int
    game_id: Any
    revision: int
    origin: str
    artifact: str
    version: int


class Collected:
    """One collected database. Until its first game is collected, it is empty and its file may not exist."""

    def __init__(self, path: Path) -> None:
        self._path = path

    @property
    def path(self) -> Path:
        """The path of the database file, which may not exist yet."""
        return self._path

    @property
    def games(self) -> int:
        """The number of games."""
        return self._number("SELECT coalesce(sum(games), 0) FROM collected_origins")

    @property
    def sequence(self) -> int:
        """The sequence number of the last game added or changed; 0 if there is none."""
        return self._number("SELECT coalesce(max(sequence), 0) FROM collected_games")

    @property
    def origins(self) -> Mapping[str, int]:
        """The number of games from each origin node."""
        return dict(self._rows("SELECT origin, sum(games) FROM collected_origins GROUP BY origin"))

    def since(self, sequence: int = 0) -> Iterator[CollectedGame]:
        """Yield the games added or changed after `sequence`, oldest first, up to the current last one.

        A game that changes again during the iteration may be left for the next call.
        """
        last = self.sequence
        query = (
            "SELECT sequence, game_id, revision, origin, artifact, version FROM collected_games "
            f"WHERE sequence > ? AND sequence <= ? ORDER BY sequence LIMIT {_PAGE}"
        )
        while sequence < last:
            rows = self._rows(query, sequence, last)
            if not rows:
                return
            for row in rows:
                yield CollectedGame(*row)
            sequence = rows[-1][0]

    def as_dict(self) -> dict[str, Any]:
        """Return a JSON-serialisable summary."""
        return {
            "name": self._path.stem,
            "path": str(self._path),
            "games": self.games,
            "sequence": self.sequence,
            "origins": dict(self.origins),
        }

    def __repr__(self) -> str:
        return f"Collected({str(self._path)!r})"

    def _number(self, query: str) -> int:
        rows = self._rows(query)
        return int(rows[0][0]) if rows else 0

    def _open(self) -> sqlite3.Connection:
        if not self._path.exists():
            return sqlite3.connect(":memory:")
        return sqlite3.connect(f"{uri_of(self._path)}?mode=ro", uri=True, isolation_level=None, timeout=5.0)

    def _rows(self, query: str, *given: Any) -> list[Any]:
        with closing(self._open()) as database:
            try:
                return database.execute(query, given).fetchall()
            except sqlite3.DatabaseError as problem:
                if isinstance(problem, sqlite3.OperationalError) and "no such table" in str(problem):
                    return []  # The database is still being created.
                raise OperationFailed(f"{self._path} cannot be read: {problem}") from None


def database_name(table: str, values: list[Any]) -> str:
    """Return the name of the collected database for these values, without `.db`; empty if there is none."""
    if table != "games":
        return "_".join(
            quote(str(value), safe="", errors="surrogateescape")[:60] for value in (table, *values)
        )
    board, players = values
    # SQLite's columns are loosely typed: a board may be the number 19, and a count the text "2".
    count = _WHOLE_NUMBER.fullmatch(str(players))
    try:
        stem = board_stem(str(board) if type(board) is int else board)
        return f"{stem}_{check_num_players(int(count[1]) if count else 0)}p"
    except UsageError:
        return ""


def board_stem(board: str) -> str:
    """Return the part of a file name that stands for this board. Raises `UsageError` for an invalid board.

    Boards come from other nodes. Any that is not plain lowercase ASCII gets a hash, so that the names stay
    inside the folder, and differ on file systems that ignore case or normalise Unicode.
    """
    board = BOARD_ALIASES.get(check_board_type(board), board)
    if _PLAIN_BOARD.fullmatch(board):
        return board
    readable = "-".join(re.findall(r"[a-z0-9]+", board.encode("ascii", "replace").decode().lower()))
    return f"{readable or 'board'}~{hashlib.sha256(board.encode()).hexdigest()[:12]}"


def pick(
    status: Mapping[str, Any] | None,
    board_type: str | None = None,
    num_players: int | None = None,
    table: str = "games",
    by: Iterable[Any] = (),
) -> Collected:
    """Select a collected database, given the `collected` block of a peer's status.

    Raises `OperationFailed` if the peer does not collect, and `UsageError` if the values name no database.
    """
    values = [board_type, num_players] if table == "games" else list(by)
    if not status or not status["enabled"]:
        raise OperationFailed("this peer collects no games: write `collect: true` in its node.yaml")
    name = database_name(table, values)
    if not name:
        raise UsageError("no such collected database: give for example board_type='hex8', num_players=2")
    return Collected(Path(status["folder"], f"{name}.db"))
