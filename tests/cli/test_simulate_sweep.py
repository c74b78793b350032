"""`ringgossip simulate --sweep`: a row for each run, medians over the seeds, and a plot of them."""

import csv
import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from ringgossip.cli import main
from ringgossip.cli.simulate import sweep as simulate_sweep
from ringgossip.cli.simulate.sweep import spread
from ringgossip.simulation.stories.running import run_story
from ringgossip.simulation.stories.schema import read_story
from ringgossip.simulation.stories.story import MEASURES
from ringgossip.simulation.sweep import Batch, Outcome, seconds_left, sweep_stories
from tests.helpers.facts import says

Captured = pytest.CaptureFixture[str]

STORY = """
peers: 3
acquainted: true
workload:
  - publish: {by: 0, kind: models, name: a.pth, size: 1 KB, at: 1}
  - publish: {by: 1, kind: npz, name: b.npz, size: 1 KB, at: 1}
safety: 2
"""


@pytest.fixture
def story(tmp_path: Path) -> Path:
    path = tmp_path / "story.yaml"
    path.write_text(STORY)
    return path


def rows_of(path: Path) -> list[dict[str, str]]:
    with path.open(newline="") as file:
        return list(csv.DictReader(file))


@pytest.mark.slow
def test_every_combination_is_run_with_every_seed_and_has_a_row(story: Path, capsys: Captured) -> None:
    path = story.with_name("out.csv")
    asked = ["simulate", str(story), "--sweep", "peers=4,2,4", "--sweep", "network.latency=0.01,0.1"]
    assert main([*asked, "--seeds", "0..1", "--csv", str(path), "--json"]) == 0
    said: dict[str, Any] = json.loads(capsys.readouterr().out)
    rows = rows_of(path)
    assert [(row["peers"], row["network.latency"], row["seed"]) for row in rows] == [
        (peers, latency, seed) for peers in "24" for latency in ("0.01", "0.1") for seed in "01"
    ]
    assert set(MEASURES) < set(rows[0]) and len(said["runs"]) == 8
    # A row matches a standalone run with the same parameters.
    alone = run_story(read_story(story, {"network.latency": 0.1}).scaled(4), 1)
    assert rows[-1]["hash"] == alone.hash
    assert {name: float(text) for name in MEASURES if (text := rows[-1][name])} == alone.measures
    assert said["runs"][3]["values"] == {"peers": 4, "network.latency": 0.1}


def test_sweep_resumes_from_a_partial_csv(story: Path, capsys: Captured) -> None:
    path = story.with_name("out.csv")
    asked = ["simulate", str(story), "--sweep", "copies=0,1", "--csv", str(path)]
    assert main([*asked, "--seeds", "0..1"]) == 0
    lines = path.read_text().splitlines(keepends=True)
    path.write_text("".join(lines[:3]) + lines[3][:20])  # as after a crash in mid-write
    assert main([*asked, "--seeds", "0..1"]) == 0
    assert "2 of 4 runs are in " in capsys.readouterr().err
    assert path.read_text() == "".join(lines)
    story.write_text(STORY.replace("1 KB", "2 KB"))
    assert main([*asked, "--seeds", "0..1"]) == 2
    assert says(capsys.readouterr().err, "different sweep ... new file")
    assert path.read_text() == "".join(lines)


def test_the_table_has_the_median_and_the_band_of_the_seeds() -> None:
    rows = [{"overhead": str(value)} for value in (5, 1, 2, 4, 3, 7, 6, 9, 10, 8)] + [{"overhead": ""}]
    assert spread(rows, "overhead") == (1, 5, 9)
    assert spread(rows[-1:], "overhead") is None


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "line"),
    [
        (["--sweep", "network.los=0,1"], "network.los: ... 'loss'"),
        (["--sweep", "network.loss=0,2"], "network.loss: ... 1, not 2"),
        (["--sweep", "workload.7.publish.size=1"], "workload.7.publish.size: there is no such key"),
        (["--sweep", "network.loss"], "write for example --sweep network.loss=0,0.1,0.3"),
        (["--sweep", "peers=1.5"], "--sweep peers=1.5: must be numbers from 1 to 10000"),
        (["--sweep", "peers=2", "--sweep", "peers=3"], "--sweep peers is given twice"),
        (["--sweep", "peers=[2"], "is not valid YAML"),
        (["--sweep", "copies=" + ",".join(map(str, range(10_001)))], "more than 10000 combinations"),
        (["--sweep", "peers=2", "--measure", "overhed"], "no such measure; did you mean 'overhead'?"),
        (["--sweep", "peers=2", "--shrink"], "cannot be combined"),
        (["--measure", "overhead"], "--measure requires --sweep"),
        (["--sweep", "peers=2", "--plot", "a.gif"], "must end in .svg, .png, .pdf"),
        (["--plot", "a.svg"], "--plot needs a swept key"),
    ],
)
def test_invalid_sweep_is_a_one_line_error(
    story: Path, capsys: Captured, monkeypatch: pytest.MonkeyPatch, options: list[str], line: str
) -> None:
    monkeypatch.chdir(story.parent)
    monkeypatch.setattr(simulate_sweep, "find_spec", lambda name: name)
    assert main(["simulate", str(story), *options]) == 2
    said = capsys.readouterr()
    assert says(said.err, line) and said.err.count("\n") == 1 and not said.out


def test_missing_matplotlib_is_reported_before_running(
    story: Path, capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(simulate_sweep, "find_spec", lambda name: None)
    assert main(["simulate", str(story), "--sweep", "peers=2", "--plot", str(story.with_name("a.svg"))]) == 2
    assert capsys.readouterr().err == "error: --plot needs matplotlib: pip install matplotlib\n"


@pytest.mark.slow
def test_the_plot_has_a_panel_for_each_measure_and_is_the_same_each_time(story: Path) -> None:
    pytest.importorskip("matplotlib")
    path = story.with_name("out.svg")
    asked = ["simulate", str(story), "--sweep", "peers=2,3", "--sweep", "copies=0,1", "--measure", "overhead"]
    assert main([*asked, "--plot", str(path)]) == 0
    first = path.read_bytes()
    assert first.count(b'id="axes_') == 1 and first.count(b'id="FillBetweenPolyCollection') == 2
    assert main([*asked, "--plot", str(path)]) == 0
    assert path.read_bytes() == first


def test_override_applies_to_every_matching_key(story: Path) -> None:
    def sizes(**changes: Any) -> list[int]:
        return [task.size for task in read_story(story, changes).tasks]  # type: ignore[union-attr]

    assert sizes(**{"workload.publish.size": "5 KB"}) == [5000, 5000]
    assert sizes(**{"workload.1.publish.size": 7}) == [1000, 7]
    assert read_story(story, {"liveness.within": 90}).liveness.within == 90


def test_stories_and_seeds_run_on_any_executor(story: Path) -> None:
    stories = [read_story(story).scaled(peers) for peers in (2, 3)]
    order: list[tuple[int, int]] = []
    with ThreadPoolExecutor(1) as executor:
        batches = sweep_stories(
            stories,
            [0, 1],
            executor,
            done={(1, 0)},
            heard=lambda batch, run: order.append((batch.number, run.seed)),
        )
    assert order == [(0, 0), (0, 1), (1, 1)] and all(batch.passed for batch in batches)


def test_remaining_time_is_extrapolated_from_finished_runs() -> None:
    def batch(peers: int, asked: int, *seconds: float) -> Batch:
        outcomes = {seed: Outcome(seed, True, "", "", "", {}, {}, took) for seed, took in enumerate(seconds)}
        return Batch("s", range(asked), 0, peers, outcomes)

    assert seconds_left([batch(5, 4)], 10.0) is None
    # Two 3 s runs took 3 s of wall time on two processes; the other two will too.
    assert seconds_left([batch(5, 4, 3.0, 3.0)], 3.0) == pytest.approx(3.0)
    # Without samples at that size, assume that time grows linearly with the peers.
    assert seconds_left([batch(5, 1, 3.0), batch(50, 2)], 3.0) == pytest.approx(60.0)


def test_the_settings_that_a_story_may_change_are_listed(capsys: Captured) -> None:
    assert main(["simulate", "--settings", "--json"]) == 0
    known = {each["name"]: each for each in json.loads(capsys.readouterr().out)["settings"]}
    assert known["gossip.interval"] == {"name": "gossip.interval", "default": 0.2, "unit": "seconds"}
    assert known["rules.budget.send_bytes_per_day"]["unit"] == "bytes" and len(known) > 100
