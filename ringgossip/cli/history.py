"""The commands on older versions: versions and rollback."""

import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ringgossip._base.text import bytes_text, command_for, nodes_text, printable
from ringgossip.cli.artifacts import copies_option, receipt_text, timeout_option
from ringgossip.cli.options import KINDS_HELP, data_option, json_option, local_client
from ringgossip.cli.output import count_only, emit, table

if TYPE_CHECKING:
    from ringgossip.results import Receipt, Version


@click.command("versions", epilog=KINDS_HELP)
@click.argument("kind")
@click.argument("name", required=False)
@click.option("--origin", metavar="NODE", help="Only the versions that NODE published.")
@data_option
@json_option
def versions_command(
    kind: str, name: str | None, origin: str | None, data: Path | None, as_json: bool
) -> None:
    """List the versions of NAME that live nodes hold, from all origins, newest first.

    Without NAME, list the history: all that was overwritten or deleted, and that `rollback` or
    `wait --version` can bring back. To keep more, use --keep-versions, or `versions` in `retention:`.
    """
    with local_client(data) as client:
        found = client.versions(kind, name, origin=origin)
    emit(
        {"versions": [version.as_dict() for version in found]},
        as_json,
        lambda: _history_text(kind, found) if name is None else _versions_text(kind, name, found),
    )


def _history_text(kind: str, found: "list[Version]") -> str:
    if not found:
        return f"No living node has a history of {kind}."
    rows = [
        (
            printable(version.name),
            version.sequence,
            version.origin,
            bytes_text(version.size),
            _time(version.ended_at),
            nodes_text(version.holders),
        )
        for version in found
    ]
    titles = ("name", "version", "origin", "size", "ended (UTC)", "holders")
    return table(titles, rows, right=("version", "size"), shorten={"holders": count_only})


def _versions_text(kind: str, name: str, found: "list[Version]") -> str:
    if not found:
        return f"No version of {kind} {name} is available."
    return table(
        ("version", "origin", "published (UTC)", "size", "holders"),
        [
            (one.sequence, one.origin, _time(one.published_at), bytes_text(one.size), nodes_text(one.holders))
            for one in found
        ],
        right=("version", "size"),
        shorten={"holders": count_only},
    )


def _time(seconds: float | None) -> str:
    # The timestamp comes from the origin and may be too large for the platform to format.
    if seconds is None or seconds >= 2**37:
        return "unknown"
    return time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(seconds))


@click.command("rollback", epilog=KINDS_HELP)
@click.argument("kind")
@click.argument("name")
@click.option("--to", metavar="N", type=int, required=True, help="The version to roll back to.")
@click.option("--origin", metavar="NODE", help="The author of version N, if several have that number.")
@click.option("--save", is_flag=True, help="Give its folder or series as it was at that save.")
@copies_option(help="Wait until K other nodes hold the new version.")
@timeout_option
@data_option
@json_option
def rollback_command(kind: str, name: str, to: int, data: Path | None, as_json: bool, **options: Any) -> int:
    """Publish the content of version N of NAME as its next version.

    Works on any node that may publish NAME. Nodes that hold version N transfer nothing.
    Your trainer's own files stay as they are, so resume from the path on the last line.
    Exit code 1 if fewer than --copies nodes have it in time; it stays published.

    A model brings its links and copies, whichever trainer saved them, a shard index its
    shards, and a folder that a mirror has ended all its files. Inboxes get them again.
    """
    with local_client(data) as client:
        receipt = client.rollback(kind, name, to=to, **options)
    emit(receipt.as_dict(), as_json, lambda: _rollback_text(receipt, to))
    return 0 if receipt.fulfilled else 1


def _rollback_text(receipt: "Receipt", to: int) -> str:
    """List what a rollback has changed. For a model, end with the path from which to resume."""
    artifact = receipt.artifact
    lines = [receipt_text(receipt), f"It has the content of version {to}."]
    lines += [f"Also restored: {printable(name)}" for name in receipt.restored or () if name != artifact.name]
    if receipt.resume_from is not None:
        lines.append(f"Resume from {printable(receipt.resume_from)}")
    elif artifact.kind == "models":
        wait = command_for("wait", artifact.kind, artifact.name)
        lines.append(f"On the trainer, resume from the path that `{printable(wait)}` prints.")
    return "\n".join(lines)
