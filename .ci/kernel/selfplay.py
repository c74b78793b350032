"""A stand-in for the user's program. `selfplay.py DATABASE` plays until the file `stop-selfplay` appears.

Like many programs, it syncs only at checkpoints of its WAL. So a power cut takes its last games from it.
"""

import sqlite3
import sys
import time
from contextlib import closing
from pathlib import Path

FIRST_GAMES = 300  # 6 MB. Holders keep a spare, or make a reflink, only from 4 MiB on.
RECORD = "INSERT INTO games VALUES (hex(randomblob(8)), 'completed', randomblob(20000))"
STOP = Path("stop-selfplay")


def play(path: str) -> None:
    with closing(sqlite3.connect(path, timeout=300)) as database:
        database.execute("PRAGMA journal_mode=WAL")
        database.execute("PRAGMA synchronous=NORMAL")
        database.execute("CREATE TABLE IF NOT EXISTS games(game_id TEXT PRIMARY KEY, game_status, moves)")
        [count] = database.execute("SELECT count(*) FROM games").fetchone()
        with database:
            database.executemany(RECORD, [()] * (FIRST_GAMES - count))
        print("selfplay: playing", flush=True)
        while not STOP.exists():
            with database:
                database.execute(RECORD)
            time.sleep(1)
    STOP.unlink()


if __name__ == "__main__":
    play(sys.argv[1])
