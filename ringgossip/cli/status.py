"""`ringgossip status`: say how this peer is, and what to do.

The first line is the verdict. Exit code 0 for a healthy or degraded peer, a
lone one included; 1 for one that cannot do its work, or that is not there.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import click

from ringgossip.cli.local import local_client
from ringgossip.cli.options import data_option, json_option
from ringgossip.cli.output import bytes_text, emit, seconds_text, table
from ringgossip.cli.transfers import waiting_table

# What is not named here is shown by its key in the JSON.
_LABELS = {
    "uptime_seconds": "running for",
    "sync strategy": "strategy",
    "sync interval_seconds": "interval",
    "sync artifacts": "artifacts in the cluster",
    "sync held": "versions stored here",
    "sync missing": "wanted and not here yet",
    "sync missing_seconds": "something is missing for",
    "sync transfers": "being received",
    "sync completed": "received since the start",
    "sync failures": "failed transfers",
    "sync last_completed_seconds_ago": "time since the last was received",
    "sync budget": "byte budget",
    "sync below_copies": "published here, with too few copies",
    "sync oldest_below_copies_seconds": "the oldest of these waits for",
    "memory receiving_bytes": "memory for receiving",
    "memory sending_bytes": "memory for sending",
}


@click.command("status")
@data_option
@json_option
def command(data: Path | None, as_json: bool) -> int:
    """Say in one line how the local peer is and what to do; then show its numbers."""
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
    # A peer of an older release does not say what it skips.
    skipped = status.get("shared", {}).get("files", ())
    if skipped:
        lines = [(entry["path"], entry["reason"]) for entry in skipped]
        parts.append(table(("shared, but not published", "because"), lines))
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
        parts.append(table(("node", "is reached by", "since these failed"), ways))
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
    """Return the plain numbers and words of every block, the blocks in their order."""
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
    return f"{plan['plan']}: tells {plan['told_at_once']} nodes at once{urgent}, {again}"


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
