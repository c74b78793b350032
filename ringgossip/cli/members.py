"""The `members` command."""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ringgossip.cli.options import data_option, json_option, local_client
from ringgossip.cli.output import emit, table

if TYPE_CHECKING:
    pass


@click.command("members")
@data_option
@json_option
def members_command(data: Path | None, as_json: bool) -> None:
    """List every member that the local peer knows, including itself."""
    with local_client(data) as client:
        members = client.members()
    emit({"members": members}, as_json, lambda: _table(members))


def _table(members: Sequence[dict[str, Any]]) -> str:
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
