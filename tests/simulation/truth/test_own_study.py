"""User-defined studies: parameter sweeps, expected values, and errors in the study file."""

import json
from pathlib import Path

import pytest

from ringgossip.cli import main
from ringgossip.errors import ConfigError
from ringgossip.simulation.stories.running import run_story
from ringgossip.simulation.stories.schema import read_story
from ringgossip.simulation.truth.running import is_within
from ringgossip.simulation.truth.stories import read_own
from tests.helpers.facts import says

Captured = pytest.CaptureFixture[str]

STORY = """
peers: 3
acquainted: true
network: {latency: 0.01}
workload: [{publish: {by: 0, kind: models, name: a.pth, size: 1 KB, at: 1}}]
safety: 2
"""
STUDY = """
story: story.yaml
runs: 3
sweep: {peers: [2, 4], network.latency: [0.1, 0.2]}
expect:
  - {measure: record_seconds_all, where: {network.latency: 0.1}, value: 0.1046, within: 1%}
  - {measure: record_seconds_all, where: {network.latency: 0.2, peers: 4}, value: 0.2, within: 0.01}
  - {measure: copies, where: {peers: 4}, value: 3, within: 0}
"""


@pytest.fixture
def study(tmp_path: Path) -> Path:
    (tmp_path / "story.yaml").write_text(STORY)
    (tmp_path / "own.yaml").write_text(STUDY)
    return tmp_path / "own.yaml"


@pytest.mark.slow
def test_each_figure_is_compared_where_it_is_expected(study: Path, capsys: Captured) -> None:
    assert main(["simulate", "--truth", "--study", str(study), "--json"]) == 0
    rows = json.loads(capsys.readouterr().out)["rows"]
    assert [row["quantity"] for row in rows] == [
        "peers=2, network.latency=0.1: record_seconds_all",
        "peers=4, network.latency=0.1: record_seconds_all",
        "peers=4, network.latency=0.1: copies",
        "peers=4, network.latency=0.2: record_seconds_all",
        "peers=4, network.latency=0.2: copies",
    ]
    # The study reports the median of the same seeds run directly.
    story = read_story(study.with_name("story.yaml"), {"network.latency": 0.2}).scaled(4)
    alone = sorted(run_story(story, seed).measures["record_seconds_all"] for seed in range(3))
    assert rows[3]["measured"] == alone[1]


def test_a_figure_outside_its_tolerance_fails(study: Path, capsys: Captured) -> None:
    study.write_text(STUDY.replace("0.1046, within: 1%", "0.11, within: 1%"))
    assert main(["simulate", "--truth", "--study", str(study), "--quick"]) == 1
    told = capsys.readouterr().out
    assert told.split()[:3] == ["study", "quantity", "expected"]
    assert "3 of 5 judged rows are within" in told
    assert is_within("10", 10.5, 9.0, "equal", "5 %") and not is_within("10", 10.51, 9.0, "equal", "5 %")
    assert is_within("10", 9.5, 0.0, "equal", "0.5") and not is_within("10", 9.49, 0.0, "equal", "0.5")


def test_a_broken_promise_fails_the_study(study: Path, capsys: Captured) -> None:
    story = study.with_name("story.yaml")
    story.write_text(f"{STORY}promises: {{limits: {{copies: 1}}}}\n")
    assert main(["simulate", "--truth", "--study", str(study), "--quick"]) == 1
    lines = [line for line in capsys.readouterr().out.splitlines() if "broken promises" in line]
    assert [line.split()[1] for line in lines] == ["peers=4,"] * 2


def test_missing_measure_fails_its_expectation(study: Path, capsys: Captured) -> None:
    study.write_text("story: story.yaml\nruns: 1\nexpect: [{measure: bound_ratio, at_most: 5}]\n")
    assert main(["simulate", "--truth", "--study", str(study), "--json"]) == 1
    [row] = json.loads(capsys.readouterr().out)["rows"]
    assert (row["measured"], row["within"], row["note"]) == (None, False, "No run had this measure.")


def test_installed_story_is_found_by_name(study: Path) -> None:
    study.write_text("story: news_under_loss\nexpect: [{measure: copies, at_least: 5}]\n")
    [case] = read_own(study).cases
    assert case.setup["story"].name == "news_under_loss" and (case.runs, case.quick_runs) == (10, 2)


@pytest.mark.parametrize(
    ("old", "new", "said"),
    [
        ("runs: 3", "runs: 0", "3:1: runs: ... from 1"),
        ("runs:", "rums:", "3:1: rums: is not a key here"),
        ("measure: copies", "measure: copiez", "'copiez' ... 'copies'"),
        ("within: 1%", "within: a bit", "expect[0].within: needs `within`, for example 5% or 0.01"),
        (", within: 1%", "", "expect[0].within: needs `within`"),
        ("value: 3, within: 0", "at_most: 3, within: 0", "expect[2].within: `within` requires `value`"),
        ("value: 3, within: 0", "at_most: many", "expect[2].at_most: must be a number, not 'many'"),
        (
            "value: 3, within: 0",
            "value: 3, at_most: 3",
            "expect[2]: needs one of value",
        ),
        ("where: {peers: 4}", "where: {peers: 5}", "expect[2].where.peers: `sweep` has no peers=5"),
        ("network.latency: [0.1, 0.2]", "network.latncy: [0.1]", "`sweep` has no network.latency=0.1"),
        ("story.yaml", "none.yaml", "2:1: story: "),
    ],
)
def test_invalid_file_is_refused_with_its_location(study: Path, old: str, new: str, said: str) -> None:
    study.write_text(STUDY.replace(old, new))
    with pytest.raises(ConfigError) as refused:
        read_own(study)
    [line] = str(refused.value).splitlines()
    assert line.startswith(f"{study}:") and says(line, said)
