"""`ringgossip transfers`: show what this peer is receiving and sending."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import click

from ringgossip.cli.local import local_client
from ringgossip.cli.options import data_option, json_option
from ringgossip.cli.output import bytes_text, count_only, cut, emit, rate_text, table
from ringgossip.errors import OperationFailed, PeerGone
from ringgossip.units import estimate_text, names_text, nodes_text, seconds_text

_MOST_WAITING = 20


@click.command("transfers")
@data_option
@json_option
def command(data: Path | None, as_json: bool) -> None:
    """Show what the local peer receives and sends: how much of it, how fast, from whom and to whom."""
    with local_client(data) as client:
        transfers = client.transfers()
        try:
            uploads = client.uploads()
        except PeerGone:
            raise
        except OperationFailed:  # the peer was started before ringgossip was upgraded
            uploads = []
        waiting = client.status().get("queue", {})
    shown = {"transfers": transfers, "uploads": uploads, "waiting": waiting}

    def text() -> str:
        parts = [_received(transfers), waiting_table(waiting), _sent(uploads) if uploads else ""]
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
                nodes_text(entry["from"]) or "nobody yet",
            )
            for entry in transfers
        ],
        right=("size", "%", "rate", "left"),
        shorten={"from": count_only, "receiving": cut},
    )


def waiting_table(waiting: Mapping[str, Any], most: int = _MOST_WAITING) -> str:
    """Return what is wanted and does not come, why, and when it is tried next; empty if there is nothing."""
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
