"""Filters in `want:`: their forms, their mistakes, and that plain kinds stay strings."""

from dataclasses import replace
from pathlib import Path

import pytest

from ringgossip.cli.config import plain
from ringgossip.config import PeerConfig, load_config
from ringgossip.errors import ConfigError
from ringgossip.filters import Filter
from ringgossip.runtime.settings import apply_reload
from tests.helpers.facts import says

WANT = '[npz, {kind: game, board_type: hex8, metadata: {run: 7}}, {kind: models, match: "a*"}, {kind: npz}]'


def load(tmp_path: Path, text: str, **variables: str) -> PeerConfig:
    (tmp_path / "node.yaml").write_text(f"{text}\ncluster: c\nnode: n\ndata: d\n")
    return load_config(tmp_path / "node.yaml", variables)


def test_filters_are_separated_from_kinds(tmp_path: Path) -> None:
    config = load(tmp_path, f"want: {WANT}")
    assert config.want == ("npz",)
    assert plain(config.want_filters) == [
        {"kind": "games", "board_type": "hex8", "metadata": {"run": 7}},
        {"kind": "models", "match": "a*"},
    ]
    assert config.origin("want_filters") == "node.yaml:1"
    assert load(tmp_path, "", RINGGOSSIP_WANT=WANT) == config == replace(config)


def test_want_filters_add_to_the_role(tmp_path: Path) -> None:
    config = load(tmp_path, "want_filters: {kind: games, num_players: 2}")
    assert (config.want, config.want_filters) == (None, (Filter("games", "*", (("num_players", 2),)),))


def test_reload_removes_filters(tmp_path: Path) -> None:
    after, applied, _ = apply_reload(load(tmp_path, f"want: {WANT}"), load(tmp_path, "want: npz"))
    assert (after.want, after.want_filters, applied) == (("npz",), (), ("want_filters",))


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        (
            "[{kind: games, bord_type: a}]",
            "1:22: want[0].bord_type: ... 'board_type'",
        ),
        ("[npz, {match: a}]", "1:13: want[1].kind: is missing"),
        ("[{kind: games, num_players: 0}]", "1:35: want[0].num_players: ... greater ... 1"),
        ("[{kind: npz, board_type: a, metadata: {board_type: b}}]", "1:8: want[0]: board_type is also in"),
        ("[{kind: npz, metadata: {a: 1e999}}]", "1:30: want[0].metadata: 'a' ... finite"),
    ],
)
def test_mistake_in_a_filter_has_its_position(tmp_path: Path, text: str, complaint: str) -> None:
    with pytest.raises(ConfigError) as refusal:
        load(tmp_path, f"want: {text}")
    assert says(str(refusal.value), f"node.yaml:{complaint}")
