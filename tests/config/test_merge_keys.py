"""YAML merge keys (`<<:`) work as in PyYAML, and keep positions and limits."""

from pathlib import Path

import pytest
import yaml

from ringgossip.config import load_config
from ringgossip.config.yaml_nodes import FilePosition, read_text
from ringgossip.errors import ConfigError
from tests.helpers.facts import says

ANCHORS = "a: &a {x: 1, y: 2}\nb: &b {y: 3, z: 4}\n"


@pytest.mark.parametrize(
    "text",
    [
        "c: {<<: *a, x: 9}",
        "c: {x: 9, <<: *a}",
        "c: {<<: [*a, *b]}",
        "c: &c {<<: *b, w: 0}\nd: {<<: [*c, *a]}",
        "c: {<<: {x: 5}}",
        "c: {'<<': *a}",
    ],
)
def test_merge_agrees_with_pyyaml(text: str) -> None:
    document = read_text(ANCHORS + text, "file")
    assert (document.value, document.problems) == (yaml.safe_load(ANCHORS + text), [])


def test_merged_value_has_the_position_of_its_anchor() -> None:
    assert read_text(ANCHORS + "c: {<<: *b}", "file").position_of(("c", "z")) == FilePosition(2, 17)


def test_merging_a_scalar_is_a_problem() -> None:
    [problem] = read_text("c: {<<: 3}", "file").problems
    assert says(problem.line("file"), "file:1:5: c.<<: ... list of blocks")


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("a: &a {<<: *a}", "is nested too deeply"),
        (
            "k0: &k0 {}\n" + "".join(f"k{n + 1}: &k{n + 1} {{<<: [*k{n}, *k{n}]}}\n" for n in range(40)),
            "holds too many values",
        ),
    ],
)
def test_runaway_merge_is_refused(text: str, complaint: str) -> None:
    with pytest.raises(ConfigError, match=complaint):
        read_text(text, "file")


def test_host_gets_merged_settings(tmp_path: Path) -> None:
    path = tmp_path / "distributed_hosts.yaml"
    path.write_text(
        "hosts:\n"
        "  vast-1: &rented {role: gpu_training, is_ephemeral: true, tailscale_ip: 100.64.0.1}\n"
        "  vast-2: {<<: *rented, tailscale_ip: 100.64.0.2}\n"
    )
    config = load_config(path, {"RINGGOSSIP_CLUSTER": "c"}, node="vast-2", data="/d", credentials="/c")
    assert (config.role, config.ephemeral) == ("training", True)
