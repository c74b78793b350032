"""`ringgossip help`: the pages of the manual on a node without a browser."""

import json
import os
import pty
import re
import subprocess
import sys

import pytest

from ringgossip.cli import main
from ringgossip.cli.manual_pages import ALIASES, PAGES, PARTS

Captured = pytest.CaptureFixture[str]


def test_without_a_topic_all_are_listed(capsys: Captured) -> None:
    assert main(["help"]) == 0
    said = capsys.readouterr().out
    listed = [line.split()[0] if line[0] == " " else line for line in said.splitlines()[:-1] if line]
    assert listed == [name for part, topics in PARTS.items() for name in (part, *topics)]


def test_json_lists_every_released_topic(capsys: Captured) -> None:
    released = (
        "bucket collecting commands configuration delivering design folders kinds lifecycle measurements "
        "members migration networks operation placement publishing python recipes selfplay simulation "
        "simulators stories upgrades collector concepts databases enrolling experiments facade history "
        "pipelines problems renting retention revoking routes rules security services sharing sidecars space "
        "spot starting storage tables backup faq lifetimes mirrors monitoring questions recovery sqlite "
        "systemd rsync copies commits several-machines capacity volumes guarantees many-files tested contents"
    )
    assert main(["help", "--json"]) == 0
    assert set(released.split()) <= {row["topic"] for row in json.loads(capsys.readouterr().out)["topics"]}


@pytest.mark.parametrize("topic", [*PAGES, *ALIASES])
def test_a_page_is_plain_text_in_a_pipe(topic: str, capsys: Captured) -> None:
    assert main(["help", topic]) == 0
    said = capsys.readouterr().out
    assert said.startswith("# ") and "<!--" not in said and "\x1b" not in said
    assert not re.search(r"\]\([\w./-]+\.md", said), "a link that nobody can follow here"


def test_released_topic_that_is_also_a_command_opens_its_page(capsys: Captured) -> None:
    assert main(["help", "members"]) == 0
    assert capsys.readouterr().out.startswith("# Add and remove machines")


def test_misspelt_released_topic_gets_the_name_of_its_page(capsys: Captured) -> None:
    assert main(["help", "recovry"]) == 2
    assert "'back-up-keys-and-recover'" in capsys.readouterr().err


def test_unknown_topic_gets_a_suggestion(capsys: Captured) -> None:
    assert main(["help", "config_uration"]) == 2
    assert "did you mean 'configuration'?" in capsys.readouterr().err


def test_help_of_a_command_is_what_its_help_option_prints(capsys: Captured) -> None:
    assert main(["help", "publish"]) == 0
    by_topic = capsys.readouterr().out
    assert main(["publish", "--help"]) == 0
    assert capsys.readouterr().out == by_topic


def test_json_output_is_one_object(capsys: Captured) -> None:
    assert main(["help", "networks", "--json"]) == 0
    said = json.loads(capsys.readouterr().out)
    assert said["topic"] == "networks" and "7946" in said["text"]


@pytest.mark.slow
def test_terminal_gets_rendered_markdown() -> None:
    ours, theirs = pty.openpty()
    process = subprocess.Popen(
        [sys.executable, "-m", "ringgossip", "help", "upgrades"],
        stdout=theirs,
        env=os.environ | {"TERM": "xterm", "COLUMNS": "80"},
    )
    os.close(theirs)
    shown = b""
    try:
        while part := os.read(ours, 4096):
            shown += part
    except OSError:  # the terminal is closed
        pass
    finally:
        os.close(ours)
        assert process.wait(timeout=30) == 0
    assert b"\x1b[" in shown and b"# Upgrade" not in shown and b"Upgrade or downgrade" in shown
