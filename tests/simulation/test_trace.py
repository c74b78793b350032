"""Debugging aids: active faults in failure messages, readable traces, and `--explain`."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from ringgossip.cli import main
from ringgossip.errors import UsageError
from ringgossip.simulation.debugging import Selection, explain
from ringgossip.simulation.faults.builtin import Crash, Partition
from ringgossip.simulation.kernel import KIND_NAMES, Trace, TraceLine
from ringgossip.simulation.stories.running import run_story
from ringgossip.simulation.stories.schema import read_story
from ringgossip.simulation.stories.story import Promises, Story
from tests.helpers.facts import says

Captured = pytest.CaptureFixture[str]

STORY = """
peers: [{name: trainer}, {count: 3, name: spot}]
acquainted: true
network: {latency: 0.01}
workload: [{publish: {by: trainer, kind: models, name: x.pth, size: 20 MB, at: 2}}]
faults:
  - partition: {at: 1, group: [spot-1], seconds: 60}
  - crash: {at: 1.5, peer: spot-2, seconds: 1}
safety: 4
liveness: {within: 0.5}
promises: {limits: {suspicions: 0}}
"""


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "story.yaml"
    path.write_text(STORY)
    return path


@pytest.fixture
def story(file: Path) -> Story:
    return read_story(file)


def test_broken_promise_names_the_active_faults(story: Story) -> None:
    [broken] = [each for each in run_story(story, 1).promises if each.name == "L1"]
    assert broken.broken and "spot-1 does not know models/trainer/x.pth 1" in broken.detail
    assert broken.detail.endswith(
        "; faults then: crash: peer spot-2 (1.5 to 2.5 s); partition: group spot-1 (1 to 4 s)"
    )


def test_faults_long_over_are_not_named(story: Story) -> None:
    for safety, named in ((4, True), (9, False)):
        changed = read_story(Path(story.file), {"safety": safety, "workload.publish.at": safety - 1})
        plan = [Crash(0.1, 1, 0.1), Partition(safety - 2, (2,))]
        changed = replace(changed, promises=Promises(eventually={"L1": 0.25}))
        [broken] = [each for each in run_story(changed, 1, plan=plan).promises if each.name == "L1"]
        assert broken.broken and "partition: " in broken.detail and ("crash: " in broken.detail) is named


def test_a_trace_has_names_and_whole_messages(story: Story) -> None:
    trace = Trace()
    run = run_story(story, 1, trace=trace)
    assert run.hash == run_story(story, 1).hash, "who looks changes nothing"
    said = "\n".join(text for *_, text in trace)
    record = "Record(models/trainer/x.pth 1, 20000000 bytes, content of models/trainer/x.pth)"
    assert f"News(records=[{record}])" in said
    assert "message=Ping(number=" in said and "(trainer)" in said and "spot-1 suspect 0" in said
    assert "partition: group spot-1" in said


def test_selection_filters_the_trace(story: Story) -> None:
    def kept(*asked: str) -> list[TraceLine]:
        trace = Selection(asked, story.names)
        run_story(story, 1, trace=trace)
        return trace

    everything = kept()
    mine = kept("peer=spot-0", "kind=News", "time=2..3")
    assert mine and mine == [
        line for line in everything if line[1] == 1 and 2 <= line[0] <= 3 and "News(" in line[4]
    ]
    stream = KIND_NAMES.index("stream")
    assert kept("kind=stream", "time=..2.5") == [
        line for line in everything if line[2] == stream and line[0] <= 2.5
    ]


def test_selection_takes_the_name_of_a_message() -> None:
    trace = Selection(["kind=Metadata"], ["a"])
    lines = [(0.0, 0, 0, 0, f"receive({message}(1)) -> []") for message in ("Metadata", "Ping")]
    for line in lines:
        trace.append(line)
    assert list(trace) == lines[:1]


@pytest.mark.parametrize(
    ("asked", "said"),
    [
        ("peer=spot", "there is no peer 'spot'"),
        ("peer=spot-4", "did you mean 'spot-"),
        ("kind=Pong", "kind=Pong: ... 'Ping'"),
        ("time=5..4", "time=5..4: write seconds, for example time=10..20"),
        ("time=now", "write seconds"),
        ("spot-0", "'spot-0': write peer=NAME, kind=WORD or time=FROM..UNTIL"),
    ],
)
def test_invalid_selection_is_reported(story: Story, asked: str, said: str) -> None:
    with pytest.raises(UsageError) as refused:
        Selection([asked], story.names)
    assert says(str(refused.value), said)


def test_broken_promise_is_explained_by_relevant_events(story: Story) -> None:
    found = explain(story, 1, "L1")
    assert found.promise.broken and found.about == ("spot-1", "models/trainer/x.pth")
    texts = [text for *_, text in found.events]
    assert "partition: group spot-1" in texts
    # Apart from faults and verbs, only that peer's events about that file are listed.
    for when, owner, kind, _, text in found.events:
        concerns = owner == 2 and "models/trainer/x.pth" in text
        assert KIND_NAMES[kind] in ("fault", "verb") or concerns, text
        assert when <= 4.5


@pytest.mark.slow
def test_a_promise_that_held_is_explained_by_what_made_it_true(file: Path) -> None:
    story = read_story(file, {"liveness.within": 60})
    found = explain(story, 1, "L1")
    assert found.promise.passed and found.promise.seconds
    last = found.events[-1]
    assert last[0] == pytest.approx(4 + found.promise.seconds) and last[4].startswith("ArtifactCompleted(")
    assert explain(story, 1, "S1").events == []
    assert explain(story, 1, "suspicions").events[-1][4].startswith("PeerSuspected(")


def test_explain_command_prints_text_and_json(file: Path, capsys: Captured) -> None:
    asked = ["simulate", str(file), "--seed", "1"]
    assert main([*asked, "--explain", "L1"]) == 1
    told = capsys.readouterr().out
    assert told.startswith("L1 broke in story, seed 1: ")
    assert "The last events that concern spot-1, models/trainer/x.pth:" in told
    assert main([*asked, "--explain", "L1", "--json"]) == 1
    said = json.loads(capsys.readouterr().out)
    assert said["passed"] is False and {each["peer"] for each in said["events"]} == {None, "spot-1"}
    assert main([*asked, "--explain", "L9"]) == 2
    assert "story has no promise 'L9'; it has S1, S2" in capsys.readouterr().err


def test_a_saved_trace_has_the_names_of_peers(file: Path, tmp_path: Path, capsys: Captured) -> None:
    path = tmp_path / "trace"
    asked = ["simulate", str(file), "--seed", "1", "--trace", str(path)]
    assert main([*asked, "--only", "kind=PeerSuspected"]) == 1
    lines = [json.loads(line) for line in path.read_text().splitlines()]
    assert {"trainer", "spot-0"} <= {line["peer"] for line in lines}
    assert main(["simulate", str(file), "--only", "peer=trainer"]) == 2
    assert "--only requires --trace" in capsys.readouterr().err


def test_text_output_covers_the_reports_sections(file: Path, capsys: Captured) -> None:
    assert main(["simulate", str(file), "--seed", "1"]) == 1
    told = capsys.readouterr().out
    for part in (
        "models/trainer/x.pth version 1  20 MB",
        "partition: group spot-1",
        "state changes seen",
        "the busiest links",
        "trainer to spot-0",
        "how often a member was suspected",
        "--seed 1 --explain L1",
    ):
        assert part in told, part
