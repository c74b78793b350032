"""`ringgossip simulate --explore`, and the stories that it prints."""

import json
from pathlib import Path
from typing import Any

import pytest
import yaml

from ringgossip.cli import main
from ringgossip.simulation.explore.drawing import draw
from ringgossip.simulation.explore.search import drawn
from ringgossip.simulation.stories.running import run_story
from tests.helpers.lifecycle_bugs import BUGS

pytestmark = pytest.mark.slow

Captured = pytest.CaptureFixture[str]
BUG = BUGS["no_epoch_is_signed"]
SEED = 38  # Its story shows that bug, and the one before does not.


def simulate(capsys: Captured, *arguments: object, code: int) -> dict[str, Any]:
    capsys.readouterr()
    assert main(["simulate", *map(str, arguments), "--json"]) == code
    said: dict[str, Any] = json.loads(capsys.readouterr().out)
    return said


@pytest.mark.release
def test_workers_and_single_seeds_run_the_same_stories(capsys: Captured) -> None:
    batch = simulate(capsys, "--explore", "--seeds", "1..3", "--jobs", 2, code=0)
    assert (batch["passed"], batch["finished"], batch["faults"]) == (True, 3, [])
    assert len(set(batch["hashes"].values())) == 3
    assert simulate(capsys, "--explore", "--seed", 2, code=0)["hash"] == batch["hashes"]["2"]
    assert run_story(drawn(3), 3).hash == batch["hashes"]["3"]


def test_failure_is_printed_as_a_small_story_that_replays_it(
    capsys: Captured, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    BUG.plant(monkeypatch)
    [fault] = simulate(capsys, "--explore", "--seeds", f"{SEED - 1}..{SEED}", code=1)["faults"]
    assert (fault["fault"], fault["seeds"]) == (BUG.fault, [SEED])
    story = yaml.safe_load(fault["yaml"])
    assert len(story["workload"]) <= 3 < len(draw(SEED)["workload"])
    assert len(story["peers"]) <= 2
    (tmp_path / "found.yaml").write_text(fault["yaml"])
    again = simulate(capsys, tmp_path / "found.yaml", "--seed", SEED, code=1)
    assert again["hash"] == fault["hash"]
    assert [each["detail"] for each in again["promises"] if each["passed"] is False] == [fault["detail"]]


def test_interrupted_search_reports_unshrunk_failures_and_how_to_resume(
    capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    def draw_until_interrupted(seed: int) -> dict[str, Any]:
        if seed > SEED:
            raise KeyboardInterrupt
        return draw(seed)

    BUG.plant(monkeypatch)
    monkeypatch.setattr("ringgossip.simulation.explore.search.draw", draw_until_interrupted)
    assert main(["simulate", "--explore", "--seeds", f"{SEED}..99"]) == 130
    text = capsys.readouterr()
    assert f"BROKEN  {BUG.fault} (seeds: {SEED})" in text.out
    assert text.out.count("\n  - ") > 10
    assert f"Resume with:  ringgossip simulate --explore --seeds {SEED + 1}..99" in text.err


@pytest.mark.parametrize(
    ("arguments", "complaint"),
    [
        (["anything"], "leave out anything"),
        (["--if", "crash: {peer: 0}"], "leave out --if"),
        (["--nodes", "9"], "--explore and --nodes cannot be combined"),
        (["--seeds", "1..2", "--report", "r.html"], "give --seed N instead"),
        (["--truth"], "leave out --explore"),
    ],
)
def test_option_that_would_be_ignored_is_refused(
    arguments: list[str], complaint: str, capsys: Captured
) -> None:
    assert main(["simulate", "--explore", *arguments]) == 2
    assert complaint in capsys.readouterr().err
