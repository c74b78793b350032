"""The programs that record games in SQLite, and those that read them."""

import json
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import trio

from ringgossip.simulation.explore.drawing import Data
from tests.helpers.virtual.connection import Connection
from tests.helpers.virtual.files import GAMES, MOVES, content, labels, labels_in
from tests.helpers.virtual.history import Finding, History
from tests.helpers.virtual.virtual_time import touch

_LOCK_TIMEOUT = 60  # real seconds for which a writer waits for the snapshot helper
_POSITION_BYTES = 3000  # one row in each page
_SPILL = ("PRAGMA cache_size=1", "UPDATE positions SET board = randomblob(length(board)) WHERE rowid < 50")
# What a reader does before it reads. Only the first two open the file read-only.
READERS = {
    "read-only": (),
    "in one transaction": ("BEGIN",),
    "with write access": (),
    "setting WAL mode": ("PRAGMA journal_mode=WAL",),
    "adding a column": ("ALTER TABLE games ADD COLUMN seen",),
    "and died": ("BEGIN IMMEDIATE", *_SPILL),
}
_HARMLESS = ("duplicate column", "database is locked", "readonly database")


class Recorders:
    """The writers of one machine's databases."""

    def __init__(self, history: History, new_label: Callable[[Path], str]) -> None:
        self._history, self._new_label = history, new_label
        self._connected: dict[Path, Connection] = {}

    def record(self, path: Path, keys: Data) -> None:
        """Delete the oldest `delete_games` and add `games`, in one transaction."""
        before, dies = labels_in(path), keys.get("how") == "and died"
        database = self._connected.pop(path, None) or self._connect(path, keys)
        database.execute("BEGIN IMMEDIATE")
        self._create_tables(database, keys.get("size", 0))
        self._play(database, path, keys)
        if dies:
            self._history.reached["writer died in a transaction"] += 1
            for statement in _SPILL:
                database.execute(statement)
            database.kill()
            if not before:  # Switching a new file to WAL mode has committed a database without tables.
                self._history.states.add(content(path))
            return
        database.execute("COMMIT")
        if "then" in keys:
            list(database.execute(keys["then"]))
        if keys.get("connected"):
            self._history.reached["writer stayed connected"] += 1
            self._connected[path] = database
        else:
            database.close()
            touch(path)
        self._history.states.add(state := content(path))
        for label in before.difference(labels(state)):
            self._history.reached["games deleted"] += 1
            self._history.items[label].is_deleted = True

    def close(self) -> None:
        """End the writers that stayed connected."""
        while self._connected:
            self._connected.popitem()[1].close()

    @staticmethod
    def _connect(path: Path, keys: Data) -> Connection | sqlite3.Connection:
        if keys.get("connected") or keys.get("how") == "and died":
            database = Connection(path, timeout=_LOCK_TIMEOUT)
        else:
            database = sqlite3.connect(path, timeout=_LOCK_TIMEOUT, isolation_level=None)  # Saves a process.
        database.execute("PRAGMA synchronous=OFF")
        if "pragma" in keys:
            list(database.execute(f"PRAGMA {keys['pragma']}"))
        if keys.get("wal"):
            list(database.execute("PRAGMA journal_mode=WAL"))
        return database

    @staticmethod
    def _create_tables(database: Connection | sqlite3.Connection, size: int) -> None:
        """Put `size` bytes between games and their moves, so that each game spans two chunks."""
        if list(database.execute("SELECT 1 FROM sqlite_master")):
            return
        database.execute(
            "CREATE TABLE games(game_id INTEGER PRIMARY KEY AUTOINCREMENT,"
            " board_type, num_players, game_status, total_moves, label)"
        )
        database.execute("CREATE TABLE positions(board)")
        database.execute(
            "WITH RECURSIVE numbers(n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM numbers LIMIT ?)"
            " INSERT INTO positions SELECT randomblob(?) FROM numbers",
            [size // 4096, _POSITION_BYTES],
        )
        database.execute("CREATE TABLE game_moves(game_id, move_number, move_json)")

    def _play(self, database: Connection | sqlite3.Connection, path: Path, keys: Data) -> None:
        oldest = "SELECT game_id FROM games LIMIT ?"
        for table in ("game_moves", "games"):
            database.execute(
                f"DELETE FROM {table} WHERE game_id IN ({oldest})", [keys.get("delete_games", 0)]
            )
        for _ in range(keys["games"]):
            label = self._new_label(path)
            database.execute("INSERT INTO games VALUES(NULL, 'hex8', 2, 'completed', ?, ?)", [MOVES, label])
            database.execute(
                "INSERT INTO game_moves"
                " SELECT (SELECT max(game_id) FROM games), key, value FROM json_each(?)",
                [json.dumps([{"to": label}] * MOVES)],
            )


async def read_games(machine: str, path: Path, keys: Data, history: History, *, is_renamed: bool) -> None:
    """Connect to a database, and read all games at once and after `seconds`, as a training program does.

    If the player has renamed the file, the delivery's thread may remove it at any moment, as on a shared
    disk. The reader must then neither fail nor create an empty file.
    """
    how = keys.get("how", "read-only")
    history.reached[f"connected {how}"] += 1

    def run(statement: str) -> list[list[str]] | None:
        try:
            return database.execute(statement)
        except sqlite3.Error as error:
            is_gone = is_renamed and "unable to open" in str(error) and not path.exists()
            if not is_gone and not any(text in str(error) for text in _HARMLESS):
                history.findings.append(Finding("reader failed", machine, path.name, str(error)))
            return None

    mode = "ro" if how in list(READERS)[:2] else "rw" if is_renamed else "rwc"
    with closing(Connection(path, mode)) as database:
        for statement in READERS[how]:
            run(statement)
        if how == "and died":
            database.kill()
            return
        for pause in (0, keys.get("seconds", 0)):
            await trio.sleep(pause)
            rows = run(GAMES)
            if rows is not None and " ".join(label for (label,) in rows).encode() not in history.states:
                history.findings.append(Finding("reader failed", machine, path.name, "no committed state"))
