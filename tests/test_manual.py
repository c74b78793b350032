"""Compare the manual's tables with the code: nothing is missing, and nothing is stale.

`test_readme.py` runs the manual's commands and examples.
"""

import ast
import json
import re
from dataclasses import fields
from operator import attrgetter
from pathlib import Path
from typing import Any

import pytest
import yaml

import ringgossip
from ringgossip.cli.app import COMMANDS
from ringgossip.cli.manual_pages import PAGES, PARTS
from ringgossip.client import Client
from ringgossip.config import PeerConfig, key_descriptions, load_config
from ringgossip.config.model import keys_of, leaves
from ringgossip.kinds import KINDS
from ringgossip.protocol.policy.receiving_rules import CODES
from ringgossip.simulation.faults.plans import FAULTS
from ringgossip.simulation.stories.schema import BLOCKS as STORY_BLOCKS
from ringgossip.simulation.stories.schema import TASKS, PeerBlock, StoryFile
from ringgossip.simulation.stories.story import ALWAYS, EVENTUALLY, SEEN
from ringgossip.strategies import PLANS
from tests.helpers.manual import MANUAL, PATHS, REPOSITORY, TEXTS, table_rows

CHANGELOG = REPOSITORY / "ringgossip/CHANGELOG.md"


def test_every_file_that_is_named_exists() -> None:
    for name, text in TEXTS.items():
        paths = re.findall(r"`((?:benchmarks|simulations|ringgossip|tests|\.ci)/[\w./*]*)", text)
        assert [path for path in paths if not list(REPOSITORY.glob(path.rstrip("/")))] == [], name


def anchors(text: str) -> set[str]:
    """Return the anchors that GitHub gives to a page's headings."""
    headings = re.findall(r"^#+ (.*)", re.sub(r"(?ms)^```.*?^```", "", text), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def test_every_link_leads_to_a_page_and_its_heading() -> None:
    for page in (*PATHS.values(), CHANGELOG):
        name, folder, text = page.name, page.parent, page.read_text()
        for path, anchor in re.findall(r"\]\(([^):#]*)#?([^):]*)\)", text):
            path = path or name
            assert (folder / path).is_file(), (name, path)
            assert not anchor or anchor in anchors((folder / path).read_text()), (name, path, anchor)


def test_the_contents_and_help_list_every_page_in_the_same_parts_and_words() -> None:
    row = r"^\| \[([\w-]+)\]\((\S+)\) \| (.+) \|$"
    sections = TEXTS["contents.md"].split("\n## ")[1:]
    listed = [(section.split()[0], re.findall(row, section, re.MULTILINE)) for section in sections]
    assert listed == [
        (part, [(name, PAGES[name], about) for name, about in pages.items()]) for part, pages in PARTS.items()
    ]
    assert {f"{name}.md" for name in PAGES if name != "changelog"} == set(TEXTS) - {"README.md"}
    assert not PAGES.keys() & COMMANDS.keys()  # `help` would show the command.


def test_the_title_of_a_page_is_its_name() -> None:
    titles = {name: (MANUAL / path).read_text().splitlines()[0] for name, path in PAGES.items()}
    assert [name for name, title in titles.items() if anchors(title) != {name}] == []


def test_the_changelog_has_every_release_whose_data_is_stored() -> None:
    stored = {path.parent.name for path in REPOSITORY.glob("tests/released/*/expected.json")}
    listed = re.findall(r"^## (\S+)$", CHANGELOG.read_text(), re.MULTILINE)
    assert set(listed) == {ringgossip.__version__, *stored}


def test_there_are_at_most_a_dozen_terms() -> None:
    assert len(table("glossary.md", "term")[1:]) <= 12


def test_only_the_page_on_upgrades_names_a_release() -> None:
    prose = {name: re.sub(r"(?ms)^```.*?^```", "", text) for name, text in TEXTS.items()}
    assert [name for name, text in prose.items() if re.search(r"(?<![\d.])0\.\d+\.0(?!\.?\d)", text)] == [
        "upgrade.md"
    ]


def test_no_command_needs_the_data_folder_in_a_shell_variable() -> None:
    assert [name for name, text in TEXTS.items() if re.search(r"\bDATA=|\$DATA\b", text)] == []


def test_the_python_page_names_every_error_that_a_caller_can_get() -> None:
    public = [
        name
        for name, found in vars(ringgossip.errors).items()
        if isinstance(found, type) and issubclass(found, Exception)
    ]
    # A peer handles `PeerMisbehaved` itself.
    assert [name for name in public if not re.search(rf"{name}`", TEXTS["python-api.md"])] == [
        "PeerMisbehaved"
    ]


def test_messages_name_existing_topics_and_nothing_installs_ringgossip_from_a_registry() -> None:
    code = [path.read_text(encoding="utf-8") for path in (REPOSITORY / "ringgossip").rglob("*.py")]
    text = "\n".join([*code, *TEXTS.values()])
    assert set(re.findall(r"`ringgossip help ([a-z-]+)`", text)) <= {*PAGES, *COMMANDS}
    assert re.findall(r"pip install ['\"]?ringgossip.*", text) == []


def test_every_command_that_is_named_exists() -> None:
    text = "\n".join(TEXTS.values())
    commands = "\n".join(re.findall(r"^```bash\n(.*?)^```", text, re.MULTILINE | re.DOTALL))
    named = re.findall(r"(?<!/)\bringgossip ([a-z][a-z-]*)\b", commands)
    assert len(named) > 20
    named += re.findall(r"`ringgossip ([a-z][a-z-]*)", text)
    assert sorted(set(named) - set(COMMANDS)) == []


def test_the_commands_page_names_every_command() -> None:
    first_table = TEXTS["commands.md"].split("\n## ")[0]
    assert re.findall(r"^\| `([a-z][a-z-]*)", first_table, re.MULTILINE) == list(COMMANDS)


def table(page: str, first: str) -> list[list[str]]:
    """Return the header and rows of the table whose first column is named `first`."""
    [lines] = re.findall(rf"^\| {first} \|.*\n\|[-|]+\n(?:\|.*\n)+", TEXTS[page], re.MULTILINE)
    rows = [[cell.strip("` ") for cell in line.strip("|").split("|")] for line in lines.splitlines()]
    return [rows[0], *rows[2:]]


def test_manual_lists_every_kind_and_strategy() -> None:
    strategies = [name for name in PLANS if name != "skip"]
    assert [row[0] for row in table("file-kinds-and-metadata.md", "kind")[1:]] == list(KINDS)
    assert [row[0] for row in table("placement-and-priorities.md", "strategy")[1:]] == strategies
    head, *nodes = table("placement-and-priorities.md", "node")
    assert head[1:] == list(KINDS)
    assert [row[1:] for row in nodes[:2]] == [
        [kind.ephemeral_strategy for kind in KINDS.values()],
        [kind.strategy for kind in KINDS.values()],
    ]


@pytest.mark.slow
def test_messages_on_the_problems_page_exist_in_the_code() -> None:
    said = " ".join(
        node.value
        for path in (REPOSITORY / "ringgossip").rglob("*.py")
        if "simulation" not in path.parts
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8")))
        if isinstance(node, ast.Constant) and isinstance(node.value, str)
    )
    table = TEXTS["problem-codes.md"].split("| line |")[1].split("\n\n")[0]
    told = re.findall(r"^\| `([^`]+)` \|", table, re.MULTILINE)
    assert len(told) > 10
    parts = [(message, part) for message in told for part in re.split(r"\.\.\.|[0-9]+|(?<=:) ", message)]
    assert [(message, part) for message, part in parts if part.strip(" ():") not in said] == []


def test_the_problems_page_explains_every_answer_of_explain() -> None:
    words = set(re.findall(r"`([a-z_]+)`", TEXTS["problem-codes.md"]))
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
        section = TEXTS["python-api.md"].split(f"## {title}\n")[1].split("\n## ")[0]
        rows = re.findall(r"^\| (`.+?`) \|", section, re.MULTILINE)
        return [word for row in rows for word in re.findall(r"`(\w+)", row)]

    for title, home in (("Methods", Client), ("Events", ringgossip.events), ("Errors", ringgossip.errors)):
        words = first_words(title)
        assert len(words) > 6 and [word for word in words if not hasattr(home, word)] == []


# --- node.yaml ---------------------------------------------------------------------


REQUIRED = {"cluster": "c", "node": "gpu-1", "data": "/d", "credentials": "/c"}


def configured(tmp_path: Path, given: dict[str, Any]) -> PeerConfig:
    """Load a node.yaml with these keys."""
    path = tmp_path / "node.yaml"
    path.write_text(yaml.safe_dump(REQUIRED | given))
    return load_config(path, {})


def documented_keys() -> dict[str, tuple[dict[str, Any], str, str]]:
    """Return dotted key -> (example, default, reload) from the tables of the configuration page."""
    names, found = {described.name for described in key_descriptions()}, {}
    for first, _, default, reload, _ in (row for row in table_rows("configuration.md") if len(row) == 5):
        if first.startswith("`"):
            example = yaml.safe_load(first.strip("`"))
            [(name, value)] = example.items()
            while name not in names and isinstance(value, dict):  # The first key of a block is the subject.
                inner, value = next(iter(value.items()))
                name = f"{name}.{inner}"
            found[name] = (example, default, reload)
    return found


def with_value(example: dict[str, Any], name: str, value: object) -> dict[str, Any]:
    first, _, rest = name.partition(".")
    return example | {first: with_value(example[first], rest, value) if rest else value}


@pytest.mark.essential
@pytest.mark.slow
def test_the_configuration_page_has_every_key_with_an_example_and_its_default(tmp_path: Path) -> None:
    documented = documented_keys()
    assert set(documented) == {described.name for described in key_descriptions()}
    for described in key_descriptions():
        example, default, reload = documented[described.name]
        assert reload == ("yes" if described.reload else "no"), described.name
        value_of = attrgetter(described.key)
        changed = value_of(configured(tmp_path, example))
        if described.required:
            assert default == "required" or described.key in REQUIRED  # These follow from the data folder.
            continue
        assert changed != described.default, f"{described.name}: the example is the default"
        if default.startswith("`"):
            written = with_value(example, described.name, yaml.safe_load(default.strip("`")))
            assert value_of(configured(tmp_path, written)) == described.default, described.name
        else:
            assert described.default in (None, (), ""), f"{described.name}: its default is not stated"


@pytest.mark.slow
def test_every_example_of_the_configuration_page_works_as_a_variable(tmp_path: Path) -> None:
    for example, _, _ in documented_keys().values():
        variables = {
            f"RINGGOSSIP_{name.upper()}": as_variable(value) for name, value in (REQUIRED | example).items()
        }
        assert load_config(None, variables) == configured(tmp_path, example)


def as_variable(value: Any) -> str:
    if isinstance(value, list) and all(isinstance(each, str) for each in value):
        return ",".join(value)
    return value if isinstance(value, str) else json.dumps(value)


def test_the_manual_names_every_key_of_a_list_entry() -> None:
    words = set(re.findall(r"(\w+)[:`]", "\n".join(TEXTS.values())))
    entries = [path[-1].type.entry for path in leaves(PeerConfig)]
    sections = [entry.section for entry in entries if entry is not None and entry.section is not None]
    assert len(sections) > 3
    assert [each.name for section in sections for each in keys_of(section) if each.name not in words] == []
