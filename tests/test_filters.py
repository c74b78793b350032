"""Which artifacts a filter selects, and the boards that are read from a database."""

import sqlite3

import pytest

from ringgossip.content.kinds.games import count_games
from ringgossip.filters import Filter, meets

MIXED = {"board_configs": "hex8_2p,square8_4p"}


@pytest.mark.parametrize(
    ("name", "metadata", "board", "players", "expected"),
    [
        ("canonical_hex8_2p.pth", {}, "hex8", 2, True),
        ("canonical_hex8_2p.pth", {}, "hex8", 3, False),
        ("canonical_hex8_2p.pth", {}, "hex", None, False),
        ("runs/go19_12p/best.pth", {}, "go19", 12, True),
        ("best_sq8_2p_v3.pth", {}, "square8", 2, True),
        ("a-tic_tac_toe_2p.db", {}, "tic_tac_toe", None, True),
        ("hex8_2pass.pth", {}, "hex8", None, False),
        ("best.pth", {}, None, 2, False),
        ("hex8_2p.pth", {"board_type": "go19"}, "hex8", None, False),  # Metadata has precedence.
        ("hex8_2p.pth", {"board_type": "go19"}, "go19", 2, True),
        ("hex8_2p.pth", {"board_type": 19}, "19", 2, True),
        ("best.pth", {"board_type": "19"}, 19, None, True),
        ("hex8_2p.pth", {"config_key": "go19_3p"}, "go19", 3, True),
        ("go19_2p.db", MIXED, "go19", None, False),
        ("all.db", MIXED, "square8", 4, True),
        ("all.db", MIXED, None, 2, True),
        ("all.db", MIXED, "hex8", 4, False),  # No game has both.
        ("all.db", {"board_configs": "*"}, "go19", 7, True),
        ("all.db", {"board_configs": "*", "board_type": "hex8"}, "go19", None, False),
        ("all.db", {"board_configs": 3, "board_type": 1.5, "num_players": None}, "go19", 2, False),
    ],
)
def test_board_and_players(name: str, metadata: dict, board: str, players: int, expected: bool) -> None:
    assert meets(name, metadata, {"board_type": board, "num_players": players}) is expected


@pytest.mark.parametrize(
    ("has", "wanted", "expected"),
    [
        (7, 7.0, True), (7, "7", True), ("7", 7, True), (0.001, "1e-3", True), (True, "true", True),
        ("007", "7", False), (True, 1, False), (None, "None", False), (7, "seven", False), (None, 0, False),
        (True, "True", True), (False, "true", False),
    ],
)  # fmt: skip
def test_text_equals_the_value_that_it_spells(has: object, wanted: object, expected: bool) -> None:
    assert meets("x", {"key": has}, {"key": wanted}) is expected


def test_filter_needs_kind_name_and_every_condition() -> None:
    chosen = Filter("models", "ckpt-*", (("run", "a"), ("step", 7)))
    assert chosen.matches("models", "ckpt-1/", {"run": "a", "step": 7})
    assert not chosen.matches("npz", "ckpt-1", {"run": "a", "step": 7})
    assert not chosen.matches("models", "best", {"run": "a", "step": 7})
    assert not chosen.matches("models", "ckpt-1", {"run": "a"})


@pytest.mark.parametrize("encoding", ["UTF-8", "UTF-16le"])
@pytest.mark.parametrize(
    ("columns", "rows", "configs"),
    [
        ("board_type, num_players", [("hex8", 2), ("gö", "3"), ("hex8", 2), (None, None)], "gö_3p,hex8_2p"),
        ("board_type, other", [("go19", 0)], "go19"),
        ("other, num_players", [(0, 2), (0, -1)], "_2p"),
        ("board_type, num_players", [], ""),
        ("a, b", [(1, 2)], ""),
        ("board_type, num_players", [("hex8", n + 1) for n in range(100)], "*"),
        ("board_type, num_players", [("x" * 10**6, 2)], "*"),
        ("board_type COLLATE theirs, num_players", [("hex8", 2)], ""),
    ],
)
def test_boards_are_read_from_the_games(
    tmp_path, encoding: str, columns: str, rows: list, configs: str
) -> None:
    writer = sqlite3.connect(tmp_path / "games.db")
    writer.create_collation("theirs", lambda one, other: 0)
    writer.execute(f"PRAGMA encoding = '{encoding}'")
    writer.execute(f"CREATE TABLE games({columns})")
    writer.executemany("INSERT INTO games VALUES(?, ?)", rows)
    writer.commit()
    writer.close()
    reader = sqlite3.connect(tmp_path / "games.db")
    counts = count_games(reader)
    reader.close()
    assert (counts.total, counts.configs) == (len(rows), configs)


@pytest.mark.parametrize(
    ("glob", "may_skip"),
    [
        ("optimizer.pt", True),
        ("**/global_step*/", True),
        ("run/checkpoint-*/optimizer.pt", True),
        ("/run/checkpoint-5/optimizer.pt", True),
        ("run/checkpoint-50/optimizer.pt", False),
        ("/scratch", False),
        ("old/*", False),
    ],
)
def test_rule_of_deliver_may_skip_files_unless_its_pattern_names_another_folder(glob, may_skip) -> None:
    assert Filter("models", exclude=(glob,), delivers=True).may_skip_inside("run/checkpoint-5/") == may_skip
    assert not Filter("models", exclude=(glob,)).may_skip_inside("run/checkpoint-5/")
