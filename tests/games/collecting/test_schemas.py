"""Values arrive as stored, in whatever order the sources come, and only its owner changes a game."""

import sqlite3
from contextlib import closing
from itertools import permutations
from pathlib import Path
from typing import Any

import pytest

from ringgossip.games.collecting.merging import Merger
from ringgossip.games.collecting.source import Source
from tests.helpers.collected import MOVES, ask, collect, ids, make, source

VALUES = ["NULL", "'007'", "7", "7.0", "x'37'", "'München ♞'", "'a' || char(0) || 'b'"]


def in_every_order(tmp_path: Path, paths: list[Path], query: str) -> list[Any]:
    """Return the result of a query, which must be the same for each order of the sources."""
    results = []
    for number, order in enumerate(permutations(paths)):
        collect(tmp_path / f"collected{number}", *map(source, order))
        results.append(ask(tmp_path / f"collected{number}", query))
        assert ask(tmp_path / f"collected{number}", "PRAGMA integrity_check") == [("ok",)]
    assert all(result == results[0] for result in results), results
    return results[0]


@pytest.mark.parametrize("encoding", ["UTF-8", "UTF-16le", "UTF-16be"])
def test_values_of_a_strict_table_arrive_as_stored(tmp_path: Path, encoding: str) -> None:
    script = "".join(
        f"UPDATE games SET v = {value} WHERE rowid = {at};" for at, value in enumerate(VALUES, 1)
    )
    script += "CREATE TABLE notes(id INTEGER PRIMARY KEY, game_id); INSERT INTO notes VALUES(9, 'g6')"
    columns = ", v ANY, kept TEXT AS (typeof(v)) STORED, computed INT AS (total_moves + 1)"
    path = make(tmp_path / "a.db", range(7), columns, script, options="STRICT", encoding=encoding)
    collect(tmp_path / "collected", source(path))
    with closing(sqlite3.connect(path)) as database:
        for query in (
            "SELECT v, typeof(v), kept, computed FROM games ORDER BY game_id",
            "SELECT * FROM game_moves ORDER BY 1, 2",
            "SELECT game_id FROM notes",
        ):
            assert ask(tmp_path / "collected", query) == database.execute(query).fetchall()


@pytest.mark.parametrize("value", ["NULL", "CAST(x'4dfc' AS TEXT)", "x'00ff'"])
def test_moves_and_columns_that_are_no_valid_text_arrive(tmp_path: Path, value: str) -> None:
    script = f"UPDATE games SET v = {value}; UPDATE game_moves SET move_json = {value} WHERE move_number = 2"
    path = make(tmp_path / "a.db", range(4), ", v TEXT", script)
    collect(tmp_path / "collected", source(path))
    query = f"SELECT count(*) FROM games JOIN game_moves USING(game_id) WHERE v IS {value} AND move_json IS v"
    assert ask(tmp_path / "collected", query) == [(4,)]


def test_conflicting_types_convert_no_value(tmp_path: Path) -> None:
    paths = [
        make(tmp_path / f"{at}.db", [at], f", v {type_}", f"UPDATE games SET v = {value}")
        for at, (type_, value) in enumerate([("TEXT", "'007'"), ("INTEGER", "7"), ("REAL", "7.0")])
    ]
    query = "SELECT quote(v) FROM games ORDER BY game_id"
    assert in_every_order(tmp_path, paths, query) == [("'007'",), ("7",), ("7.0",)]


def test_a_default_applies_only_where_all_sources_agree(tmp_path: Path) -> None:
    paths = [
        make(tmp_path / "a.db", [1], ", x DEFAULT 'a', y DEFAULT 5, excluded_from_training INT DEFAULT 1"),
        make(tmp_path / "b.db", [2], ", x DEFAULT 'b', y DEFAULT 5"),
        make(tmp_path / "c.db", [3]),
    ]
    query = "SELECT x, y, excluded_from_training FROM games ORDER BY game_id"
    assert in_every_order(tmp_path, paths, query) == [("a", 5, 1), ("b", 5, 0), (None, 5, 0)]


def test_the_id_can_be_read_under_the_name_of_every_source(tmp_path: Path) -> None:
    paths = [
        make(tmp_path / "a.db", [1], key="id", moves=MOVES.replace("game_id", "game")),
        make(tmp_path / "b.db", [2], ", id DEFAULT 'not a key'"),
    ]
    query = (
        "SELECT id, game_id, collected_source_id, count(*) FROM games JOIN game_moves USING(game_id) "
        "WHERE game = id GROUP BY 1"
    )
    assert in_every_order(tmp_path, paths, query) == [
        ("g1", "g1", "not a key", 5),
        ("g2", "g2", "not a key", 5),
    ]


@pytest.mark.slow
def test_conflicting_keys_of_child_tables_reject_no_row(tmp_path: Path) -> None:
    columns = "game_id TEXT, move_number INTEGER, move_json TEXT"
    paths = [
        make(tmp_path / "a.db", [1]),
        make(tmp_path / "b.db", [2], moves=f"{columns}, id INTEGER PRIMARY KEY"),
        make(
            tmp_path / "c.db", [3], "", "UPDATE game_moves SET move_number = move_number / 2", moves=columns
        ),
    ]
    query = "SELECT game_id, count(*), count(DISTINCT id) FROM game_moves GROUP BY 1"
    assert in_every_order(tmp_path, paths, query) == [("g1", 5, 0), ("g2", 5, 5), ("g3", 5, 0)]


def test_rewriting_a_table_keeps_what_users_added(tmp_path: Path) -> None:
    folder = tmp_path / "collected"
    collect(folder, source(make(tmp_path / "a.db", [1], ", v INTEGER")))
    for statement in (
        "ALTER TABLE games ADD COLUMN mine TEXT /* ), */ DEFAULT 'a,(b' CHECK(mine NOT IN ('x', 'y'))",
        "ALTER TABLE games ADD COLUMN loud AS (upper(mine))",
        "CREATE INDEX by_mine ON games(mine)",
        "CREATE VIEW marks AS SELECT game_id, loud, v FROM games INDEXED BY by_mine",
        "UPDATE games SET mine = 'seen'",
    ):
        ask(folder, statement)
    collect(folder, source(make(tmp_path / "b.db", [2], ", v TEXT DEFAULT '007'")))
    assert ask(folder, "SELECT * FROM marks ORDER BY 1") == [("g1", "SEEN", None), ("g2", "A,(B", "007")]


def test_source_may_bring_a_column_that_the_user_added_as_not_null(tmp_path: Path) -> None:
    folder = tmp_path / "collected"
    collect(folder, source(make(tmp_path / "a.db", [1])))
    ask(folder, "ALTER TABLE games ADD COLUMN used INTEGER NOT NULL DEFAULT 0")
    collect(folder, source(make(tmp_path / "b.db", [2], ", used INTEGER DEFAULT 1")))
    assert ask(folder, "SELECT game_id, used FROM games ORDER BY 1") == [("g1", None), ("g2", 1)]


def test_another_node_fills_in_missing_columns_and_nothing_else(tmp_path: Path) -> None:
    folder, own, copy = tmp_path / "collected", tmp_path / "a.db", tmp_path / "b.db"
    collect(folder, source(make(own, [1], "", "UPDATE games SET winner = NULL")))
    wider = ", note DEFAULT 'none', excluded_from_training DEFAULT 1"
    more = (
        "UPDATE games SET note = 'good'; ALTER TABLE game_moves ADD COLUMN score; "
        "UPDATE game_moves SET score = 1; CREATE TABLE tags AS SELECT 'g1' AS game_id;"
    )
    query = (
        "SELECT winner, note, excluded_from_training, origin, revision, "
        "(SELECT sum(score) FROM game_moves), (SELECT count(*) FROM tags) "
        "FROM games JOIN collected_games USING(game_id) WHERE game_id = 'g1'"
    )
    collect(folder, source(make(copy, [1], wider, more)))
    assert ask(folder, query) == [(None, "good", 0, "a", 2, 5, 1)]
    collect(folder, source(make(copy, [1], wider, f"{more} UPDATE games SET note = 'bad'"), 2))
    assert ask(folder, query) == [(None, "good", 0, "a", 2, 5, 1)]
    # What was filled in stays as long as the moves do.
    collect(folder, source(make(own, [1]), 2))
    assert ask(folder, query) == [(1, "good", 0, "a", 3, 5, 1)]
    replay = "UPDATE games SET winner = 2; UPDATE game_moves SET move_json = move_number"
    collect(folder, source(make(own, [1], "", replay), 3))
    assert ask(folder, query) == [(2, "good", 0, "a", 4, None, 0)]


def test_rows_that_the_owner_deleted_are_deleted(tmp_path: Path) -> None:
    tags = (
        "CREATE TABLE tags(game_id, tag, PRIMARY KEY(game_id, tag)); INSERT INTO tags VALUES('g1', 'stays')"
    )
    folder, path = tmp_path / "collected", tmp_path / "a.db"
    collect(folder, source(make(path, [1], "", f"{tags}, ('g1', 'goes'), ('g1', NULL)")))
    collect(folder, source(make(path, [1], "", f"{tags}; UPDATE games SET winner = 2"), 2))
    assert ask(folder, "SELECT tag FROM tags") == [("stays",)]


@pytest.mark.parametrize("order", ["live", "kept first", "kept last"])
def test_kept_version_adds_its_games_and_overrides_none(tmp_path: Path, order: str) -> None:
    old = make(tmp_path / "old.db", [1, 2, 3])
    reuse = "UPDATE game_moves SET move_json = move_number WHERE game_id = 'g2'"
    new = make(tmp_path / "new.db", [1, 2], "", f"UPDATE games SET winner = 2; {reuse}")
    first, kept, second = (
        Source("a", name, version, path)
        for name, version, path in (("g.db", 1, old), ("g.db@1", 1, old), ("g.db", 2, new))
    )
    sources = {"live": (first, second, kept), "kept first": (kept, second), "kept last": (second, kept)}
    collect(tmp_path / "collected", *sources[order])
    assert ids(tmp_path / "collected") == {"g1", "g2", "g2~a", "g3"}
    assert ask(tmp_path / "collected", "SELECT winner FROM games WHERE game_id = 'g1'") == [(2,)]


@pytest.mark.parametrize("order", ["old new", "old new kept", "kept new", "new kept", "new old new"])
@pytest.mark.parametrize("id_type", ["TEXT", "INTEGER"])
def test_all_games_of_two_epochs_with_the_same_ids(tmp_path: Path, order: str, id_type: str) -> None:
    """The rows of `games` are equal too; only the moves differ."""
    for name, count in (("old", 7), ("new", 8)):
        with closing(sqlite3.connect(tmp_path / f"{name}.db")) as database, database:
            columns = "board_type, num_players, game_status, total_moves"
            database.execute(f"CREATE TABLE games(game_id {id_type} PRIMARY KEY, {columns})")
            database.execute(
                f"CREATE TABLE game_moves({MOVES.replace('game_id TEXT', f'game_id {id_type}')})"
            )
            for id_ in range(count):
                database.execute("INSERT INTO games VALUES(?, 'hex8', 2, 'completed', 5)", (id_,))
                moves = [(id_, at, f'["{name}", {id_}]') for at in range(5)]
                database.executemany("INSERT INTO game_moves VALUES(?, ?, ?)", moves)
    sources = {
        "old": Source("a", "g.db", 1, tmp_path / "old.db"),
        "kept": Source("a", "g.db@1", 1, tmp_path / "old.db"),
        "new": Source("a", "g.db", 2, tmp_path / "new.db", epoch="2"),
    }
    folder = tmp_path / "collected"
    with Merger(folder, batch=3) as merger:
        for name in order.split():
            list(merger.merge(sources[name]))  # One pass suffices: `keep:` may evict a source after it.
    query = "SELECT count(*), count(DISTINCT move_json) FROM games JOIN game_moves USING(game_id)"
    assert ask(folder, query) == [(5 * 15, 15)]


def test_file_of_the_previous_release_continues(tmp_path: Path) -> None:
    folder, own = tmp_path / "collected", tmp_path / "a.db"
    collect(folder, source(make(own, [1])))
    for statement in (
        "ALTER TABLE collected_games DROP COLUMN layout",
        "DROP TABLE collected_layouts",
        "DELETE FROM collected_state WHERE key = 'format'",
        "ALTER TABLE games DROP COLUMN excluded_from_training",
        "ALTER TABLE games ADD COLUMN excluded_from_training INTEGER DEFAULT 1",
    ):
        ask(folder, statement)
    (tmp_path / "collected.sequences").unlink()
    collect(folder, source(make(own, [1, 2]), 2), source(make(tmp_path / "b.db", [1], ", note")))
    query = "SELECT sequence, game_id, excluded_from_training FROM collected_games JOIN games USING(game_id)"
    assert ask(folder, f"{query} ORDER BY 1") == [(1, "g1", 1), (2, "g2", 0)]
