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

from ringgossip.cli.app import COMMANDS, app
from ringgossip.cli.options import json_option, unused_data_option
from ringgossip.cli.output import emit
from ringgossip.errors import UsageError

# part of the manual -> topic -> summary. Topics are released names. Give no new one a command's name:
# it would hide that command's options from `ringgossip help COMMAND`.
PARTS = {
    "Start": {
        "starting": "start a cluster with one command on each machine, and add settings",
    },
    "Guides": {
        "sharing": "publish what a program writes to a folder, or a single file",
        "delivering": "put files where a program looks, and run a command when they arrive",
        "folders": "send a checkpoint of several files whole, with its checksum or pointer",
        "databases": "share a database or a log while it is written",
        "collecting": "collect all games, or the rows of any table, in one database",
        "retention": "expire old data, roll back a bad model, and free disk space",
        "operation": "monitor a cluster, and run a peer under systemd, docker or Kubernetes",
        "renting": "add rented machines with a token, and survive the loss of a spot instance",
        "enrolling": "give a machine a name and credentials of its own",
        "members": "remove a node, lock out a stolen machine, or revoke a token",
        "recovery": "back up the first machine, and replace it",
        "bucket": "keep a copy in S3 or on a NAS, and give all machines back",
        "networks": "connect nodes through NAT, firewalls, HTTPS or ssh",
        "upgrades": "upgrade a cluster, or go back",
        "pipelines": "run a Trainer, KataGo, TensorBoard or a self-play loop unchanged",
        "recipes": "publish from PyTorch, Lightning, Hugging Face or Ray",
        "migration": "move from rsync or the sync daemon, and keep the daemon's API",
        "simulation": "test your cluster against faults, and choose a simulator",
        "questions": "find the log, name a player, start over, or use Slurm or NFS",
    },
    "Concepts": {
        "concepts": "the glossary, which version you get, what is deleted when, and the guarantees",
        "placement": "which node gets what: roles, copies, and traffic between regions",
        "security": "rights, quotas and the threat model",
    },
    "Reference": {
        "configuration": "every key of node.yaml, such as bandwidth limits; variables; reloading",
        "commands": "every command, its exit codes and what --json prints",
        "python": "the client and the embedded peer: methods, events and errors",
        "problems": "problem codes, log lines and the answers of explain",
        "kinds": "what is checked in each kind; names, metadata and custom kinds",
        "mirrors": "the rules of a mirror: when a save leaves, and when a deletion spreads",
        "rules": "the exact rules of shared and delivered folders",
        "sqlite": "the exact rules of live and collected databases",
        "lifetimes": "the exact rules of expiry, rollback, offload, keep, stop and drain",
        "monitoring": "the status port, lag, the systemd unit and the start script",
        "routes": "the routes between nodes, and the HTTPS port",
        "facade": "the sync daemon's API, hosts file and variables",
        "storage": "the data folder and the bucket",
    },
    "For contributors": {
        "design": "protocol, wire and data formats, limits of scale",
        "measurements": "measured speed and cost, with command and hardware",
        "stories": "write a simulated cluster as YAML, search for faults, and compare settings",
    },
}
TOPICS = {topic: about for topics in PARTS.values() for topic, about in topics.items()}
# a released topic, or a word that users try -> the page that covers it
ALIASES = {
    "backup": "recovery",
    "collector": "collecting",
    "experiments": "stories",
    "faq": "questions",
    "history": "retention",
    "lifecycle": "concepts",
    "publishing": "sharing",
    "revoking": "members",
    "selfplay": "pipelines",
    "services": "operation",
    "sidecars": "folders",
    "simulators": "simulation",
    "space": "retention",
    "spot": "renting",
    "systemd": "operation",
    "tables": "collecting",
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
        return words if target == topic else f"{words} (`ringgossip help {target}`)"

    return re.sub(r"\[([^]]+)\]\((\w+)\.md(?:#[\w-]+)?\)", reference, text)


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
