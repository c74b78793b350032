"""A self-play loop that learns tic-tac-toe, and only reads and writes folders.

A model is a table of how good each position is for the player who has just moved.
"""

import argparse
import hashlib
import json
import random
import sqlite3
import time
from collections import Counter
from contextlib import closing
from pathlib import Path
from typing import Any

Model = dict[str, Any]

LINES = [(0, 1, 2), (3, 4, 5), (6, 7, 8), (0, 3, 6), (1, 4, 7), (2, 5, 8), (0, 4, 8), (2, 4, 6)]
UNTRAINED: Model = {"games": 0, "values": {}}


def play_game(first: Model, second: Model, explore: float = 0.0) -> tuple[list[str], int]:
    """Return the positions of one game, and its result for the first player: 1, 0 or -1."""
    board, positions = "." * 9, []
    for turn in range(9):
        mark, values = "XO"[turn % 2], (first, second)[turn % 2]["values"]
        options = [board[:at] + mark + board[at + 1 :] for at in range(9) if board[at] == "."]
        random.shuffle(options)
        best = max(options, key=lambda option: values.get(option, 0))
        positions.append(board := options[0] if random.random() < explore else best)
        if any(board[a] == board[b] == board[c] == mark for a, b, c in LINES):
            return positions, (-1) ** turn
    return positions, 0


def load(path: Path) -> Model:
    model: Model = json.loads(path.read_text()) if path.exists() else UNTRAINED
    return model


def save(model: Model, path: Path) -> None:
    path.with_suffix(".tmp").write_text(json.dumps(model))
    path.with_suffix(".tmp").replace(path)


def open_games(path: Path) -> sqlite3.Connection:
    database = sqlite3.connect(path)
    database.execute("PRAGMA journal_mode=WAL")
    database.execute(
        "CREATE TABLE IF NOT EXISTS games (game_id INTEGER PRIMARY KEY, model, positions, result)"
    )
    return database


def record_games(database: sqlite3.Connection, model: Model, count: int = 200) -> None:
    with database:
        for _ in range(count):
            positions, result = play_game(model, model, explore=0.3)
            row = (model["games"], " ".join(positions), result)
            database.execute("INSERT INTO games VALUES (NULL, ?, ?, ?)", row)


class Learner:
    """Averages the results of the games in which each position has occurred."""

    def __init__(self) -> None:
        self.read = Counter[str]()  # the number of games, by player
        self.total = Counter[str]()
        self.visits = Counter[str]()

    def learn(self, player: str, path: Path) -> int:
        """Read the new games of a player's database, and return their number."""
        with closing(sqlite3.connect(f"{path.absolute().as_uri()}?mode=ro", uri=True)) as database:
            query = "SELECT positions, result FROM games WHERE game_id > ?"
            games = database.execute(query, (self.read[player],)).fetchall()
        for positions, result in games:
            for turn, board in enumerate(positions.split()):
                self.total[board] += result * (-1) ** turn
                self.visits[board] += 1
        self.read[player] += len(games)
        return len(games)

    def model(self) -> Model:
        values = {board: self.total[board] / (visits + 1) for board, visits in self.visits.items()}
        return {"games": self.read.total(), "values": values}


# --- the three commands ---------------------------------------------------------------------------


def play(home: Path) -> None:
    database = open_games(home / "games/games.db")
    while True:
        record_games(database, load(home / "models/best.json"))
        time.sleep(0.5)


def train(home: Path) -> None:
    learner = Learner()
    while True:
        if sum(learner.learn(path.parent.name, path) for path in home.glob("synced/*/games.db")):
            save(learner.model(), home / "candidates/candidate.json")
        time.sleep(2)


def promote(home: Path) -> None:
    best = home / "models/best.json"
    new, old = load(home / "candidates/candidate.json"), load(best)
    score = sum(play_game(new, old, 0.1)[1] - play_game(old, new, 0.1)[1] for _ in range(300)) / 600
    if score > 0.05:
        save(new, best)
        (home / "models/best.json.sha256").write_text(hashlib.sha256(best.read_bytes()).hexdigest())
        print(f"promoted the model of {new['games']} games: score {score:+.2f}")


if __name__ == "__main__":
    commands = {"play": play, "train": train, "promote": promote}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("command", choices=commands)
    parser.add_argument("home", nargs="?", type=Path, default=Path(), help="has games/, models/ and the like")
    arguments = parser.parse_args()
    commands[arguments.command](arguments.home)
