"""The command `extend`: sign, write or submit the order that moves the end of a join token."""

import os
from pathlib import Path
from typing import Any

import click

from ringgossip._base.text import quoted, utc_text
from ringgossip.cli.authority import authority_and_subject, locate, name_of_token, order_option, write_output
from ringgossip.cli.options import data_option, duration, json_option, local_client, read_input
from ringgossip.cli.output import emit
from ringgossip.config.environment import local_data
from ringgossip.errors import PeerMisbehaved, UsageError


@click.command("extend")
@click.argument("first", metavar="[AUTHORITY]", required=False)
@click.argument("second", metavar="TOKEN|FILE", required=False)
@click.option("--expires", metavar="TIME", help="The new end, counted from now, such as 30d; at most 90d.")
@order_option
@data_option
@json_option
def extend_command(
    first: str | None,
    second: str | None,
    expires: str | None,
    output: Path | None,
    data: Path | None,
    as_json: bool,
) -> None:
    """Move the end of a join token to a later date, without touching the machines that use it.

    AUTHORITY is the authority's folder, by default the local peer's. TOKEN is the token's name (`token-...`),
    the token itself, @FILE to read it from a file, or - to read it from standard input. A token that has
    already ended can be extended too.

    The local peer forwards the order to all members. With -o it is written to a file, for `ringgossip extend
    FILE` on another machine. FILE may be - for a pipe.
    """
    from ringgossip.identity.authority import extend_token
    from ringgossip.identity.extension import claimed_by

    path, token = authority_and_subject(first, second)
    if path is None and expires is None and token is not None and _names_order(token):
        order = _read_order(Path(token))
    elif token is None or expires is None:
        raise UsageError("give the token and its new end: `ringgossip extend TOKEN --expires 30d`")
    else:
        authority, data = locate(path, data, output)
        order = extend_token(authority, name_of_token(token), duration(expires)).packed
    if output is None and (data := data or local_data()) is None:
        raise UsageError("the order has no destination: give a peer with --data DIR, or use -o FILE")
    name, asked = claimed_by(order)
    end = asked
    result: dict[str, Any] = {"token": name, "order": None, "handed": False, "too_old": []}
    if data is not None:
        with local_client(data) as client:
            answer = client.extend(order)
        end = answer.not_after
        result["handed"] = True
    if str(output) == "-":
        click.echo(order.hex())
        return
    if output is not None:
        write_output(output, f"{order.hex()}\n".encode(), secret=False)
        result["order"] = str(output.absolute())
    result["expires"] = utc_text(end)
    emit(result, as_json, lambda: _text(result, changed=end == asked))


def _names_order(word: str) -> bool:
    """Return whether an argument is the file of an order, rather than a token that lacks its --expires."""
    from ringgossip.identity.certificate import TOKEN_NAMES
    from ringgossip.identity.tokens import is_token

    return os.path.lexists(word) or not (word.startswith(("@", TOKEN_NAMES)) or is_token(word))


def _read_order(file: Path) -> bytes:
    from ringgossip.identity.extension import claimed_by

    content = read_input(file)
    try:
        order = bytes.fromhex(content.decode("ascii"))
        claimed_by(order)
    except ValueError, PeerMisbehaved:
        how = "`ringgossip extend TOKEN --expires 30d -o FILE` writes one"
        raise UsageError(f"{file} is not an order that extends a token: {how}") from None
    return order


def _text(result: dict[str, Any], changed: bool) -> str:
    token, end, file = result["token"], result["expires"], result["order"]
    if not result["handed"]:
        return (
            f"The order that extends {token} until {end} is in {file}.\n"
            f"Give it to a peer:\n  ringgossip extend {quoted(file)} --data DIR"
        )
    text = f"{token} is valid until {end}; the order is being sent to all members."
    if not changed:
        text = f"{token} was already valid until {end}. To end it sooner, revoke it."
    return text
