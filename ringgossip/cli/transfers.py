"""The `transfers` command: downloads, uploads and the download queue."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import click

from ringgossip._base.text import bytes_text, estimate_text, names_text, nodes_text, rate_text, seconds_text
from ringgossip.cli.options import data_option, json_option, local_client
from ringgossip.cli.output import count_only, cut, emit, table

_MAX_WAITING = 20


@click.command("transfers")
@data_option
@json_option
def transfers_command(data: Path | None, as_json: bool) -> None:
    """Show the local peer's downloads and uploads: progress, rate, sources and destinations."""
    with local_client(data) as client:
        transfers = client.transfers()
        uploads = client.uploads()
        status = client.status()
    waiting, links = status["queue"], {link["peer"]: link for link in status["links"]}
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


def _received(transfers: Sequence[dict[str, Any]]) -> str:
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
                time_left(entry.get("seconds_left")),
                nodes_text(entry["from"]) or "no source yet",
            )
            for entry in transfers
        ],
        right=("size", "%", "rate", "left"),
        shorten={"from": count_only, "receiving": cut},
    )


def _sources(transfers: Sequence[dict[str, Any]]) -> str:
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


def waiting_table(waiting: Mapping[str, Any], max_rows: int | None = _MAX_WAITING) -> str:
    """Return a table of waiting downloads with reason and next retry; an empty string if there are none."""
    first = waiting.get("first", ())[:max_rows]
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


def _sent(uploads: Sequence[dict[str, Any]]) -> str:
    return table(
        ("sending", "rate", "to"),
        [
            (names_text(entry["artifacts"], 1), rate_text(entry["bytes_per_second"]), entry["to"])
            for entry in uploads
        ],
        right=("rate",),
        shorten={"sending": cut},
    )


def time_left(seconds: float | None) -> str:
    """Format an estimate of the remaining time for a table."""
    return "" if seconds is None else estimate_text(seconds).removeprefix("about ")
