"""The commands that show a running peer and its cluster: members, transfers, status, top and watch."""

import shutil
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ringgossip._base.text import (
    bytes_text,
    estimate_text,
    names_text,
    nodes_text,
    printable,
    rate_text,
    seconds_text,
)
from ringgossip.cli.options import data_option, json_option, local_client
from ringgossip.cli.output import count_only, cut, emit, print_json, say, table
from ringgossip.errors import OperationFailed, PeerGone

if TYPE_CHECKING:
    from rich.console import Group

    from ringgossip.client import Client

# --- members ----------------------------------------------------------------------------------


@click.command("members")
@data_option
@json_option
def members_command(data: Path | None, as_json: bool) -> None:
    """List every member that the local peer knows, including itself."""
    with local_client(data) as client:
        members = client.members()
    emit({"members": members}, as_json, lambda: _table(members))


def _table(members: list[dict[str, Any]]) -> str:
    return table(
        ("name", "state", "role", "addresses"),
        [
            (_name(entry), _state(entry), entry["role"], ", ".join(map(str, entry["addresses"])))
            for entry in sorted(members, key=lambda entry: str(entry["name"]))
        ],
    )


def _name(member: dict[str, Any]) -> str:
    """Return the member's name, plus its host name if it reports one because its name contains a hash."""
    return f"{member['name']} ({member['host']})" if member.get("host") else str(member["name"])


def _state(member: dict[str, Any]) -> str:
    """Return the member's state, plus the routes to it whose circuit breaker is open."""
    closed = [route for route, state in member["breakers"].items() if state == "open"]
    return f"{member['state']}, no {' or '.join(closed)}" if closed else str(member["state"])


# --- transfers --------------------------------------------------------------------------------

_MAX_WAITING = 20


@click.command("transfers")
@data_option
@json_option
def transfers_command(data: Path | None, as_json: bool) -> None:
    """Show the local peer's downloads and uploads: progress, rate, sources and destinations."""
    with local_client(data) as client:
        transfers = client.transfers()
        try:
            uploads = client.uploads()
        except PeerGone:
            raise
        except OperationFailed:  # the running peer is an older release without this request
            uploads = []
        status = client.status()
    waiting, links = status.get("queue", {}), {link["peer"]: link for link in status.get("links", ())}
    for entry in transfers:
        entry["sources"] = [
            {"name": name, **{key: links.get(name, {}).get(key) for key in ("rtt_seconds", "connections")}}
            for name in entry["from"]
        ]
    shown = {"transfers": transfers, "uploads": uploads, "waiting": waiting}

    def text() -> str:
        sent = _sent(uploads) if uploads else ""
        parts = [_received(transfers), _sources(transfers), waiting_table(waiting), sent]
        return "\n\n".join(part for part in parts if part)

    emit(shown, as_json, text)


def _received(transfers: list[dict[str, Any]]) -> str:
    if not transfers:
        return "Nothing is being received."
    return table(
        ("receiving", "size", "%", "rate", "left", "from"),
        [
            (
                entry["artifact"],
                bytes_text(entry["total"]),
                100 * entry["done"] // entry["total"] if entry["total"] else 100,
                rate_text(entry["bytes_per_second"]),
                _left(entry.get("seconds_left")),
                nodes_text(entry["from"]) or "no source yet",
            )
            for entry in transfers
        ],
        right=("size", "%", "rate", "left"),
        shorten={"from": count_only, "receiving": cut},
    )


def _sources(transfers: list[dict[str, Any]]) -> str:
    sources = {each["name"]: each for entry in transfers for each in entry["sources"] if each["connections"]}
    rows = [
        (
            name,
            "" if each["rtt_seconds"] is None else f"{1000 * each['rtt_seconds']:.1f} ms",
            each["connections"],
        )
        for name, each in sorted(sources.items())
    ]
    columns = ("source", "round trip", "connections")
    return table(columns, rows, right=columns[1:], shorten={"source": cut}) if rows else ""


def waiting_table(waiting: Mapping[str, Any], most: int = _MAX_WAITING) -> str:
    """Return a table of waiting downloads with reason and next retry; an empty string if there are none."""
    first = waiting.get("first", ())[:most]
    rows = [
        (
            entry["artifact"],
            bytes_text(entry["size"]),
            "" if entry["next_try_seconds"] is None else f"in {seconds_text(entry['next_try_seconds'])}",
            entry["reason"],
        )
        for entry in first
    ]
    more = waiting.get("waiting", 0) - len(first)
    rows += [(f"and {more} more", "", "", "")] if more > 0 and rows else []
    columns = ("waiting", "size", "next try", "because")
    return table(columns, rows, right=("size",), shorten={"waiting": cut}) if rows else ""


def _sent(uploads: list[dict[str, Any]]) -> str:
    return table(
        ("sending", "rate", "to"),
        [
            (names_text(entry["artifacts"], 1), rate_text(entry["bytes_per_second"]), entry["to"])
            for entry in uploads
        ],
        right=("rate",),
        shorten={"sending": cut},
    )


def _left(seconds: float | None) -> str:
    return "" if seconds is None else estimate_text(seconds).removeprefix("about ")


# --- status -----------------------------------------------------------------------------------
# The first line is the health summary (`verdict`). Exit code 0 if the peer is healthy or degraded, even if it
# is alone; 1 if it is unhealthy or not running.

# Row labels. Keys that are missing here are labelled with their JSON key.
_LABELS = {
    "uptime_seconds": "running for",
    "sync strategy": "strategy",
    "sync interval_seconds": "configured interval_seconds",
    "sync artifacts": "artifacts in the cluster",
    "sync held": "versions stored here",
    "sync missing": "wanted and not here yet",
    "sync missing_seconds": "time with artifacts missing",
    "sync transfers": "being received",
    "sync completed": "received since the start",
    "sync failures": "failed transfers",
    "sync last_completed_seconds_ago": "time since the last download",
    "sync budget": "byte budget",
    "sync below_copies": "published here, with too few copies",
    "sync oldest_below_copies_seconds": "longest wait for copies",
    "kept count": "kept older versions of databases",
    "kept bytes": "their size",
    "disk growth_bytes_per_day": "disk growth per day",
    "disk limit_in_seconds": "the disk reaches its limit in",
    "memory receiving_bytes": "memory for receiving",
    "memory sending_bytes": "memory for sending",
}


@click.command("status")
@data_option
@json_option
def status_command(data: Path | None, as_json: bool) -> int:
    """Show the local peer's health in one line, with what to do about problems, then its statistics."""
    with local_client(data) as client:
        status = client.status()
    emit(status, as_json, lambda: _text(status))
    return 0 if status["healthy"] else 1


def _text(status: Mapping[str, Any]) -> str:
    rows = [
        (_LABELS.get(name, name.replace("_", " ")), _number(name, value)) for name, value in _flat(status)
    ]
    warnings = [f"warning: {text}" for text in status.get("warnings", ())]
    parts = ["\n".join([status["verdict"], *warnings]), table(("what", "value"), rows, right=("value",))]
    # Older releases do not report skipped files.
    skipped = status.get("shared", {}).get("files", ())
    if skipped:
        lines = [(entry["path"], entry["reason"]) for entry in skipped]
        parts.append(table(("shared, but not published", "because"), lines))
    if kept := status.get("kept", {}).get("versions", ())[:_MAX_WAITING]:
        versions = [(entry["artifact"], bytes_text(entry["size"]), entry["reason"]) for entry in kept]
        parts.append(table(("kept version", "size", "stays because"), versions, right=("size",)))
    if pinned := status.get("pinned", ()):
        parts.append(table(("pinned",), [(artifact,) for artifact in pinned]))
    apart = status.get("kinds", {})
    known = [
        (kind, by, ", ".join(names))
        for key, by in (("unknown_here", "not here, but by"), ("unknown_at", "here, but not by"))
        for kind, names in apart.get(key, {}).items()
    ]
    if known:
        parts.append(table(("kind", "is known", "nodes"), known))
    ways = [
        (link["peer"], link["route"], "; ".join(f"{way}: {why}" for way, why in link["failed"].items()))
        for link in status.get("links", ())
        if link.get("route") not in (None, "direct")
    ]
    if ways:
        parts.append(table(("node", "route", "failed routes"), ways))
    if waiting := waiting_table(status.get("queue", {}), 5):
        parts.append(waiting)
    hits = [
        (hit["member"], hit["limit"], str(hit["times"]), seconds_text(hit["seconds_ago"]) + " ago")
        for hit in status.get("limits", ())
    ]
    if hits:
        parts.append(table(("node", "reached its limit of", "times", "last"), hits, right=("times",)))
    return "\n\n".join(parts)


def _flat(status: Mapping[str, Any]) -> list[tuple[str, Any]]:
    """Flatten the status into (name, scalar value) pairs, keeping their order."""
    found = []
    for name, value in status.items():
        if name in ("verdict", "healthy"):
            continue
        if isinstance(value, Mapping):
            plans = value.get("plans", {})
            found += [(f"new {kind}", _plan(plan)) for kind, plan in plans.items()]
            found += [(f"{name} {inner}", entry) for inner, entry in value.items() if _is_plain(entry)]
        elif _is_plain(value):
            found.append((name, value))
    return found


def _plan(plan: Mapping[str, Any]) -> str:
    if "interval_seconds" not in plan:
        return str(plan["plan"])
    urgent = f", urgent until {plan['copies_at_once']} copies exist" if plan["copies_at_once"] else ""
    again = f"again every {plan['interval_seconds']:g} s"
    return f"{plan['plan']}: notifies {plan['told_at_once']} nodes at once{urgent}, {again}"


def _is_plain(value: Any) -> bool:
    return not isinstance(value, Mapping | list | tuple)


def _number(name: str, value: Any) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    if value is None or isinstance(value, str):
        return value or "-"
    if "bytes" in name:
        return bytes_text(value)
    if name.endswith(("seconds", "seconds_ago")):
        return seconds_text(value)
    return f"{value:.1f}" if isinstance(value, float) else str(value)


# --- top --------------------------------------------------------------------------------------

_PAUSE = 1.0
_COLOURS = {"good": "green", "moving": "blue", "trouble": "red"}
_ALL = 10**9

Cluster = Mapping[str, Any]


@click.command("top")
@data_option
@json_option
def top_command(data: Path | None, as_json: bool) -> None:
    """Show a live view of the cluster: nodes, missing data, transfers and problems.

    On a terminal it refreshes until Ctrl-C; to a file or a pipe it prints once.
    """
    with local_client(data) as client:
        seen = client.cluster()
        if as_json or not sys.stdout.isatty():
            emit(seen, as_json, lambda: "\n\n".join([said(seen), *sections(seen)]))
        else:
            _follow(client, seen)


def _follow(client: "Client", seen: Cluster) -> None:
    """Redraw the view every second on the alternate screen, until Ctrl-C."""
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
                except PeerGone as error:  # the peer may restart
                    gone = str(error)
        except KeyboardInterrupt:
            pass


def _screen(seen: Cluster, gone: str) -> "Group":
    """Render the view to fit the terminal; long tables keep their first, most important rows."""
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
    """Return the cluster's one-line health summary."""
    return printable(seen["verdict"])


def sections(seen: Cluster, lines: int = _ALL) -> list[str]:
    """Return the tables of problems, transfers and nodes, shortened to about `lines` lines in total."""
    trouble = table(("node", "what to do"), [(each["node"], each["text"]) for each in seen["trouble"]])
    found = [trouble] if seen["trouble"] else []
    if seen["transfers"]:
        # Transfers get at most half of the remaining lines; nodes get the rest.
        room = (lines - sum(part.count("\n") + 2 for part in found)) // 2
        found.append(_shortened(_transfers(seen["transfers"]), room, seen["more_transfers"]))
    room = lines - sum(part.count("\n") + 2 for part in found) - 1
    return [*found, _shortened(_nodes(seen["nodes"]), room, seen["more_nodes"])]


def _shortened(text: str, most: int, more: int) -> str:
    """Truncate a table to `most` lines, and append the number of rows left out, including `more`."""
    rows = text.splitlines()
    if len(rows) > max(most, 3):
        more += len(rows) - max(most, 3) + 1
        rows = rows[: max(most, 3) - 1]
    return "\n".join([*rows, *([f"and {more} more"] if more else [])])


def _transfers(transfers: Sequence[Mapping[str, Any]]) -> str:
    return table(
        ("transfer", "from", "to", "size", "%", "rate", "left"),
        [
            (
                each["artifact"],
                names_text(each["from"], 1) or "no source",
                each["to"],
                bytes_text(each["total"]),
                100 * each["done"] // each["total"] if each["total"] else 100,
                _rate(each["bytes_per_second"]),
                _left(each["seconds_left"]),
            )
            for each in transfers
        ],
        right=("size", "%", "rate", "left"),
        shorten={"transfer": cut},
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
            for node in sorted(nodes, key=_sort_key)
        ],
        right=("left", "holds", "in", "out", "disk"),
    )


def _sort_key(node: Mapping[str, Any]) -> tuple[int, str]:
    """Return the sort key of a node: dead and suspected nodes first, then those that lack data."""
    states = {"dead": 0, "suspect": 1, "alive": 3, "left": 4}
    return 2 if node["lacked"] else states.get(node["state"], 3), node["name"]


def _lacks(node: Mapping[str, Any]) -> str:
    if not node["reported"]:
        return "" if node["state"] in ("dead", "left") else "not reported"
    if not node["lacked"]:
        return "nothing"
    return f"{bytes_text(_sum(node['lacked']))} of {names_text([each['kind'] for each in node['lacked']])}"


def _sum(amounts: Sequence[Mapping[str, Any]]) -> int:
    return sum(each["bytes"] for each in amounts)


def _rate(bytes_per_second: int) -> str:
    return rate_text(bytes_per_second) if bytes_per_second else ""


# --- watch ------------------------------------------------------------------------------------


@click.command("watch")
@click.option("--seconds", metavar="S", type=float, help="Stop after S seconds without an event.")
@click.option("--json", "as_json", is_flag=True, help="Print each event as one JSON object on its own line.")
@data_option
def watch_command(seconds: float | None, data: Path | None, as_json: bool) -> None:
    """Print the local peer's events, one per line, until Ctrl-C or until the peer stops."""
    from ringgossip.cli.event_text import sentence

    with local_client(data) as client, client.listen(seconds) as events:
        for event in events:
            if as_json:
                print_json(event.as_dict())
            else:
                say(f"{time.strftime('%H:%M:%S')}  {sentence(event)}")
