"""Which games were deleted since the last published version, and since when it had them."""

import random
import sqlite3
from contextlib import closing

import pytest

from ringgossip.content.descent import NO_DELETION, Deletion
from ringgossip.live.snapshots import roster

TABLES = [
    "games(game_id TEXT PRIMARY KEY, game_status)",
    "games(game_id TEXT PRIMARY KEY, game_status) WITHOUT ROWID",
    "games(game_id INTEGER PRIMARY KEY, game_status)",
    "games(game_id UNIQUE, game_status)",
]


class Author:
    def __init__(self, database):
        self.database = database
        self.run = database.execute
        self.roster = roster.Roster()
        self.sequence = 0
        self.summary = None

    def add(self, *ids, status="completed"):
        self.database.executemany("REPLACE INTO games VALUES(?, ?)", [(game, status) for game in ids])

    def delete(self, game):
        self.run("DELETE FROM games WHERE game_id = ?", (game,))

    def snapshot(self, is_published=True):
        runs = roster.read_runs(self.database)
        self.roster.published("a.db", self.sequence, self.summary)
        deletion = self.roster.compare(runs, roster.summarise(runs), self.sequence)
        if is_published:
            self.sequence += 1
            self.summary = roster.summarise(runs)
        return deletion


@pytest.fixture(params=TABLES)
def author(request, monkeypatch):
    monkeypatch.setattr(roster, "_RUN_GAMES", 4)
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as database:
        database.execute(f"CREATE TABLE {request.param}")
        yield Author(database)


def test_deletions_equal_those_of_a_model(author):
    rng = random.Random(1)
    since = {}
    for _ in range(300):
        author.add(*rng.sample(range(40), rng.randrange(4)), status=rng.choice(("completed", "active")))
        author.delete(rng.randrange(60))
        if rng.random() < 0.1:
            author.run("VACUUM")
        finished = set(author.run("SELECT game_id FROM games WHERE game_status = 'completed'"))
        gone = [since[game] for game in since.keys() - finished]
        is_published = rng.random() < 0.8
        assert author.snapshot(is_published) == (len(gone), max(gone, default=0))
        if is_published:
            since = {game: since.get(game, author.sequence) for game in finished}


@pytest.mark.parametrize(("deleted", "expected"), [(0, NO_DELETION), (12, Deletion(1, 1))])
def test_restart_tells_a_clean_up_from_growth(author, deleted, expected):
    author.add(*range(10, 20))
    author.snapshot()
    author.roster = roster.Roster()
    author.delete(deleted)
    author.add(20, 21)
    assert author.snapshot(is_published=False) == author.snapshot() == expected
    author.add(10)
    assert author.snapshot() == NO_DELETION


@pytest.mark.parametrize(
    ("status", "deleted"), [("victory", 1), ("DONE", 1), ("archived", 1), (2, 1), ("Aborted", 0), (None, 0)]
)
def test_unknown_status_counts_as_finished(author, status, deleted):
    author.add(1, 2, status=status)
    author.snapshot()
    author.delete(1)
    assert author.snapshot().games == deleted
