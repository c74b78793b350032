"""`ringgossip help`: the pages of the manual on a node without a browser."""

import json
import os
import pty
import re
import subprocess
import sys

import pytest

from ringgossip.cli import main
from ringgossip.cli.manual_pages import PAGES, PARTS

Captured = pytest.CaptureFixture[str]


def test_without_a_topic_all_are_listed(capsys: Captured) -> None:
    assert main(["help"]) == 0
    said = capsys.readouterr().out
    listed = [line.split()[0] if line[0] == " " else line for line in said.splitlines()[:-1] if line]
    assert listed == [name for part, topics in PARTS.items() for name in (part, *topics)]


def test_json_lists_each_page_once(capsys: Captured) -> None:
    assert main(["help", "--json"]) == 0
    assert [row["topic"] for row in json.loads(capsys.readouterr().out)["topics"]] == list(PAGES)


@pytest.mark.parametrize("topic", PAGES)
def test_a_page_is_plain_text_in_a_pipe(topic: str, capsys: Captured) -> None:
    assert main(["help", topic]) == 0
    said = capsys.readouterr().out
    assert said.startswith("# ") and "<!--" not in said and "\x1b" not in said
    assert not re.search(r"\]\([\w./-]+\.md", said), "a link that nobody can follow here"


def test_word_of_the_manual_gets_the_pages_that_use_it(capsys: Captured) -> None:
    assert main(["help", "bucket"]) == 2
    assert "back-up-to-a-bucket" in capsys.readouterr().err


def test_unknown_topic_gets_a_suggestion(capsys: Captured) -> None:
    assert main(["help", "config_uration"]) == 2
    assert "did you mean 'configuration'?" in capsys.readouterr().err


def test_help_of_a_command_is_what_its_help_option_prints(capsys: Captured) -> None:
    assert main(["help", "publish"]) == 0
    by_topic = capsys.readouterr().out
    assert main(["publish", "--help"]) == 0
    assert capsys.readouterr().out == by_topic


def test_json_output_is_one_object(capsys: Captured) -> None:
    assert main(["help", "connect-through-firewalls", "--json"]) == 0
    said = json.loads(capsys.readouterr().out)
    assert said["topic"] == "connect-through-firewalls" and "7946" in said["text"]


@pytest.mark.slow
def test_terminal_gets_rendered_markdown() -> None:
    ours, theirs = pty.openpty()
    process = subprocess.Popen(
        [sys.executable, "-m", "ringgossip", "help", "change-settings"],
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
    assert b"\x1b[" in shown and b"# Change" not in shown and b"Change settings" in shown
