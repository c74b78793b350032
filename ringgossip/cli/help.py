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
from ringgossip.cli.output import emit
from ringgossip.errors import UsageError

# part of the manual -> topic -> summary. Topics are released names. Give no new one a command's name:
# it would hide that command's options from `ringgossip help COMMAND`.
PARTS = {
    "Start": {
        "starting": "install, and start a cluster with one command on each machine",
        "enrolling": "set up a cluster with named nodes and a node.yaml each",
    },
    "Guides": {
        "sharing": "publish the files that a program writes to a folder",
        "delivering": "put files where a program looks, and run a command when they arrive",
        "publishing": "publish a file yourself, wait for its copies, or withdraw it",
        "folders": "publish a folder, such as a sharded checkpoint, as one version",
        "databases": "share a database or a log while it is written",
        "sidecars": "send a checksum or a pointer such as latest with a checkpoint",
        "collecting": "collect all games in one database, and train on the newest",
        "tables": "collect a table that is not games, such as an Elo database",
        "retention": "keep only the newest checkpoints, expire old data, pin a model",
        "history": "roll back a bad model, or fetch an older version",
        "space": "free disk space on one node",
        "members": "add, restrict and remove nodes",
        "renting": "add rented machines with a token, and extend or replace it",
        "revoking": "lock out a stolen machine, or revoke a token",
        "spot": "survive the loss of a spot instance or a trainer",
        "bucket": "keep a copy in S3 or on a NAS, and give all machines back",
        "networks": "connect nodes behind NAT and firewalls",
        "operation": "check and monitor a cluster",
        "services": "run a peer under systemd, docker or Kubernetes",
        "upgrades": "upgrade a cluster, or go back",
        "selfplay": "run a whole self-play loop with folders only",
        "recipes": "publish from PyTorch, Lightning, Hugging Face or Ray",
        "pipelines": "run KataGo, TensorBoard or a Trainer unchanged across machines",
        "migration": "move from rsync or the sync daemon",
        "simulation": "test your cluster against faults, in virtual time",
    },
    "Concepts": {
        "concepts": "the glossary and the guarantees",
        "placement": "which node gets what: roles, copies, and traffic between regions",
        "lifecycle": "which version you get, and what is deleted when",
        "security": "rights, quotas and the threat model",
    },
    "Reference": {
        "configuration": "every key of node.yaml, such as bandwidth limits; variables; reloading",
        "commands": "every command, its exit codes and what --json prints",
        "python": "the client and the embedded peer: methods, events and errors",
        "problems": "problem codes, log lines and the answers of explain",
        "kinds": "what is checked in each kind; names, metadata and custom kinds",
        "rules": "the exact rules of shared and delivered folders",
        "collector": "what the collected database contains",
        "routes": "long links, the HTTPS port, ssh, relays and rsync",
        "storage": "the data folder and the bucket",
        "facade": "the sync daemon's API, hosts file and variables",
    },
    "For contributors": {
        "design": "protocol, wire and data formats, limits of scale",
        "measurements": "measured speed and cost, with command and hardware",
        "stories": "write a simulated cluster and its faults as YAML",
        "experiments": "search for faults, compare settings, and extend the simulator",
        "simulators": "when to use PeerSim, Maelstrom, turmoil, serf's simulator or ns-3 instead",
    },
}
TOPICS = {topic: about for topics in PARTS.values() for topic, about in topics.items()}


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

    def reference(link: re.Match[str]) -> str:
        """Replace a link to another page with the command that shows it."""
        words, target = link.groups()
        return words if target == topic else f"{words} (`ringgossip help {target}`)"

    return re.sub(r"\[([^]]+)\]\((\w+)\.md(?:#[\w-]+)?\)", reference, text)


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
