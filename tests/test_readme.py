"""Run the commands and examples of the README and the manual, with folders standing in for machines.

The README runs unchanged between two network namespaces. It also creates its two machines on loopback;
each page of the manual then runs on those, independently of other pages.

HTML comments above a block say how to run it:

    <!-- on: A -->                          which machine runs it
    <!-- on: A, in the background -->       the command keeps running until the tests end
    <!-- file: PATH -->                     write the block to this file
    <!-- needs: selfplay.db -->             create this file first; a reader would already have it
    <!-- output -->                         lines that the previous block printed, in this order
    <!-- checked by: FILE ... -->           run elsewhere, by these files

`walk_guides.py` also runs the blocks that restart peers or need a cluster of their own, and has their marks.

On loopback, absolute paths get the machine's folder as a prefix, and addresses become free ports.
A stub of `scp` operates on those folders.
"""

import json
import re
import sys
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import ringgossip
from ringgossip.config import load_config
from ringgossip.simulation.stories.schema import read_story
from tests.helpers.manual import PLAYER, REPOSITORY, Block, blocks_of, table_rows
from tests.helpers.netns import Lan, missing, run
from tests.helpers.waiting import until
from tests.manual_machines import DATA, PAGES, Machines, make_games
from tests.walk_guides import unprinted

MARKS = {"on", "file", "needs", "output", "checked by", "walk", "first", "sample"}


def problem_of(block: Block) -> str | None:
    """Return why this block would not be run as marked, or None."""
    if set(block.marks) - MARKS:
        return f"unknown marks: {sorted(set(block.marks) - MARKS)}"
    if "sample" in block.marks:
        return None if block.text.strip() else "a sample that was never recorded"
    if block.language == "text":
        commands = [
            line for line in block.text.splitlines() if re.match(r"\$? *(ringgossip|pip|python) ", line)
        ]
        return f"a command stands in a picture: {commands[0]}" if commands else None
    if block.language not in ("bash", "python", "yaml"):
        return f"the language {block.language!r} is none of bash, python, yaml, text"
    if not block.marks.keys() & {"checked by", "on", "walk"}:
        return "says neither which machine runs it nor who checks it"
    if block.language == "yaml" and "file" not in block.marks:
        return "a configuration that is no file"
    return None


BLOCKS = [block for blocks in PAGES.values() for block in blocks]


def test_every_block_is_run_here_or_names_its_checker() -> None:
    assert [f"{block.location}: {problem}" for block in BLOCKS if (problem := problem_of(block))] == []
    assert len([block for block in BLOCKS if "on" in block.marks]) > 15


@pytest.mark.parametrize(
    "text",
    [
        "```bash\nringgossip demo\n```",
        "<!-- on: gpu-1 -->\n\nProse between.\n\n```bash\nringgossip demo\n```",
        "<!-- on: gpu-1 -->\n```yaml\ncluster: x\n```",
        "```text\nringgossip demo\n```",
        "<!-- on: gpu-1 -->\n<!-- skip: never mind -->\n```bash\ntrue\n```",
        "```\ntrue\n```",
        "<!-- sample -->\n```text\n```",
    ],
)
def test_unchecked_block_is_detected(text: str) -> None:
    [block] = blocks_of(text)
    assert problem_of(block) is not None


def test_named_checkers_exist() -> None:
    for block in BLOCKS:
        for path in block.marks.get("checked by", "").split():
            assert (REPOSITORY / path).is_file(), f"{block.location}: {path} does not exist"
    ci = "".join(path.read_text() for path in (REPOSITORY / ".ci").iterdir() if path.is_file())
    # The wheel stage covers `pip install .`; the test command is read from the README.
    for part in ("pip wheel", "README.md", "--quick"):
        assert part in ci


@pytest.mark.parametrize("command", ["ringgossip demo", "pytest "])
def test_one_line_of_the_readme_installs_and_runs(command: str) -> None:
    [line] = [line for line in (REPOSITORY / "README.md").read_text().splitlines() if f"&& {command}" in line]
    assert line.startswith("python3 -m venv .venv && . .venv/bin/activate && pip install ")


def test_the_page_on_starting_has_the_commands_that_the_readme_runs() -> None:
    peers = [
        block for block in PAGES["start-a-cluster.md"] if "in the background" in block.marks.get("walk", "")
    ]
    assert [block.text for block in peers[:2]] == [
        block.text for block in PAGES["README.md"] if "in the background" in block.marks.get("on", "")
    ]


def test_the_python_page_runs_the_embedded_peer_of_the_readme() -> None:
    # It needs a third machine, which that page sets up.
    [embedded] = [block.text for block in PAGES["README.md"] if block.language == "python"]
    assert embedded in [block.text for block in PAGES["python-api.md"] if "on" in block.marks]


# --- the machines ------------------------------------------------------------------


class Namespaces(Machines):
    """The README's machines: each has its own network and its own /var/lib, so all defaults apply."""

    def __init__(self, folder: Path, lan: Lan) -> None:
        super().__init__(folder)
        self._lan = lan
        for machine in lan.address:
            (folder / machine / "lib").mkdir(parents=True)
            run(*lan.within(machine), "ip", "route", "add", "default", "dev", "eth0")

    def within(self, machine: str) -> Sequence[str]:
        # `ip netns exec` also gives the program its own mounts.
        script = 'mount --bind "$0" /var/lib && exec "$@"'
        return (*self._lan.within(machine), "sh", "-c", script, str(self.folder / machine / "lib"))

    def translate(self, machine: str, text: str) -> str:
        return self.with_homes(text)

    def settings(self, machine: str) -> dict[str, str]:
        return {}


def follow(machines: Machines, page: str) -> None:
    """Run all blocks of a page in order."""
    printed = ""
    for block in PAGES[page]:
        if "output" in block.marks:
            assert not missing_lines(block.text, printed), f"{block.location}: not printed, but:\n{printed}"
        if "on" not in block.marks:
            continue
        machine, _, how = block.marks["on"].partition(", ")
        for name in block.marks.get("needs", "").split():
            make_games(machines.here(machine) / name)
        if "file" in block.marks:
            machines.write(machine, block.marks["file"], block.text)
            if block.text.startswith("story:"):
                read_story(machines.here(machine) / block.marks["file"])
        elif how:
            assert how == "in the background", block.location
            machines.begin(machine, block.text, block.location)
        elif block.language == "python":
            code = machines.translate(machine, block.text)
            printed = machines.run(machine, [sys.executable, "-c", code], block.location)
        else:
            printed = machines.run(machine, machines.script(machine, block.text), block.location)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machines]:
    """The machines after following the README."""
    made = Machines(tmp_path_factory.mktemp("machines"))
    try:
        follow(made, "README.md")
        with ringgossip.connect(made.translate("B", DATA)) as client:
            made.addresses[PLAYER] = client.name
        yield made
    finally:
        made.end()


@pytest.mark.slow
@pytest.mark.linux
def test_the_readme_can_be_followed_between_two_network_namespaces(tmp_path: Path) -> None:
    if why_not := missing():
        pytest.skip(why_not)
    with closing(Lan("A", "B")) as lan:
        machines = Namespaces(tmp_path, lan)
        try:
            follow(machines, "README.md")
        finally:
            machines.end()
    written, delivered = (machines.here(name) / "checkpoints" / "model.pth" for name in "AB")
    assert delivered.read_bytes() == written.read_bytes()
    # `start` suggests the README's own command for B.
    [join] = [block.text for block in PAGES["README.md"] if block.text.startswith("ringgossip join")]
    assert join in (said := (tmp_path / "A.out").read_text()) and f"{lan.address['A']}:7946" in said


@pytest.mark.slow
def test_enrolled_machine_of_the_guide_gets_the_model(cluster: Machines) -> None:
    follow(cluster, "add-and-remove-machines.md")
    written, delivered = (cluster.here(name) / "checkpoints/model.pth" for name in ("A", "gpu-1"))
    until(delivered.exists, "the model on gpu-1")
    assert delivered.read_bytes() == written.read_bytes()


@pytest.mark.slow
def test_every_node_yaml_is_valid_on_the_first_machine(cluster: Machines, tmp_path: Path) -> None:
    examples = [block for block in BLOCKS if block.marks.get("file") == "node.yaml"]
    assert len(examples) > 10
    for block in examples:
        assert not re.search(r"(?m)^(cluster|node|data|credentials):", block.text), block.location
        (tmp_path / block.location).write_text(block.text)
        assert load_config(tmp_path / block.location, cluster.settings("A")).node == "A"


@pytest.mark.slow
@pytest.mark.parametrize(
    "page",
    [
        pytest.param(name, marks=[pytest.mark.release] if name == "simulate-faults.md" else [])
        for name in PAGES
        if name not in ("README.md", "add-and-remove-machines.md")
    ],
)
def test_a_page_of_the_manual_can_be_followed(cluster: Machines, page: str) -> None:
    follow(cluster, page)


@pytest.mark.slow
def test_the_commands_page_names_every_key_of_json(cluster: Machines) -> None:
    told = {row[0].strip("`"): set(re.findall(r"`([^`]+)`", row[1])) for row in table_rows("commands.md")}

    def keys(command: str) -> dict[str, Any]:
        # Exit code 1 is valid: `drain` finds fewer nodes here than the wanted copies.
        script = cluster.script("A", f"ringgossip {command} --json || test $? = 1")
        return json.loads(cluster.run("A", script, command))

    members, artifacts = keys("members"), keys("artifacts")
    assert set(members["members"][0]) == told["each member"]
    assert set(artifacts["artifacts"][0]) == told["each artifact"]
    assert set(keys("top")["nodes"][0]) == told["each of its nodes"]
    for command in ("top", "status", "drain", "sync models", f"explain models/A/model.pth {PLAYER}"):
        assert set(keys(command)) == told[command.split()[0]], command


def missing_lines(wanted: str, printed: str) -> list[list[str]]:
    """Return the lines of `wanted`, split into words, from the first that was not printed in order."""
    left = [line.split() for line in wanted.splitlines()]
    for line in printed.splitlines():
        if left and line.split() == left[0]:
            left.pop(0)
    return left


@pytest.mark.slow
def test_output_comparison_ignores_only_spacing_and_extra_lines() -> None:
    assert missing_lines("a 1 MiB\nb gpu-2", "a  1 MiB\nnoise\nb gpu-2\n") == []
    assert missing_lines("a 1 MiB\nb gpu-2", "a 1 MiB\nb gpu-9\n") == [["b", "gpu-2"]]
    assert missing_lines("a\nb", "b\na\n") == [["b"]]


@pytest.mark.parametrize(
    ("sample", "printed", "fits"),
    [
        ("node-k3v7oxq2mdya  alive 0.13 s", "noise\nnode-abcdefghijkl alive 12.5 s", True),
        ("token-kwatilng of cluster-f589", "token-uqj23w3a of cluster-abcd", True),
        ("A alive\nB alive", "B alive\nA alive", True),
        ("A alive", "A dead", False),
        ("A alive", "", False),
        ("step-1 ok\nstep-2 ok", "step-1 ok", False),
    ],
)
def test_a_sample_may_differ_only_in_numbers_ids_and_order(sample: str, printed: str, fits: bool) -> None:
    assert (unprinted(sample, printed) == []) == fits
