"""Latency matrices of measured round-trip times: the resulting delays, and errors in the file."""

from pathlib import Path
from random import Random

import pytest

from ringgossip.errors import ConfigError
from ringgossip.simulation.net.network import read_matrix
from ringgossip.simulation.specs import PeerSpec
from ringgossip.simulation.stories.running import run_story
from ringgossip.simulation.stories.schema import read_story
from tests.helpers.facts import says

STORY = """
peers: [{name: a}, {count: 2, name: b, region: eu}, {name: c, provider: us}]
acquainted: true
network: {latency: {matrix: rtt.csv}}
workload: [{publish: {by: a, kind: models, name: x, size: 1, at: 1}}]
safety: 3
"""
PEERS = [
    PeerSpec("a"),
    PeerSpec("b-0", region="eu"),
    PeerSpec("b-1", region="eu"),
    PeerSpec("c", provider="us"),
]


def table(folder: Path, text: str) -> Path:
    path = folder / "rtt.csv"
    path.write_text(text, encoding="utf-8")
    return path


@pytest.mark.parametrize(
    "text",
    [
        "ms,a,eu,us\na,,10,84\neu,,0,90\nus,80,90,\n",
        "\ufeff# from ping\n;us;eu;a;\n\nus;;90,0;80\neu;;;10,0\na;84\n",
        '\t"eu"\tus\ta\na\t10\t82\neu\nus\t90\n',
    ],
)
def test_a_packet_takes_half_of_the_round_trip(tmp_path: Path, text: str) -> None:
    latency = read_matrix(table(tmp_path, text)).among(PEERS)
    pairs = [(0, 1), (1, 0), (0, 3), (3, 0), (2, 3), (1, 2)]
    delays = [latency.delay(*pair, Random(1)) for pair in pairs]
    # The mean of both directions' measurements; 1 ms within a region that has none.
    assert delays == pytest.approx([0.005, 0.005, 0.041, 0.041, 0.045, 0.001])
    assert [latency.mean(*pair, Random(1)) for pair in pairs] == delays


def test_propagation_time_follows_the_matrix(tmp_path: Path) -> None:
    table(tmp_path, "ms,a,eu,us\na\neu,200\nus,200,200\n")
    (tmp_path / "story.yaml").write_text(STORY)
    story = read_story(tmp_path / "story.yaml")
    # The publisher persists the record, then sends it to the three others at once.
    assert 0.1 < run_story(story, 1).measures["record_seconds_all"] < 0.11
    slower = read_story(tmp_path / "story.yaml", {"network.latency.jitter": 0.5})
    assert 0.11 < run_story(slower, 1).measures["record_seconds_all"] < 0.16


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("", "1:1: is empty"),
        ("ms\n", "1:3: ... no names"),
        ("ms,a,eu,us\na\neu,5\nus,80,\n", "4:7: a round trip time is missing"),
        ("ms,a,eu,us\na\neu,-5\nus\n", "3:4: must be a non-negative number, not -5"),
        ("ms,a,eu,us\na\neu,nan\nus\n", "3:4: must be a non-negative number, not nan"),
        ('ms,"a",eu,us\na\neu,"5",x\nus\n', "3:8: 'x' is not a number"),
        ("ms,a,eu,us\na\neu,30000\nus\n", "3:4: 30000 ms is too long: at most 20000"),
        ("ms,a,eu,us\na\neu,5\n", "1:9: 'us' ... no row"),
        ("ms,a,eu\na\neu,5\nus,5,5\n", "4:1: 'us' ... no column"),
        ("ms,a,eu\na,1,2,3\n", "2:7: ... 2 columns"),
        ("ms,a,a\n", "1:6: 'a' appears twice"),
        ("ms,a,eu\na\na\n", "3:1: 'a' appears twice"),
        ("ms,a,,eu\n", "1:6: a column has no name"),
        ('ms,a,"eu\n', "1:1: ... quotation mark"),
    ],
)
def test_error_has_file_line_and_column(tmp_path: Path, text: str, said: str) -> None:
    path = table(tmp_path, text)
    (tmp_path / "story.yaml").write_text(STORY)
    with pytest.raises(ConfigError) as caught:
        read_story(tmp_path / "story.yaml")
    [line] = str(caught.value).splitlines()
    assert says(line, f"{tmp_path}/story.yaml:4:20: network.latency: {path}:{said}")


def test_every_peer_needs_a_row(tmp_path: Path) -> None:
    table(tmp_path, "ms,a,eu,uk\na\neu,5\nuk,5,5\n")
    (tmp_path / "story.yaml").write_text(STORY)
    with pytest.raises(ConfigError, match=r"rtt.csv .*'c' nor of 'us'$"):
        read_story(tmp_path / "story.yaml")
    with pytest.raises(ConfigError, match=r"none.csv: cannot be read: No such file"):
        read_story(tmp_path / "story.yaml", {"network.latency.matrix": "none.csv"})


def test_missing_entry_is_allowed_if_unused(tmp_path: Path) -> None:
    matrix = read_matrix(table(tmp_path, "ms,a,eu,us\na\neu,5\nus,80,\n"))
    assert matrix.among(PEERS[:3]).delay(0, 2, Random(1)) == 0.0025
