"""Databases of games as self-play nodes write them, in each version of their schema."""

import json
import random
import sqlite3
import sys
import time
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path
from typing import Any

NEWEST = 18

# The columns that each schema version added, by table.
ADDED: dict[int, dict[str, str]] = {
    1: {
        "games": "game_id TEXT PRIMARY KEY, board_type TEXT NOT NULL, num_players INTEGER NOT NULL, "
        "created_at TEXT NOT NULL, completed_at TEXT, game_status TEXT NOT NULL, winner INTEGER, "
        "total_moves INTEGER NOT NULL, source TEXT, schema_version INTEGER NOT NULL",
        "game_players": "game_id TEXT NOT NULL, player_number INTEGER NOT NULL, player_type TEXT NOT NULL, "
        "PRIMARY KEY(game_id, player_number)",
        "game_initial_state": "game_id TEXT PRIMARY KEY, initial_state_json TEXT NOT NULL",
        "game_moves": "game_id TEXT NOT NULL, move_number INTEGER NOT NULL, player INTEGER NOT NULL, "
        "move_json TEXT NOT NULL, timestamp TEXT, think_time_ms INTEGER, PRIMARY KEY(game_id, move_number)",
        "game_choices": "game_id TEXT NOT NULL, move_number INTEGER NOT NULL, choice_type TEXT NOT NULL, "
        "PRIMARY KEY(game_id, move_number, choice_type)",
    },
    2: {"games": "time_control_type TEXT DEFAULT 'none'", "game_moves": "engine_eval REAL"},
    3: {
        "game_history_entries": "game_id TEXT NOT NULL, move_number INTEGER NOT NULL, state TEXT, "
        "PRIMARY KEY(game_id, move_number)"
    },
    5: {"games": "metadata_json TEXT"},
    8: {"game_nnue_features": "id INTEGER PRIMARY KEY AUTOINCREMENT, game_id TEXT NOT NULL, features BLOB"},
    9: {"games": "quality_score REAL"},
    10: {"game_moves": "move_probs TEXT"},
    13: {"games": "parity_status TEXT DEFAULT 'pending'"},
    14: {"orphaned_games": "game_id TEXT PRIMARY KEY, reason TEXT"},
    18: {"game_moves": "heuristic_features TEXT"},
}
_TRIGGER = """
CREATE TRIGGER refuse_games_without_moves BEFORE INSERT ON games
WHEN NEW.game_status = 'completed' BEGIN SELECT RAISE(ABORT, 'no moves'); END
"""


def moves_of(content: int, length: int = 6) -> list[dict[str, Any]]:
    """Return the moves of a game; another number gives another game."""
    made = random.Random(content)
    return [{"type": "place", "player": at % 2 + 1, "to": made.getrandbits(30)} for at in range(length)]


class Selfplay:
    """One node's database."""

    def __init__(self, path: Path, version: int = NEWEST, *, mode: str = "delete") -> None:
        self.path = path
        self.version = version
        with closing(self.open()) as database:
            database.execute(f"PRAGMA journal_mode = {mode}")
            database.execute("CREATE TABLE schema_metadata(key TEXT PRIMARY KEY, value TEXT NOT NULL)")
            database.execute("INSERT INTO schema_metadata VALUES('schema_version', ?)", (str(version),))
            for number in range(1, version + 1):
                self._add(database, ADDED.get(number, {}))
            if version >= 14:
                database.execute(_TRIGGER)

    @staticmethod
    def _add(database: sqlite3.Connection, added: dict[str, str]) -> None:
        for table, columns in added.items():
            if database.execute("SELECT 1 FROM sqlite_master WHERE name = ?", (table,)).fetchone():
                database.execute(f"ALTER TABLE {table} ADD COLUMN {columns}")
            else:
                link = ", FOREIGN KEY(game_id) REFERENCES games(game_id) ON DELETE CASCADE"
                plain = table in ("games", "orphaned_games")
                database.execute(f"CREATE TABLE {table}({columns}{'' if plain else link})")

    def open(self) -> sqlite3.Connection:
        """Open a connection in autocommit mode."""
        database = sqlite3.connect(self.path, isolation_level=None, timeout=30)
        database.execute("PRAGMA synchronous = OFF")  # No test cuts the power.
        return database

    def play(self, id_: str, content: int, **changed: Any) -> None:
        """Write a whole game in one transaction; `changed` are columns of its row."""
        with closing(self.open()) as database:
            database.execute("BEGIN IMMEDIATE")
            self.write(database, id_, content, **changed)
            database.execute("COMMIT")

    def write(self, database: sqlite3.Connection, id_: str, content: int, **changed: Any) -> None:
        """Write a game; ids, times and think times differ each time."""
        moves = moves_of(content)
        passing = random.getrandbits(40)
        row = {
            "game_id": id_,
            "board_type": "hex8",
            "num_players": 2,
            "created_at": f"{passing}",
            "game_status": "completed",
            "total_moves": len(moves),
            "schema_version": self.version,
            **changed,
        }
        database.execute("DELETE FROM games WHERE game_id = ?", (id_,))
        for table in (
            "game_players",
            "game_initial_state",
            "game_moves",
            "game_history_entries",
            "game_nnue_features",
        ):
            if self._has(database, table):
                database.execute(f"DELETE FROM {table} WHERE game_id = ?", (id_,))
        # Insert as active and then update: a trigger rejects inserts of completed games.
        self._insert(database, "games", [{**row, "game_status": "active"}])
        database.execute("UPDATE games SET game_status = ? WHERE game_id = ?", (row["game_status"], id_))
        self._insert(
            database,
            "game_players",
            [{"game_id": id_, "player_number": at, "player_type": "ai"} for at in (1, 2)],
        )
        self._insert(database, "game_initial_state", [{"game_id": id_, "initial_state_json": "{}"}])
        rows = [
            {
                "game_id": id_,
                "move_number": at,
                "player": move["player"],
                "move_json": json.dumps({"id": f"{passing}-{at}", "thinkTime": passing, **move}),
                "timestamp": f"{passing}",
            }
            for at, move in enumerate(moves)
        ]
        self._insert(database, "game_moves", rows)
        if self._has(database, "game_history_entries"):
            self._insert(database, "game_history_entries", [{"game_id": id_, "move_number": 0, "state": "s"}])
        if self._has(database, "game_nnue_features"):
            self._insert(database, "game_nnue_features", [{"game_id": id_, "features": b"f"}] * 2)

    @staticmethod
    def _has(database: sqlite3.Connection, table: str) -> bool:
        return bool(database.execute(f"PRAGMA table_info({table})").fetchall())

    @staticmethod
    def _insert(database: sqlite3.Connection, table: str, rows: Iterable[dict[str, Any]]) -> None:
        for row in rows:
            marks = ", ".join("?" * len(row))
            database.execute(f"INSERT INTO {table}({', '.join(row)}) VALUES({marks})", tuple(row.values()))

    def ask(self, query: str, *given: Any) -> list[Any]:
        """Run one statement and return its rows."""
        with closing(self.open()) as database:
            return database.execute(query, given).fetchall()


def play_for_ever(path: Path, log: Path, seed: int) -> None:
    """Write games move by move, as live games are written; after each commit of a whole one, log its id."""
    node, made = Selfplay(path, mode="wal"), random.Random(seed)
    with closing(node.open()) as database, log.open("a") as committed:
        while True:
            id_, content = f"{seed}-{made.getrandbits(40)}", made.getrandbits(40)
            database.execute("BEGIN IMMEDIATE")
            node.write(database, id_, content, game_status="active", total_moves=0)
            database.execute("DELETE FROM game_moves WHERE game_id = ? AND move_number > 2", (id_,))
            database.execute("COMMIT")
            time.sleep(0.01)
            if made.random() < 0.2:
                database.execute("DELETE FROM games WHERE game_id = ?", (id_,))  # An aborted game.
                database.execute("DELETE FROM game_moves WHERE game_id = ?", (id_,))
                continue
            database.execute("BEGIN IMMEDIATE")
            node.write(database, id_, content)
            database.execute("COMMIT")
            committed.write(f"{id_} {content}\n")
            committed.flush()


if __name__ == "__main__":
    play_for_ever(Path(sys.argv[1]), Path(sys.argv[2]), int(sys.argv[3]))
