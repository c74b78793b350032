"""The `top` command: a live view of the whole cluster."""

import shutil
import sys
import textwrap
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ringgossip._base.node_labels import short_labels
from ringgossip._base.text import bytes_text, names_text, printable, rate_text
from ringgossip.cli.members import (
    host_and_name,
    is_living,
    is_refused,
    long_gone_line,
    role_column,
)
from ringgossip.cli.options import data_option, json_option, local_client
from ringgossip.cli.output import cut, emit, table
from ringgossip.cli.status import behind_text, checkpoint_text
from ringgossip.cli.transfers import time_left
from ringgossip.errors import PeerGone
from ringgossip.problems import Problem

if TYPE_CHECKING:
    from rich.console import Group

    from ringgossip.client import Client


_PAUSE = 1.0
_COLOURS = {"good": "green", "moving": "blue", "trouble": "red"}
_ALL = 10**9
_MIN_TABLE = 5  # lines
_ADVICE = "what to do"

Cluster = Mapping[str, Any]


@click.command("top")
@data_option
@json_option
def top_command(data: Path | None, as_json: bool) -> None:
    """Show a live view of the cluster: checkpoints, queues, nodes, transfers and problems.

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
    for part in sections(seen, left, width):
        head, _, rest = part.partition("\n")
        lines.append(Text.assemble("\n", (head, "dim"), "\n", rest, no_wrap=True, overflow="ellipsis"))
    return Group(*lines)


def said(seen: Cluster) -> str:
    """Return the cluster's one-line health summary."""
    return printable(seen["verdict"])


def sections(seen: Cluster, lines: int = _ALL, width: int = _ALL) -> list[str]:
    """Return the tables of the run, problems, storage, transfers and nodes, shortened to about `lines` lines.

    Advice is wrapped at `width` columns.
    """
    hosts = short_labels(seen["nodes"])
    found: list[str] = []

    def left() -> int:
        return lines - sum(part.count("\n") + 2 for part in found)

    for run_table, share in ((_checkpoints, 6), (_readers, 4), (_queues, 5)):
        if text := run_table(seen, hosts):
            found.append(_shortened(text, left() // share, 0))
    if problems := _problems(seen, hosts):
        found.append(_wrapped(problems, width, left() // 3, seen["more_problems"]))
    # On a small terminal, storage and transfers give way to the nodes.
    for text in filter(None, [_kinds(seen["kinds"]), _bucket(seen)]):
        if left() >= text.count("\n") + 2 + 2 * _MIN_TABLE:
            found.append(text)
    if seen["transfers"] and left() >= 2 * _MIN_TABLE:
        found.append(_shortened(_transfers(seen["transfers"], hosts), left() // 2, seen["more_transfers"]))
    folded = long_gone_line(seen["nodes"])
    nodes = _nodes([node for node in seen["nodes"] if not node.get("long_gone")])
    room = left() - 1 - len(folded)
    return [*found, "\n".join([_shortened(nodes, room, seen["more_nodes"]), *folded])]


def _shortened(text: str, most: int, more: int) -> str:
    """Truncate a table to `most` lines, and append the number of rows left out, including `more`."""
    rows = text.splitlines()
    if len(rows) > max(most, 3):
        more += len(rows) - max(most, 3) + 1
        rows = rows[: max(most, 3) - 1]
    return "\n".join([*rows, *([f"and {more} more"] if more else [])])


def _wrapped(problems: str, width: int, most: int, more: int) -> str:
    """Like `_shortened`, but wrap the rows at `width`. The first row is always whole, even beyond `most`."""
    head, *rows = problems.splitlines()
    column = head.index(_ADVICE)
    indent = " " * (column if column <= width // 2 else 2)
    lines = [head]
    for number, row in enumerate(rows):
        wrapped = textwrap.wrap(row, width, subsequent_indent=indent, break_on_hyphens=False)
        needs_count = more > 0 or number < len(rows) - 1
        if number > 0 and len(lines) + len(wrapped) + needs_count > max(most, 3):
            more += len(rows) - number
            break
        lines += wrapped
    return "\n".join([*lines, *([f"and {more} more"] if more else [])])


def _table(head: Sequence[str], rows: Sequence[Sequence[object]], right: Sequence[str] = ()) -> str:
    """Like `table`, without the columns that are empty in all rows. Without rows, the result is empty."""
    used = [at for at in range(len(head)) if any(row[at] not in ("", None) for row in rows)]
    return table([head[at] for at in used], [[row[at] for at in used] for row in rows], right) if rows else ""


def _bytes(amount: int | None) -> str:
    return "" if amount is None else bytes_text(amount)


def _checkpoints(seen: Cluster, hosts: Mapping[str, str]) -> str:
    rows = [
        (
            row["kind"],
            hosts.get(row["node"], row["node"]),
            checkpoint_text(row),
            time_left(row["age_seconds"]),
            _bytes(row["size"]),
            _bytes(row["cost_bytes"]),
        )
        for row in seen.get("checkpoints", ())
    ]
    head = ("folder", "from", "newest checkpoint", "age", "size", "cost")
    return _table(head, rows, right=head[3:])


def _readers(seen: Cluster, hosts: Mapping[str, str]) -> str:
    """Return the table of readers, the slowest first. Those in the same state share a row."""
    names: dict[tuple[str, ...], list[str]] = {}
    for row in sorted(
        seen.get("readers", ()), key=lambda row: (-row["saves_behind"], -row["seconds_behind"])
    ):
        state = row["kind"], checkpoint_text(row), behind_text(row)
        names.setdefault(state, []).append(hosts.get(row["node"], row["node"]))
    rows = [(names_text(sorted(nodes), 3), *state) for state, nodes in names.items()]
    return _table(("reader", "folder", "shows", "state"), rows)


def _queues(seen: Cluster, hosts: Mapping[str, str]) -> str:
    """Return the table of queues, and below them their workers, the slowest first."""
    rows: list[tuple[object, ...]] = []
    workers: list[tuple[object, ...]] = []
    for queue in seen.get("queues", ()):
        rate = sum(worker["items_per_second"] for worker in queue["workers"])
        inboxes = _nodes_text(queue["inboxes"], hosts, 2) or "none"
        rows.append(
            (
                queue["kind"],
                "all",
                queue["waiting"],
                time_left(queue["oldest_seconds"]),
                _items(rate),
                inboxes,
            )
        )
        for worker in sorted(queue["workers"], key=lambda worker: worker["items_per_second"]):
            name = hosts.get(worker["node"], worker["node"])
            workers.append(
                (queue["kind"], name, worker["waiting"], "", _items(worker["items_per_second"]), "")
            )
    head = ("queue", "from", "waiting", "oldest", "items/min", "inbox")
    return _table(head, rows + workers, right=head[2:5])


def _items(per_second: float) -> str:
    return f"{60 * per_second:,.0f}"


def _problems(seen: Cluster, hosts: Mapping[str, str]) -> str:
    """Return the table of problems."""
    rows = [
        (
            each.get("about") or _nodes_text(each["nodes"], hosts, 2),
            each["severity"],
            Problem.read(each).message,
        )
        for each in seen["problems"]
    ]
    return table(("node", "severity", _ADVICE), rows) if rows else ""


def _nodes_text(names: Sequence[str], hosts: Mapping[str, str], limit: int) -> str:
    return names_text([hosts.get(name, name) for name in names], limit)


def _kinds(kinds: Sequence[Mapping[str, Any]]) -> str:
    """Return the table of what is listed, and for how long."""
    rows = [
        (
            each["kind"],
            each["count"],
            bytes_text(each["bytes"]),
            each["sidecars"] or "",
            each["versioned"] or "",
            each["pinned"] or "",
            each["expiring"] or "",
            "" if each["next_expiry"] is None else time_left(each["next_expiry"] - time.time()),
        )
        for each in kinds
    ]
    head = ("kind", "count", "size", "with sidecars", "keep versions", "pinned", "expire", "next in")
    return _table(head, rows, right=head[1:])


def _bucket(seen: Cluster) -> str:
    if not (bucket := seen.get("bucket")):
        return ""
    waiting = max((node["figures"].get("bucket_waiting", 0) for node in seen["nodes"]), default=0)
    # Only a node that can write keeps track of what the bucket lacks.
    uploads = (waiting, names_text(bucket["writers"], 2)) if bucket["writers"] else ("unknown", "no node")
    row = (bucket["url"] or "through members", bucket["artifacts"], *uploads)
    return table(("bucket", "artifacts", "to upload", "written by"), [row], right=("artifacts", "to upload"))


def _transfers(transfers: Sequence[Mapping[str, Any]], hosts: Mapping[str, str]) -> str:
    return table(
        ("transfer", "from", "to", "size", "%", "rate", "left"),
        [
            (
                each["artifact"],
                _nodes_text(each["from"], hosts, 1) or "no source",
                hosts.get(each["to"], each["to"]),
                bytes_text(each["total"]),
                100 * each["done"] // each["total"] if each["total"] else 100,
                _rate(each["bytes_per_second"]),
                time_left(each["seconds_left"]),
            )
            for each in transfers
        ],
        right=("size", "%", "rate", "left"),
        shorten={"transfer": cut},
    )


def _delivered(figures: Mapping[str, int]) -> str:
    done, blocked = figures.get("delivered", 0), figures.get("not_delivered", 0)
    return f"{done} of {done + blocked}" if blocked else str(done or "")


_FIGURES: Mapping[str, Callable[[Mapping[str, int]], str]] = {
    "unpublished": lambda figures: (
        "scanning" if figures.get("scanning") else str(figures.get("unpublished") or "")
    ),
    "lag": lambda figures: time_left(figures.get("lag_seconds") or None),
    "history": lambda figures: _bytes(figures.get("history_bytes") or None),
    "pins": lambda figures: str(figures.get("pinned") or ""),
    "delivered": _delivered,
}


def _nodes(nodes: Sequence[Mapping[str, Any]]) -> str:
    labels = role_column(nodes) + (["zone"] if any(node.get("zone") for node in nodes) else [])
    return _table(
        ("node", "state", *labels, "lacks", "left", "holds", *_FIGURES, "in", "out", "disk", "version"),
        [
            (
                host_and_name(node),
                "refused" if is_refused(node) else node["state"],
                *(node[name] for name in labels),
                _lacks(node),
                time_left(node["seconds_left"]),
                bytes_text(_sum(node["held"])) if node["reported"] else "",
                *(cell(node.get("figures", {})) for cell in _FIGURES.values()),
                _rate(node["receive_bytes_per_second"]),
                _rate(node["send_bytes_per_second"]),
                "" if node["disk_used"] is None else f"{node['disk_used']:.0%}",
                node["software"].removeprefix("ringgossip "),
            )
            for node in sorted(nodes, key=_sort_key)
        ],
        right=("left", "holds", *_FIGURES, "in", "out", "disk"),
    )


def _sort_key(node: Mapping[str, Any]) -> tuple[bool, bool, bool, str]:
    """Put living nodes first; among them the suspected ones, and then those that lack or withhold data."""
    is_in_trouble = node["state"] in ("suspect", "dead")
    is_behind = node["lacked"] or node.get("figures", {}).get("unpublished")
    return not is_living(node), not is_in_trouble, not is_behind, host_and_name(node)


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
