"""Whether two files have a game in common, judged by samples."""

import sqlite3
from contextlib import closing

import pytest

from ringgossip.games.succession.overlaps import games_in, overlap

OLD = range(100)


def lines(path, games, header=""):
    path.write_text(header + "".join(f'{{"game": {game}}}\n' for game in games))
    return games_in(path, is_jsonl=True)


def database(path, games, *, exported=0, renumbers=False):
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.execute("CREATE TABLE games(id INTEGER PRIMARY KEY, moves TEXT, exported INTEGER)")
        rows = [(None if renumbers else game + 1, f"{game:080}", exported) for game in games]
        connection.executemany("INSERT INTO games VALUES(?, ?, ?)", rows)
    return games_in(path, is_jsonl=False)


@pytest.mark.parametrize("write", [lines, database])
@pytest.mark.parametrize(
    ("games", "same_name", "other_name"),
    [
        pytest.param(range(150), True, True, id="grown"),
        pytest.param(range(10), True, True, id="restored"),
        pytest.param(range(90, 100), True, True, id="cleaned up"),
        pytest.param(range(97, 1000), True, None, id="cleaned up and grown"),
        pytest.param(range(100, 200), False, False, id="other games"),
        pytest.param((), False, False, id="empty"),
    ],
)
def test_any_common_game_is_found(tmp_path, write, games, same_name, other_name):
    earlier, other = write(tmp_path / "earlier", OLD), write(tmp_path / "other", games)
    assert overlap(earlier, other, is_same_name=True) is same_name
    assert other_name in (None, overlap(earlier, other, is_same_name=False))


@pytest.mark.parametrize("games", [(), range(100, 110)])
def test_common_header_is_no_common_game(tmp_path, games):
    header = '{"schema": 2}\n'
    earlier, other = lines(tmp_path / "earlier", OLD, header), lines(tmp_path / "other", games, header)
    assert not overlap(earlier, other, is_same_name=True)


def test_reused_numbers_are_no_common_games(tmp_path):
    other = database(tmp_path / "other", range(100, 200), renumbers=True)
    assert not overlap(database(tmp_path / "earlier", OLD), other, is_same_name=True)


def test_games_whose_flags_have_changed_are_common(tmp_path):
    other = database(tmp_path / "other", OLD, exported=1)
    assert overlap(database(tmp_path / "earlier", OLD), other, is_same_name=True)
