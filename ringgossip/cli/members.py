"""The `members` command."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import click

from ringgossip._base.text import names_text, printable
from ringgossip.cli.options import data_option, json_option, local_client
from ringgossip.cli.output import emit, table
from ringgossip.errors import UsageError
from ringgossip.protocol.membership.releases import is_too_old


@click.command("members")
@data_option
@json_option
def members_command(data: Path | None, as_json: bool) -> None:
    """List the members that the local peer knows, the living ones first.

    Those that have been gone for over an hour share one line; --json lists them all.
    """
    with local_client(data) as client:
        members = client.members()
    emit({"members": members}, as_json, lambda: _table(members))


def _table(members: Sequence[dict[str, Any]]) -> str:
    shown = [member for member in members if not member.get("long_gone")]
    role = role_column(shown)
    rows = [
        (host_and_name(member), _state(member), *map(member.get, role), ", ".join(member["addresses"]))
        for member in sorted(shown, key=lambda member: (not is_living(member), host_and_name(member)))
    ]
    return "\n".join([table(("node", "state", *role, "addresses"), rows), *long_gone_line(members)])


def is_living(member: Mapping[str, Any]) -> bool:
    """Return whether a member is alive, or only suspected."""
    return member["state"] in ("alive", "suspect")


def long_gone_line(members: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the line that stands for the members that are long gone; none if there are none."""
    names = sorted(host_and_name(member) for member in members if member.get("long_gone"))
    return [printable(f"gone for over an hour: {names_text(names)}")] if names else []


def role_column(members: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return no column if no member sets a role: the default would label a trainer `selfplay`."""
    return ["role"] if any(member["role"] != "selfplay" for member in members) else []


def host_and_name(member: Mapping[str, Any]) -> str:
    """Return the member's name, after its host name if it reports one because its name contains a hash."""
    return f"{member['host']} ({member['name']})" if member.get("host") else str(member["name"])


def node_named(word: str, members: Sequence[Mapping[str, Any]]) -> str:
    """Return the member that `word` is the host of; else `word`. Raises `UsageError` if there are several."""
    if any(member["name"] == word for member in members):
        return word
    names = sorted(str(member["name"]) for member in members if word and member.get("host") == word)
    if len(names) > 1:
        raise UsageError(f"{word} is the host of {', '.join(names)}: give one of these names")
    return names[0] if names else word


def is_refused(member: Mapping[str, Any]) -> bool:
    """Return whether a member is listed as left because its release is too old."""
    return member["state"] == "left" and is_too_old(member["software"])


def _state(member: dict[str, Any]) -> str:
    """Return the member's state, plus the routes to it whose circuit breaker is open."""
    if is_refused(member):
        return "refused"
    closed = [route for route, state in member["breakers"].items() if state == "open"]
    is_leaving = member["state"] == "alive" and "leaving" in member["abilities"]  # after a drain
    state = "alive, leaving" if is_leaving else str(member["state"])
    return f"{state}, no {' or '.join(closed)}" if closed else state
