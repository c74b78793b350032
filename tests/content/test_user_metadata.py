import math

import msgpack
import pytest

from ringgossip.content.user_metadata import (
    config_key_of,
    describe,
    make_config_key,
    parse_config_key,
    with_facts,
)
from ringgossip.errors import UsageError


@pytest.mark.parametrize("board", ["hex8", "go19", "tic_tac_toe", "Shōgi 9"])
@pytest.mark.parametrize("players", [1, 2, 12])
def test_a_config_key_says_its_board_and_players_and_back(board: str, players: int) -> None:
    assert parse_config_key(make_config_key(board, players)) == (board, players)


@pytest.mark.parametrize("key", ["hex8", "hex8_2", "hex8_0p", "_2p", "hex8_2p\n", "hex8_²p", ""])
def test_what_is_no_config_key_is_refused(key: str) -> None:
    with pytest.raises(UsageError):
        parse_config_key(key)


def test_an_author_may_say_nothing_or_everything() -> None:
    assert describe() == {}
    told = {"board_type": "hex8", "num_players": 2, "quality": 1.0}
    assert describe("hex8", 2, 1) == told
    assert describe(quality=1, config_key="hex8_2p") == told
    assert config_key_of(told) == "hex8_2p"


def test_a_config_key_must_not_contradict_the_rest() -> None:
    with pytest.raises(UsageError, match="contradicts"):
        describe("square8", None, None, "hex8_2p")


@pytest.mark.parametrize("quality", [-0.1, 1.1, math.nan, math.inf, True, "1"])
def test_a_quality_outside_0_to_1_is_refused(quality: float) -> None:
    with pytest.raises(UsageError, match="use 0 to 1"):
        describe(quality=quality)


@pytest.mark.parametrize("players", [0, -1, True, 2.0, "2"])
def test_impossible_numbers_of_players_are_refused(players: int) -> None:
    with pytest.raises(UsageError, match="use a whole number from 1"):
        describe(num_players=players)


@pytest.mark.parametrize("board", ["", " go19", "a\nb", "x" * 65, 19])
def test_unusable_board_name_is_refused(board: str) -> None:
    with pytest.raises(UsageError, match="is not a board type"):
        describe(board_type=board)


def test_any_keys_are_accepted_and_the_standard_ones_are_checked() -> None:
    extra = {"run": "a", "step": 7, "best": True, "unset": None, "config_key": "go19_2p"}
    assert describe("go19", metadata=extra) == {
        "board_type": "go19", "num_players": 2, "run": "a", "step": 7, "best": True,
    }  # fmt: skip


@pytest.mark.parametrize(
    ("metadata", "complaint"),
    [
        ({"quality": 7}, "use 0 to 1"),
        ({"board_type": "hex8"}, "contradicts"),
        ({"loss": math.nan}, "must be text, a finite"),
        ({"n": 2**64}, "must be text, a finite"),
        ({"tags": ["a"]}, "must be text, a finite"),
        ({"note": "caf\udce9"}, "not valid UTF-8"),
        ({"": 1}, "is not a metadata key"),
        ({3: 1}, "is not a metadata key"),
        ({"note": "x" * 500}, "at most 464 are allowed"),
    ],
)
def test_invalid_metadata_is_refused(metadata: dict[str, object], complaint: str) -> None:
    with pytest.raises(UsageError, match=complaint):
        describe("go19", metadata=metadata)


@pytest.mark.parametrize(
    ("stated", "configs", "added"),
    [
        ({}, "go19_2p", {"board_type": "go19", "num_players": 2}),
        ({"board_type": "mine"}, "go19_2p", {"num_players": 2}),
        ({}, "go19", {"board_type": "go19"}),
        ({}, "go9_2p,hex8_3p", {"board_configs": "go9_2p,hex8_3p"}),
        ({"board_type": "mine", "num_players": 5}, "go9_2p,hex8_3p", {}),
        ({}, ",".join(f"board{n}_2p" for n in range(60)), {"board_configs": "*"}),
        ({"note": "x" * 450}, "go9_2p,hex8_3p", {}),
    ],
)
def test_boards_of_a_database_are_added_if_they_fit(stated: dict, configs: str, added: dict) -> None:
    counts = {"games_total": 2**40, "games_completed": 2**40}
    found = with_facts(describe(metadata=stated), counts | {"board_configs": configs})
    assert found == stated | counts | added
    assert len(msgpack.packb(found)) <= 512


@pytest.mark.parametrize(
    "metadata", [{}, {"board_type": 3, "num_players": 2}, {"board_type": "hex8", "num_players": "2"}]
)
def test_foreign_metadata_without_a_config_key_has_none(metadata: dict[str, object]) -> None:
    assert config_key_of(metadata) is None
