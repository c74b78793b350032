"""`ringgossip top`: show the whole cluster in a terminal, as the page of the status port does."""

import shutil
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ringgossip.cli.local import local_client
from ringgossip.cli.options import data_option, json_option
from ringgossip.cli.output import bytes_text, cut, emit, rate_text, table
from ringgossip.errors import PeerGone
from ringgossip.printable import printable
from ringgossip.units import estimate_text, names_text

if TYPE_CHECKING:
    from rich.console import Group

    from ringgossip.client import Client

_PAUSE = 1.0
_COLOURS = {"good": "green", "moving": "blue", "trouble": "red"}
_ALL = 10**9

Cluster = Mapping[str, Any]


@click.command("top")
@data_option
@json_option
def command(data: Path | None, as_json: bool) -> None:
    """Show the whole cluster, live: who is there, who lacks what, what moves, and what to do.

    Until Ctrl-C in a terminal; into a file or a pipe once.
    """
    with local_client(data) as client:
        seen = client.cluster()
        if as_json or not sys.stdout.isatty():
            emit(seen, as_json, lambda: "\n\n".join([said(seen), *sections(seen)]))
        else:
            _follow(client, seen)


def _follow(client: "Client", seen: Cluster) -> None:
    """Show it anew each second, on a screen of its own, until Ctrl-C."""
    from rich.console import Console
    from rich.live import Live

    gone = ""
    with Live(console=Console(highlight=False), screen=True, auto_refresh=False) as live:
        try:
            while True:
                live.update(_screen(seen, gone), refresh=True)
                time.sleep(_PAUSE)
                try:
                    seen, gone = client.cluster(), ""
                except PeerGone as error:  # it may come back
                    gone = str(error)
        except KeyboardInterrupt:
            pass


def _screen(seen: Cluster, gone: str) -> "Group":
    """Return what fits on the terminal: of long tables the beginning, where those stand that matter."""
    from rich.console import Group
    from rich.text import Text

    width, height = shutil.get_terminal_size()
    lines = [Text(said(seen), "dim" if gone else f"bold {_COLOURS[seen['mood']]}")]
    if gone:
        lines.insert(0, Text(printable(gone), "bold red"))
    left = height - sum(1 + len(line) // width for line in lines)
    for part in sections(seen, left):
        head, _, rest = part.partition("\n")
        lines.append(Text.assemble("\n", (head, "dim"), "\n", rest, no_wrap=True, overflow="ellipsis"))
    return Group(*lines)


def said(seen: Cluster) -> str:
    """Return the verdict."""
    return printable(seen["verdict"])


def sections(seen: Cluster, lines: int = _ALL) -> list[str]:
    """Return what to do, transfers and nodes, in so many lines together if there are so many."""
    trouble = table(("node", "what to do"), [(each["node"], each["text"]) for each in seen["trouble"]])
    found = [trouble] if seen["trouble"] else []
    if seen["transfers"]:
        # Nodes get half of the room, and all that transfers do not need.
        room = (lines - sum(part.count("\n") + 2 for part in found)) // 2
        found.append(_shortened(_transfers(seen["transfers"]), room, seen["more_transfers"]))
    room = lines - sum(part.count("\n") + 2 for part in found) - 1
    return [*found, _shortened(_nodes(seen["nodes"]), room, seen["more_nodes"])]


def _shortened(text: str, most: int, more: int) -> str:
    """Return the first lines of a table, and how many rows are missing."""
    rows = text.splitlines()
    if len(rows) > max(most, 3):
        more += len(rows) - max(most, 3) + 1
        rows = rows[: max(most, 3) - 1]
    return "\n".join([*rows, *([f"and {more} more"] if more else [])])


def _transfers(transfers: Sequence[Mapping[str, Any]]) -> str:
    return table(
        ("on its way", "from", "to", "size", "%", "rate", "left"),
        [
            (
                each["artifact"],
                names_text(each["from"], 1) or "nobody",
                each["to"],
                bytes_text(each["total"]),
                100 * each["done"] // each["total"] if each["total"] else 100,
                _rate(each["bytes_per_second"]),
                _left(each["seconds_left"]),
            )
            for each in transfers
        ],
        right=("size", "%", "rate", "left"),
        shorten={"on its way": cut},
    )


def _nodes(nodes: Sequence[Mapping[str, Any]]) -> str:
    return table(
        ("node", "state", "role", "lacks", "left", "holds", "in", "out", "disk", "version"),
        [
            (
                node["name"],
                node["state"],
                node["role"],
                _lacks(node),
                _left(node["seconds_left"]),
                bytes_text(_sum(node["held"])) if node["reported"] else "",
                _rate(node["receive_bytes_per_second"]),
                _rate(node["send_bytes_per_second"]),
                "" if node["disk_used"] is None else f"{node['disk_used']:.0%}",
                node["software"].removeprefix("ringgossip "),
            )
            for node in sorted(nodes, key=_concern)
        ],
        right=("left", "holds", "in", "out", "disk"),
    )


def _concern(node: Mapping[str, Any]) -> tuple[int, str]:
    """Return where a node stands: first who is lost, then who lacks something."""
    states = {"dead": 0, "suspect": 1, "alive": 3, "left": 4}
    return 2 if node["lacked"] else states.get(node["state"], 3), node["name"]


def _lacks(node: Mapping[str, Any]) -> str:
    if not node["reported"]:
        return "" if node["state"] in ("dead", "left") else "does not say"
    if not node["lacked"]:
        return "nothing"
    return f"{bytes_text(_sum(node['lacked']))} of {names_text([each['kind'] for each in node['lacked']])}"


def _sum(amounts: Sequence[Mapping[str, Any]]) -> int:
    return sum(each["bytes"] for each in amounts)


def _rate(bytes_per_second: int) -> str:
    return rate_text(bytes_per_second) if bytes_per_second else ""


def _left(seconds: float | None) -> str:
    return "" if seconds is None else estimate_text(seconds).removeprefix("about ")
