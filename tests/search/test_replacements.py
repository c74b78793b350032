"""Fixed seeds of the stories in `replacements.py`, and a planted bug for each check of their oracle."""

import pytest

from ringgossip.games.succession import succession
from ringgossip.games.succession.own_files import OwnFiles
from ringgossip.protocol.download.lifecycle import Lifecycle
from ringgossip.protocol.replicas.assignment.wants import Wants
from tests.search.playing import Play
from tests.search.replacements import draw_busy_disk, draw_keepers, draw_replacements, draw_rotations

pytestmark = pytest.mark.linux
GATE = {draw_replacements: (1,), draw_rotations: (2,), draw_keepers: (2,), draw_busy_disk: (0,)}
RELEASE = {
    draw_replacements: range(24),
    draw_rotations: range(16),
    draw_keepers: range(8),
    draw_busy_disk: range(4),
}


@pytest.mark.parametrize(
    ("draw", "seed"),
    [
        pytest.param(draw, seed, marks=() if seed in GATE[draw] else pytest.mark.release)
        for draw, seeds in RELEASE.items()
        for seed in seeds
    ],
)
def test_random_story(draw, seed):
    assert Play(draw(seed), seed).run() == []


@pytest.mark.release
@pytest.mark.parametrize(
    ("fault", "draw", "owner", "name", "result"),
    [
        ("hidden by a replacement", draw_replacements, succession, "left_behind", {}),
        ("hidden by a replacement", draw_rotations, succession, "left_behind", {}),
        ("not delivered", draw_replacements, OwnFiles, "_shared_paths", []),
        ("too few copies", draw_keepers, Wants, "_renews_our_copy", False),
        ("growing file stood still", draw_busy_disk, Lifecycle, "may_move", False),
    ],
)
def test_search_finds_a_planted_bug(fault, draw, owner, name, result, monkeypatch):
    monkeypatch.setattr(owner, name, lambda *_: result)
    seeds = dict.fromkeys((*GATE[draw], *RELEASE[draw]))
    assert any(finding.fault == fault for seed in seeds for finding in Play(draw(seed), seed).run())
