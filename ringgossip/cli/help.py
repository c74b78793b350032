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
from ringgossip.cli.options import json_option, unused_data_option
from ringgossip.cli.output import emit
from ringgossip.errors import UsageError

# part of the manual -> topic -> summary. Topics are released names. Give no new one a command's name:
# it would hide that command's options from `ringgossip help COMMAND`.
PARTS = {
    "Guides": {
        "starting": "connect two machines, add settings and a second trainer, and plan your disks",
        "rsync": "replace a loop of rsync, and see what happens in everyday situations",
        "mirrors": "the seven rules by which checkpoints arrive and are deleted",
        "several-machines": "run one job on several machines, and resume it after one is lost",
        "sharing": "choose what is sent and where it arrives, and run a command for each file",
        "databases": "share live databases and logs, and collect all games in one database",
        "pipelines": "run KataGo, TensorBoard or a Trainer that fails over, all unchanged",
        "retention": "roll back a bad model, expire old data, and free disk space",
        "operation": "check and monitor a cluster, and run a peer as a service or in a container",
        "renting": "add rented machines or Slurm jobs, and survive the loss of a spot instance",
        "members": "enroll a machine, remove one, or lock out a stolen one",
        "recovery": "back up the keys, replace the first machine, or start over",
        "bucket": "keep a copy in S3 or on a NAS, and give all machines back",
        "networks": "connect nodes through NAT, firewalls, HTTPS or ssh",
        "upgrades": "upgrade a cluster, or go back",
    },
    "Guarantees": {
        "guarantees": "what is kept, what is deleted and when, and what ringgossip cannot know",
        "history": "which earlier versions you can bring back, and for how long",
    },
    "Reference": {
        "concepts": "the glossary, and which version of a file you get",
        "commands": "every command, its exit codes and what --json prints",
        "configuration": "every key of node.yaml, such as bandwidth limits; variables; reloading",
        "problems": "problem codes, log lines and the answers of explain",
        "python": "the client and the embedded peer: methods, events and errors",
        "recipes": "complete programs for PyTorch, Lightning, Hugging Face, Ray and self-play",
        "kinds": "what is checked in each kind; names, metadata and custom kinds",
        "rules": "shared and delivered folders: checkpoint folders, sidecars and pointers",
        "commits": "add one line to your program, so that readers get exactly what it has saved",
        "sqlite": "live and collected databases: locks, tight disks and deleted games",
        "copies": "folders that rsync has filled: each game counts once",
        "many-files": "folders with months of old files: how changes are found, and the limits",
        "capacity": "when the games outgrow one disk: trainers share the old ones",
        "lifetimes": "expiry, offload, keep, stop and drain",
        "placement": "which node gets what: roles, copies, and traffic between regions",
        "security": "rights, quotas and the threat model",
        "storage": "the data folder and the bucket",
        "volumes": "work on a rented network volume, and state its size",
        "facade": "the sync daemon of RingRift: its hosts file, API and variables",
    },
    "Background": {
        "simulation": "test a cluster against faults, write stories, and compare settings",
        "design": "protocol, wire and data formats, limits of scale",
        "measurements": "measured speed and cost, with command and hardware",
        "tested": "what is tested end to end, and what is not",
        "contents": "this list of all pages",
    },
}
TOPICS = {topic: about for topics in PARTS.values() for topic, about in topics.items()}
# a released topic, or a word that users try -> the page that covers it
ALIASES = {
    "backup": "recovery",
    "collecting": "databases",
    "collector": "databases",
    "delivering": "sharing",
    "enrolling": "members",
    "experiments": "simulation",
    "faq": "operation",
    "folders": "rules",
    "lifecycle": "guarantees",
    "migration": "facade",
    "monitoring": "operation",
    "publishing": "sharing",
    "questions": "operation",
    "revoking": "members",
    "routes": "networks",
    "selfplay": "recipes",
    "services": "operation",
    "sidecars": "rules",
    "simulators": "simulation",
    "space": "retention",
    "spot": "renting",
    "stories": "simulation",
    "systemd": "operation",
    "tables": "databases",
}


@click.command("help")
@click.argument("topic", required=False)
@json_option
@unused_data_option
def help_command(topic: str | None, as_json: bool) -> None:
    """Show the manual's page about TOPIC, or list the topics."""
    if topic is None:
        rows = [
            {"topic": name, "about": TOPICS[name], "part": part} for part in PARTS for name in PARTS[part]
        ]
        pages = {row["topic"]: row for row in rows}
        rows += [pages[name] | {"topic": alias, "alias_of": name} for alias, name in ALIASES.items()]
        emit({"topics": rows}, as_json, _list_of_topics)
        return
    if topic in COMMANDS and topic not in TOPICS:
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
    topic = ALIASES.get(topic, topic)
    if topic not in TOPICS:
        if mentions := _pages_with(topic):
            raise UsageError(f"there is no page about {topic!r}; it is mentioned in {', '.join(mentions)}")
        close = difflib.get_close_matches(topic, [*TOPICS, *ALIASES, *COMMANDS], n=1, cutoff=0.5)
        hint = f"did you mean {close[0]!r}?" if close else f"the topics are {', '.join(TOPICS)}"
        raise UsageError(f"there is no page about {topic!r}; {hint}")
    text = _source(topic)
    # Strip HTML comments: they are directives for the tests that run the examples.
    text = re.sub(r"^<!--.*?-->\n", "", text, flags=re.MULTILINE | re.DOTALL)

    def reference(link: re.Match[str]) -> str:
        """Replace a link to another page with the command that shows it."""
        words, target = link.groups()
        return words if target == topic else f"{words} (`ringgossip help {quoted(target)}`)"

    return re.sub(r"\[([^]]+)\]\(([\w-]+)\.md(?:#[\w-]+)?\)", reference, text)


def _source(topic: str) -> str:
    return (files("ringgossip") / "docs" / f"{topic}.md").read_text(encoding="utf-8")


def _pages_with(word: str) -> list[str]:
    """Return the three pages that use a word most often, unless it is nearly the name of one."""
    if difflib.get_close_matches(word, [*TOPICS, *ALIASES, *COMMANDS], cutoff=0.8):
        return []
    pattern = re.compile(rf"\b{re.escape(word)}\b", re.IGNORECASE)
    counts = Counter(topic for topic in TOPICS for _ in pattern.finditer(_source(topic)))
    return [topic for topic, _ in counts.most_common(3)]


def _list_of_topics() -> str:
    width = max(map(len, TOPICS))
    parts = [
        "\n".join([part, *(f"  {topic:{width}}  {about}" for topic, about in topics.items())])
        for part, topics in PARTS.items()
    ]
    return "\n\n".join([*parts, "Read one with `ringgossip help TOPIC`."])


def _show_in_terminal(text: str) -> None:
    from rich.console import Console
    from rich.markdown import Markdown

    Console().print(Markdown(text, hyperlinks=False))
