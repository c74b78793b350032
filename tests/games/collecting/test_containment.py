"""Whether each game of a kept version is in other versions: by content, never by id alone."""

from pathlib import Path

import pytest

from ringgossip.errors import OperationFailed
from ringgossip.games.collecting.containment import OtherVersion, dropped_columns, missing_game
from tests.helpers.collected import make

UNFINISHED = "UPDATE games SET game_status = 'active'; DELETE FROM game_moves WHERE move_number > "
OTHER_MOVES = "UPDATE game_moves SET move_json = 'other' WHERE game_id = 'g2' AND move_number = 4"
NO_MOVES = "DROP TABLE game_moves;"


@pytest.mark.parametrize(
    ("kept", "other", "is_newer", "missing"),
    [
        ("", "", True, False),
        ("", "DELETE FROM games WHERE game_id = 'g2'", True, True),
        ("", OTHER_MOVES, True, True),
        ("", "DELETE FROM game_moves WHERE game_id = 'g2'", True, True),
        ("", "UPDATE games SET winner = 2 WHERE game_id = 'g2'", True, False),
        ("", "UPDATE games SET winner = 2 WHERE game_id = 'g2'", False, True),
        (f"{UNFINISHED} 2", "", True, False),
        (f"{UNFINISHED} -1", "", True, False),
        ("DELETE FROM game_moves", "UPDATE games SET winner = 2 WHERE game_id = 'g2'", True, True),
        (NO_MOVES, NO_MOVES, True, False),
        (NO_MOVES, f"{NO_MOVES} UPDATE games SET winner = NULL WHERE game_id = 'g2'", True, True),
        ("CREATE TABLE notes AS SELECT 'g2' AS game_id, 1 AS note", "", False, True),
    ],
)
def test_game_is_compared_by_content(tmp_path: Path, kept, other, is_newer: bool, missing: bool) -> None:
    path = make(tmp_path / "kept.db", [1, 2, 3], "", kept)
    version = OtherVersion(make(tmp_path / "other.db", [1, 2, 3, 4], "", other), is_newer)
    assert missing_game(path, [version]) == (("g2",) if missing else None)
    assert missing_game(path, [version], only=["g1"]) is None


DROP_WINNER = f"{NO_MOVES} ALTER TABLE games DROP winner;"


@pytest.mark.parametrize(
    ("other", "columns"),
    [
        (DROP_WINNER, ["games.winner"]),
        (f"{NO_MOVES} ALTER TABLE games RENAME winner TO victor", ["games.winner"]),
        (f"{DROP_WINNER} DELETE FROM games WHERE game_id = 'g2'", []),
        (f"{DROP_WINNER} UPDATE games SET game_status = 'other'", []),
    ],
)
def test_game_that_lacks_a_column_is_missing_for_that_reason(tmp_path: Path, other, columns) -> None:
    path = make(tmp_path / "kept.db", [2], "", NO_MOVES)
    others = [OtherVersion(make(tmp_path / "other.db", [2, 3], "", other), is_newer=True)]
    assert missing_game(path, others) == ("g2",)
    assert dropped_columns(path, others, "g2", stop=lambda: False) == columns


def test_several_versions_cover_it_together(tmp_path: Path) -> None:
    path = make(tmp_path / "2.db", [2, 3])
    older, newer = (
        OtherVersion(make(tmp_path / "1.db", [1, 2]), False),
        OtherVersion(make(tmp_path / "3.db", [3]), True),
    )
    assert missing_game(path, [older]) == ("g3",)
    assert missing_game(path, [older, newer]) is None


def test_database_without_games_is_never_covered(tmp_path: Path) -> None:
    path = make(tmp_path / "a.db", [], "", "DROP TABLE games")
    with pytest.raises(OperationFailed, match="no table 'games'"):
        missing_game(path, [OtherVersion(path, True)])
