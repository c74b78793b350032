"""What programs read a collected database with: how much it has, and what came since.

Every answer is read from the file when it is asked for, in a short transaction, so
that nobody is held up. Programs may as well open the file themselves: it is SQLite.
"""

import sqlite3
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import quote

from ringgossip.content.kinds.games import uri_of
from ringgossip.content.metadata import BOARDS, PLAYERS
from ringgossip.errors import OperationFailed, UsageError

FOLDER: Final = "collected"
BOARD_ALIASES: Final = {"hex": "hexagonal", "sq8": "square8", "sq19": "square19"}
_PAGE: Final = 1000


class CollectedGame(NamedTuple):
    """One game that came or changed; `revision` is 1 when it is new."""

    sequence: int
    game_id: Any
    revision: int
    origin: str
    artifact: str
    version: int


class Collected:
    """One collected database. It may be empty, and its file missing, until the first game is here."""

    def __init__(self, path: Path) -> None:
        self._path = path

    @property
    def path(self) -> Path:
        """Where the file is, or will be."""
        return self._path

    @property
    def games(self) -> int:
        """How many games it has."""
        return int(self._ask("SELECT coalesce(sum(games), 0) FROM collected_origins", 0))

    @property
    def sequence(self) -> int:
        """The number of the last game that came or changed; 0 if there is none."""
        return int(self._ask("SELECT coalesce(max(sequence), 0) FROM collected_games", 0))

    @property
    def origins(self) -> Mapping[str, int]:
        """How many of the games came from each node."""
        with closing(self._open()) as database:
            return dict(
                self._rows(database, "SELECT origin, sum(games) FROM collected_origins GROUP BY origin")
            )

    def since(self, sequence: int = 0) -> Iterator[CollectedGame]:
        """Yield the games that came or changed after `sequence`, in that order, up to the last of now.

        A game that changed again meanwhile is left out: it comes with the next call.
        """
        last = self.sequence
        query = (
            "SELECT sequence, game_id, revision, origin, artifact, version FROM collected_games "
            f"WHERE sequence > ? AND sequence <= ? ORDER BY sequence LIMIT {_PAGE}"
        )
        while sequence < last:
            with closing(self._open()) as database:
                rows = self._rows(database, query, sequence, last)
            if not rows:
                return
            for row in rows:
                yield CollectedGame(*row)
            sequence = rows[-1][0]

    def as_dict(self) -> dict[str, Any]:
        """Return what it has as plain data."""
        return {
            "name": self._path.stem,
            "path": str(self._path),
            "games": self.games,
            "sequence": self.sequence,
            "origins": dict(self.origins),
        }

    def __repr__(self) -> str:
        return f"Collected({str(self._path)!r})"

    def _ask(self, query: str, default: Any) -> Any:
        with closing(self._open()) as database:
            rows = self._rows(database, query)
        return rows[0][0] if rows else default

    def _open(self) -> sqlite3.Connection:
        if not self._path.exists():
            return sqlite3.connect(":memory:")
        return sqlite3.connect(f"{uri_of(self._path)}?mode=ro", uri=True, isolation_level=None, timeout=5.0)

    def _rows(self, database: sqlite3.Connection, query: str, *given: Any) -> list[Any]:
        try:
            return database.execute(query, given).fetchall()
        except sqlite3.OperationalError as problem:
            if "no such table" in str(problem):
                return []  # It is being made.
            raise OperationFailed(f"{self._path} cannot be read: {problem}") from None
        except sqlite3.DatabaseError as problem:
            raise OperationFailed(f"{self._path} cannot be read: {problem}") from None


def database_name(table: str, values: list[Any]) -> str:
    """Return the name of the collected database for these values, without `.db`; empty if there is none."""
    if table != "games":
        return "_".join(
            quote(str(value), safe="", errors="surrogateescape")[:60] for value in (table, *values)
        )
    board, players = values
    board = BOARD_ALIASES.get(str(board), str(board))
    # Others wrote these: each name that is let through becomes a file.
    return f"{board}_{int(players)}p" if board in BOARDS and players in PLAYERS else ""


def pick(
    told: Mapping[str, Any] | None,
    board_type: str | None = None,
    num_players: int | None = None,
    table: str = "games",
    by: Iterable[Any] = (),
) -> Collected:
    """Return one of the collected databases that a peer's status tells of.

    Raises `OperationFailed` where nothing is collected, `UsageError` for values that name nothing.
    """
    values = [board_type, num_players] if table == "games" else list(by)
    if not told or not told["enabled"]:
        raise OperationFailed("this peer collects no games: write `collect: true` in its node.yaml")
    name = database_name(table, values)
    if not name:
        raise UsageError("say whose games: for example board_type='hex8', num_players=2")
    return Collected(Path(told["folder"], f"{name}.db"))
