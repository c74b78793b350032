"""An extract has exactly the rows that the later version lacks, in any schema."""

import shutil
import sqlite3
from collections import Counter
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from ringgossip.errors import OperationFailed
from ringgossip.games.collecting import extracting
from ringgossip.games.collecting.extracting import Unextractable, open_versions, write_extract

VALUES = (
    "1",
    "1.0",
    "'1'",
    "x'31'",
    "NULL",
    "'a'",
    "'A'",
    "CAST(x'610062' AS TEXT)",
    "CAST(x'ff41' AS TEXT)",
    "0.1 + 0.2",
    "0.3",
)
TABLES = (
    "t(k INTEGER PRIMARY KEY AUTOINCREMENT, v)",
    "t(k TEXT PRIMARY KEY, v COLLATE NOCASE)",
    "t(k, v, PRIMARY KEY(v, k)) WITHOUT ROWID",
    "t(k, v)",
    "t(k, v, _rowid_ DEFAULT 7, twice AS (2 * k) STORED, CHECK(k >= 0))",
)
GAMES = """
    PRAGMA user_version = 9;
    CREATE TABLE games(game_id PRIMARY KEY, used);
    CREATE TABLE game_moves(game_id, move_number, move_json);
    INSERT INTO games VALUES(1, 0), (2, 0), (3, 0);
    INSERT INTO game_moves SELECT game_id, key, value FROM games, json_each('[1, 2]');
"""


def extract(folder: Path, setup: str, change: str, max_bytes: int = 10**6, room: int = 10**6) -> int:
    for script in (setup, change):
        with closing(sqlite3.connect(folder / "later")) as database:
            database.executescript(f"PRAGMA synchronous = OFF; {script}")
        if script is setup:
            shutil.copy(folder / "later", folder / "earlier")
    with open_versions(folder / "earlier", folder / "later", lambda: False) as database:
        return write_extract(database, folder / "extract", max_bytes=max_bytes, room=room)


def rows(path: Path, query: str = "SELECT k, typeof(v), hex(v), hex(quote(v)) FROM t") -> Counter:
    with closing(sqlite3.connect(path)) as database:
        return Counter(database.execute(query))


@pytest.mark.parametrize("encoding", ["UTF-8", "UTF-16le"])
@pytest.mark.parametrize("then", ["", "VACUUM"])
@pytest.mark.parametrize("table", TABLES)
def test_extract_is_the_difference(tmp_path: Path, table: str, then: str, encoding: str) -> None:
    rng = Random(1)

    def some(statement: str, count: int) -> str:
        return "".join(statement.format(k=rng.randrange(80), v=rng.choice(VALUES)) for _ in range(count))

    insert = "INSERT OR IGNORE INTO t(k, v) VALUES({k}, {v});"
    setup = f"PRAGMA encoding = '{encoding}'; CREATE TABLE {table}; BEGIN; {some(insert, 400)} COMMIT"
    edits = some("DELETE FROM t WHERE k = {k};", 9) + some(
        "UPDATE OR IGNORE t SET v = {v} WHERE k = {k};", 60
    )
    extract(tmp_path, setup, f"BEGIN; {edits} {some(insert, 50)} COMMIT; {then}")
    assert rows(tmp_path / "extract") == rows(tmp_path / "earlier") - rows(tmp_path / "later")


@pytest.mark.parametrize(
    ("change", "games", "moves"),
    [
        ("DELETE FROM games WHERE game_id = 2", [2], [2, 2]),
        ("DELETE FROM game_moves WHERE game_id = 2 AND move_number = 1", [2], [2, 2]),
        ("UPDATE games SET used = 1 WHERE game_id = 2", [2], []),
        ("ALTER TABLE games ADD COLUMN new; DELETE FROM games WHERE game_id = 1", [1], [1, 1]),
        ("ALTER TABLE games RENAME COLUMN used TO seen", [1, 2, 3], []),
        ("DROP TABLE games", [1, 2, 3], [1, 1, 2, 2, 3, 3]),
    ],
)
def test_lost_games_are_whole(tmp_path: Path, change: str, games: list[int], moves: list[int]) -> None:
    extract(tmp_path, GAMES, change)
    assert rows(tmp_path / "extract", "SELECT game_id FROM games") == Counter(zip(games))
    assert rows(tmp_path / "extract", "SELECT game_id FROM game_moves") == Counter(zip(moves))
    assert rows(tmp_path / "extract", "PRAGMA user_version") == {(9,): 1}


def test_text_of_a_virtual_table_is_kept(tmp_path: Path) -> None:
    setup = "CREATE VIRTUAL TABLE notes USING fts5(text); INSERT INTO notes VALUES('stays'), ('goes')"
    extract(tmp_path, setup, "DELETE FROM notes WHERE text = 'goes'")
    assert rows(tmp_path / "extract", "SELECT c0 FROM notes_content") == {("goes",): 1}


def test_nothing_is_written_if_no_row_is_lacking(tmp_path: Path) -> None:
    assert extract(tmp_path, GAMES, "INSERT INTO games VALUES(4, 0)") == 0
    assert not (tmp_path / "extract").exists()


@pytest.mark.parametrize(("limit", "error"), [("max_bytes", Unextractable), ("room", OperationFailed)])
def test_too_many_rows_are_refused_before_any_is_written(tmp_path: Path, limit: str, error: type) -> None:
    with pytest.raises(OperationFailed) as raised:
        extract(tmp_path, GAMES, "DELETE FROM games", **{limit: 10})
    assert raised.type is error and not (tmp_path / "extract").exists()


def test_copy_that_differs_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    copy = extracting._copy

    def copy_wrongly(*arguments: object) -> None:
        copy(*arguments)
        with closing(sqlite3.connect(tmp_path / "extract")) as database:
            database.executescript("UPDATE game_moves SET move_json = 0 WHERE rowid = 3")

    monkeypatch.setattr(extracting, "_copy", copy_wrongly)
    with pytest.raises(OperationFailed, match="game_moves"):
        extract(tmp_path, GAMES, "DELETE FROM games")
