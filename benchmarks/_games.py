"""Game databases like those of self-play programs: JSON values, and random text keys that scatter writes."""

import contextlib
import json
import random
import sqlite3
import uuid
from pathlib import Path

SCHEMA = """
CREATE TABLE IF NOT EXISTS games (game_id TEXT PRIMARY KEY, board_type TEXT, num_players INTEGER,
    created_at TEXT, game_status TEXT, winner INTEGER, total_moves INTEGER, metadata_json TEXT);
CREATE INDEX IF NOT EXISTS games_by_board ON games(board_type, num_players);
CREATE TABLE IF NOT EXISTS game_players (game_id TEXT, player_number INTEGER, player_type TEXT,
    PRIMARY KEY (game_id, player_number));
CREATE TABLE IF NOT EXISTS game_initial_state (game_id TEXT PRIMARY KEY, initial_state_json TEXT);
CREATE TABLE IF NOT EXISTS game_moves (game_id TEXT, move_number INTEGER, turn_number INTEGER,
    player INTEGER, move_type TEXT, move_json TEXT, timestamp TEXT, think_time_ms INTEGER, move_probs TEXT,
    PRIMARY KEY (game_id, move_number));
CREATE INDEX IF NOT EXISTS moves_by_turn ON game_moves(game_id, turn_number);
"""
MOVES = 40
_ROWS_PER_GAME = {"games": 1, "game_players": 2, "game_initial_state": 1, "game_moves": MOVES}


def insert_game(database: sqlite3.Connection, rng: random.Random) -> None:
    """Insert one game of about 24 KB; the caller commits."""
    game = str(uuid.UUID(int=rng.getrandbits(128), version=4))
    at = f"2026-01-{rng.randrange(1, 29):02}T{rng.randrange(24):02}:{rng.randrange(60):02}:00"
    database.execute(
        "INSERT INTO games (game_id, board_type, num_players, created_at, game_status, winner, total_moves,"
        " metadata_json) VALUES (?,'hex8',2,?,'completed',?,?,?)",
        (game, at, rng.randrange(2), MOVES, json.dumps({"seed": rng.random()})),
    )
    database.executemany("INSERT INTO game_players VALUES (?,?,'ai')", [(game, 1), (game, 2)])
    board = json.dumps({"board": [rng.randrange(3) for _ in range(400)]})
    database.execute("INSERT INTO game_initial_state VALUES (?,?)", (game, board))
    database.executemany(
        "INSERT INTO game_moves VALUES (?,?,?,?,'place',?,?,?,?)",
        [(game, n, n, n % 2, _move(rng), at, rng.randrange(900), _policy(rng)) for n in range(MOVES)],
    )


def add_games(path: Path, count: int, rng: random.Random) -> None:
    """Commit `count` games to a WAL database, which is created if necessary."""
    with contextlib.closing(sqlite3.connect(path)) as database:
        database.execute("PRAGMA journal_mode=WAL")
        database.executescript(SCHEMA)
        for _ in range(count):
            insert_game(database, rng)
        database.commit()


def build(path: Path, size: int) -> None:
    """Create a WAL database of `size` bytes, by repeating up to 2,000 games under new keys."""
    unfinished = path.with_suffix(".tmp")
    unfinished.unlink(missing_ok=True)
    rng, games = random.Random(1), min(2000, 1 + size // 250_000)
    with contextlib.closing(sqlite3.connect(unfinished)) as database:
        database.executescript("PRAGMA journal_mode=OFF; PRAGMA synchronous=OFF; PRAGMA cache_size=-2000000")
        database.executescript(SCHEMA + "CREATE INDEX games_by_time ON games(created_at)")
        for _ in range(games):
            insert_game(database, rng)
        (page_size,) = database.execute("PRAGMA page_size").fetchone()
        while database.execute("PRAGMA page_count").fetchone()[0] * page_size < size:
            suffix = rng.randbytes(4).hex()
            for table, rows in _ROWS_PER_GAME.items():
                rest = ", ".join(row[1] for row in database.execute(f"PRAGMA table_info({table})") if row[0])
                copies = f"SELECT substr(game_id, 1, 28) || ?, {rest} FROM {table} WHERE rowid <= ?"
                database.execute(f"INSERT INTO {table} {copies}", (suffix, rows * games))
        database.commit()
        database.execute("PRAGMA journal_mode=WAL")
    unfinished.rename(path)


def _move(rng: random.Random) -> str:
    return json.dumps({"to": [rng.randrange(9), rng.randrange(9)], "id": f"{rng.getrandbits(128):032x}"})


def _policy(rng: random.Random) -> str:
    return json.dumps({f"{rng.randrange(9)},{rng.randrange(9)}": round(rng.random(), 4) for _ in range(20)})
