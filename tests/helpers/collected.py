"""Small game databases with any schema, and access to what is collected from them."""

import json
import sqlite3
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path
from typing import Any

from ringgossip.games.collecting.merging import Merger
from ringgossip.games.collecting.source import Source

MOVES = (
    "game_id TEXT REFERENCES games, move_number INTEGER, move_json TEXT, PRIMARY KEY(game_id, move_number)"
)


def make(
    path: Path,
    numbers: Iterable[int],
    columns: str = "",
    then: str = "",
    *,
    key: str = "game_id",
    moves: str = MOVES,
    options: str = "",
    encoding: str = "UTF-8",
) -> Path:
    """Create the games `g<number>` of five moves each, with more `columns`; then run a script."""
    link = moves.split(maxsplit=1)[0]
    path.unlink(missing_ok=True)
    with closing(sqlite3.connect(path)) as database:
        database.executescript(
            f"PRAGMA encoding = '{encoding}'; PRAGMA synchronous = OFF;"
            f"CREATE TABLE games({key} TEXT PRIMARY KEY, board_type TEXT, num_players INTEGER, "
            f"game_status TEXT, total_moves INTEGER, winner INTEGER{columns}) {options};"
            f"CREATE TABLE game_moves({moves})"
        )
        for number in numbers:
            database.execute(
                f"INSERT INTO games({key}, board_type, num_players, game_status, total_moves, winner) "
                "VALUES(?, 'hex8', 2, 'completed', 5, 1)",
                (f"g{number}",),
            )
            database.executemany(
                f"INSERT INTO game_moves({link}, move_number, move_json) VALUES(?, ?, ?)",
                [(f"g{number}", at, json.dumps({"to": [number, at]})) for at in range(5)],
            )
        database.executescript(then)
    return path


def source(path: Path, version: int = 1) -> Source:
    """Return a database as published by the node that its file is named after."""
    return Source(path.stem, "games.db", version, path)


def collect(folder: Path, *sources: Source) -> None:
    """Collect all that is new or changed in these sources, one after the other; no game may be skipped."""
    with Merger(folder, batch=3) as merger:
        merger.check_files()
        for each in sources:
            for work in (merger.merge, merger.compare, merger.merge):
                list(work(each))
            assert merger.progress.skipped(each.key, 10) == []


def ask(folder: Path, query: str) -> list[Any]:
    """Run one statement on the collected database."""
    with closing(sqlite3.connect(folder / "hex8_2p.db", isolation_level=None)) as database:
        return database.execute(query).fetchall()


def ids(folder: Path) -> set[str]:
    """Return the ids of all collected games."""
    return {id_ for (id_,) in ask(folder, "SELECT game_id FROM games")}
