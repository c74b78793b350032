"""`ringgossip help TOPIC`: show a page of the manual, which is installed with the package.

On a terminal, rich renders the page. A pipe or a file gets plain Markdown, so that `ringgossip help
configuration | grep seeds` finds whole lines.
"""

import difflib
import re
import sys
from collections import Counter
from importlib.resources import files

import click

from ringgossip._base.text import quoted
from ringgossip.cli.app import COMMANDS, app
from ringgossip.cli.manual_pages import PAGES, PARTS
from ringgossip.cli.options import json_option, unused_data_option
from ringgossip.cli.output import emit
from ringgossip.errors import UsageError


@click.command("help")
@click.argument("topic", required=False)
@json_option
@unused_data_option
def help_command(topic: str | None, as_json: bool) -> None:
    """Show the manual's page about TOPIC, or list the topics."""
    if topic is None:
        rows = [
            {"topic": name, "about": about, "part": part}
            for part in PARTS
            for name, about in PARTS[part].items()
        ]
        emit({"topics": rows}, as_json, _list_of_topics)
        return
    if topic in COMMANDS:
        # Accept `ringgossip help publish`, as git does.
        app.main([topic, "--help"], prog_name="ringgossip", standalone_mode=False)
        return
    text = page(topic)
    if not as_json and sys.stdout.isatty():
        _show_in_terminal(text)
    else:
        emit({"topic": topic, "text": text}, as_json, lambda: text.rstrip("\n"))


def page(topic: str) -> str:
    """Return the Markdown of one page. For an unknown topic, raise `UsageError` with the closest match."""
    if topic not in PAGES:
        if mentions := _pages_with(topic):
            raise UsageError(f"there is no page about {topic!r}; it is mentioned in {', '.join(mentions)}")
        close = difflib.get_close_matches(topic, [*PAGES, *COMMANDS], n=1, cutoff=0.5)
        hint = "`ringgossip help` lists them all"
        if close:
            hint = f"did you mean {close[0]!r}?"
        raise UsageError(f"there is no page about {topic!r}; {hint}")
    text = _source(topic)
    # Strip HTML comments: they are directives for the tests that run the examples.
    text = re.sub(r"^<!--.*?-->\n", "", text, flags=re.MULTILINE | re.DOTALL)

    def reference(link: re.Match[str]) -> str:
        """Replace a link to another page with the command that shows it."""
        words, target = link[1], link[2].lower()
        return words if target == topic else f"{words} (`ringgossip help {quoted(target)}`)"

    return re.sub(r"\[([^]]+)\]\((?:[\w.]+/)*([\w-]+)\.md(?:#[\w-]+)?\)", reference, text)


def _source(topic: str) -> str:
    return (files("ringgossip") / "docs" / PAGES[topic]).read_text(encoding="utf-8")


def _pages_with(word: str) -> list[str]:
    """Return the three pages that use a word most often, unless it is nearly the name of one."""
    if difflib.get_close_matches(word, [*PAGES, *COMMANDS], cutoff=0.8):
        return []
    pattern = re.compile(rf"\b{re.escape(word)}\b", re.IGNORECASE)
    counts = Counter(topic for topic in PAGES for _ in pattern.finditer(_source(topic)))
    return [topic for topic, _ in counts.most_common(3)]


def _list_of_topics() -> str:
    width = max(map(len, PAGES))
    parts = [
        "\n".join([part, *(f"  {topic:{width}}  {about}" for topic, about in topics.items())])
        for part, topics in PARTS.items()
    ]
    return "\n\n".join([*parts, "Read one with `ringgossip help TOPIC`."])


def _show_in_terminal(text: str) -> None:
    from rich.console import Console
    from rich.markdown import Markdown

    Console().print(Markdown(text, hyperlinks=False))
