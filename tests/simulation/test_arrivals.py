"""Arrival logs: simulated machines start and stop as a user's CSV file specifies."""

import json
from pathlib import Path

import pytest
import yaml

from ringgossip.cli import main
from ringgossip.errors import ConfigError
from ringgossip.events import PeerLeft, PeerSuspected
from ringgossip.simulation.kernel import VERB, TraceLine
from ringgossip.simulation.net.network import read_matrix
from ringgossip.simulation.stories.arrivals import read_arrivals
from ringgossip.simulation.stories.running import run_story
from ringgossip.simulation.stories.schema import read_story
from tests.helpers.facts import says

STORY = """
peers: [{count: 3, role: training}, {arrivals: spot.csv, ephemeral: true}]
workload: [{publish: {by: 0, kind: models, name: x, size: 1 KB, at: 2}}]
safety: 20
"""
LOG = "name,Start,End\ni-1,,10\ni-2,12,\ni-1,15,16\ni-3,25,\n"


def write(folder: Path, log: str = LOG, story: str = STORY) -> Path:
    (folder / "spot.csv").write_text(log)
    (folder / "story.yaml").write_text(story)
    return folder / "story.yaml"


def test_seconds_and_dates_give_the_same_intervals(tmp_path: Path) -> None:
    def stays(log: str, speed: float = 1.0) -> dict[str, object]:
        write(tmp_path, log)
        return dict(read_arrivals(tmp_path / "spot.csv", 100.0, speed))

    expected = {"a": ((0.0, 10.0), (20.0, None)), "b": ((5.0, None),)}
    assert stays("name,start,end\na,0,10\nb,5,\na,20,500\nc,100,\n") == expected
    dated = (
        "Type;NodeList;End;Start\n"
        "a;;2026-03-01T14:10:00Z;2026-03-01T14:00:00\n"
        "a;;Unknown;2026-03-01T15:20:00+01:00\n"
        "b;;None;2026-03-01T14:05:00\n"
    )
    assert stays(dated, 60.0) == expected
    assert stays("x,start,end\na,1700000000,1700000010\nb,1700000005,\na,1700000020,\n") == expected
    assert stays("x,start,end\na,4,10\na,0,4\nb,5,\na,20,\n") == expected
    for head in ("type,Instance ID", "JobID,NodeList", "gpu_name,contract_id"):
        assert stays(f"{head},start,end\nA100,a,0,10\nA100,b,5,\nA100,a,20,\n") == expected
    rows = "name;start;end\na;0;10\nb;5;\na;20;\n"
    for above in ("sep=;\n", "Spot machines, March;;\n;;\n", 'sep=;\n"24 hours\nExported today\n'):
        assert stays(above + rows) == expected
    assert stays("sep=|\n" + rows.replace(";", "|")) == expected


def test_latency_matrix_may_have_title_rows(tmp_path: Path) -> None:
    (tmp_path / "rtt.csv").write_text("sep=;\nRound trips, in ms;;\n;eu;us\neu;1;\nus;90,5;1\n")
    matrix = read_matrix(tmp_path / "rtt.csv")
    assert matrix.places == {"eu": 0, "us": 1} and matrix.rows[0][1] == 0.04525


def test_event_log_gives_the_same_intervals(tmp_path: Path) -> None:
    log = (
        "time,instance-id,state,region\n"
        "2026-03-01T14:00:00Z,a,pending,eu\n"
        "2026-03-01T14:00:00Z,a,running,eu\n"
        "2026-03-01T14:20:00Z,a,start,eu\n"  # not in order
        "2026-03-01T14:10:00Z,a,shutting-down,eu\n"
        "2026-03-01T14:11:00Z,a,terminated,eu\n"
        "2026-03-01T14:05:00Z,b,insert,eu\n"
        "2026-03-01T14:30:00Z,c,compute.instances.preempted,eu\n"
    )
    write(tmp_path, log)
    assert read_arrivals(tmp_path / "spot.csv", 100.0, 60.0) == {
        "a": ((0.0, 10.0), (20.0, None)), "b": ((5.0, None),), "c": ((0.0, 30.0),),
    }  # fmt: skip


def test_machines_start_and_stop_as_logged(tmp_path: Path) -> None:
    story = read_story(write(tmp_path))
    assert story.names == ["training-0", "training-1", "training-2", "i-1", "i-2"]
    trace: list[TraceLine] = []
    run = run_story(story, 1, trace=trace)
    verbs = [(when, owner, text) for when, owner, kind, _, text in trace if kind == VERB and owner > 2]
    assert verbs == [
        (0.0, 3, "start"), (10.0, 3, "crash"), (12.0, 4, "restart"), (15.0, 3, "restart"), (16.0, 3, "crash"),
    ]  # fmt: skip
    assert run.passed and run.outcome is not None and run.outcome.gone == ("i-1",)
    assert run.history.seen[PeerSuspected.__name__] and PeerLeft.__name__ not in run.history.seen
    # A machine that starts ten seconds later does not add ten seconds to the copy time.
    assert run.measures["copies"] == 4 and run.measures["copy_seconds_last"] < 3


def test_machine_with_notice_drains_and_leaves(tmp_path: Path) -> None:
    story = read_story(write(tmp_path, story=STORY.replace("spot.csv", "spot.csv, notice: 3")))
    trace: list[TraceLine] = []
    run = run_story(story, 1, trace=trace)
    assert [when for when, _, _, _, text in trace if text.startswith("drain(")] == [7.0, 15.0]
    assert [(when, owner) for when, owner, _, _, text in trace if text == "leave"] == [(10.0, 3), (16.0, 3)]
    assert run.passed and run.history.seen[PeerLeft.__name__]


def test_all_machines_may_terminate(tmp_path: Path) -> None:
    story = write(tmp_path, "n,start,end\na,0,5\nb,0,6\n", "peers: [{arrivals: spot.csv}]\nsafety: 9\n")
    run = run_story(read_story(story), 1)
    assert run.passed and run.outcome is not None and run.outcome.gone == ("a", "b")


@pytest.mark.parametrize(
    ("log", "said"),
    [
        ("name,begin,end\n", "1:1: ... `name,start,end` or `time,name,state`"),
        (
            "time,name,state\n1,a,lost\n",
            "2:5: 'lost' ... state",
        ),
        ("time,name,state\n,a,running\n", "2:1: a time is missing"),
        (
            "name,start,end\na,x,\n",
            "2:3: 'x' ... time ... 2026-03-01T14:05:00Z",
        ),
        ("name,start,end\na,-1,\n", "2:3: '-1' is not a time"),
        ("name,start,end\na b,1,\n", "2:1: 'a b' ... node name"),
        (
            "type,start,end\nA100,0,9\nA100,5,\n",
            "3:1: A100 ... line 2",
        ),
        ("sep=|\nTitle\nname|start|end\na|5|5\n", "4:5: a ends before it starts"),
        ("name,start,end\na,5,5\n", "2:5: a ends before it starts"),
        ("name,start,end\na,5,2026-03-01\n", "2:5: ... seconds and dates"),
        ("name,start,end\na,50,\n", " no machine ... 20 seconds"),
    ],
)
def test_error_has_file_line_and_column(tmp_path: Path, log: str, said: str) -> None:
    with pytest.raises(ConfigError) as caught:
        read_story(write(tmp_path, log))
    [line] = str(caught.value).splitlines()
    assert says(line, f"{tmp_path}/story.yaml:2:48: peers[1].arrivals: {tmp_path}/spot.csv:{said}")


def test_inapplicable_keys_are_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"peers\[1\]\.count: the file of `arrivals` names these peers"):
        read_story(write(tmp_path, story=STORY.replace("spot.csv", "spot.csv, count: 3")))
    with pytest.raises(ConfigError, match=r"peers\[0\]\.speed: requires `arrivals: FILE`"):
        read_story(write(tmp_path, story=STORY.replace("count: 3", "count: 3, speed: 3")))


def test_changed_arrival_log_is_a_different_sweep(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    story = write(tmp_path)
    asked = ["simulate", str(story), "--csv", str(tmp_path / "out.csv"), "--json"]
    assert main(asked) == 0
    capsys.readouterr()
    assert main(asked) == 0
    assert len(json.loads(capsys.readouterr().out)["runs"]) == 1
    write(tmp_path, LOG.replace("12", "13"))
    assert main(asked) == 2
    assert "contains runs of a different sweep" in capsys.readouterr().err


def test_a_shrunk_story_finds_its_files_from_anywhere(tmp_path: Path) -> None:
    from ringgossip.simulation.debugging import story_text

    path = write(tmp_path)
    story = read_story(path)
    said = yaml.safe_load(story_text(path, [], story, 1, "L1"))
    assert said["peers"][1]["arrivals"] == str(tmp_path / "spot.csv")
    assert story.said["peers"][1]["arrivals"] == "spot.csv"
