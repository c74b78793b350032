"""Counts that are kept between snapshots equal SQLite's count of the whole table."""

import random
import sqlite3
from contextlib import closing
from dataclasses import astuple

import pytest

from ringgossip.content.kinds.games import count_games
from ringgossip.live.snapshots.counting import GameCounter
from ringgossip.live.snapshots.roster import read_runs
from ringgossip.live.snapshots.row_counts import RowCounter
from tests.helpers.release_cases import seed_cases

PAGE = 512  # Small pages give the b-tree three levels.
TABLE = "CREATE TABLE games(id INTEGER PRIMARY KEY, game_status, board_type, num_players, body)"


class Games:
    def __init__(self, database, table=TABLE):
        self.database, self.counter, self.pages = database, GameCounter(), {}
        self.rows = RowCounter()
        database.executescript(f"PRAGMA page_size={PAGE}; {table}")
        self.add(range(-1000, 3000))

    def add(self, ids):
        insert = "INSERT OR REPLACE INTO games VALUES (?, 'completed', 'hex8', 2, zeroblob(80))"
        self.database.executemany(insert, [(one,) for one in ids])

    def check(self):
        """Compare the counts; return how many steps SQLite made for the counter."""
        image, steps = self.database.serialize(), []
        pages = {at // PAGE + 1: image[at : at + PAGE] for at in range(0, len(image), PAGE)}
        changed = {number for number in pages if pages[number] != self.pages.get(number)}
        self.counter.invalidate(changed)
        self.rows.invalidate(changed)
        self.pages = pages
        self.database.set_progress_handler(lambda: steps.append(1), 10)
        counts, runs = self.counter.count(self.database, lambda number, length: pages[number][:length])
        self.database.set_progress_handler(None, 0)
        assert astuple(counts) == astuple(count_games(self.database))
        assert b"".join(runs) == b"".join(read_runs(self.database))
        return len(steps)

    def check_rows(self, rowid):
        """After `check`, compare the rows up to this one; return how many pages were read."""
        reads = []

        def read(number, length):
            reads.append(number)
            return self.pages[number][:length]

        [expected] = self.database.execute("SELECT count(*) FROM games WHERE id <= ?", (rowid,)).fetchone()
        assert self.rows.count_up_to(self.database, read, "games", rowid) == expected
        return len(reads)


@pytest.fixture
def database():
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as database:
        yield database


def test_new_game_does_not_cause_a_count_of_the_old_ones(database):
    games = Games(database)
    whole = games.check()
    games.add([3000])
    assert games.check() < whole / 10


def test_table_without_rowids_is_counted_whole(database):
    Games(database, f"{TABLE} WITHOUT ROWID").check()


def test_renamed_column_voids_the_counts(database):
    games = Games(database)
    games.check()
    database.execute("ALTER TABLE games RENAME game_status TO other")
    games.check()


@pytest.mark.slow
@pytest.mark.parametrize("seed", seed_cases(3, in_gate=1))
def test_counts_follow_random_edits(database, seed):
    rng, games = random.Random(seed), Games(database)
    for _ in range(60):
        first, length = rng.randrange(-1000, 3200), rng.choice((1, 5, 400))
        some = f"WHERE id BETWEEN {first} AND {first + length}"
        edits = [
            f"DELETE FROM games {some}",
            f"UPDATE games SET game_status = 'abandoned' {some}",
            f"UPDATE games SET board_type = 'square{first % 3}', num_players = NULL {some}",
            f"UPDATE games SET body = zeroblob({rng.randrange(900)}) {some}",
            "VACUUM",
        ]
        if rng.random() < 0.3:
            games.add([*range(first, first + length), rng.choice((2**63 - 1, -(2**63)))])
        else:
            database.execute(rng.choice(edits))
        games.check()
        games.check_rows(first)
        games.check_rows(2**63 - 1)


def test_deleted_row_costs_only_the_pages_near_it(database):
    games = Games(database)
    games.check()
    whole = games.check_rows(2999)
    database.execute("DELETE FROM games WHERE id = 700")
    games.check()
    assert games.check_rows(2999) < whole / 10
