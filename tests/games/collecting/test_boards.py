"""Any board and player count is collected, under a safe file name, into a limited number of databases."""

import re
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from ringgossip.games.collecting.games import NO_GROUP, Rules
from ringgossip.games.collecting.merging import Merger
from ringgossip.games.collecting.reading import Collected, database_name, pick
from ringgossip.games.collecting.source import Source
from tests.helpers.collected import collect, make, source


def with_boards(path: Path, *configs: tuple[Any, Any]) -> Source:
    """Return a source whose game `g<N>` has the Nth board and player count."""
    make(path, range(len(configs)))
    with closing(sqlite3.connect(path)) as database, database:
        database.executemany(
            "UPDATE games SET board_type = ?, num_players = ? WHERE game_id = ?",
            [(*config, f"g{number}") for number, config in enumerate(configs)],
        )
    return source(path)


def names(folder: Path) -> set[str]:
    return {path.stem for path in folder.glob("*.db")}


def catch_up(merger: Merger, *sources: Source) -> None:
    merger.check_files()
    for each in filter(merger.is_due, sources):
        list(merger.merge(each))
    merger.settle()


def test_each_board_gets_its_own_safe_file_and_keeps_its_spelling(tmp_path: Path) -> None:
    boards = ["go19", "Go19", "go 19", "go-19", "../../x", ".hidden", "-rf", "a?b#%41", "囲碁", "将棋"]
    boards += ["\u00e9", "e\u0301", "\U0001f3b2" * 64, "x" * 64, "go19_2p", "tic_tac_toe"]
    configs = [(board, 2) for board in boards] + [("klondike", 1), ("go19", 12)]
    folder = tmp_path / "data" / "collected"
    collect(folder, with_boards(tmp_path / "a.db", *configs))
    assert len(names(folder)) == len(configs) == len(list(tmp_path.rglob("*p.db")))
    assert all(re.fullmatch(r"[a-z0-9][a-z0-9_.~-]{1,100}", name) for name in names(folder))
    assert {"go19_2p", "klondike_1p", "go19_12p", "tic_tac_toe_2p"} <= names(folder)
    for config in configs:
        with closing(sqlite3.connect(pick({"enabled": True, "folder": folder}, *config).path)) as database:
            assert database.execute("SELECT board_type, num_players FROM games").fetchall() == [config]


@pytest.mark.parametrize(
    ("board", "players", "name"),
    [
        ("Go 19x19", 2, "go-19x19~ea982b07c58a_2p"),  # File names are a stored format.
        ("sq8", 2.0, "square8_2p"),
        (19, "2", "19_2p"),
        *[(board, 2, "") for board in (None, "", " go", "a\nb", "\udcff", "x" * 65, b"go")],
        *[("go19", players, "") for players in (None, 0, -1, 2.5, True, "two", 10**9, float("inf"))],
    ],
)
def test_names_of_loosely_typed_values(board: Any, players: Any, name: str) -> None:
    assert database_name("games", [board, players]) == name


def test_games_beyond_the_limit_are_named_and_collected_once_it_is_raised(tmp_path: Path) -> None:
    folder, games = tmp_path / "collected", with_boards(tmp_path / "a.db", *[(b, 2) for b in "abcad"])
    for limit, expected, skipped in ((2, "ab", ["g2", "g4"]), (1, "ab", ["g2", "g4"]), (4, "abcd", [])):
        with Merger(folder, Rules(max_databases=limit), batch=3) as merger:
            catch_up(merger, games)
            found = merger.progress.skipped(games.key, 10)
        assert names(folder) == {f"{board}_2p" for board in expected}
        assert found == [(id_, "its database would exceed `collect.max_databases`") for id_ in skipped]
        assert Collected(folder / "a_2p.db").games == 2


def test_deleting_a_database_without_sources_makes_room(tmp_path: Path) -> None:
    folder = tmp_path / "collected"
    junk, wanted = with_boards(tmp_path / "a.db", ("junk", 2)), with_boards(tmp_path / "b.db", ("go19", 2))
    with Merger(folder, Rules(max_databases=1)) as merger:
        catch_up(merger, junk, wanted)
        assert names(folder) == {"junk_2p"}
        (folder / "junk_2p.db").unlink()
        catch_up(merger, wanted)
        assert merger.progress.reasons() == {}
    assert [path.name for path in folder.glob("junk*")] == []
    assert Collected(folder / "go19_2p.db").games == 1


def test_games_that_0_2_0_left_out_for_their_board_are_collected(tmp_path: Path) -> None:
    folder, games = tmp_path / "collected", with_boards(tmp_path / "a.db", ("go19", 2), (None, 2))
    with Merger(folder) as merger:
        merger.progress.read(games.key, games.version, games.version, [(2, repr("g1"))])
        for id_ in ("g0", "g1"):
            merger.progress.leave_out(games.key, id_, "no board or number of players that is known")
        merger.progress._sql("PRAGMA user_version = 0")
    with Merger(folder) as merger:
        catch_up(merger, games)
        assert merger.progress.reasons() == {NO_GROUP: 1}
    assert Collected(folder / "go19_2p.db").games == 1
    with Merger(folder) as merger:
        assert not merger.is_due(games)
