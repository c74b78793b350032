"""A remainder has the whole games that an heir lacks, and no others."""

import io
import sqlite3
from contextlib import closing
from random import Random

import pytest

from ringgossip.games.collecting.remainders import Lacks, write_database_remainder, write_lines_remainder

LIMITS = {"room": 1 << 30, "stop": lambda: False}
WINNERS = "".join(Random(0).choices("12", k=300))
SCHEMA = """
CREATE TABLE schema_metadata(version); INSERT INTO schema_metadata VALUES(18);
CREATE TABLE games(game_id INTEGER PRIMARY KEY, game_status, quality);
CREATE TABLE game_moves(game_id, move_number, move_json, PRIMARY KEY(game_id, move_number));
CREATE INDEX by_quality ON games(quality);
"""


def database(path, games, quality=0):
    with closing(sqlite3.connect(path)) as file, file:
        file.executescript(SCHEMA)
        for game, moves in games.items():
            file.execute("INSERT INTO games VALUES(?, 'completed', ?)", (game, quality))
            file.executemany(
                "INSERT INTO game_moves VALUES(?, ?, ?)", [(game, *move) for move in enumerate(moves)]
            )
    return path


def test_remainder_has_the_game_whose_id_was_used_again_but_none_that_was_edited(tmp_path):
    earlier = database(tmp_path / "earlier", {1: "abc", 2: "de", 3: "fg"})
    heir = database(tmp_path / "heir", {1: "abc", 2: "def", 3: "fx"}, quality=1)
    assert write_database_remainder(earlier, heir, tmp_path / "remainder", **LIMITS) is Lacks.SOME
    with closing(sqlite3.connect(tmp_path / "remainder")) as remainder:
        assert remainder.execute("SELECT * FROM games INDEXED BY by_quality").fetchall() == [
            (3, "completed", 0)
        ]
        assert remainder.execute("SELECT * FROM game_moves").fetchall() == [(3, 0, "f"), (3, 1, "g")]
        assert remainder.execute("SELECT * FROM schema_metadata").fetchall() == [(18,)]


@pytest.mark.parametrize(
    ("common", "lacks"),
    [(WINNERS, Lacks.SOME), (WINNERS[:20], Lacks.ALL), ("12" * 900, Lacks.ALL)],
    ids=["long", "short", "regular"],
)
def test_rows_that_repeat_count_only_within_a_varied_common_beginning(tmp_path, common, lacks):
    for name, winners in (("earlier", f"{common}121"), ("heir", f"{common}221")):
        with closing(sqlite3.connect(tmp_path / name)) as file, file:
            file.execute("CREATE TABLE games(game_id INTEGER PRIMARY KEY, winner)")
            file.executemany("INSERT INTO games VALUES(NULL, ?)", winners)
    paths = (tmp_path / name for name in ("earlier", "heir", "out"))
    assert write_database_remainder(*paths, rows_repeat=True, **LIMITS) is lacks
    if lacks is Lacks.SOME:
        with closing(sqlite3.connect(tmp_path / "out")) as remainder:
            assert (
                remainder.execute("SELECT * FROM games").fetchall()
                == list(enumerate(f"{common}121", 1))[-19:]
            )


def lines(text):
    return b"".join(b'{"schema": 1}\n' if game == "#" else b'{"id": "%s"}\n' % game.encode() for game in text)


@pytest.mark.parametrize(
    ("earlier", "heir", "lacks", "remainder"),
    [
        ("ab", "abc", Lacks.NONE, None),
        ("ab", "cba", Lacks.NONE, None),
        ("abc", "ax", Lacks.SOME, "bc"),
        ("#abc", "#ax", Lacks.SOME, "#bc"),
        ("#ab", "#xy", Lacks.ALL, None),
        ("abab", "aab", Lacks.ALL, None),
        ("abab", "bbaab", Lacks.ALL, None),
        ("abab", "a", Lacks.ALL, None),
        ("a" * 16, "a" * 18, Lacks.ALL, None),
        ("a", "abab", Lacks.ALL, None),
        ("ab" * 8, "ab" * 9, Lacks.NONE, None),
        pytest.param(
            f"#{WINNERS}121", f"#{WINNERS}221", Lacks.SOME, f"#{WINNERS[-16:]}121", id="long beginning"
        ),
        pytest.param(f"{WINNERS[:20]}121", f"{WINNERS[:20]}221", Lacks.ALL, None, id="short beginning"),
        pytest.param("12" * 900 + "1", "12" * 900 + "2", Lacks.ALL, None, id="regular beginning"),
    ],
)
def test_lines_that_only_the_earlier_file_has(tmp_path, earlier, heir, lacks, remainder):
    (tmp_path / "earlier").write_bytes(lines(earlier))
    with (tmp_path / "earlier").open("rb") as file:
        assert write_lines_remainder(file, io.BytesIO(lines(heir)), tmp_path / "out", **LIMITS) is lacks
    assert remainder is None or (tmp_path / "out").read_bytes() == lines(remainder)
