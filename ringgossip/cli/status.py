"""The `status` command.

The first line is the health summary (`verdict`). Exit code 0 if the peer is healthy or degraded, even if it
is alone; 1 if it is unhealthy or not running.
"""

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import click

from ringgossip._base.text import bytes_text, count_text, names_text, printable, seconds_text
from ringgossip.cli.options import data_option, json_option, local_client
from ringgossip.cli.output import emit, note, table
from ringgossip.cli.transfers import time_left, waiting_table
from ringgossip.problems import HEALTHY, USUAL_IN_A_SMALL_CLUSTER, Problem

_MAX_ROWS = 4  # of each table, without --all

# Row labels of --all. Keys that are missing here are labelled with their JSON key.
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
    "sync below_copies": "stored here, with too few copies",
    "sync oldest_below_copies_seconds": "longest wait for copies",
    "sync lag_seconds": "age of the oldest unsent or late change",
    "kept count": "kept older versions of databases",
    "kept bytes": "their size",
    "disk growth_bytes_per_day": "disk growth per day",
    "disk limit_in_seconds": "the disk reaches its limit in",
    "memory receiving_bytes": "memory for receiving",
    "memory sending_bytes": "memory for sending",
}


@click.command("status")
@click.option("--all", "everything", is_flag=True, help="Also show every figure, and tables in full.")
@click.option(
    "--dismiss",
    metavar="PATH",
    type=click.Path(path_type=Path),
    help="Give up the unsent games of files that have left a shared folder, at or below PATH.",
)
@data_option
@json_option
def status_command(everything: bool, dismiss: Path | None, data: Path | None, as_json: bool) -> int:
    """Show the local peer's health in one line, with what to do about problems, then a summary."""
    with local_client(data) as client:
        if dismiss is not None:
            note(f"dismissed: {names_text(client.dismiss(dismiss)) or f'nothing had left {dismiss}'}")
        status = client.status()
        if as_json and status["saves"] and "readers" in status:  # The readers of a mirror are on other nodes.
            cluster = client.cluster(timeout=1.0)
            status |= {key: cluster[key] for key in ("checkpoints", "readers")}
    emit(status, as_json, lambda: _text(status, everything))
    return 0 if status["healthy"] else 1


def problems_of(status: Mapping[str, Any]) -> list[Problem]:
    """Return the problems in a peer's status, the worst first."""
    return [Problem.read(found) for found in status["problems"]]


def folders_text(folders: Sequence[Mapping[str, str]]) -> str:
    """Return the `folders` of a status in one line."""
    verbs = {"share": "shares", "mirror": "mirrors", "outbox": "has the outbox", "deliver": "delivers"}
    phrases = [f"{verbs[entry['use']]} {entry['kind']}={entry['folder']}" for entry in folders]
    return printable(", ".join(phrases)) or "none is shared or delivered"


def checkpoint_text(row: Mapping[str, Any]) -> str:
    """Return the checkpoint of a row of `checkpoints` or `readers`, and any version but the first."""
    if row["checkpoint"] is None:
        return "no checkpoint yet"
    return f"{row['checkpoint']} (version {row['version']})" if row["version"] > 1 else str(row["checkpoint"])


def behind_text(reader: Mapping[str, Any]) -> str:
    """Return how far a row of `readers` is behind."""
    if not reader["saves_behind"]:
        return "up to date"
    return f"{count_text(reader['saves_behind'], 'save')} and {time_left(reader['seconds_behind'])} behind"


def _text(status: Mapping[str, Any], everything: bool = False) -> str:
    # The verdict of a peer that is not healthy is its first problem. A healthy one's may be its lag.
    others = problems_of(status)[status["status"] != HEALTHY :]
    if not everything:
        others = [other for other in others if not other.remedy.startswith(USUAL_IN_A_SMALL_CLUSTER)]
    warnings = [
        printable(f"{other.severity}: {other.message}")
        for other in others
        if other.message != status["verdict"]
    ]
    summary = [
        f"{label:<10} {', '.join(filter(None, words))}" for label, words in _summary(status) if any(words)
    ]
    parts = ["\n".join([status["verdict"], *warnings]), "\n".join(summary)]
    for head, rows in _tables(status):
        shown = rows if everything else rows[:_MAX_ROWS]
        more = f"\nand {len(rows) - len(shown)} more: see --all" if len(shown) < len(rows) else ""
        parts.append(table(head, shown, right=("size", "times")) + more if rows else "")
    parts.append(waiting_table(status["queue"], None if everything else _MAX_ROWS))
    if everything:
        figures = [
            (_LABELS.get(key, key.replace("_", " ")), _number(key, value)) for key, value in _flat(status)
        ]
        parts.append(table(("what", "value"), figures, right=("value",)))
    return "\n\n".join(filter(None, parts))


def _saves(mirror: Mapping[str, Any], *, is_named: bool) -> Iterator[tuple[str, list[str]]]:
    """Yield the summary lines of one mirror."""

    def files(save: Mapping[str, Any]) -> str:
        more = f" and {save['files'] - 1:,} more" if save["files"] > 1 else ""
        return printable(f"{mirror['folder']}/" * is_named + save["names"][0] + more)

    if last := mirror["last"]:
        holders = f"on {names_text(last['holders'])}" if last["holders"] else "not whole on any other node"
        age = f"{_number('age_seconds', last['age_seconds'])} ago"
        yield "last save", [files(last), bytes_text(last["size"]), age, holders]
    if waiting := mirror["waiting"]:
        release = f"`{waiting['command']}` sends that file now" if "command" in waiting else ""
        yield (
            "next save",
            [files(waiting), printable(f"waits because {waiting['reason']}"), printable(release)],
        )
    if changes := mirror.get("uncommitted"):
        more = changes["files"] - len(changes["names"])
        names = [*changes["names"], f"and {more:,} more" if more else ""]
        yield "uncommitted", [*map(printable, names), printable(f"`{changes['command']}` sends them")]


def _summary(status: Mapping[str, Any]) -> Iterator[tuple[str, list[str]]]:
    """Yield the label and the phrases of each summary line. Empty phrases and lines are not printed."""
    values = dict(_flat(status))

    def phrase(template: str, key: str, always: bool = False) -> str:
        """Format one figure; a zero is left out unless `always`."""
        value = values.get(key)
        return template.format(_number(key, value)) if value or (always and value is not None) else ""

    yield "node", [
        phrase("{}", "node"),
        phrase("role {}", "role") if status["role"] != "selfplay" else "",  # The default says nothing.
        phrase("zone {}", "zone"),
        phrase("cluster {}", "cluster"),
        phrase("at {}", "address"),
        phrase("up {}", "uptime_seconds"),
    ]  # fmt: skip
    yield "folders", [folders_text(status["folders"])] if "folders" in status else []
    for mirror in status["saves"]:
        yield from _saves(mirror, is_named=len(status["saves"]) > 1)
    for reader in status.get("readers", ()):
        yield "shows", [printable(checkpoint_text(reader)), behind_text(reader)]
    for queue in status.get("queues", ()):
        yield "queue", [
            f"{queue['kind']} has {count_text(queue['waiting'], 'item')}",
            f"the oldest for {seconds_text(queue['oldest_seconds'])}" if queue["waiting"] else "",
            f"inbox on {names_text(queue['inboxes'])}" if queue["inboxes"] else "no inbox",
        ]  # fmt: skip
    yield "members", [phrase(f"{{}} {state}", f"members {state}") for state in status["members"]]
    yield "artifacts", [
        phrase("{} in the cluster", "sync artifacts", always=True),
        phrase("{} stored here", "sync held", always=True),
        phrase("{} of those below the target of copies", "sync below_copies"),
        phrase("{} missing", "sync missing"),
        phrase("{} lost", "sync lost"),
        phrase("lag {}", "sync lag_seconds"),
    ]  # fmt: skip
    yield "downloads", [
        phrase("{} running", "sync transfers", always=True),
        phrase("{} waiting", "queue waiting"),
        phrase("{} done", "sync completed", always=True),
        phrase("{} failed", "sync failures"),
        phrase("the last {} ago", "sync last_completed_seconds_ago"),
    ]  # fmt: skip
    yield "traffic", [
        phrase("{} received", "counters chunk_bytes_received", always=True),
        phrase("{} sent", "counters chunk_bytes_sent", always=True),
        phrase("{} to other zones", "bytes_sent_to_other_zones", always=bool(status["zone"])),
        phrase("{} relayed today", "forwarding bytes_today"),
        phrase("budget: {}", "sync budget"),
    ]  # fmt: skip
    yield "stores", [
        phrase("{} for itself", "stored own_bytes", always=True),
        phrase("{} for others", "stored backup_bytes", always=True),
        phrase("{} in reserve", "stored reserve_bytes", always=True),
    ]  # fmt: skip
    growth = values.get("disk growth_bytes_per_day") or 0
    yield "disk", [
        phrase("grows by {} a day", "disk growth_bytes_per_day") if growth > 0 else "",
        phrase("at its limit in {}", "disk limit_in_seconds"),
        phrase("{} of history", "disk history_bytes"),
        phrase("{} of kept versions", "kept bytes"),
        phrase("checking {}", "checking bytes"),
    ]  # fmt: skip
    bucket = status.get("bucket") or {}
    yield "bucket", [
        phrase("{}", "bucket url"),
        phrase("{} artifact" + "s" * (values.get("bucket artifacts") != 1), "bucket artifacts", always=True),
        phrase("{} to upload", "bucket waiting"),
        f"written by {names_text(bucket['writers'])}" if bucket.get("writers") else "",
        f"{sum(bucket['requests'].values())} requests" if bucket.get("url") else "",
        phrase("{} up", "bucket bytes_uploaded"),
        phrase("{} down", "bucket bytes_downloaded"),
    ]  # fmt: skip
    delivered = status["delivered"]
    yield "delivered", [
        count_text(delivered["count"], "path") if delivered.get("count") or delivered.get("rules") else "",
        phrase("{} blocked", "delivered blocked"),
        f"{count_text(backups, 'hidden backup')} of your files ({bytes_text(delivered['backup_bytes'])})"
        if (backups := delivered.get("backups")) else "",
        phrase("{} commands waiting", "delivered commands_waiting"),
        count_text(len(failed), "failed command") if (failed := delivered.get("commands_failed")) else "",
    ]  # fmt: skip
    yield "collected", [
        phrase("{} games", "collected games", always=values.get("collected enabled", False)),
        phrase("paused: {}", "collected paused"),
    ]  # fmt: skip


def _tables(status: Mapping[str, Any]) -> Iterator[tuple[Sequence[str], list[Sequence[object]]]]:
    """Yield the head and the rows of each table. Tables without rows are not printed."""
    skipped = status["shared"].get("files", ())
    yield ("shared, but not published", "because"), [(file["path"], file["reason"]) for file in skipped]
    delivered = status["delivered"]
    yield ("not delivered", "because"), [(one["path"], one["reason"]) for one in delivered.get("files", ())]
    yield ("kept version", "size", "stays because"), [
        (entry["artifact"], bytes_text(entry["size"]), entry["reason"])
        for entry in status["kept"].get("versions", ())
    ]  # fmt: skip
    yield ("in the bucket",), [(line,) for line in (status.get("bucket") or {}).get("faults", ())]
    yield ("pinned",), [(artifact,) for artifact in status["pinned"]]
    yield ("kind", "is known", "nodes"), [
        (kind, by, ", ".join(names))
        for key, by in (("unknown_here", "not here, but by"), ("unknown_at", "here, but not by"))
        for kind, names in status["kinds"].get(key, {}).items()
    ]  # fmt: skip
    yield ("node", "route", "failed routes"), [
        (link["peer"], link["route"], "; ".join(f"{route}: {why}" for route, why in link["failed"].items()))
        for link in status["links"]
        if link.get("route") not in (None, "direct")
    ]  # fmt: skip
    yield ("at its quota", "stored", "limit", "waiting"), [
        (full["name"], bytes_text(full["used"]), bytes_text(full["limit"]), full["waiting"])
        for full in status["quotas"]
    ]  # fmt: skip
    yield ("node", "reached its limit of", "times", "last"), [
        (hit["member"], hit["limit"], hit["times"], seconds_text(hit["seconds_ago"]) + " ago")
        for hit in status["limits"]
    ]  # fmt: skip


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
        return f"-{bytes_text(-value)}" if value < 0 else bytes_text(value)
    if name.endswith(("seconds", "seconds_ago")):
        return seconds_text(value)
    return f"{value:.1f}" if isinstance(value, float) else str(value)
