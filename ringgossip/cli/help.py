"""`ringgossip help TOPIC`: show a page of the manual, which is installed with the package.

On a terminal, rich renders the page. A pipe or a file gets plain Markdown, so that `ringgossip help
configuration | grep seeds` finds whole lines.
"""

import difflib
import re
import sys
from importlib.resources import files

import click

from ringgossip.cli.app import COMMANDS, app
from ringgossip.cli.options import json_option, unused_data_option
from ringgossip.cli.output import emit, table
from ringgossip.errors import UsageError

# topic -> summary, in the order in which a new user needs them.
TOPICS = {
    "enrolling": "set up a cluster step by step, with named nodes and a node.yaml each",
    "configuration": "every key of node.yaml, and the environment variables",
    "commands": "every command, its exit codes and what --json prints",
    "python": "run a peer in your program, or talk to a running one",
    "selfplay": "a complete self-play, train and promote loop of programs that only know folders",
    "recipes": "complete programs for PyTorch, Lightning, Hugging Face and Ray",
    "pipelines": "KataGo, TensorBoard, a Trainer that fails over, and sharded checkpoints",
    "kinds": "games, models and npz: what is checked, how live databases are copied",
    "collecting": "one database of all games, and how to read what is new",
    "publishing": "versions, deltas, shared folders, withdrawing artifacts",
    "lifecycle": "retention, expiry, rollback, and freeing disk space",
    "delivering": "put artifacts and their sidecars into the folders where programs look",
    "folders": "publish a folder, such as a sharded checkpoint, as one version",
    "placement": "which node gets which artifact, and in which order",
    "bucket": "keep a copy of everything in S3 or on a NAS, and give every machine back",
    "networks": "ports, NAT, firewalls, proxies, long-distance links",
    "members": "start a cluster, enroll and revoke nodes, join tokens, the threat model",
    "operation": "health, metrics, troubleshooting, services, the data folder",
    "upgrades": "old and new versions in one cluster",
    "migration": "coming from rsync scripts, the sync daemon or a distributed_hosts.yaml",
    "simulation": "test your cluster against faults, in virtual time",
    "stories": "write a simulated cluster and its faults as YAML",
    "simulators": "when to use PeerSim, Maelstrom, turmoil, serf's simulator or ns-3 instead",
    "design": "guarantees, protocol, wire and data formats, limits of scale",
    "measurements": "measured speed and cost, with command and hardware",
}


@click.command("help")
@click.argument("topic", required=False)
@json_option
@unused_data_option
def help_command(topic: str | None, as_json: bool) -> None:
    """Show the manual's page about TOPIC, or list the topics."""
    if topic is None:
        rows = [{"topic": name, "about": about} for name, about in TOPICS.items()]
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
    if topic not in TOPICS:
        close = difflib.get_close_matches(topic, [*TOPICS, *COMMANDS], n=1, cutoff=0.5)
        hint = f"did you mean {close[0]!r}?" if close else f"the topics are {', '.join(TOPICS)}"
        raise UsageError(f"there is no page about {topic!r}; {hint}")
    text = (files("ringgossip") / "docs" / f"{topic}.md").read_text(encoding="utf-8")
    # Strip HTML comments: they are directives for the tests that run the examples.
    text = re.sub(r"^<!--.*?-->\n", "", text, flags=re.MULTILINE | re.DOTALL)
    # Replace links to other pages with the command that shows them.
    return re.sub(r"\[([^]]+)\]\((\w+)\.md\)", r"\1 (`ringgossip help \2`)", text)


def _list_of_topics() -> str:
    return f"{table(('topic', 'about'), list(TOPICS.items()))}\n\nRead one with `ringgossip help TOPIC`."


def _show_in_terminal(text: str) -> None:
    from rich.console import Console
    from rich.markdown import Markdown

    Console().print(Markdown(text, hyperlinks=False))
