"""Game databases for tests, and the writer process that the demo runs too."""

import random
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

from ringgossip.cli.demo.data import (
    add_games,
    count_committed,
    create_games_db,
    finish_games,
    read_committed,
)
from tests.helpers.waiting import until

__all__ = [
    "add_games",
    "count_committed",
    "create_games_db",
    "finish_games",
    "large_games",
    "read_committed",
    "start_writer",
    "stop",
]


def start_writer(
    path: Path, log: Path, journal_mode: str, *, seconds: float = 30.0, pause: float = 0.005, moves: int = 12
) -> subprocess.Popen[str]:
    """Start the writer program on `path` and return when its first commit is in `log`."""
    writer = subprocess.Popen(
        [
            *(sys.executable, "-m", "ringgossip.cli.demo.data", str(path), "--log", str(log)),
            *("--journal-mode", journal_mode, "--seconds", str(seconds)),
            *("--pause", str(pause), "--moves", str(moves)),
        ],
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        until(lambda: read_committed(log) or writer.poll() is not None, "the writer's first commit")
        assert read_committed(log), "the writer exited without a commit"
    except BaseException:
        stop(writer)
        raise
    return writer


def large_games(path: Path, count: int) -> Path:
    """Create and close a WAL database with `count` completed games of 40 KB each."""
    with closing(sqlite3.connect(path)) as database:
        database.execute("PRAGMA journal_mode=WAL")
        database.execute("CREATE TABLE games(game_id INTEGER PRIMARY KEY, game_status TEXT, body BLOB)")
        database.executemany(
            "INSERT INTO games VALUES(?, 'completed', randomblob(40000))",
            ((number,) for number in range(count)),
        )
        database.commit()
    return path


def stop(process: subprocess.Popen[str]) -> None:
    """Send SIGKILL to `process` and reap it."""
    process.kill()
    process.wait()
    if process.stdout is not None:
        process.stdout.close()


class RandomWriter:
    """Keeps a database open with random settings (WAL or rollback journal) and changes it at random."""

    def __init__(self, path: Path, rng: random.Random) -> None:
        self.path, self.rng = path, rng
        self.database = sqlite3.connect(path, isolation_level=None)
        self.database.execute(f"PRAGMA page_size={rng.choice((512, 4096, 16384))}")
        self.database.execute(f"PRAGMA journal_mode={rng.choice(('WAL', 'WAL', 'WAL', 'DELETE'))}")
        self.database.execute(f"PRAGMA wal_autocheckpoint={rng.choice((10, 100, 1000))}")
        self.database.execute("CREATE TABLE games(game_id TEXT PRIMARY KEY, game_status TEXT, moves BLOB)")
        self.play(60)

    def play(self, games: int) -> None:
        rows = [(f"{self.rng.getrandbits(64):x}", self.rng.randbytes(20_000)) for _ in range(games)]
        with self.database:
            self.database.execute("BEGIN")
            self.database.executemany("INSERT INTO games VALUES(?, 'completed', ?)", rows)

    def change(self) -> None:
        match self.rng.randrange(8):
            case 0:
                self.database.execute("DELETE FROM games WHERE rowid % 9 = ?", (self.rng.randrange(9),))
            case 1:
                self.database.execute("UPDATE games SET game_status = 'finished' WHERE rowid % 7 = 1")
            case 2:
                self.database.execute("VACUUM")
            case 3:
                self.database.execute("PRAGMA wal_checkpoint(TRUNCATE)")
            case _:
                self.play(self.rng.randint(1, 6))

    def rows(self) -> list[tuple[object, ...]]:
        return self.database.execute("SELECT * FROM games ORDER BY game_id").fetchall()
