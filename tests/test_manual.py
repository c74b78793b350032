"""Compare the manual's tables with the code: nothing is missing, and nothing is stale.

`test_readme.py` runs the manual's commands and examples.
"""

import ast
import functools
import re
from dataclasses import fields
from pathlib import Path

import yaml
from manual import MANUAL, REPOSITORY, TEXTS, table_rows

import ringgossip
from ringgossip.cli.app import COMMANDS
from ringgossip.cli.help import TOPICS
from ringgossip.client import Client
from ringgossip.config import PeerConfig, ShareFolder, knobs, load_config
from ringgossip.config.settings import BLOCKS as BLOCKS_OF_YAML
from ringgossip.config.settings import Keep, SshHost
from ringgossip.kinds import KINDS
from ringgossip.node.settings import AT_ONCE
from ringgossip.protocol.policy.eligibility import CODES
from ringgossip.simulation.faults.plans import FAULTS
from ringgossip.simulation.stories.schema import BLOCKS as STORY_BLOCKS
from ringgossip.simulation.stories.schema import TASKS, PeerBlock, StoryFile
from ringgossip.simulation.stories.story import ALWAYS, EVENTUALLY, SEEN
from ringgossip.strategies import PLANS


def test_every_file_that_is_named_exists() -> None:
    for name, text in TEXTS.items():
        paths = re.findall(r"`((?:benchmarks|simulations|ringgossip|tests|\.ci)/[\w./*]*)", text)
        assert [path for path in paths if not list(REPOSITORY.glob(path.rstrip("/")))] == [], name


def test_every_link_leads_to_a_page() -> None:
    for folder, name in [
        (REPOSITORY, "README.md"),
        *((MANUAL, name) for name in TEXTS if name != "README.md"),
    ]:
        links = [link for link in re.findall(r"\]\(([^)]+)\)", TEXTS[name]) if "://" not in link]
        assert [link for link in links if not (folder / link.partition("#")[0]).is_file()] == [], name


def test_the_readme_and_help_list_every_page_with_the_same_words() -> None:
    rows = re.findall(
        r"^\| \[(\w+)\]\(ringgossip/docs/\1\.md\) \| (.+) \|$", TEXTS["README.md"], re.MULTILINE
    )
    assert dict(rows) == TOPICS
    assert {f"{topic}.md" for topic in TOPICS} == set(TEXTS) - {"README.md"}


def test_every_command_that_is_named_exists() -> None:
    text = "\n".join(TEXTS.values())
    commands = "\n".join(re.findall(r"^```bash\n(.*?)^```", text, re.MULTILINE | re.DOTALL))
    named = re.findall(r"\bringgossip ([a-z][a-z-]*)\b", commands)
    assert len(named) > 20
    named += re.findall(r"`ringgossip ([a-z][a-z-]*)", text)
    assert sorted(set(named) - set(COMMANDS)) == []


def test_the_commands_page_names_every_command() -> None:
    first_table = TEXTS["commands.md"].split("```")[0]
    assert re.findall(r"^\| `([a-z][a-z-]*)", first_table, re.MULTILINE) == list(COMMANDS)


def table(page: str, first: str) -> list[list[str]]:
    """Return the header and rows of the table whose first column is named `first`."""
    [lines] = re.findall(rf"^\| {first} \|.*\n\|[-|]+\n(?:\|.*\n)+", TEXTS[page], re.MULTILINE)
    rows = [[cell.strip("` ") for cell in line.strip("|").split("|")] for line in lines.splitlines()]
    return [rows[0], *rows[2:]]


def test_manual_lists_every_kind_and_strategy() -> None:
    strategies = [name for name in PLANS if name != "skip"]
    assert [row[0] for row in table("kinds.md", "kind")[1:]] == list(KINDS)
    assert [row[0] for row in table("placement.md", "strategy")[1:]] == strategies
    head, *nodes = table("placement.md", "node")
    assert head[1:] == list(KINDS)
    assert [row[1:] for row in nodes[:2]] == [
        [kind.ephemeral_strategy for kind in KINDS.values()],
        [kind.strategy for kind in KINDS.values()],
    ]


def test_messages_on_the_operation_page_exist_in_the_code() -> None:
    said = " ".join(
        node.value
        for path in (REPOSITORY / "ringgossip").rglob("*.py")
        if "simulation" not in path.parts
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8")))
        if isinstance(node, ast.Constant) and isinstance(node.value, str)
    )
    for first_column in ("it begins", "line"):
        table = TEXTS["operation.md"].split(f"| {first_column} |")[1].split("\n\n")[0]
        told = re.findall(r"^\| `([^`]+)` \|", table, re.MULTILINE)
        assert len(told) > 10
        parts = [(message, part) for message in told for part in re.split(r"\.\.\.|[0-9]+|(?<=:) ", message)]
        assert [(message, part) for message, part in parts if part.strip(" ()") not in said] == []


def test_the_placement_page_explains_every_answer_of_explain() -> None:
    words = set(re.findall(r"`([a-z_]+)`", TEXTS["placement.md"]))
    assert set(CODES) | {"role", "holder", "asked", "origin"} <= words


def test_the_stories_page_has_every_key_of_a_story() -> None:
    words = set(re.findall(r"\w+", TEXTS["stories.md"]))
    blocks = (StoryFile, PeerBlock, *STORY_BLOCKS.values(), *TASKS.values())
    tables = (*(block.model_fields for block in blocks), TASKS, FAULTS, ALWAYS, EVENTUALLY, SEEN)
    keys = {key for table in tables for key in table}
    keys |= {entry.name for fault in FAULTS.values() for entry in fields(fault)}
    assert sorted(keys - words) == []


def test_every_method_event_and_error_of_the_python_page_exists() -> None:
    def first_words(title: str) -> list[str]:
        section = TEXTS["python.md"].split(f"## {title}\n")[1].split("\n## ")[0]
        rows = re.findall(r"^\| (`.+?`) \|", section, re.MULTILINE)
        return [word for row in rows for word in re.findall(r"`(\w+)", row)]

    for title, home in (("Methods", Client), ("Events", ringgossip.events), ("Errors", ringgossip.errors)):
        words = first_words(title)
        assert len(words) > 6 and [word for word in words if not hasattr(home, word)] == []


# --- node.yaml ---------------------------------------------------------------------


def configured(tmp_path: Path, text: str) -> PeerConfig:
    """Load a node.yaml that contains `text`."""
    given = yaml.safe_load(text)
    path = tmp_path / "node.yaml"
    path.write_text(yaml.safe_dump({"cluster": "c", "node": "gpu-1", "data": "d"} | given))
    return load_config(path, {})


def value_of(config: PeerConfig, key: str) -> object:
    return functools.reduce(getattr, key.split("."), config)


def test_the_configuration_page_has_every_key_with_an_example_and_its_default(tmp_path: Path) -> None:
    told = {}
    for first, _, default, *_ in (row for row in table_rows("configuration.md") if len(row) == 4):
        if not first.startswith("`"):
            continue
        [(key, value)] = yaml.safe_load(first.strip("`")).items()
        if isinstance(value, dict) and key in BLOCKS_OF_YAML:
            key = f"{key}.{next(iter(value))}"
        told["chunks" if key == "https" else key] = (first.strip("`"), default)
    entries = {entry.name.rstrip("_") for block in (ShareFolder, Keep, SshHost) for entry in fields(block)}
    known = {knob.key: knob for knob in knobs()}
    assert set(told) - entries == set(known) - entries
    for key, knob in known.items():
        example, default = told[key]
        if knob.required:
            assert default == "required" or key == "credentials"  # defaults to the folder of node.yaml
            continue
        changed = value_of(configured(tmp_path, example), key)
        usual = value_of(configured(tmp_path, "{}"), key)
        assert changed != usual, f"{key}: the example says what holds anyway"
        if default.startswith("`"):
            *outer, inner = key.split(".")
            said = f"{inner}: {default.strip('`')}"
            said = f"{outer[0]}: {{{said}}}" if outer else said
            assert value_of(configured(tmp_path, said), key) == usual, key
        else:
            assert knob.default in (None, (), ""), f"{key}: its default is not told"


def test_configuration_page_lists_the_reloadable_keys() -> None:
    told = TEXTS["configuration.md"].split("## Change a running peer")[1].split("says so:")[1]
    assert tuple(re.findall(r"`(\w+)`", told.split("\n## ")[0])) == AT_ONCE
